"""Hides erased entries from reads of the past.

The log still holds them until ``runtime.subjects.scrub`` has redacted it. The functions read the
erasures of the replica (``replica.subjects.erased``), so they must run on the event loop.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator

from crdtmem.api.versions import VersionRow
from crdtmem.crdt.batch import REMOVED, KeyPlace
from crdtmem.crdt.datatypes import is_of_counter
from crdtmem.crdt.entries import as_siblings, as_slot
from crdtmem.crdt.subjects import is_by_erasure
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica.subjects.erased import ErasedSubjects


def hide_erased(erased: ErasedSubjects, past: State) -> Generator[None]:
    """Take the erased entries out of the state of a past moment, a slice at a time."""
    for steps in erased.removals(past) if erased.erasures else ():
        for step in steps:
            if step.name != "_erase":
                continue
            field, dots = step.arguments
            table = past.table(step.space, step.datatype)
            fields = table.slots[step.key] if table.nested else table.slots
            name = field if table.nested else step.key
            left = [entry for entry in as_siblings(fields[name]) if entry[0] not in dots]
            if left:
                fields[name] = as_slot(left)
            else:
                del fields[name]
            if table.nested and not fields:
                del table.slots[step.key]
        yield


def shown_versions(
    erased: ErasedSubjects,
    place: KeyPlace,
    rows: Iterable[VersionRow],
    joined: VersionVector,
) -> Iterator[VersionRow]:
    """Yield the versions of a key that are not erased, with pseudonyms for erased authors.

    The removals that an erasure wrote are hidden too. ``joined`` is the published vector, which
    names the replicas of this cluster.
    """
    for row in rows:
        dot, stamp = row.dot, row.stamp
        if is_by_erasure(stamp, is_removal=row.value is REMOVED):
            continue
        if row.value is not REMOVED:
            is_marked = erased.erasure_by_subject(dot, stamp, joined) is not None
            if is_marked and not is_of_counter(place[1], row.field):
                continue
            if erased.has_places and erased.erasure_by_place(*place, row.field, dot):
                continue
        erased.pseudonymise(dot, stamp)
        yield row
