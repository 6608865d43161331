"""Checks by true time that nothing is removed before its end, and everything soon after it.

Three rules together say that:

- *Dates.* A lifetime, a prolongation and an event are dated by the true time of their write.
- *Removals.* An entry is removed by its origin or, once that is evicted, by the lowest live member;
  and not before its end. The end includes each prolongation that the remover knew, and each that a
  member had made in time anywhere. A policy cuts no event that is younger than it says.
- *Leftovers.* In a healed world, no entry is held ``BOUND_US`` after its end.

No design can keep these rules in the following cases, so they are excused, by just that amount:

- A date or a removal is off by an error that the node could not know: see ``beliefs``.
- A date follows the writer's wall clock while that is within five minutes of the majority, or while
  the writer hears no majority.
- A node may keep expired entries while its own clock is behind, or most clocks disagree.
- A prolongation is lost with its writer's membership or disk.
- A full node and a space with ``history_days`` do not wait for the prolongations of absent members.

Removals of entries beyond a fork are not checked. ``reads`` checks that no expired entry is shown.
"""

from __future__ import annotations

from typing import Final

from crdtmem.crdt.batch import Batch, KeyPlace
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import RESCUE, SEQUENCE_BITS, SEQUENCE_MASK, unpack_dot
from crdtmem.crdt.streams.fields import BEGIN, EVENT
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.runtime.streams import retention
from simulations.checkers.base import Checker, NewItems
from simulations.checkers.batches import collected_by
from simulations.checkers.beliefs import AHEAD, BEHIND, SMALL_STEP_US, Belief, hears_agreement
from simulations.checkers.lifetimes import end_of, in_force, prolongations, prolongs
from simulations.checkers.operations import Applied, Delta, Operations, Places
from simulations.ground_truth import History, Written
from simulations.node import Machine
from simulations.world import SECOND, World

BOUND_US: Final = 5 * SECOND
"""How long after its end an entry may be held, by a node that has no fault and hears all."""

_COLLECTIBLE: Final = frozenset({9, 10, 12})
"""Datatypes whose entries any replica may collect or compact: remove-wins sets, maps,
documents."""


class Expiry(Checker):
    """See the module."""

    name = "expiry"
    about = "by true time, no entry or event is removed before its end, and each entry soon after"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._places = history.index(Places)
        self._operations = history.index(Operations)
        self._new_batches = NewItems(history.log)
        self._new_writes = NewItems(self._operations.found)
        self._evicted: set[int] = set()

    def started(self, machine: Machine) -> None:
        """Record the evictions that are final."""
        self._evicted |= machine.engine.epoch.settled.keys()

    def published(self, machine: Machine) -> None:
        """Check the dates and the removals in new batches."""
        self._evicted |= machine.engine.epoch.settled.keys()
        self._check_new_batches()

    def finished(self) -> None:
        """Check the remaining batches, and fail for each entry that is held long after its end."""
        self._check_new_batches()
        origins = {machine.engine.replica_id: machine for machine in self.world.up()}
        for machine in self.world.up():
            epoch, state = machine.engine.epoch, machine.engine.state
            for table, key, field, (dot, value, stamp) in state.entries():
                writer = dot >> SEQUENCE_BITS
                heir = epoch.lowest_live_member() if writer in epoch.settled else None
                origin = origins.get(writer if heir is None else heir)
                if stamp.expires_at_us is None or origin is None:
                    continue
                deltas = self._places.deltas(table.space, table.datatype, key)
                written = [one for one in deltas if state.vector.covers(one.dot)]
                end_us = end_of(Delta(dot, field, value, (), stamp), written)
                if end_us is not None and self._is_overdue(origin, end_us):
                    message = f"{unpack_dot(dot)} at {key!r} expired, and {origin.name} kept it"
                    raise self.late(message, machine)

    def _is_overdue(self, remover: Machine, end_us: int) -> bool:
        now_us = self.world.kernel.now_us
        late_us = now_us - end_us - BOUND_US
        # A node removes nothing that its own readers still see.
        if late_us <= -remover.clock.error_us or late_us <= 0:
            return False
        if not hears_agreement(self.world, remover):
            return False
        return late_us > Belief(self.world, remover, BEHIND).excused_us(now_us)

    def _check_new_batches(self) -> None:
        if not self._new_batches:
            return
        self._operations.update()
        for applied in self._new_writes:
            if not applied.is_rescue:
                self._check_dates(applied)
        for batch in self._new_batches:
            for written in self.history.transactions(batch):
                if written.operation_id is None:
                    self._check_removals(written)
                    self._check_cuts(written)

    # ------------------------------------------------------------------ dates

    def _check_dates(self, applied: Applied) -> None:
        """Check the times from which the lifetimes and the events of a transaction count."""
        for item in applied.asked:
            if item.lifetime_us is None and item.name != "publish":
                continue
            for delta in self._places.deltas(*item.place):
                if not 0 <= delta.dot - applied.first < applied.count or delta.removes_only:
                    continue
                if item.lifetime_us is None:
                    self._check_date(applied, delta.stamp.physical_us)
                elif delta.stamp.expires_at_us is not None:
                    self._check_date(applied, delta.stamp.expires_at_us - item.lifetime_us)

    def _check_date(self, applied: Applied, date_us: int) -> None:
        batch = self.history.batch_of(applied.first)
        attempts = self._operations.attempts(applied)
        if batch is None or not attempts or applied.replica in self.history.forked:
            return
        since_us, until_us = attempts[0].at_us, self.history.durable_us(batch)
        if since_us <= date_us <= until_us:
            return
        machine = self._writer_of(batch)
        direction = BEHIND if date_us < since_us else AHEAD
        error_us = max(since_us - date_us, date_us - until_us)
        excused_us = Belief(self.world, machine, direction).excused_in_date_us(since_us, until_us)
        if direction == AHEAD and machine.clock.changes:
            # Dates stand still after a small correction, so that they do not fall.
            excused_us += SMALL_STEP_US
        if error_us > excused_us:
            side = "ahead of" if direction == AHEAD else "behind"
            message = f"{unpack_dot(applied.first)} is dated {error_us / SECOND} s {side} true time"
            raise self.fail(f"{message}; {_excuse(excused_us)}", machine)

    # ------------------------------------------------------------------ removals

    def _check_removals(self, written: Written) -> None:
        for dot in collected_by(written):
            found = self.history.delta(dot)
            if found is None or found[0].stamp.expires_at_us is None:
                continue
            segment, at = found
            writer, remover = dot >> SEQUENCE_BITS, written.first >> SEQUENCE_BITS
            if writer != remover and writer not in self._evicted:
                if segment.datatype not in _COLLECTIBLE:
                    raise self.fail(f"{unpack_dot(dot)} was removed by neither origin nor heir")
            if self.history.forked.isdisjoint((writer, remover)):
                key = segment.keys if type(segment.keys) is str else segment.keys[at]
                self._check_removal(written, (segment.space, segment.datatype, key), dot)

    def _check_removal(self, written: Written, place: KeyPlace, dot: int) -> None:
        deltas, basis = self._places.deltas(*place), _basis(self.history, written)
        entry = next(one for one in deltas if one.dot == dot)
        held = in_force([one for one in deltas if basis.covers(one.dot)])
        machine = self._writer_of(written.batch)
        unheard = [
            one
            for one in prolongations(deltas)
            if not basis.covers(one.dot) and self._is_awaited(machine, place, one, dot)
        ]
        removed_us = self.history.durable_us(written.batch)
        if (end_of(entry, held + unheard) or 0) <= removed_us:
            return
        excused_us = Belief(self.world, machine, AHEAD).excused_us(removed_us)
        end_us, cause = end_of(entry, held) or 0, ""
        for one in unheard:
            made_us = self.history.durable_us(self._batch_of(one.dot))
            if made_us + excused_us < end_us and prolongs(one, entry, end_us):
                held.append(one)
                end_us = end_of(entry, held) or 0
                cause = f", to which {unpack_dot(one.dot)} had prolonged it in time"
        if end_us - removed_us > excused_us:
            early = f"{(end_us - removed_us) / SECOND} s before its end{cause}"
            message = f"{unpack_dot(dot)} at {place[2]!r} was removed {early}"
            raise self.fail(f"{message}; {_excuse(excused_us)}", machine)

    def _is_awaited(self, remover: Machine, place: KeyPlace, prolongation: Delta, dot: int) -> bool:
        """Return whether a remover had to wait for a prolongation that it has not joined."""
        batch, replica = self._batch_of(prolongation.dot), prolongation.stamp.replica
        if not self.history.context(batch).covers(dot) and replica != dot >> SEQUENCE_BITS:
            return False
        is_lost = replica in self._evicted or self._writer_of(batch).name in self.history.harms
        if is_lost or replica in self.history.forked or remover.memory.was_full:
            return False
        return not (remover.up and remover.replica.policy(place[0]).history_days is not None)

    # ------------------------------------------------------------------ retention

    def _check_cuts(self, written: Written) -> None:
        for segment in written.segments:
            if segment.datatype == StreamType.code and RESCUE not in written.metadata:
                for _, key, field, value, _ in segment.deltas():
                    if field == BEGIN:
                        place = segment.space, segment.datatype, key
                        self._check_cut(written, place, VersionVector.from_flat(value))

    def _check_cut(self, written: Written, place: KeyPlace, cut: VersionVector) -> None:
        """Check the age of the events that a policy has cut."""
        machine, basis = self._writer_of(written.batch), _basis(self.history, written)
        if not machine.up or self.history.forked:
            return
        policy = machine.replica.policy(place[0])
        if policy.events_days is None or policy.events_count or policy.events_mib:
            return
        deltas = [one for one in self._places.deltas(*place) if not one.removes_only]
        before = VersionVector()
        for one in deltas:
            if one.field == BEGIN and basis.covers(one.dot):
                before.join(VersionVector.from_flat(one.value))
        cut_us = self.history.durable_us(written.batch)
        for one in deltas:
            if one.field == EVENT and cut.covers(one.dot) and not before.covers(one.dot):
                early_us = one.stamp.physical_us + policy.events_days * retention._DAY_US - cut_us
                if early_us <= 0:
                    continue
                excused_us = Belief(self.world, machine, AHEAD).excused_us(cut_us)
                if early_us > excused_us:
                    message = f"the event {unpack_dot(one.dot)} was cut {early_us / SECOND} s early"
                    raise self.fail(f"{message}; {_excuse(excused_us)}", machine)

    def _batch_of(self, dot: int) -> Batch:
        batch = self.history.batch_of(dot)
        assert batch is not None
        return batch

    def _writer_of(self, batch: Batch) -> Machine:
        return self.world.machine(self.history.found[batch.hash][0])


def _basis(history: History, written: Written) -> VersionVector:
    """Return what the writer of a transaction had joined, its own deltas included."""
    basis = history.context(written.batch).copy()
    basis[written.first >> SEQUENCE_BITS] = (written.first & SEQUENCE_MASK) - 1
    return basis


def _excuse(excused_us: float) -> str:
    return f"the clocks that the node heard excuse {excused_us / SECOND} s"
