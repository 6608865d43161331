"""Checkers of what callers get: answers, sessions, transactions, conditions and trust."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from crdtmem.crdt.batch import KeyPlace, SpaceName
from crdtmem.crdt.datatypes.codes import FACT, MAP, REGISTER, REGISTERS
from crdtmem.crdt.datatypes.flag import DisableWinsFlag
from crdtmem.crdt.datatypes.set import RemoveWinsSet
from crdtmem.crdt.edits import is_stub
from crdtmem.crdt.entries import OPERATION_ID, SEQUENCE_BITS, SEQUENCE_MASK, unpack_dot
from crdtmem.crdt.policy import SYSTEM_SPACE, policy_key, policy_keys
from crdtmem.crdt.table_index import TASKS_LABEL
from crdtmem.crdt.version_vector import VersionVector
from simulations.checkers.base import CallChecker, Checker, lost_entries
from simulations.checkers.lifetimes import shown_at
from simulations.checkers.operations import (
    Applied,
    Delta,
    Operations,
    Places,
    RequestedOperation,
    TransactionChecker,
    competing,
    covers,
    live_among,
    place_of,
)
from simulations.checkers.states import named
from simulations.ground_truth import Call, History
from simulations.world import SECOND, World


class Sessions(CallChecker):
    """Checks that a client that moves between nodes keeps its session guarantees.

    These are read your writes, monotonic reads, and writes follow reads. Each call names the vector
    that its client demands. A reading's context must cover it, and a write's batch must depend on
    it. That a reading shows what its context holds is checked by ``reads``.

    If an answer repeats an earlier transaction, only its context is checked.
    """

    name = "sessions"
    about = (
        "a client that moves reads its own writes and reads forward, and its writes follow its "
        "reads"
    )

    def check(self, call: Call) -> None:
        """Compare the answer's context, and a write's dependencies, with the demanded vector."""
        if call.context is None:
            return
        if not call.context.dominates(call.demanded):
            message = f"the context of call {call.number} does not cover what its client demanded"
            raise self.fail(message, call.machine)
        if call.dots is None:
            return
        first, count = call.dots
        replica, last = first >> SEQUENCE_BITS, (first & SEQUENCE_MASK) + count - 1
        if call.context.get(replica, 0) < last:
            raise self.fail(f"the context of call {call.number} lacks its own write", call.machine)
        batch = self.history.batch_of(first)
        if call.repeated or batch is None or replica in self.history.forked:
            return
        context = VersionVector(self.history.context(batch))
        context[replica] = last
        if not context.dominates(call.demanded):
            message = f"the write of call {call.number} does not depend on what its client had read"
            raise self.fail(message, call.machine)


class Reads(CallChecker):
    """Checks that a reading shows what its context holds, without expired entries.

    Other writes and reads build on the context of a reading, so the two must match. For every
    reading of a client, the shown entries must be those that are live at its context by the
    history, without those that had expired by the node's clock.

    Contexts with a forked replica id are not checked.
    """

    name = "reads"
    about = "a reading shows what its context holds, without expired entries"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._places = history.index(Places)

    def check(self, call: Call) -> None:
        """Compare the entries of a reading with those of its context."""
        if call.step.kind != "read" or call.outcome != "ok":
            return
        assert call.context is not None
        if not self.history.forked.isdisjoint(call.context):
            return
        place = place_of(call.step.arguments)
        held = self._places.live(*place, call.context)
        live = shown_at(held.values(), call.clock_us)
        shown = {entry[0] for entry in call.result.entries}
        if shown == live:
            return
        parts = []
        if missing := live - shown:
            parts.append(f"does not show {named(missing)}")
        if expired := shown & held.keys() - live:
            parts.append(f"shows {named(expired)}, which had expired")
        if surplus := shown - held.keys():
            parts.append(f"shows {named(surplus)}, which its context does not hold")
        raise self.fail(f"call {call.number}, of {place}, {'; '.join(parts)}", call.machine)


_WRITES = frozenset(
    {
        "set",
        "revise",
        "increment",
        "decrement",
        "append",
        "add",
        "enable",
        "mint",
        "burn",
        "consume",
    }
)
_REFUSED = frozenset(
    {"condition_failed", "forbidden", "insufficient_rights", "limit_exceeded", "invalid_value"}
)


class Transactions(CallChecker):
    """Checks that a transaction is whole in one batch, and that a refused one leaves nothing.

    Batches are published whole, which ``delivery`` checks. So a transaction is atomic if all its
    dots belong to one transaction of one batch, and if that wrote every place that its operations
    must change. A refused transaction must have written nothing, unless another attempt of it
    succeeded.

    Operations that may have nothing to do, such as a removal, need not have written. The same rules
    hold for a rescue, except that it repeats nothing of a person who was erased.
    """

    name = "transactions"
    about = "a transaction is whole in one batch; a refused one leaves nothing"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._operations = history.index(Operations)

    def finished(self) -> None:
        """Check the remaining calls, and that every written transaction is complete."""
        super().finished()
        self._operations.update()
        for copies in self._operations.copies.values():
            for applied in copies:
                self._require_whole(applied)

    def check(self, call: Call) -> None:
        """Check the dots of a successful call, or that a refused one wrote nothing."""
        self._operations.update()
        if call.dots is not None and not call.repeated:
            self._check_written(call)
        elif call.outcome == "refused" and call.code in _REFUSED:
            self._check_refused(call)

    def _check_written(self, call: Call) -> None:
        assert call.dots is not None
        assert call.operation_id is not None
        first, count = call.dots
        if first >> 64 in self.history.forked or not count:
            return
        copies = self._operations.copies.get(call.operation_id, [])
        if not any(copy.first == first and copy.count == count for copy in copies):
            message = f"{unpack_dot(first)} and {count - 1} more of call {call.number} are not one"
            raise self.fail(f"{message} transaction", call.machine)

    def _check_refused(self, call: Call) -> None:
        assert call.operation_id is not None
        for copy in self._operations.copies.get(call.operation_id, []):
            if copy.call is call:
                message = f"call {call.number} was refused ({call.code}), but was written"
                raise self.fail(message, call.machine)

    def _require_whole(self, applied: Applied) -> None:
        batch = self.history.batch_of(applied.first)
        about = applied.call.step.arguments.get("about", ())
        if batch is None or (applied.is_rescue and not self.history.erased.isdisjoint(about)):
            return
        written = {
            (segment.space, segment.datatype, key)
            for transaction in self.history.transactions(batch)
            if transaction.first == applied.first
            for segment in transaction.segments
            for key in segment.written_keys
        }
        for item in applied.asked:
            if applied.is_rescue and _may_leave_no_trace(item):
                continue
            if item.name in _WRITES and item.place not in written:
                message = f"{unpack_dot(applied.first)} lacks its {item.name} of {item.place}"
                raise self.fail(message, applied.call.machine)


def _may_leave_no_trace(item: RequestedOperation) -> bool:
    """Return whether an operation's rescue may rightly write nothing.

    Spending is settled with the rights that it used, and ``semantics`` judges whether a concurrent
    removal has won against an addition.
    """
    return item.name in ("consume", "burn") or item.place[1] in _REMOVAL_WINS


_REMOVAL_WINS: Final = (RemoveWinsSet.code, DisableWinsFlag.code)
_JUDGED: Final = REGISTERS | {FACT}


class Conditions(TransactionChecker):
    """Checks that a write supersedes only what it observed, and that its condition held.

    Two agents read a value and both write based on it. Either one write is refused, or both values
    remain; a silent loss would look like an ordinary overwrite. So a write with an ``Observed``
    must supersede nothing else. For a conditional write, the place must have held exactly the
    observed entries when it was staged, apart from expired ones. Then neither of two successful
    concurrent writes superseded the other, and ``oracle`` checks that both remain.

    For facts this concerns only the claims; other fields merge. The state at staging comes from the
    history, at the writer's own context. Contexts with a forked replica id are not checked.
    """

    name = "conditions"
    about = (
        "a write based on an observation supersedes only that, and conditions held when it was made"
    )

    def check(self, applied: Applied) -> None:
        """Check a transaction that was based on an observation."""
        if applied.call.observed is not None and applied.asked[0].place[1] in _JUDGED:
            self._check(applied)

    def _check(self, applied: Applied) -> None:
        call, place = applied.call, applied.asked[0].place
        if len({attempt.observed for attempt in self._operations.attempts(applied)}) != 1:
            # The attempts observed different dots, and either may have been written.
            return
        observed = call.observed
        assert observed is not None
        first, end = applied.first, applied.first + applied.count
        written = [d for d in self._places.deltas(*place) if first <= d.dot < end]
        mine = competing(place[1], written)
        stamps = {delta.dot: delta.stamp for delta in self._places.deltas(*place)}
        seen = {stamps[dot].metadata.get(OPERATION_ID) for dot in observed & stamps.keys()} - {None}
        # The other copies of a retried write, and its rescue, count as observed.
        copies = {dot for dot, stamp in stamps.items() if stamp.metadata.get(OPERATION_ID) in seen}
        for delta in mine:
            if not (observed | copies).issuperset(delta.superseded):
                message = (
                    f"{unpack_dot(delta.dot)} supersedes "
                    f"{named(set(delta.superseded) - observed)}, which its client had not observed"
                )
                raise self.fail(message, call.machine)
        if applied.is_rescue:
            # Its condition held when it was first written.
            return
        if not call.conditional or not self.history.forked.isdisjoint(
            (applied.replica, *applied.basis)
        ):
            return
        live = self._places.live(*place, applied.basis).values()
        held = {delta.dot: delta for delta in competing(place[1], live)}
        unobserved = shown_at(held.values(), applied.physical_us) - observed
        # The writer's node could not see entries that a fault had removed.
        unobserved -= lost_entries(self.history.harms.get(call.machine, ()))
        # An expired entry may be removed at any time without any effect on readers.
        missing = observed - held.keys()
        missing -= {
            delta.dot
            for delta in self._places.deltas(*place)
            if delta.stamp.expires_at_us is not None
            and delta.stamp.expires_at_us <= applied.physical_us
        }
        if unobserved or missing:
            message = (
                f"{unpack_dot(first)} was written under a condition, but {place} held unobserved "
                f"{named(unobserved) or 'nothing'}, and lacked {named(missing) or 'nothing'}"
            )
            raise self.fail(message, call.machine)


class SiblingLimits(TransactionChecker):
    """Checks that blind writes are refused at the limit on siblings.

    Unresolved siblings slow down every read and write. Only the origin can enforce the limit,
    because a join must never refuse. For each write to a register that observed none of the entries
    there, the place must have held fewer siblings than the limit when the write was staged.

    The siblings are taken from the history, at the writer's own context. Joins may create any
    number. A conditional write is never blind: it may pass over siblings only if all of them have
    expired, which the checker ``conditions`` judges.
    """

    name = "sibling_limit"
    about = "blind writes are refused at the limit on siblings"

    def check(self, applied: Applied) -> None:
        """Check the first operation only: the state that later ones found is not known."""
        for asked in applied.asked[:1]:
            if asked.place[1] in REGISTERS and asked.name == "set":
                self._check(applied)

    def _check(self, applied: Applied) -> None:
        attempts = self._operations.attempts(applied)
        if applied.replica in self.history.forked or len({a.observed for a in attempts}) > 1:
            return
        if applied.call.conditional:
            return
        place, observed = applied.asked[0].place, applied.call.observed or frozenset()
        basis, limit = applied.basis, self.world.config.limits.siblings
        possible = [live_among(deltas, basis) for deltas in self._places.histories(place, basis)]
        if all(len(held) >= limit and observed.isdisjoint(held) for held in possible):
            message = (
                f"{unpack_dot(applied.first)} was written to {place} and observed none of the "
                f"{len(possible[0])} siblings; the limit is {limit}"
            )
            raise self.fail(message, applied.call.machine)


_BATCHES_BEFORE = 3


class Trust(TransactionChecker):
    """Checks that where trust orders a space, a write displaces all but entries of higher trust.

    The order of trust is enforced once, at the origin, and joins do not repeat it. So a node that
    ignores it is consistent with all others. For every client transaction in such a space, no
    superseded entry may have higher trust than the author. A write or delete of a register without
    ``Observed`` must also supersede every other entry that its node held there, except that a write
    may keep stubs: ``merges`` checks which.

    A node applies the policy that it shows, which may lag one group commit behind the joined one.
    So a space counts as ordered only if its policy was so ``_BATCHES_BEFORE`` batches earlier, and
    ever since. Claims of facts are ordered by trust in every space, and so are registers and maps
    unless a policy has turned that off. Policies and entries come from the history, at the writer's
    own context. If that fits several histories of a forked id, the write must be right in one.
    """

    name = "trust"
    about = (
        "where trust orders a space, a write displaces no entry of higher trust, and every other"
    )

    def check(self, applied: Applied) -> None:
        """Check each key that the transaction concerned, if trust certainly ordered its space."""
        if applied.replica in self.history.forked:
            return
        context = applied.basis
        for place in dict.fromkeys(item.place for item in applied.asked):
            if (
                place[1] == FACT
                or (place[1] in (REGISTER, MAP) and self._protects_values(place[0]))
                or self._is_ordered(place[0], self._earlier(applied.first), context)
            ):
                self._check(applied, place)

    def _protects_values(self, space: SpaceName) -> bool:
        """Return whether a space holds a client's values, and no policy ever left them open."""
        held = [self._places.deltas(SYSTEM_SPACE, REGISTER, key) for key in policy_keys(space)]
        return space[-1] != TASKS_LABEL and not any(
            False in delta.value.get("choices", {}).get("trust_ordered", ())[1:]
            for deltas in held
            for delta in deltas
            if not delta.removes_only
        )

    def _earlier(self, dot: int) -> VersionVector:
        """Return the writer's context some batches before a dot, which it had surely published."""
        batch = self.history.batch_of(dot)
        for _ in range(_BATCHES_BEFORE):
            batch = batch and self.history.by_hash.get(batch.header.previous_hash)
        return VersionVector() if batch is None else self.history.context(batch)

    def _is_ordered(self, space: SpaceName, earlier: VersionVector, now: VersionVector) -> bool:
        """Return whether every policy that may have applied orders trust."""
        place = (SYSTEM_SPACE, REGISTER, policy_key(space))
        held = list(self._places.live(*place, earlier).values())
        since = [
            delta
            for delta in self._places.deltas(*place)
            if covers(now, delta.dot) and not covers(earlier, delta.dot)
        ]
        return bool(held) and all(
            not delta.removes_only and delta.value.get("trust_ordered") for delta in held + since
        )

    def _check(self, applied: Applied, place: KeyPlace) -> None:
        histories = self._places.histories(place, applied.basis)
        faults = [_breach_of_trust(applied, place, deltas) for deltas in histories]
        if all(faults):
            raise self.fail(faults[0], applied.call.machine)


def _breach_of_trust(applied: Applied, place: KeyPlace, deltas: list[Delta]) -> str:
    """Return how a transaction breaks the order of trust among a key's deltas, or an empty text."""
    trust = applied.call.step.arguments.get("trust", 0)
    first, end = applied.first, applied.first + applied.count
    known = {delta.dot: delta for delta in deltas}
    mine = competing(place[1], (d for dot, d in known.items() if first <= dot < end))
    gone = {dot for delta in mine for dot in delta.superseded}
    above = _above((known[dot] for dot in gone if dot in known), trust)
    if above:
        return (
            f"{unpack_dot(first)}, of trust {trust}, supersedes {named(above)}, which was "
            "written with higher trust"
        )
    alone = len(applied.asked) == 1 and applied.asked[0].name in ("set", "delete")
    if place[1] not in REGISTERS or not alone or applied.call.observed is not None:
        return ""
    held = live_among(deltas, applied.basis)
    spared = held.keys() - _above(held.values(), trust) - gone
    if applied.asked[0].name == "set":
        spared -= {dot for dot, one in held.items() if is_stub((dot, one.value, one.stamp))}
    if spared and mine:
        return f"{unpack_dot(first)}, of trust {trust}, does not supersede {named(spared)} as well"
    return ""


def _above(deltas: Iterable[Delta], trust: int) -> set[int]:
    """Return the dots of deltas with more trust."""
    return {delta.dot for delta in deltas if delta.stamp.trust > trust}


_SLACK_US = 2 * SECOND


class Liveness(Checker):
    """Checks that every call is answered in time, and that all nodes converge.

    A system that never answers breaks no safety guarantee. So at the end, when all faults are
    healed, no call may be open unless its node died. All nodes must have one vector and one list of
    members, be members themselves, accept writes, and have no batches waiting for dependencies.
    Waits with a deadline must have ended by then, plus ``_SLACK_US``. Nodes that paused or had a
    clock changed are excused from deadlines, because they measure them by their own clock.

    The runner lets a world converge before it calls ``finished``; the plan limits how long.
    """

    name = "liveness"
    about = "every call is answered in time, and all nodes converge"

    def finished(self) -> None:
        """Fail for open calls, late answers, and nodes that differ from the first one."""
        for call in self.history.waiting():
            message = f"call {call.number}, a {call.step.kind}, has waited since {call.at_us}"
            raise self.late(message, call.machine)
        for call in self.history.ended_calls:
            self._require_punctual(call)
        machines = list(self.world.up())
        for machine in machines:
            engine, first = machine.engine, machines[0].engine
            if engine.state.vector != first.state.vector:
                message = f"its vector differs from {machines[0].name}'s"
                raise self.late(message, machine)
            if engine.epoch.members != first.epoch.members:
                raise self.late(f"its members differ from {machines[0].name}'s", machine)
            if engine.replica_id not in engine.epoch.members or not engine.replica.writable:
                raise self.late("it is not a member, or cannot write", machine)
            if len(engine.replica.inbox):
                raise self.late("batches still wait in its inbox", machine)

    def _require_punctual(self, call: Call) -> None:
        machine = self.world.machine(call.machine)
        if call.died or call.ended_us is None or machine.pauses or machine.clock.changes:
            return
        waits = call.step.kind == "read" or (call.dots is not None and call.code)
        if waits and call.ended_us > call.deadline_us + _SLACK_US:
            late_s = (call.ended_us - call.deadline_us) / SECOND
            message = f"call {call.number}, a {call.step.kind}, was answered {late_s} s too late"
            raise self.late(message, machine)
