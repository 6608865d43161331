"""Refuses an erasure that would delete a value, document or file that began as the data of others.

An edit cannot add a person. But 0.8.0 has let it, and a settlement or concurrent first writes may
still mix the data of several. Nothing tells which part is whose, so the operator has to decide.

Such a key is recognised by its first version in the log, which was not about all its persons. A
value that is about one person alone is exempt: a whole write has made it that person's. An import
lacks the first version, so an edited value that it brings counts as mixed if it has several.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from typing import Any, Final

from crdtmem.api.files.records import RecordEntry, resolve
from crdtmem.crdt.batch import KeyPlace, SpaceKey, SpaceName
from crdtmem.crdt.codec import pack, thaw
from crdtmem.crdt.datatypes.codes import DOCUMENT, REGISTER
from crdtmem.crdt.datatypes.document import visible
from crdtmem.crdt.edits import MARKS, is_stub
from crdtmem.crdt.entries import ORIGIN, as_siblings
from crdtmem.crdt.file_keys import file_of
from crdtmem.crdt.own_records import own_records
from crdtmem.crdt.prolonging import is_prolongation
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.subjects import persons_of
from crdtmem.crdt.table import Table
from crdtmem.crdt.table_walks import walk
from crdtmem.errors import ConditionFailed
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.slices import Slicer
from crdtmem.runtime.subjects.logged_entries import Logged, entries_of, search_log
from crdtmem.store import LogRecord

_MOST_NAMED: Final = 5
_MOST_LISTED: Final = 100


async def refuse_shared_values(runtime: Runtime, slicer: Slicer, name: str) -> None:
    """Raise ``ConditionFailed`` if a person's erasure would delete such a key."""
    mixed: dict[KeyPlace, frozenset[str]] = {}
    paths: dict[SpaceKey, str] = {}

    def collect() -> Generator[None]:
        state = yield from runtime.engine.replica.subjects.about(name)
        tables = [
            table for table in state.tables.values() if table.datatype in (REGISTER, DOCUMENT)
        ]
        for table, keys in walk(state, tables):
            for key in keys:
                if name in (persons := _persons_if_editable(table, key, name)):
                    mixed[table.space, table.datatype, key] = persons
                    if table.datatype == REGISTER and file_of(key):
                        paths[table.space, key] = _path_in(table.slots[key], key)
            yield

    def is_wanted(space: SpaceName, datatype: int, keys: Iterable[str]) -> bool:
        return space in spaces and any((space, datatype, key) in mixed for key in keys)

    def versions(record: LogRecord) -> Iterable[Logged]:
        is_likely = any(label in record.data for label in first_labels)
        return entries_of(record, is_wanted) if is_likely else ()

    await slicer.run(collect())
    if not mixed:
        return
    spaces = {space for space, _, _ in mixed}
    first_labels = {pack(space[0]) for space in spaces}
    first_persons: dict[KeyPlace, frozenset[str]] = {}
    erased, joined = runtime.engine.replica.erased, runtime.engine.state.vector
    async for logged_versions in search_log(runtime, versions):
        for space, datatype, key, field, entry in logged_versions:
            place = space, datatype, key
            # The log holds erased entries until the next pass.
            if (
                place in mixed
                and place not in first_persons
                and not (
                    erased.erasure_by_subject(entry[0], entry[2], joined)
                    or erased.erasure_by_place(*place, field, entry[0])
                )
            ):
                first = persons_of([entry])
                is_unknown = len(first) > 1 and {ORIGIN, MARKS} <= entry[2].metadata.keys()
                first_persons[place] = frozenset() if is_unknown else first
    # The text of a deleted file has no path, and does not count.
    shared = sorted({
        (space_text(space), paths.get((space, key), key))
        for (space, datatype, key), first in first_persons.items()
        if mixed[space, datatype, key] - first and (not file_of(key) or (space, key) in paths)
    })  # fmt: skip
    if shared:
        named = [f"{key!r:.80} in {space}" for space, key in shared[:_MOST_NAMED]]
        raise ConditionFailed(
            f"nothing was erased: edits have mixed the person's data with that of others in "
            f"{len(shared)} of the values and files, such as {', '.join(named)}",
            hint="write what should stay anew without about=, a file or document under another "
            "name, and delete the rest; then repeat the erasure",
            shared=len(shared),
            keys=[[*place] for place in shared[:_MOST_LISTED]],
        )


def _path_in(slot: Any, key: str) -> str:
    """Return the path in the records of a file; the key, if these are none."""
    record = resolve(key, [RecordEntry(0, "", thaw(value)) for _, value, _ in as_siblings(slot)])
    return key if record is None else record.path


def _persons_if_editable(table: Table, key: str, name: str) -> frozenset[str]:
    """Return the persons of what a person's erasure takes of a key, if others may have a part."""
    slot, is_of_file = table.slots[key], file_of(key) is not None
    if table.datatype == DOCUMENT:
        updates = [entry for held in slot.values() for entry in as_siblings(held)]
        return persons_of(visible(updates))
    own = [entry for entry in as_siblings(slot) if name in persons_of([entry])]
    if is_of_file:
        return persons_of(e for e in own if type(e[1]) is dict and e[1].get("exists"))
    is_record = own_records(table.space).include
    values = [e for e in own if not (is_stub(e) or is_prolongation(e) or is_record(key, e[1]))]
    return persons if len(persons := persons_of(values)) > 1 else frozenset()
