"""Reads what the members have announced about their history, and asks them to announce it anew.

An announcement follows the acknowledgement of a snapshot by an unknown time, and a whole history
has none. So whoever is about to give up a copy writes a *question*. A member that has joined it
reads its history again, and names the question in its record. ``node.gap_record`` writes these.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from crdtmem.crdt.datatypes.log import canonical_order
from crdtmem.crdt.entries import as_siblings
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.history.gaps import GAPS_PREFIX, SnapshotGap, read_gaps
from crdtmem.membership.lost_events import HISTORY_PREFIX
from crdtmem.membership.members import REGISTER, records_of, replica_text
from crdtmem.replica.transaction import Operation

if TYPE_CHECKING:
    from crdtmem.engine import Engine

QUESTION_PREFIX: Final = "asks:"
"""The prefix of the key of a member's latest question; its replica id follows."""


class HistoryRecord(NamedTuple):
    """What a member announces beside its gaps. The defaults hold for a member without a record."""

    begins: tuple[int, ...] = ()
    """The flat version vector up to which its history was cut."""
    begins_us: int = 0
    retention_days: int = 30
    fetches: bool = True
    stalled: bool = False
    accepted_us: int = 0
    """The setting ``history.accept_gaps_until``."""
    lacks_events: bool = False
    """Whether it still fetches events of streams that a snapshot has covered."""
    answers: tuple[str, ...] = ()
    """The questions that it had joined when it read its history."""


class Announcement(NamedTuple):
    """The two records of a member; ``record`` is ``None`` if it has not written that one."""

    gaps: list[SnapshotGap]
    record: HistoryRecord | None


def announcement_of(engine: Engine, replica: int) -> Announcement:
    """Return what a member has announced. Fields that later versions add are ignored."""
    gaps, fields = (_latest(engine, key) for key in keys_of(replica))
    known = {name: fields[name] for name in HistoryRecord._fields if name in (fields or ())}
    begins = engine.state.folds.unfold_known(VersionVector.from_flat(known.pop("begins", ())))
    record = None if fields is None else HistoryRecord(tuple(begins.flat()), **known)
    return Announcement(read_gaps(engine, gaps or ()), record)


def keys_of(replica: int) -> tuple[str, str]:
    """Return the keys of a member's gaps and of its ``HistoryRecord``."""
    return GAPS_PREFIX + replica_text(replica), HISTORY_PREFIX + replica_text(replica)


def _latest(engine: Engine, key: str) -> Any:
    table = engine.state.find(SYSTEM_SPACE, REGISTER)
    slot = None if table is None else table.slots.get(key)
    return None if slot is None else max(as_siblings(slot), key=canonical_order)[1]


def new_question(engine: Engine, *, of_short_lived: bool) -> tuple[str, Operation]:
    """Return the name of a question to the lasting members, or to all, and the write of it."""
    own = replica_text(engine.replica_id)
    name = f"{own}:{engine.state.vector.get(engine.replica_id, 0)}"
    value = name, of_short_lived
    return name, Operation(SYSTEM_SPACE, REGISTER, QUESTION_PREFIX + own, "set", (value,))


def questions_to(engine: Engine) -> tuple[str, ...]:
    """Return the names of the other members' questions to this one."""
    epoch = engine.epoch
    asked = [
        entry[1]
        for member in sorted(epoch.members - {epoch.own})
        for entry in records_of(engine.state, QUESTION_PREFIX, member)
    ]
    is_lasting = bool(asked) and epoch.own not in epoch.short_lived
    return tuple(name for name, of_short_lived, *_ in asked if is_lasting or of_short_lived)
