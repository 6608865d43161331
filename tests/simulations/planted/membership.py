"""Mutations of membership, stability and eviction. See ``vocabulary``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any

from crdtmem.coordination.departure import Departed, Departure
from crdtmem.coordination.tasks import TaskHome
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.membership import garbage_collection
from crdtmem.membership.eviction import Evictions
from crdtmem.membership.members import Epoch, _Progress
from crdtmem.membership.membership import Membership
from crdtmem.membership.silence import SilenceWatch
from crdtmem.replica.causal_delivery import Inbox
from crdtmem.replica.effects import Reply
from crdtmem.runtime.rescuer import Rescuer
from crdtmem.runtime.subjects import receipts
from crdtmem.runtime.subjects.waits import ErasureBlocker
from tests.simulations.planted.vocabulary import Patches


def stability_ignores_a_member(patches: Patches) -> None:
    """A dot counts as stable when all members but one have acknowledged it."""
    stable_vector = Epoch.stable_vector

    def without_one(self: Epoch, own_vector: VersionVector) -> VersionVector:
        others = sorted(self.members - {self.own})
        with Patches().undoing() as once:
            if others:
                staying = frozenset(others[:-1]) | {self.own}
                once.replace(Epoch, "members", property(lambda epoch: staying))
            return stable_vector(self, own_vector)

    patches.replace(Epoch, "stable_vector", without_one)


def stability_counts_early(patches: Patches) -> None:
    """An acknowledgement counts before the member's own earlier deltas have arrived here."""

    def at_once(self: _Progress, member: int, joined: int) -> None:
        self.counted.join(self.newest)

    patches.replace(_Progress, "advance", at_once)


def collects_before_stability(patches: Patches) -> None:
    """Removals and baselines are collected as soon as this replica has joined them."""
    look_at = garbage_collection._look_at

    def hasty(key: str, fields: Any, table: Any, stable: VersionVector, *more: Any) -> Any:
        joined: Any = SimpleNamespace(covers=lambda dot: True)
        return look_at(key, fields, table, joined, *more)

    patches.replace(garbage_collection, "_look_at", hasty)


def writes_before_its_admission(patches: Patches) -> None:
    """A new node writes before it has joined its own admission."""
    patches.replace(Membership, "_may_write", lambda self: True)


def joins_deltas_beyond_a_cut(patches: Patches) -> None:
    """Deltas of an evicted replica beyond its cut are joined."""
    patches.replace(Inbox, "set_cut", lambda self, origin, last: None)


def evicted_replicas_keep_writing(patches: Patches) -> None:
    """An evicted replica, or one with deltas beyond a cut, keeps writing and joining."""
    patches.replace(Evictions, "_must_halt", lambda self, epoch, vector: None)
    told: Callable[..., None] = lambda self, cuts: None  # noqa: E731 - one line says it
    patches.replace(Evictions, "note_cuts", told)
    patches.replace(Membership, "retire", lambda self, reason, cuts: [])


def final_before_all_survivors_know(patches: Patches) -> None:
    """An eviction becomes final as soon as it is decided on this replica."""

    def at_once(self: Evictions, epoch: Epoch, choice: Any, vector: Any) -> Mapping[int, int]:
        decided = [v for v in self.verdicts if v.evicted == choice.evicted]
        return decided[0].cut if decided else {}

    patches.replace(Evictions, "_newly_final", at_once)


def silent_members_are_never_proposed(patches: Patches) -> None:
    """No roll call leads to a proposal."""
    patches.replace(SilenceWatch, "_advance", lambda self, *_: (False, []))


def silence_evicts_a_lasting_member(patches: Patches) -> None:
    """A lasting member is proposed together with the silent ones."""
    look = SilenceWatch.look

    def with_lasting(self: SilenceWatch, *given: Any) -> Any:
        found, lasting = look(self, *given), self._staying(short_lived=False)
        return found._replace(victims=found.victims and (*found.victims, *lasting[2:3]))

    patches.replace(SilenceWatch, "look", with_lasting)


def erasures_wait_for_former_members(patches: Patches) -> None:
    """An erasure is complete only when every member that ever was has reported it."""

    def of_all(engine: Any, _reason: str) -> dict[int, ErasureBlocker]:
        return dict.fromkeys(engine.epoch.records, ErasureBlocker())

    patches.replace(receipts, "_store_blockers", of_all)


def retirement_waits_for_no_heir(patches: Patches) -> None:
    """A retirement is reported as complete before any member has acknowledged the last writes."""

    def at_once(self: Departure, attempt: Any, _now_us: int) -> list[Reply]:
        return [Reply(attempt.ticket, Departed(0, "unconfirmed"))]

    patches.replace(Departure, "begin", at_once)


def absence_ends_the_membership(patches: Patches) -> None:
    """A short-lived member is evicted as soon as it is away."""
    patches.replace(SilenceWatch, "_overdue", lambda self, _now_us: set(self._epoch.away))


def returning_members_rescue_nothing(patches: Patches) -> None:
    """A short-lived member leaves its quarantined writes to an operator."""
    patches.replace(Rescuer, "start", lambda self: None)


def every_replica_decides_about_tasks(patches: Patches) -> None:
    """Each replica takes itself for the home of all tasks."""
    patches.replace(TaskHome, "_home", lambda self, _home: self._own)
