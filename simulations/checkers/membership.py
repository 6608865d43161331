"""Checks that a cut is final only when all survivors know it, and that none holds data beyond it.

If an eviction becomes final too early, garbage collection removes entries that a replica still
needs. If a survivor keeps deltas beyond the cut, replicas differ for ever. Both need several rare
events, so the checker compares the rules with the disks. A node may call an eviction final only
when every survivor's disk covers all promises that decided it. No survivor's disk may hold deltas
of the evicted replica beyond the cut.

Survivors are read from the promises. Replica ids whose store was copied or harmed are not checked.
"""

from __future__ import annotations

from collections.abc import Mapping

from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.membership.eviction_votes import PROMISE_PREFIX, DecidedEviction, Promise, promise_of
from crdtmem.membership.members import REGISTER, replica_text
from simulations.checkers.base import Checker
from simulations.checkers.operations import Places
from simulations.checkers.states import named
from simulations.ground_truth import History
from simulations.node import Machine
from simulations.world import World


class Membership(Checker):
    """See the module."""

    name = "membership"
    about = "a cut is final only when all survivors know it, and no survivor holds data beyond it"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._places = history.index(Places)
        self._final: set[int] = set()
        self._promises: dict[int, list[Promise | None]] = {}
        # Per evictee, the verdicts that any node has seen: closing an eviction removes them there.
        self._verdicts: dict[int, list[DecidedEviction]] = {}

    def started(self, machine: Machine) -> None:
        """Take evictions that are final at a start as given."""
        self._final.update(machine.engine.epoch.settled)

    def published(self, machine: Machine) -> None:
        """Check evictions that have become final, and every decided cut."""
        engine = machine.engine
        for verdict in engine.membership.evictions.verdicts:
            for evictee in sorted(verdict.evicted - self._final):
                if verdict not in self._verdicts.setdefault(evictee, []):
                    self._verdicts[evictee].append(verdict)
        for evictee in sorted(engine.epoch.settled.keys() - self._final):
            self._final.add(evictee)
            self._require_known(machine, evictee)
        for verdict in engine.membership.evictions.verdicts:
            self._require_kept(verdict)

    def _require_known(self, machine: Machine, evictee: int) -> None:
        """Fail unless all survivors hold all promises of one verdict on this eviction.

        Only the first node that calls an eviction final is checked, since others may rely on it.
        """
        lacks = [self._lacks(verdict) for verdict in self._verdicts.pop(evictee, [])]
        if lacks and all(lacks):
            message = f"the eviction of {evictee:016x} is final here, but {lacks[0]}"
            raise self.fail(message, machine)

    def _lacks(self, verdict: DecidedEviction) -> str:
        """Describe the first survivor that lacks promises; empty if none does."""
        promises = {self._first_promise(author, verdict) for author in verdict.survivors} - {0}
        for survivor in sorted(verdict.survivors):
            held = self._durable(survivor)
            lacking = {dot for dot in promises if held is not None and not held.covers(dot)}
            if lacking:
                return f"{survivor:016x} has yet to join the promises {named(lacking)}"
        return ""

    def _first_promise(self, author: int, verdict: DecidedEviction) -> int:
        """Return the dot of a member's first promise for this set of evictees, or 0.

        Later promises repeat it to add what has changed.
        """
        key = PROMISE_PREFIX + replica_text(author)
        said = self._places.deltas(SYSTEM_SPACE, REGISTER, key)
        votes = self._promises.setdefault(author, [])
        votes += [
            None if d.removes_only else promise_of(author, (d.dot, d.value, d.stamp))
            for d in said[len(votes) :]
        ]
        return min((one.dot for one in votes if one and one.evicted >= verdict.evicted), default=0)

    def _require_kept(self, verdict: DecidedEviction) -> None:
        """Fail if a survivor holds deltas beyond the cut."""
        for survivor in sorted(verdict.survivors):
            held = self._durable(survivor)
            for origin, last in verdict.cut.items():
                if held is not None and held.get(origin, 0) > last:
                    message = (
                        f"{survivor:016x} holds {origin:016x} up to {held[origin]}, but has "
                        f"promised with the others to end it at {last}"
                    )
                    raise self.fail(message, self.history.machines_of[survivor][-1])

    def _durable(self, replica: int) -> VersionVector | None:
        """Return the vector on a replica's disk, or ``None`` if its disk cannot be trusted."""
        names = self.history.machines_of.get(replica, [])
        if len(names) != 1 or self.history.harms.get(names[0]):
            return None
        for view in (self.history.views.get(names[0]), self.history.past.get(names[0])):
            if view is not None and view.replica == replica:
                return _joined(view.durable, view.vector)
        return None


def _joined(one: VersionVector, other: Mapping[int, int]) -> VersionVector:
    both = one.copy()
    both.join(other)
    return both
