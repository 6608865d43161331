"""Checks what clients see of writes that they have retried, and after their node was away."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from crdtmem.crdt.batch import KeyPlace
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.redaction import is_redacted
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.store.base import KIND_BATCH
from simulations.checkers.base import CallChecker
from simulations.checkers.operations import Applied, Operations, place_of
from simulations.ground_truth import Call, History
from simulations.node import Machine
from simulations.operators import is_unattended
from simulations.world import Watcher, World


class UnprovenRetries(Watcher):
    """The retried writes of which the guarantees say that a copy may outlast its replacement.

    A node removes a copy only if its log shows the replacement. It may not, if the log was cut,
    rewritten or harmed since the first copy, or if a snapshot has brought a part of the history.
    """

    def __init__(self, history: History) -> None:
        self._history = history
        self._operations = history.index(Operations)
        self._unproven: set[bytes] = set()
        # By machine, its run and replica: the operations whose copies it has met, with their count.
        self._met: dict[tuple[str, int, int, bytes], int] = {}
        history.world.watchers.insert(1, self)

    def published(self, machine: Machine) -> None:
        """Look at the log of a node that holds several copies, until all nodes hold them."""
        self._operations.update()
        vector, own = machine.engine.state.vector, machine.engine.replica_id
        for name in self._operations.retried:
            copies = self._operations.copies[name]
            held = [one for one in copies if one.is_in(vector)]
            run = machine.name, machine.run_number, own, name
            if not held or name in self._unproven or self._met.get(run) == len(copies):
                continue
            if len(held) > 1 and not self._is_logged(machine, held):
                self._unproven.add(name)
            if len(held) == len(copies) and self._is_everywhere(copies):
                self._met[run] = len(copies)

    def _is_everywhere(self, copies: list[Applied]) -> bool:
        """Return whether every node runs, and holds all copies."""
        return all(
            machine.up and all(one.is_in(machine.engine.state.vector) for one in copies)
            for machine in self._history.world.machines.values()
        )

    def _is_logged(self, machine: Machine, held: list[Applied]) -> bool:
        """Return whether a log has all copies, and only unchanged batches after the first one."""
        missing = {batch.hash for one in held if (batch := self._history.batch_of(one.first))}
        count = len(missing)
        for record in machine.device.disk.records:
            missing.discard(record.digest)
            if len(missing) < count and (record.kind != KIND_BATCH or is_redacted(record.data)):
                return False
        return not missing

    def concern(self, applied: Iterable[Applied]) -> bool:
        """Return whether any of some transactions is such a write."""
        retried = {one.operation_id for one in applied} & self._operations.retried.keys()
        return bool(retried and self._history.harms) or not self._unproven.isdisjoint(retried)


class LastingClients(CallChecker):
    """Checks that a client that lives on through faults reads its last write, and is served.

    A register that only one such client writes must show that client's last acknowledged write, or
    a write whose outcome the client never learned. A node may tell the client that its writes are
    lost only after a disk was destroyed or harmed, or a member was removed for good: by an
    operator, after ``remove_after_us``, or because too many were away.
    """

    name = "lasting_clients"
    about = "a client that lives on through faults reads its last write, and keeps its session"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._operations = history.index(Operations)
        self._unproven = history.index(UnprovenRetries)

    def check(self, call: Call) -> None:
        """Note a write, compare a read, or judge a refusal."""
        arguments = call.step.arguments
        if not arguments.get("lasting") or call.given_up_us is not None:
            return
        if call.error is not None and "lost" in call.error.details:
            self._require_removal(call, [int(one, 16) for one in call.error.details["lost"]])
        elif call.step.kind == "read" and call.outcome == "ok":
            self._check_read(call, place_of(arguments))

    def _require_removal(self, call: Call, origins: list[int]) -> None:
        world = self.world
        is_early = world.kernel.elapsed_us < world.config.remove_after_us
        is_early &= world.config.most_away >= len(world.machines) + len(world.former)
        if is_early and is_unattended(world) and not (self.history.harms or world.retired):
            names = [self.history.machines_of[one][-1] for one in origins]
            message = f"client {call.client} has lost the writes of {names}, which was only away"
            raise self.fail(message, call.machine)

    def _check_read(self, read: Call, place: KeyPlace) -> None:
        if place[1] != REGISTER or self.history.forked:
            return
        self._operations.update()
        written = self._operations.at(place)
        if any(one.call.client != read.client or one.is_rescue for one in written):
            return
        allowed = self._values_after(read)
        if allowed and read.result.value not in allowed and not self._unproven.concern(written):
            message = f"client {read.client} reads {read.result.value!r} after its {allowed[0]!r}"
            raise self.fail(f"{message} in {place}", read.machine)

    def _values_after(self, read: Call) -> list[Any]:
        """Return the last value that a read's client has written, and those that are in doubt.

        There is none if the client has given up a session with one of its writes.
        """
        named = [read.step.arguments[name] for name in ("space", "datatype", "key")]
        last: list[Any] = []
        in_doubt: dict[bytes | None, Any] = {}
        for call in self.history.calls[: read.number]:
            row = call.step.arguments.get("operations", [()])[0]
            if call.client != read.client or [*row[:3]] != named:
                continue
            in_doubt[call.operation_id] = next(iter(row[4]), None)
            if call.outcome == "ok" and call.given_up_us is None:
                assert call.context is not None
                if not VersionVector(read.demanded).dominates(call.context):
                    return []
                last = [in_doubt.pop(call.operation_id)]
        return last and [*last, *in_doubt.values()]
