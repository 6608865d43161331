"""Tracks the writes and erasures of versions before 0.4.0, whose copies do not name subjects.

When crdtmem copies an entry, for example into the result of a task or the summary of a stream, it
*marks* the copy with the subjects of the original. Versions before 0.4.0 did not, so an erasure by
subject would miss their copies. A new erasure therefore first searches the part of the log that
these versions wrote (``unmarked_copies``).

An erasure that such a version made is *checked* once by each member, after that member has
erased the bytes. The copies that the check finds are removed by a *follow-up* erasure, which names
places and no person. The first erasure is complete only when its follow-ups are.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain
from typing import Final

from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import SEQUENCE_MASK, as_siblings
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.engine import Engine
from crdtmem.membership.members import (
    FEATURES_PREFIX,
    MEMBER_PREFIX,
    read_features,
    records_of,
    system_entries,
)
from crdtmem.replica.subjects.copies import Copy
from crdtmem.replica.subjects.old_forms import UnmarkedCopies
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.subjects.copy_search import read_log
from crdtmem.runtime.subjects.waits import evicted_but_listed

MARKED_COPIES: Final = "marked-copies"
"""The feature in the record of a member from the time at which it began to mark its copies."""

_MARKED_USERS: Final = "runs-0.8"
"""The feature of the members that mark every fact with its user."""

CHECKED: Final = "checked "
"""The prefix of the key ``checked ERASURE REPLICA``, which holds the ids of the follow-ups."""

UNTRACEABLE: Final = (
    "an early version wrote here, and left no trace of whose data these copies are: events "
    "that `crdtmem join` or a fork copied, and tasks, summaries and undone edits older than the "
    "history; search for the person's name and addresses with `crdtmem subject NAME --find TEXT`"
)
"""The warning in a receipt about copies that no search can attribute to a subject."""


def written_by_earlier_versions(engine: Engine) -> VersionVector:
    """Return a version vector that covers every write by a version before 0.4.0."""
    return _written_without(engine, MARKED_COPIES)


def may_have_unmarked_users(engine: Engine) -> bool:
    """Return whether a version before 0.8.0 has written, whose facts may lack their user's mark."""
    return bool(_written_without(engine, _MARKED_USERS))


def _written_without(engine: Engine, feature: str) -> VersionVector:
    """Return a version vector that covers every write by a member that lacked a feature."""
    state, vector = engine.state, VersionVector()
    announced = dict(system_entries(state, FEATURES_PREFIX))
    for replica, member in engine.epoch.records.items():
        if feature not in member.features:
            vector.join({replica: state.vector.get(replica, 0)})
        elif replica in announced:
            admission = records_of(state, MEMBER_PREFIX, replica)[0][1]
            if feature not in read_features(admission.get("features")):
                vector.join({replica: announced[replica][-1][0] & SEQUENCE_MASK})
    return vector


async def unmarked_copies(runtime: Runtime, person: str | None) -> list[Copy]:
    """Return the copies that old versions made of a person's entries.

    With ``None`` for the person, return their copies of all entries that are erased already.
    """
    earlier, policies = written_by_earlier_versions(runtime.engine), runtime.engine.replica.policies
    if not earlier:
        return []
    search = UnmarkedCopies(person, lambda space: bool(policies.of(space).history_days))
    await read_log(runtime, search.note_sources, earlier)
    if search.keys:
        # An upgraded member may have copied a task that had no marks, so the whole log is read.
        await read_log(runtime, search.note_copies, None)
    return list(search.found)


def follow_up_erasures(engine: Engine, identity: str) -> dict[int, tuple[str, ...]]:
    """Return the replicas that have checked an erasure, each with its follow-up erasures."""
    table = engine.state.find(ERASURES_SPACE, REGISTER)
    slots = {} if table is None else table.slots
    return {
        replica: further
        for replica in engine.epoch.records
        for _, further, _ in as_siblings(slots.get(f"{CHECKED}{identity} {replica:016x}"))
    }


def earlier_erasures(engine: Engine) -> list[str]:
    """Return the ids of the erasures that versions before 0.4.0 made."""
    erasures = engine.replica.erased.erasures
    earlier = written_by_earlier_versions(engine) if erasures else VersionVector()
    return [one.id for one in erasures.values() if earlier.covers(one.dot)] if earlier else []


def unchecked_erasures(engine: Engine) -> list[str]:
    """Return the erasures by earlier versions that this replica has yet to check."""
    own = engine.replica_id
    return [one for one in earlier_erasures(engine) if own not in follow_up_erasures(engine, one)]


def why_copies_remain(engine: Engine, identity: str, is_complete: Callable[[str], bool]) -> str:
    """Return why copies missed by an erasure of a version before 0.4.0 may still exist.

    Returns ``""`` once all members have searched, and their follow-up erasures are complete.
    """
    epoch, checked = engine.epoch, follow_up_erasures(engine, identity)
    members = epoch.members - evicted_but_listed(engine)
    for replica in sorted({*members, engine.replica_id} - checked.keys()):
        return f"{epoch.name_or_id(replica)} has yet to search its history"
    for further in sorted(chain(*checked.values())):
        if not is_complete(further):
            return f"the erasure {further} removes them"
    return ""
