"""Finds which history the members hold, by their announcements and acknowledgements.

``holders`` has the rules. This module applies them to the members of one engine.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

from crdtmem.crdt.units import DAY_US
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.history.announcements import Announcement, HistoryRecord, announcement_of
from crdtmem.history.holders import (
    Holding,
    Part,
    endangered,
    held_only_by,
    lacked_beside,
    scarce_parts,
)

if TYPE_CHECKING:
    from crdtmem.engine import Engine


class Holdings:
    """The history of all members, as one replica sees it at one moment."""

    def __init__(
        self,
        engine: Engine,
        own: Announcement,
        present: Mapping[int, bool],
        now_us: int,
        *,
        going: Collection[int] = (),
    ) -> None:
        """``present`` has the members to count, and for each whether it answers.

        Members that are ``going`` count as having joined all that this replica has: their last
        acknowledgements may be unknown, as after a restart.
        """
        self._up_to_date = {engine.replica_id, *going}
        self._engine, self._own, self._now_us = engine, own, now_us
        self._founded_us = min([one.order for one in engine.epoch.records.values()], default=0)
        self._records: dict[int, HistoryRecord] = {}
        self._members = {one: self._holding(one, answers) for one, answers in present.items()}

    @cached_property
    def _parts(self) -> list[Part]:
        return self._scarce(in_gaps=False)

    def _scarce(self, *, in_gaps: bool) -> list[Part]:
        vector = self._engine.state.vector
        return scarce_parts([*self._members.values()], vector, self._now_us, in_gaps=in_gaps)

    def _holding(self, replica: int, is_present: bool) -> Holding:
        engine = self._engine
        is_own = replica == engine.replica_id
        gaps, record = self._own if is_own else announcement_of(engine, replica)
        self._records[replica] = record = record or HistoryRecord()
        return Holding(
            replica,
            engine.state.vector
            if replica in self._up_to_date
            else engine.epoch.acknowledged(replica),
            gaps,
            VersionVector.from_flat(record.begins),
            record.begins_us,
            record.retention_days * DAY_US,
            may_have_cut=not is_own and bool(record.begins),
            wants_all=record.fetches,
            is_fetching=record.fetches and not record.stalled,
            is_present=is_present,
        )

    def only_copy(self, *replicas: int) -> dict[str, int] | None:
        """Return the period that the cluster would lose with some members, or ``None``."""
        parts = held_only_by(self._parts, *replicas)
        return self.period(parts) if parts else None

    def lost_with(self, *replicas: int) -> dict[str, int] | None:
        """Return the period that only some members hold, within their retention, or ``None``.

        If this node is among them, changes that another member has yet to receive are left out:
        replication brings them.
        """
        is_own = self._engine.replica_id in replicas
        parts = [
            part
            for part in held_only_by(self._parts, *replicas)
            if not (is_own and part.behind)
            and any(one.retains(part.until_us, self._now_us) for one in (*part.holders, *part.away))
        ]
        return self.period(parts) if parts else None

    def missing_here(self) -> tuple[list[str], dict[str, int]] | None:
        """Return the members that hold history which this node lacks, and its period, or ``None``.

        A part that this node has cut counts only for a member with a longer retention. Parts up to
        ``history.accept_gaps_until`` are given up.
        """
        engine = self._engine
        own, vector = self._members[engine.replica_id], engine.state.vector
        accepted_us = max(record.accepted_us for record in self._records.values())
        lacked = {
            other.replica: lacked_beside(own, other, vector, self._now_us, accepted_us)
            for other in self._members.values()
            if other is not own
        }
        found = {replica: parts for replica, parts in lacked.items() if parts}
        if not found:
            return None
        most = max(found.values(), key=lambda parts: sum(part.changes for part in parts))
        return self.names([self._members[one] for one in found]), self.period(most)

    def period(self, parts: Sequence[Part]) -> dict[str, int]:
        """Return the number of changes in some parts, and times that enclose them."""
        latest_us = self._engine.replica.latest_order
        until_us = min(max(part.until_us for part in parts), latest_us)
        # The changes follow the beginning of every member that has not cut them.
        since_us = min(
            max([self._founded_us, *[m.begins_us for m in (*p.holders, *p.away, *p.in_gap)]])
            for p in parts
        )
        changes = sum(part.changes for part in parts)
        return {"since_us": min(since_us, until_us), "until_us": until_us, "changes": changes}

    def names(self, members: Sequence[Holding]) -> list[str]:
        """Return the sorted names of some members, each once."""
        epoch = self._engine.epoch
        return sorted({epoch.name_or_id(one.replica) for one in members})

    def endangered(self, *, is_raised: bool) -> list[list[Part]]:
        """Return the parts that deserve an alarm, grouped by their holders."""
        accepted_us = max(record.accepted_us for record in self._records.values())
        parts, at_us = self._scarce(in_gaps=True), self._now_us
        return by_holders(endangered(parts, at_us, accepted_us=accepted_us, is_raised=is_raised))


def by_holders(parts: Sequence[Part]) -> list[list[Part]]:
    """Group parts by their holders, or without any by the holders that do not answer."""
    groups: dict[tuple[int, ...], list[Part]] = {}
    for part in parts:
        groups.setdefault(tuple(m.replica for m in part.holders or part.away), []).append(part)
    return list(groups.values())
