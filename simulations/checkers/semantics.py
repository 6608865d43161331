"""Checks that registers, sets, flags and logs show what their definitions make of the operations.

``oracle`` trusts the deltas. If a datatype writes a wrong delta, such as a set that removes an
element that its writer never saw, all replicas agree on a wrong value. So this checker computes
values from operations alone, without superseded dots or entries:

* A value or element is present unless an operation on its place saw it.
* Where removal wins, a removal is present too, unless a later operation saw it, and an element
  with any present removal is out. Clearing removes the elements that are in, as far as it saw them.
* A log holds every append that no delete saw, once per operation, in canonical order. A pop takes
  the last one that its node showed, or the one that it names, however often it is written.

An operation that saw one copy of a retried operation saw all. A rescue saw what the lost operation
had seen. Where retried operations saw each other in a circle, or the guarantees let a copy outlast
its replacement (see ``retries``), either outcome is allowed, but no third one.

With an ``Observed``, an operation takes back only what that contains; additions where removal wins
take back everything that their node held. One node is checked at the end (``agreement`` compares
the others), and a sample of the clients' readings.

Keys with lifetimes, with an order of trust, or changed name by name are not checked, nor logs
from which single entries were removed.

After Burckhardt, Gotsman, Yang and Zawirski, "Replicated Data Types: Specification, Verification,
Optimality".
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import KeyPlace
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.replica.tasks import SPACE_LABEL
from simulations.checkers.base import CallChecker
from simulations.checkers.operations import Applied, Operations, RequestedOperation, place_of
from simulations.checkers.retries import UnprovenRetries
from simulations.ground_truth import Call, History
from simulations.world import World

_READS: Final = 0.1
_MOST_EVENTS: Final = 400
_WHOLE: Final = "*"
"""The element of operations that concern a whole key."""

_REGISTERS: Final = frozenset({"register", "multi_value"})
_REMOVAL_WINS: Final = frozenset({"set_remove_wins", "flag_disable_wins"})
_NAMES: Final = {DATATYPES[name].code: name for name in DATATYPES}
_CHECKED: Final = _REGISTERS | _REMOVAL_WINS | {"set", "flag", "log"}

_ADDS: Final = frozenset({"set", "add", "update", "enable", "append", "extend"})
_CLEARS: Final = frozenset({"clear", "delete"})


class _Event(NamedTuple):
    """One operation on one element of a key. ``at`` is its position in the transaction."""

    applied: Applied
    at: int
    name: str
    element: str
    value: Any
    copies: tuple[Applied, ...] = ()
    """The copies of its transaction, to see any of which is to see this operation."""

    def saw(self, other: _Event) -> bool:
        """Return whether ``other`` precedes this operation causally."""
        if self.applied.operation_id == other.applied.operation_id:
            return self.applied is other.applied and other.at < self.at
        return any(map(self._writer.saw, other.copies))

    def observed(self, other: _Event) -> bool:
        """Return whether this operation may take back ``other``: seen, and in any ``Observed``."""
        if not self.saw(other):
            return False
        dots = self._writer.call.observed
        if dots is None or self.at or self.applied is other.applied:
            return True
        return any(one.first <= dot < one.first + one.count for one in other.copies for dot in dots)

    @property
    def _writer(self) -> Applied:
        return self.applied.original or self.applied


class Semantics(CallChecker):
    """See the module."""

    name = "semantics"
    about = "registers, sets, flags and logs show what their definitions make of the operations"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._operations = history.index(Operations)
        self._unproven = history.index(UnprovenRetries)

    def finished(self) -> None:
        """Check the remaining readings, and every key on one node."""
        super().finished()
        machine = next(self.world.up(), None)
        if machine is None or self.history.forked:
            return
        self._operations.update()
        now_us, vector = self.world.kernel.now_us, machine.engine.state.vector
        for place in self._operations.places():
            if _NAMES[place[1]] in _CHECKED:
                self._check(place, machine.replica.read(*place, now_us), vector, machine.name)

    def check(self, call: Call) -> None:
        """Check a sample of the clients' readings."""
        if call.step.kind != "read" or call.outcome != "ok" or self.history.forked:
            return
        arguments = call.step.arguments
        if arguments["datatype"] in _CHECKED - {"log"} and self.is_drawn(_READS):
            assert call.context is not None
            self._operations.update()
            self._check(place_of(arguments), call.result, call.context, call.machine)

    def _check(self, place: KeyPlace, reading: Any, vector: Mapping[int, int], where: str) -> None:
        if place[0][-1] == SPACE_LABEL:
            # The homes of tasks write these registers too.
            return
        known = [applied for applied in self._operations.at(place) if applied.is_in(vector)]
        if place in self._operations.unchecked or any(_is_special(a) for a in known):
            return
        events = [event for applied in known for event in _events(applied, place)]
        if len(events) > _MOST_EVENTS or any(_removes_entries(event, place) for event in events):
            return
        kind, copies = _NAMES[place[1]], self._operations.copies
        # A write that saw a lost copy counts too: its rescue repeats that.
        united = [one._replace(copies=tuple(copies[one.applied.operation_id])) for one in events]
        shown, expected = _shown(kind, reading), self._expected(kind, united, vector)
        if shown == expected:
            return
        if _has_cycle(united) or self._unproven.concern(known):
            apart = self._expected(kind, events, vector)
            is_between = set(expected) & set(apart) <= set(shown) <= {*expected, *apart}
            is_emptied = kind in _REGISTERS and not shown and _stands_last(united)
            if is_between and not is_emptied:
                return
        raise self.fail(f"{place} {_difference(shown, expected)}", where)

    def _expected(self, kind: str, events: list[_Event], vector: Mapping[int, int]) -> list[str]:
        """Return what a key has to show after some operations."""
        if kind in _REGISTERS:
            return sorted(_text(event.value) for event in _surviving(events))
        if kind in _REMOVAL_WINS:
            return sorted(_present(events))
        if kind != "log":
            return sorted({event.element for event in _surviving(events)})
        standing = [
            event
            for event in events
            if event.name not in _ADDS or self._operations.standing(event.applied, vector)
        ]
        popped = self._popped(events)
        survivors = sorted(_surviving(standing, adds_take=False), key=_rank)
        return [_text(event.value) for event in survivors if _rank(event) not in popped]

    def _popped(self, events: list[_Event]) -> dict[tuple[int, int, int], list[_Event]]:
        """Return the ranks of the appends that pops took, each with these pops."""
        popped: dict[tuple[int, int, int], list[_Event]] = {}
        ends = [event for event in events if event.name in _CLEARS]
        for pop in sorted([event for event in events if event.name == "pop"], key=_rank):
            seen = [event for event in events if event.name in _ADDS and pop.saw(event)]
            shown = [
                event
                for event in seen
                if event.applied is _first_seen(event, pop)
                and not any(pop.saw(end) and end.observed(event) for end in ends)
                and not any(pop.saw(earlier) for earlier in popped.get(_rank(event), ()))
            ]
            if (offered := pop.applied.call.offered) is not None:
                shown = [event for event in seen if [event.value] == offered]
            if not shown:
                continue
            last = max(shown, key=_rank)
            for event in seen:
                # Also the copies that retries wrote.
                if event.applied.operation_id == last.applied.operation_id and event.at == last.at:
                    popped.setdefault(_rank(event), []).append(pop)
        return popped


def _first_seen(event: _Event, pop: _Event) -> Applied:
    """Return the transaction that holds an append where a pop saw it, or else its rescue."""
    writer = pop.applied.original or pop.applied
    seen = [one for one in event.copies if writer.saw(one)] or [event.applied]
    first = min(seen, key=lambda one: one.rank)
    return event.applied if event.applied.original is first else first


def _removes_entries(event: _Event, place: KeyPlace) -> bool:
    return event.name == "remove" and _NAMES[place[1]] == "log"


def _has_cycle(events: list[_Event]) -> bool:
    """Return whether retried operations have seen each other in a circle."""
    left = [event for event in events if len(event.copies) > 1]
    while True:
        seen = {one.applied.operation_id for one in left if _is_seen_by_other(one, left)}
        kept = [event for event in left if event.applied.operation_id in seen]
        if len(kept) == len(left):
            return bool(left)
        left = kept


def _is_seen_by_other(event: _Event, events: list[_Event]) -> bool:
    name = event.applied.operation_id
    return any(other.applied.operation_id != name and other.saw(event) for other in events)


def _stands_last(events: list[_Event]) -> bool:
    """Return whether a register was set by an operation that no delete can have followed."""
    return bool(events) and all(event.name in _ADDS for event in events)


def _is_special(applied: Applied) -> bool:
    """Return whether this checker does not model a transaction.

    That is so with a trust order, with a lifetime, for changes of single names of a dict, and for
    the edits that ``merges`` checks.
    """
    return bool(applied.call.step.arguments.get("trust")) or any(
        item.lifetime_us or item.name in ("change", "revise") for item in applied.asked
    )


def _difference(shown: list[str], expected: list[str]) -> str:
    """Return the first items that differ, and those behind them."""
    pairs = zip(shown, expected, strict=False)
    at = next((number for number, (one, other) in enumerate(pairs) if one != other), None)
    if at is None:
        at = min(len(shown), len(expected))
    where = f" from item {at + 1} on" if at else ""
    return f"shows {shown[at:]!r:.300}{where}, and must show {expected[at:]!r:.300}"


def _text(value: Any) -> str:
    # JSON distinguishes 1, 1.0 and True. It has no bytes, so ``repr`` writes them.
    return json.dumps(value, sort_keys=True, default=repr)


def _events(applied: Applied, place: KeyPlace) -> list[_Event]:
    """Return a transaction's operations on a key, one event per element, in order."""
    found: list[_Event] = []
    itself = (applied, applied.original) if applied.original else (applied,)
    for number, item in enumerate(applied.asked):
        if item.place != place:
            continue
        for element, value in _elements(item):
            # Only the first event has position 0: an ``Observed`` applies to that one alone.
            found.append(_Event(applied, number + len(found), item.name, element, value, itself))
    return found


def _elements(item: RequestedOperation) -> list[tuple[str, Any]]:
    """Return the elements that an operation concerns, each with its new value."""
    kind, arguments = _NAMES[item.place[1]], item.arguments
    if item.name in _CLEARS or kind.startswith("flag"):
        return [(_WHOLE, None)]
    if kind in _REGISTERS or item.name == "append":
        return [(_WHOLE, arguments[0])]
    if kind == "log":
        return [(_WHOLE, value) for value in arguments[0]] if item.name == "extend" else [("", 0)]
    if item.name == "update":
        return [(_text(element), element) for element in arguments[0]]
    return [(_text(arguments[0]), arguments[0])]


def _rank(event: _Event) -> tuple[int, int, int]:
    return (*event.applied.rank, event.at)


def _concerns(one: _Event, other: _Event) -> bool:
    """Return whether an operation concerns the element of another one."""
    return one.element in (other.element, _WHOLE) or one.name in _CLEARS


def _surviving(events: list[_Event], *, adds_take: bool = True) -> list[_Event]:
    """Return the additions that no other operation took back."""
    takers = [e for e in events if adds_take or e.name not in _ADDS]
    return [
        event
        for event in events
        if event.name in _ADDS
        and not any(t is not event and _concerns(t, event) and t.observed(event) for t in takers)
    ]


def _present(events: list[_Event]) -> set[str]:
    """Return the elements of a set or flag in which removal wins."""
    elements = dict.fromkeys(e.element for e in events if e.name not in _CLEARS)
    return {element for element in elements if _is_in(element, events)}


def _is_in(element: str, events: list[_Event]) -> bool:
    """Return whether an element is in: some addition is left, and no removal."""
    # In canonical order, everything that a clearing saw is decided before it.
    done: list[_Event] = []
    for event in sorted(events, key=_rank):
        if event.name in _CLEARS:
            past = [earlier for earlier in done if event.saw(earlier)]
            live = _standing(past)
            is_absent = any(e.name not in _ADDS for e in live)
            if is_absent or not any(event.observed(e) for e in live):
                continue
            done.append(event)
        elif event.element == element:
            done.append(event)
    live = _standing(done)
    return bool(live) and all(event.name in _ADDS for event in live)


def _standing(events: list[_Event]) -> list[_Event]:
    """Return the additions and removals of an element that no operation took back."""
    return [event for event in events if not any(_takes_back(t, event) for t in events)]


def _takes_back(one: _Event, other: _Event) -> bool:
    if one is other:
        return False
    # An addition supersedes every removal that its node holds, or it would have no effect.
    return one.saw(other) if one.name in _ADDS else one.observed(other)


def _shown(kind: str, reading: Any) -> list[str]:
    """Return the values or elements that a reading shows."""
    if kind in _REGISTERS:
        return sorted(_text(thaw(entry[1])) for entry in reading.entries)
    if kind == "log":
        return [_text(value) for value in reading.value]
    if kind.startswith("flag"):
        return [_WHOLE] if reading.value else []
    return sorted(_text(element) for element in reading.value)
