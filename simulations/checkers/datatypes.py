"""Checkers of one datatype each."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from crdtmem.crdt.batch import KeyPlace, SpaceName
from crdtmem.crdt.datatypes import DATATYPES, DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.bounded import BoundedCounterType, former_holder_of
from crdtmem.crdt.datatypes.codes import DOCUMENT, FACT
from crdtmem.crdt.datatypes.fact import CLAIM, is_label
from crdtmem.crdt.datatypes.yjs_updates import materialise, plain_value
from crdtmem.crdt.entries import as_siblings, as_slot, unpack_dot
from crdtmem.replica.facts.index import FOUND_AT_MOST, FactQuery
from crdtmem.replica.read_results import SpaceReader
from simulations.checkers.base import (
    CallChecker,
    SampledChecker,
    lacks_lost_entry,
    must_be_equal,
    slots_of,
)
from simulations.checkers.operations import Applied, Delta, Operations, Places, covers, place_of
from simulations.fact_agents import USERS
from simulations.ground_truth import Call, History
from simulations.node import Machine
from simulations.world import World

_CODES = frozenset(DATATYPES[name].code for name in ("counter", "g_counter"))


class Counters(CallChecker):
    """Checks that counters stay within the possible range, and are exact at the end.

    The expected value comes from the clients' operations alone: at a vector, it is the sum of all
    covered increments and decrements that no covered reset or delete had seen. If an operation was
    written twice (its client got no answer and retried at another node), it may count once or
    several times until a compensation takes the copy back; at the end it must count once. Every
    value that a client reads is checked, and every node at the end.

    Only the writer of a copy can compensate it. If that replica id was retired, or its node has
    restarted since, the copy may go on counting.

    Keys written with an order of trust are not checked, because a reset may then leave out
    increments that it saw. A reset beside copies widens the range, because it may cross their
    compensation.
    """

    name = "counters"
    about = "counters stay within the possible range, and are exact at the end"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._operations = history.index(Operations)

    def finished(self) -> None:
        """Check the remaining reads, and every counter on every node."""
        super().finished()
        self._operations.update()
        now_us = self.world.kernel.now_us
        for place in self._operations.places():
            if place[1] not in _CODES:
                continue
            for machine in self.world.up():
                value = machine.replica.read(*place, now_us).value
                self._check(place, value, machine.engine.state.vector, machine.name, exact=True)

    def check(self, call: Call) -> None:
        """Check the value of a counter that a client read."""
        self._operations.update()
        if call.step.kind != "read" or call.outcome != "ok" or call.context is None:
            return
        place = place_of(call.step.arguments)
        if place[1] in _CODES:
            self._check(place, call.result.value, call.context, call.machine, exact=False)

    def _check(
        self, place: KeyPlace, value: int, vector: Mapping[int, int], where: str, *, exact: bool
    ) -> None:
        if any(replica in self.history.forked for replica in vector):
            return
        transactions = self._operations.at(place)
        trusted = any(applied.call.step.arguments.get("trust") for applied in transactions)
        if trusted or place in self._operations.unchecked:
            return
        low, high = self._range(place, vector, exact=exact)
        if not low <= value <= high:
            possible = str(low) if low == high else f"between {low} and {high}"
            message = f"{place} shows {value}; possible is {possible}"
            raise self.fail(message, where)

    def _range(self, place: KeyPlace, vector: Mapping[int, int], *, exact: bool) -> tuple[int, int]:
        """Return the least and the greatest value that a counter may show."""
        known = [applied for applied in self._operations.at(place) if applied.is_in(vector)]
        resets = [applied for applied in known if _resets(applied, place)]
        copied = {
            applied.operation_id
            for applied in known
            if len(self._operations.copies[applied.operation_id]) > 1
        }
        low = high = 0
        for applied in known:
            amount = _counted(applied, place, resets)
            if applied.operation_id not in copied:
                low, high = low + amount, high + amount
                continue
            if exact and not resets:
                if self._operations.standing(applied, vector):
                    low, high = low + amount, high + amount
                elif not self._could_compensate(applied):
                    low, high = low + min(0, amount), high + max(0, amount)
                continue
            # Counted, not counted, or compensated by a replica that had not joined the reset.
            full = abs(_sum(applied, place, 0))
            low, high = low - full, high + full
        return low, high

    def _could_compensate(self, applied: Applied) -> bool:
        """Return whether the writer of a copy has run since then, under the same replica id."""
        call = applied.call
        machine = self.world.machine(call.machine)
        same_run = machine.up and machine.run_number == call.run_number
        return same_run and machine.engine.replica_id == applied.replica


def _resets(applied: Applied, place: KeyPlace) -> bool:
    return any(a.place == place and a.name in ("reset", "delete") for a in applied.asked)


def _sum(applied: Applied, place: KeyPlace, begin: int) -> int:
    """Return the sum of a transaction's increments of a key, from the operation ``begin`` on."""
    total = 0
    for item in applied.asked[begin:]:
        if item.place == place and item.name in ("increment", "decrement"):
            amount = item.arguments[0] if item.arguments else 1
            total += amount if item.name == "increment" else -amount
    return total


def _counted(applied: Applied, place: KeyPlace, resets: list[Applied]) -> int:
    """Return the part of a transaction that no reset had seen, not even one of its own."""
    if any(reset is not applied and reset.saw(applied) for reset in resets):
        return 0
    begin = 0
    for index, item in enumerate(applied.asked):
        if item.place == place and item.name in ("reset", "delete"):
            begin = index + 1
    return _sum(applied, place, begin)


_KIND = BoundedCounterType()
_SIGNS = {"mint": (1, 0), "burn": (-1, 0), "consume": (0, 1), "release": (0, -1)}


class Budgets(SampledChecker):
    """Checks that a bounded counter is never overspent.

    If rights exist twice, the overspending shows long after the fault. So the checker computes
    budgets from the clients' operations alone. At a node's vector, the amount spent (less the
    amount released) must not exceed the amount minted (less the amount burned), and the available
    amount must be their difference. Operations that were written twice widen the range by their
    amount, because a compensation takes the copy back later. In addition, no replica may ever hold
    negative rights.

    A settlement of stranded rights counts what it calls spent or burned. It must not give back
    rights that the clients of their holder have spent beyond its cut.

    Keys that were deleted, rescued or forked are only checked for negative rights.
    """

    name = "budgets"
    about = (
        "the amount spent of a bounded counter never exceeds the amount minted less the amount "
        "burned"
    )
    looks = 0.05

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._operations = history.index(Operations)
        self._places = history.index(Places)

    def look(self, machine: Machine) -> None:
        """Check every bounded counter that a node holds."""
        state = machine.engine.state
        keys = [
            (space, code, key)
            for (space, code), table in state.tables.items()
            if code == BoundedCounterType.code
            for key in table.view().slots
        ]
        if keys:
            self._operations.update()
        for place in keys:
            space, code, key = place
            entries = as_siblings(slots_of(machine, space, code)[key])
            for owner, holding in sorted(_KIND.holdings(entries).items()):
                if holding.rights < 0:
                    message = f"{owner:016x} holds {holding.rights} rights of {key!r}"
                    raise self.fail(message, machine)
            held = _KIND.holdings(entries).values()
            available = sum(holding.rights for holding in held)
            self._check(place, available, state.vector, machine)

    def _check(
        self, place: KeyPlace, available: int, vector: Mapping[int, int], machine: Machine
    ) -> None:
        if self.history.forked or place in self._operations.unchecked:
            return
        minted = spent = slack = 0
        unheard = Counter[int]()
        for applied in self._operations.at(place):
            is_twice = len(self._operations.copies[applied.operation_id]) > 1
            for item in applied.asked:
                if item.place != place or item.name == "transfer":
                    continue
                if item.name == "delete":
                    if applied.is_in(vector):
                        return
                    continue
                amount = item.arguments[0] if item.arguments else 1
                grants, spends = (sign * amount for sign in _SIGNS[item.name])
                if applied.is_in(vector):
                    minted, spent = minted + grants, spent + spends
                    slack += amount if is_twice else 0
                else:
                    unheard[applied.replica] += spends
                if is_twice:
                    # Its compensation may lie beyond the cut.
                    unheard[applied.replica] -= amount
        for holder, (amount, burned, consumed) in self._settled(place, vector).items():
            minted, spent = minted - burned, spent + consumed
            if consumed < min(unheard[holder], amount):
                message = f"{holder:016x} spent {unheard[holder]} of {place[2]!r} beyond its cut"
                raise self.fail(
                    f"{message}, but {amount - consumed} of {amount} came back", machine
                )
        if spent - slack > minted + slack:
            message = f"{spent} of {place[2]!r} is spent, {minted} was granted"
            raise self.fail(message, machine)
        if abs(available - (minted - spent)) > slack:
            message = f"{available} of {place[2]!r} is available of {minted} less {spent}"
            raise self.fail(message, machine)

    def _settled(self, place: KeyPlace, vector: Mapping[int, int]) -> dict[int, list[int]]:
        """Return by former holder the amounts that were settled, and burned and spent of these."""
        found: dict[int, list[int]] = {}
        for delta in self._places.deltas(*place):
            holder = None if delta.removes_only else former_holder_of(delta.value)
            if holder is not None and covers(vector, delta.dot):
                before = found.get(holder, [0, 0, 0])
                found[holder] = [a + b for a, b in zip(before, delta.value[1:4], strict=True)]
        return found


assert DATATYPES[BoundedCounterType.name].code == BoundedCounterType.code


class Documents(SampledChecker):
    """Checks that a document shows the merge of all updates that were not deleted.

    A compaction replaces many updates by one. If it dropped a word, the word would be missing
    consistently everywhere, and ``oracle`` would agree, because it trusts deltas. So the expected
    text is merged from the updates that the clients wrote, except those that a delete had seen. One
    node is checked at the end, and others at random moments.

    Compactions and removals by replicas are never consulted. Documents with an update that was
    written twice, or that a rescue wrote, are not checked.
    """

    name = "documents"
    about = "a document shows the merge of all updates that were not deleted, compacted or not"
    looks = 0.005

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._places = history.index(Places)
        self._operations = history.index(Operations)

    def finished(self) -> None:
        """Check one node; ``agreement`` checks that the others are equal."""
        for machine in self.world.up():
            self.look(machine)
            return

    def look(self, machine: Machine) -> None:
        """Check all documents of one node."""
        if self.history.forked:
            return
        self._operations.update()
        for place in self._operations.places():
            if place[1] == DOCUMENT and place not in self._operations.unchecked:
                self._check(machine, place)

    def _check(self, machine: Machine, place: KeyPlace) -> None:
        vector = machine.engine.state.vector
        known = [applied for applied in self._operations.at(place) if applied.is_in(vector)]
        if any(len(self._operations.copies[applied.operation_id]) > 1 for applied in known):
            return
        updates = self._updates(place, known, vector)
        expected = repr(plain_value(materialise(updates)))
        shown = repr(machine.replica.read(*place, self.world.kernel.now_us).value)
        if shown != expected:
            message = f"{place} shows {shown:.300}, but must show {expected:.300}"
            raise self.fail(message, machine)

    def _updates(
        self, place: KeyPlace, known: list[Applied], vector: Mapping[int, int]
    ) -> list[bytes]:
        """Return the updates that no delete had seen, in the order of their dots."""
        deletes = [applied for applied in known if _resets(applied, place)]
        written = {
            delta.dot: delta.value
            for delta in self._places.deltas(*place)
            if type(delta.value) is bytes
        }
        found: list[tuple[int, bytes]] = []
        for applied in known:
            if not any(delete.saw(applied) for delete in deletes):
                dots = range(applied.first, applied.first + applied.count)
                updates = [(dot, written[dot]) for dot in dots if dot in written]
                if applied in deletes:
                    # A delete also removes the updates before it in its own transaction.
                    names = [asked.name for asked in applied.asked if asked.place == place]
                    updates = updates[len(updates) - names[::-1].index("delete") :]
                found += updates
        return [update for _, update in sorted(found)]


Answer = list[tuple[str, dict[str, Any]]]


class Facts(SampledChecker):
    """Checks that a query finds exactly the matching facts, and that equal replicas answer alike.

    Queries are answered from an index beside the state. Every change of the state has to update it:
    writes, joins, snapshots, recoveries and repairs. One missing update would hide a fact on one
    node. At random moments a node is queried for all facts of a space, and for those of each user.
    The answer must equal what the node's state holds, read key by key, and the answer of every node
    with equal knowledge, in content and order.

    All answers of one comparison are taken at the same virtual time.
    """

    name = "facts"
    about = "a query finds exactly the matching facts, and equal replicas answer alike"
    looks = 0.03

    def look(self, machine: Machine) -> None:
        """Query a node for its facts, and compare with all nodes of equal knowledge."""
        for space, code in sorted(machine.engine.state.tables):
            if code == FACT:
                for scopes in (None, *({"user": user} for user in USERS)):
                    self._compare(machine, space, scopes)

    def _compare(self, machine: Machine, space: SpaceName, scopes: dict[str, str] | None) -> None:
        now_us = self.world.kernel.now_us
        answer = _query_facts(machine, space, scopes, now_us)
        found, held = dict(answer), _held(machine, space, scopes, now_us)
        if found != held:
            names = found.keys() | held.keys()
            wrong = sorted(name for name in names if found.get(name) != held.get(name))
            raise self.fail(
                f"a query of {space} finds {wrong} with a wrong value, or misses them", machine
            )
        for other in self.world.up():
            if _renames_authors(machine) or _renames_authors(other):
                continue
            if other is not machine and must_be_equal(self.history, machine, other):
                theirs = _query_facts(other, space, scopes, now_us)
                if theirs != answer:
                    message = f"it finds {answer!r:.200}, but {other.name} {theirs!r:.200}"
                    raise self.fail(message, machine)


def _renames_authors(machine: Machine) -> bool:
    """Return whether a node is in the pass that gives erased authors their pseudonyms."""
    return machine.replica.erased.has_authors and machine.engine.eraser.has_work


def _query_facts(
    machine: Machine, space: SpaceName, scopes: dict[str, str] | None, now_us: int
) -> Answer:
    """Return a node's answer to the query, newest facts first."""
    query = FactQuery(scopes, limit=FOUND_AT_MOST)
    work = machine.replica.find_facts(space, query, lambda: now_us)
    while True:
        try:
            next(work)
        except StopIteration as done:
            answer: Answer = done.value.facts
            return answer


def _held(
    machine: Machine, space: SpaceName, scopes: dict[str, str] | None, now_us: int
) -> dict[str, Any]:
    """Return what a node's state holds within the scopes, read key by key."""
    kind = DATATYPES_BY_CODE[FACT]
    reader = SpaceReader(now_us, machine.replica.policy(space))
    held = {}
    for key, place in slots_of(machine, space, FACT).items():
        claims = [
            entry
            for entry in reader.live(place.get(CLAIM))
            if scopes is None or all(entry[1].get(name) == of for name, of in scopes.items())
        ]
        if claims:
            held[key] = kind.value({**place, CLAIM: as_slot(claims)}, reader)
    return held


class ConditionalAppends(SampledChecker):
    """Checks that an addition based on a read is never lost to a concurrent one.

    This is the lost update: two agents read a list, each writes it back with one more word, and one
    word disappears although both writes were acknowledged. The ``facts`` workload keeps such lists,
    called ledgers (see ``fact_agents``). Each write replaces a ledger by all words that it read and
    a new one. So at any time, each word whose write is covered by a node's vector must be in some
    claim that the node holds. The check uses neither conditions nor superseded dots.

    Worlds with a forked replica id are not checked.
    """

    name = "conditional_appends"
    about = "an addition based on a read is never lost to a concurrent one"
    looks = 0.05

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._operations = history.index(Operations)

    def look(self, machine: Machine) -> None:
        """Search each ledger on a node for every word that its vector covers."""
        if self.history.forked or lacks_lost_entry(self.history, machine):
            return
        self._operations.update()
        vector = machine.engine.state.vector
        for place in self._operations.places():
            if place[1] != FACT:
                continue
            held = _words(machine, place)
            for applied in self._operations.at(place):
                word = applied.call.step.arguments.get("word")
                if word is not None and word not in held and applied.is_in(vector):
                    message = (
                        f"{word!r}, added by {unpack_dot(applied.first)}, is lost from {place}"
                    )
                    raise self.fail(message, machine)


class WholeFacts(SampledChecker):
    """Checks that a fact which an edit keeps alive loses no label to a deletion or a collection.

    An *edit* is a claim whose writer held the fact. Each label that this writer held may be removed
    by a write that has seen the edit, or by an agent's add or update. Any other removal would leave
    the edited fact without a tag that no agent has taken from it.

    Worlds with a forked replica id, and facts that were rescued or erased, are not checked.
    """

    name = "whole_facts"
    about = "a fact that an edit keeps alive loses no label to a concurrent deletion"
    looks = 0.01

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._places = history.index(Places)
        self._operations = history.index(Operations)

    def look(self, machine: Machine) -> None:
        """Compare the removals of labels with the edits that a node has joined."""
        if self.history.forked:
            return
        self._operations.update()
        vector = machine.engine.state.vector
        for place in self._operations.places():
            if place[1] == FACT and place not in self._operations.unchecked:
                calls = [one for one in self._operations.at(place) if one.is_in(vector)]
                self._check(machine, place, calls)

    def _check(self, machine: Machine, place: KeyPlace, calls: list[Applied]) -> None:
        by_dot = {one.first + at: one for one in calls for at in range(one.count)}
        vector = machine.engine.state.vector
        deltas = [delta for delta in self._places.deltas(*place) if covers(vector, delta.dot)]
        edits = [d for d in deltas if d.field == CLAIM and not d.removes_only and d.dot in by_dot]
        for removal in deltas:
            call, batch = by_dot.get(removal.dot), self.history.batch_of(removal.dot)
            is_by_agent = call is not None and call.call.step.arguments.get("verb") != "delete"
            if is_by_agent or batch is None or not is_label(removal.field):
                continue
            seen = self.history.context(batch)
            for edit in edits:
                if edit.stamp.replica == removal.stamp.replica or covers(seen, edit.dot):
                    continue
                held = self._places.live(*place, by_dot[edit.dot].basis)
                if _is_claimed(held.values(), edit) and held.keys() & removal.superseded:
                    raise self.fail(
                        f"{unpack_dot(removal.dot)} removes {removal.field!r} of {place}, "
                        f"which the concurrent edit {unpack_dot(edit.dot)} keeps alive",
                        machine,
                    )


def _is_claimed(held: Iterable[Delta], edit: Delta) -> bool:
    """Return whether some entries have a claim that had not expired at the time of an edit."""
    expiries = [delta.stamp.expires_at_us for delta in held if delta.field == CLAIM]
    return any(expiry is None or expiry > edit.stamp.physical_us for expiry in expiries)


def _words(machine: Machine, place: KeyPlace) -> set[str]:
    """Return all words in all claims that a node holds of a ledger."""
    space, code, key = place
    slots = slots_of(machine, space, code).get(key, {})
    claims = [claim for _, claim, _ in as_siblings(slots.get(CLAIM))]
    return {word for claim in claims for word in claim.get("object", ())}
