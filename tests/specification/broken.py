"""Specifications with one broken rule each, which the explorer must detect.

A check that cannot fail proves nothing, and a rule that can be dropped is not needed. Each class
breaks one rule in the simplest way. ``test_broken.py`` has the shortest schedule that fails for
each, which also shows the purpose of the rule. ``membership.Replica`` passes the same schedules.
"""

from __future__ import annotations

from tests.specification.membership import Promise, Replica
from tests.specification.specification import Kernel
from tests.specification.vocabulary import (
    REMOVAL_KINDS,
    REMOVED,
    Baseline,
    Batch,
    Dot,
    Entry,
    Operation,
    Place,
    Refused,
    Total,
    Vector,
)


class StableWithoutOwnDeltas(Replica):
    """Considers acknowledged deltas stable before it has joined the acknowledger's own deltas."""

    def _has_joined_own_deltas(self, member: str, durable: Vector) -> bool:
        return True


class CollectsUnstable(Replica):
    """Collects everything that it has joined, stable or not."""

    def collectable(self, place: Place, held: dict[Dot, Entry], stable: Vector) -> set[Dot]:
        return super().collectable(place, held, self.vector)


class CollectsRemovalsAlone(Replica):
    """Collects a removal and leaves the additions beside it."""

    def collectable(self, place: Place, held: dict[Dot, Entry], stable: Vector) -> set[Dot]:
        dots = super().collectable(place, held, stable)
        return {dot for dot in dots if held[dot].value != "present"}


class CollectsAcrossTrust(Replica):
    """Collects removals in trust-ordered spaces, as if every later addition superseded them."""

    def collectable(self, place: Place, held: dict[Dot, Entry], stable: Vector) -> set[Dot]:
        if place.kind not in REMOVAL_KINDS:
            return super().collectable(place, held, stable)
        settled = {d for d in held if stable.get(d.replica, 0) >= d.sequence}
        removals = {d for d in settled if held[d].value == REMOVED}
        return removals | {d for d in held if held[d].value != REMOVED} if removals else set()


class CollectsLiveBaselines(Replica):
    """Collects a stable baseline while its field holds a live total."""

    def collectable(self, place: Place, held: dict[Dot, Entry], stable: Vector) -> set[Dot]:
        baselines = {d for d, e in held.items() if isinstance(e.value, Baseline)}
        if place.kind == "counter":
            return {d for d in baselines if stable.get(d.replica, 0) >= d.sequence}
        return super().collectable(place, held, stable)


class AddsObserveFromOutside(Replica):
    """Supersedes, with an addition beside removals, only the dots that were passed in."""

    def _ignores_observed(self, place: Place, value: object) -> bool:
        return False


class WritesWithoutWaiting(Replica):
    """Accepts an ``Observed`` with dots that are not joined yet, and does not supersede them."""

    def write(self, place: Place, value: object, operation: Operation) -> None:
        known = operation.observed
        if known is not None:
            known = frozenset(d for d in known if self.vector.get(d.replica, 0) >= d.sequence)
        super().write(place, value, operation._replace(observed=known))


class TakesJoinedForObserved(Replica):
    """Supersedes everything that it has joined, also what the writer had not observed."""

    def write(self, place: Place, value: object, operation: Operation) -> None:
        super().write(place, value, operation._replace(observed=None))


class ResetsWithoutBaselines(Replica):
    """Removes the totals at a reset and leaves no baseline."""

    def _reset(self, key: str) -> None:
        for place in self.places("counter", key):
            self.emit(place, self.held(place), None)


class OneFieldForEver(Replica):
    """Uses one counter field per replica for ever, without a dot of its creation."""

    def _own_field(self, key: str) -> Place:
        return Place("counter", key, f"{self.name}:0")


class IgnoresTrust(Replica):
    """Lets any write supersede what it observed, whatever its trust."""

    def _outranks(self, operation: Operation, entry: Entry) -> bool:
        return True


class TakesAnyOrder(Replica):
    """Accepts batches in sequence per replica, without their dependencies."""

    def check_may_take(self, batch: Batch, source: str) -> None:
        super().check_may_take(batch._replace(after=()), source)


class ClockIgnoresOthers(Replica):
    """Does not advance its order when it joins a batch."""

    def join(self, batch: Batch) -> None:
        order = self.order
        super().join(batch)
        self.order = order


class SnapshotOverwrites(Replica):
    """Replaces its state by a snapshot, and loses what it wrote meanwhile."""

    def join_snapshot(self, source: Kernel) -> None:
        super().join_snapshot(source)
        self.table = dict(source.table)


class SnapshotAdds(Replica):
    """Adds a snapshot's entries to its own, and so restores removed ones."""

    def join_snapshot(self, source: Kernel) -> None:
        own = dict(self.table)
        super().join_snapshot(source)
        for place in own.keys() | source.table.keys():
            self.table[place] = own.get(place, {}) | source.held(place)


class OverclaimsSnapshot(Replica):
    """Joins one key of a snapshot, but the snapshot's whole vector."""

    def join_snapshot(self, source: Kernel) -> None:
        part = source.copy()
        part.table = {p: held for p, held in source.table.items() if p.key == "k"}
        super().join_snapshot(part)


class WritesUnadmitted(Replica):
    """Lets a new member write before it has joined its admission."""

    def check_may_write(self) -> None:
        if self.is_halted():
            raise Refused("halted: beyond a cut")


class AdmitsAnyone(Replica):
    """Sponsors a new member that holds writes beyond a cut."""

    def check_may_admit(self, newcomer: Replica) -> None:
        if newcomer.name in self.members() or newcomer.sponsor:
            raise Refused("admitted before")


class NewcomerTakesFromAll(Replica):
    """Lets a replica that has requested admission accept batches from all peers."""

    def _check_source(self, source: str) -> None:
        return


class BreaksItsPromise(Replica):
    """Accepts an evicted replica's batches from all peers, despite its own promise."""

    def check_may_take(self, batch: Batch, source: str) -> None:
        Kernel.check_may_take(self, batch, source)
        self._check_source(source)
        if self.is_halted():
            raise Refused("halted")


class PromisesToTheLetter(Replica):
    """Accepts no further batch of an evicted replica, not even from a survivor."""

    def check_may_take(self, batch: Batch, source: str) -> None:
        super().check_may_take(batch, source)
        if batch.origin in self.evicted():
            raise Refused("promised")


class CutsWithoutTheNamed(Replica):
    """Requires promises of the founders only, not of the members that a survivor names."""

    def closure(
        self, author: str, promises: dict[str, tuple[Dot, Promise]]
    ) -> frozenset[str] | None:
        words = {
            name: (dot, promise._replace(members=frozenset(self.founders)))
            for name, (dot, promise) in promises.items()
        }
        return super().closure(author, words)


class DropsAtItsOwnPromise(Replica):
    """Stops waiting for an evicted replica's acknowledgement after its own promise."""

    def epoch(self) -> frozenset[str]:
        return self.members() - self._promised()


class JoinsBeyondACut(Replica):
    """Stops writing when it is beyond a cut, but continues to join."""

    joining = False

    def check_may_take(self, batch: Batch, source: str) -> None:
        self.joining = True
        try:
            super().check_may_take(batch, source)
        finally:
            self.joining = False

    def is_halted(self) -> bool:
        return not self.joining and super().is_halted()


class HearsOnlyDeltas(Replica):
    """Learns of cuts only from promises that it joins."""

    def hear_cuts(self, source: Replica) -> None:
        return


class RescuesUnclaimed(Replica):
    """Rescues quarantined writes without being the only known successor."""

    def _is_successor(self, origin: str) -> bool:
        return origin in self.predecessors


class InheritsRights(Replica):
    """Spends, under its new id, the rights of its former id."""

    def rights(self, key: str, replica: str) -> int:
        own = super().rights(key, replica)
        return own + sum(super(InheritsRights, self).rights(key, p) for p in self.predecessors)


class RescuesTotals(Replica):
    """Rescues an increment as the running total that it had led to."""

    def _rescue_event(self, batch: Batch, event: object, origin_dot: Dot) -> None:
        for delta in batch.deltas:
            if delta.entry is not None and isinstance(delta.entry.value, Total):
                total = delta.entry.value
                self.perform(Operation("increment", (delta.place.key, str(total.plus))), origin_dot)


class DecidesByKnownMembers(Replica):
    """Counts new members, which the other side may not know, towards a majority."""

    def is_decided(self, survivors: frozenset[str], promises: list[Promise]) -> bool:
        known = [promise._replace(established=promise.members) for promise in promises]
        return super().is_decided(survivors, known)


class ErasesByDots(Replica):
    """Deletes a document by superseding its updates, like a register."""

    def write_operation(self, operation: Operation) -> None:
        if operation.verb == "erase":
            for place in self.places("document", operation.arguments[0]):
                self.emit(place, self.held(place), None)
        else:
            super().write_operation(operation)


class DeletesBounded(Replica):
    """Allows to delete a bounded counter whose rights are all spent."""

    def _clear(self, key: str) -> None:
        if not self.value("bounded", key):
            for place in self.places("bounded", key):
                self.emit(place, self.held(place), None)
        super()._clear(key)
