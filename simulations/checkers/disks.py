"""Checkers of durable data: acknowledged writes, and what a start restores."""

from __future__ import annotations

from collections.abc import Mapping

from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK, unpack_dot
from crdtmem.runtime.replica_id_change import RETIRED
from crdtmem.store.base import content_digest
from simulations.checkers.base import CallChecker, Checker
from simulations.ground_truth import Call, History
from simulations.node import Machine
from simulations.world import World


class Acknowledged(Checker):
    """Checks that no acknowledged write is lost.

    An acknowledgement must hold through crashes, lost disks, evictions and snapshots. So at the end
    of a run, each node's vector covers the dots of every acknowledged write, and the history has
    the acknowledged transaction under them. If the origin's replica id was retired, the dots may be
    in a quarantine instead, from which they can be rescued. Whether covered entries are also live
    is checked by ``oracle``.

    A write also counts as acknowledged if the answer came after its client had stopped waiting.
    A write may vanish with a removed machine, unless it had reached a lasting one, or its writer's
    retirement was reported as complete.
    """

    name = "acknowledged"
    about = "every acknowledged write is on all nodes at the end, or quarantined for rescue"

    def finished(self) -> None:
        """Search every node and quarantine for each acknowledged write."""
        machines = list(self.world.up())
        if not machines:
            return
        quarantined = self._quarantined()
        for call in self.history.written_calls():
            assert call.dots is not None
            first, count = call.dots
            if not count:
                # The operation found nothing to remove and wrote no delta.
                continue
            replica, sequence = first >> SEQUENCE_BITS, first & SEQUENCE_MASK
            last = sequence + count - 1
            behind = [m for m in machines if m.engine.state.vector.get(replica, 0) < last]
            if not behind:
                self._require_content(call, first)
            elif not self._went_with_its_disk(replica, last) and not any(
                low <= sequence and last <= high for low, high in quarantined.get(replica, ())
            ):
                message = (
                    f"{unpack_dot(first)} and {count - 1} more, acknowledged by {call.machine}, "
                    f"are neither joined nor quarantined ({_describe(call)})"
                )
                raise self.fail(message, behind[0])

    def _went_with_its_disk(self, replica: int, last: int) -> bool:
        return (
            self.history.machines_of[replica][-1] in self.world.former
            and replica not in self.world.retired
            and self.history.reached_lasting.get(replica, 0) < last
        )

    def _quarantined(self) -> dict[int, list[tuple[int, int]]]:
        """Return the quarantined ranges of sequences, by replica."""
        found: dict[int, list[tuple[int, int]]] = {}
        for machine in self.world.machines.values():
            for record in machine.device.disk.quarantine:
                pair = (record.first_sequence, record.last_sequence)
                found.setdefault(record.replica, []).append(pair)
        return found

    def _require_content(self, call: Call, first: int) -> None:
        """Fail if another transaction than the acknowledged one has these dots."""
        if first >> SEQUENCE_BITS in self.history.forked:
            return
        batch = self.history.batch_of(first)
        written = [] if batch is None else list(self.history.transactions(batch))
        if not any(w.first == first and w.operation_id == call.operation_id for w in written):
            message = f"{unpack_dot(first)} was acknowledged for another write ({_describe(call)})"
            raise self.fail(message, call.machine)


def _describe(call: Call) -> str:
    return f"call {call.number}, a {call.step.kind} of client {call.client}"


class Durability(CallChecker):
    """Checks that data is on the disk before it is visible or acknowledged.

    An acknowledgement before its fsync causes loss only in a crash at that moment. So the history
    reads the simulated disks. A published vector must be on the node's disk, and so must each write
    at the moment of its acknowledgement. Regions that an answer names as reached must have disks
    with the write.

    Only committed data counts as on a disk: an open transaction does not survive a crash.
    """

    name = "durability"
    about = (
        "acknowledged and visible data is on the disk; data reported as durable elsewhere is there"
    )

    def published(self, machine: Machine) -> None:
        """Compare the published vector with the durable one."""
        view = self.history.views[machine.name]
        if not view.durable.dominates(view.vector):
            beyond = view.vector.beyond(view.durable)
            raise self.fail(f"it shows {beyond}, which its disk does not hold", machine)
        super().published(machine)

    def check(self, call: Call) -> None:
        """Compare an acknowledgement with the contents of the disks."""
        if call.dots is None:
            return
        if not call.was_durable:
            message = f"{unpack_dot(call.dots[0])} was acknowledged before its disk held it"
            raise self.fail(message, call.machine)
        wanted = call.step.arguments.get("durability", "local")
        if wanted == "local" or call.outcome != "ok":
            return
        # A disk that was harmed later may have held the write when the node confirmed it.
        regions = {
            machine.region
            for machine in self.world.machines.values()
            if not self.history.harms.get(machine.name)
        }
        named = set(call.result)
        if not named & regions <= call.reached:
            message = (
                f"call {call.number} was answered that its write is durable in "
                f"{', '.join(sorted(named - call.reached))}, where no disk holds it"
            )
            raise self.fail(message, call.machine)
        if self.world.machine(call.machine).region not in named:
            message = f"call {call.number} is durable ({wanted}) in {sorted(named)}, not here"
            raise self.fail(message, call.machine)


class Recovery(Checker):
    """Checks that a start restores what was durable before, or what its verdict's cuts leave.

    Between an fsync and the next start may lie a crash, half a checkpoint, a truncated log or a
    half-applied eviction. When a node ends, the history knows the contents of its disk. If it
    starts again with the same replica id and an undamaged disk, its vector must equal the durable
    one. A new id needs a reason: the old one was retired, or the disk was harmed, or its last
    record is torn. A torn record must not cost anything that had been published. After a
    retirement, nothing beyond the verdict's cuts may come back, since the new id would have to be
    retired for the same reason, again and again.

    ``durability`` checks that published data was durable, so the durable vector covers every
    acknowledged write.
    """

    name = "recovery"
    about = "a start restores exactly what was durable before, or what its verdict's cuts leave"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._harms: dict[str, int] = {}
        self._damaged: dict[str, int] = {}
        self._cuts: dict[str, Mapping[int, int]] = {}

    def gave_up(self, machine: Machine, cuts: Mapping[int, int]) -> None:
        """Record the cuts beyond which nothing may come back."""
        self._cuts[machine.name] = cuts

    def ended(self, machine: Machine) -> None:
        """Record how often the disk was harmed, and how many damaged records it has."""
        self._damaged[machine.name] = _damaged(machine)
        self._harms[machine.name] = len(self.history.harms.get(machine.name, ()))
        if RETIRED not in machine.device.disk.metadata:
            # The verdict did not reach the disk, and has to be applied again.
            self._cuts.pop(machine.name, None)

    def started(self, machine: Machine) -> None:
        """Compare the recovered vector with the last durable one."""
        before = self.history.past.get(machine.name)
        cuts = self._cuts.pop(machine.name, {})
        harms = len(self.history.harms.get(machine.name, ()))
        if before is None or (not before.up and harms != self._harms.get(machine.name, harms)):
            # The first start, or a disk that was harmed while the node was down.
            return
        view = self.history.views[machine.name]
        if cuts and view.replica != before.replica:
            self._require_within(cuts, machine)
        if before.up:
            # The replica id changed within a running process.
            return
        if view.replica != before.replica:
            torn = _damaged(machine) > self._damaged.get(machine.name, 0)
            if torn and not view.vector.dominates(before.vector):
                lost = before.vector.beyond(view.vector)
                raise self.fail(f"a torn write cost it {lost}, which it had published", machine)
            if not torn and not view.continuous:
                message = (
                    f"it continues as {view.replica:016x}, not {before.replica:016x}, though "
                    "no fault harmed its disk"
                )
                raise self.fail(message, machine)
            return
        if view.vector != before.durable:
            lost = before.durable.beyond(view.vector)
            gained = view.vector.beyond(before.durable)
            message = f"it came back without {lost} and with {gained}"
            raise self.fail(message, machine)

    def _require_within(self, cuts: Mapping[int, int], machine: Machine) -> None:
        vector = self.history.views[machine.name].vector
        beyond = {r: vector[r] for r, last in sorted(cuts.items()) if vector.get(r, 0) > last}
        if beyond:
            message = f"it retired an id for the cuts {dict(cuts)}, but still holds {beyond}"
            raise self.fail(message, machine)


def _damaged(machine: Machine) -> int:
    """Return the number of quarantined records whose checksum is wrong."""
    disk = machine.device.disk
    return sum(content_digest(record.data) != record.digest for record in disk.quarantine)
