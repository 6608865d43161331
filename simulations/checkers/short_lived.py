"""Checkers of clusters whose members come and go without an operator."""

from __future__ import annotations

from collections.abc import Mapping

from crdtmem.crdt.entries import RESCUE, unpack_dot
from crdtmem.runtime.subjects.receipts import erasures_of
from simulations.checkers.base import Checker
from simulations.node import Machine
from simulations.operators import is_unattended


class FormerMembers(Checker):
    """Checks that a cluster gets rid of its removed members by itself, and only of those.

    The runner waits for their evictions, and reports a timeout in this checker's name. No lasting
    member may lose its id on the way, as it would if two sides of a partition evicted each other,
    or if a cut ended below its vector. At the end, every erasure must be complete.

    Only worlds that need no operator are checked: see ``operators.is_unattended``.
    """

    name = "former_members"
    about = "removed members are evicted without an operator, lasting ones stay, and erasures end"

    def gave_up(self, machine: Machine, cuts: Mapping[int, int]) -> None:
        """Fail if a lasting member that has written has to start again, unless it retires."""
        engine = machine.engine
        if not machine.is_short_lived and engine.replica_id in engine.state.vector:
            if self._applies() and not engine.departure.has_proposed:
                raise self.fail(f"a lasting member lost its id: {engine.replica.halted}", machine)

    def finished(self) -> None:
        """Fail for each erasure that a node does not call complete."""
        for machine in self.world.up() if self._applies() else ():
            for erasure in erasures_of(machine.engine):
                if not erasure["complete"]:
                    waits = {
                        one["node"]: one["waits"] for one in erasure["members"] if one["waits"]
                    }
                    raise self.late(f"the erasure {erasure['id']} waits for {waits}", machine)

    def _applies(self) -> bool:
        return is_unattended(self.world) and not self.history.harms


class Rescues(Checker):
    """Checks that a short-lived member that has returned has its acknowledged writes repeated.

    At the end, the cluster holds each such write, a rescue that names its dot, or a retry by its
    client. Not checked are writes about erased persons, worlds with harmed disks, and worlds in
    which an alarm has left writes to an operator, for example at the limit on siblings.
    """

    name = "rescues"
    about = "a short-lived member that returns has its writes rescued without an operator"

    def finished(self) -> None:
        """Search the cluster for each write that a running short-lived member has acknowledged."""
        history = self.history
        running = {one.name: one for one in self.world.up() if one.is_short_lived}
        if not running or history.harms or self.world.alarms["rescue"]:
            return
        # A write may wait for that of a lasting member, which is left to an operator.
        for name, machine in list(running.items()) if not is_unattended(self.world) else ():
            if machine.services and machine.services.rescuer.is_held_back:
                del running[name]
        if not running:
            return
        vector = next(iter(running.values())).engine.state.vector
        held = [one for batch in history.between({}, vector) for one in history.transactions(batch)]
        repeated = {name for one in held for name in (one.operation_id, one.metadata.get(RESCUE))}
        for call in history.written_calls():
            assert call.dots is not None
            first, count = call.dots
            if not count or vector.covers(first) or call.repeated or call.machine not in running:
                continue
            dot, subjects = str(unpack_dot(first)), call.step.arguments.get("about", ())
            if repeated.isdisjoint((call.operation_id, dot)) and history.erased.isdisjoint(
                subjects
            ):
                raise self.late(f"{dot}, a {call.step.kind}, was never rescued", call.machine)
