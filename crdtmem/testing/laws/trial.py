"""The laws, each as a comparison of a function's answers for variations of one set of siblings.

A rule that abstains writes nothing, so it cannot be wrong about repeated or regrouped siblings.
These laws compare only answers that were given. Each law returns whether it has compared any.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import islice, permutations
from typing import Any, Final

from crdtmem.testing.laws.callers import OPEN, Caller, letter
from crdtmem.testing.laws.failures import Law, LawBroken
from crdtmem.testing.laws.siblings import Sibling, in_dot_order, shown, written_later

_MOST_PERMUTED: Final = 3
"""Up to so many siblings, every order is tried."""

_MOST_GROUPS: Final = 10
"""All groups of up to four siblings."""

_CALLS_TO_CONFIRM: Final = 16
"""A coin gives the same answer so often in one check of 65,536."""


class Trial:
    """One set of siblings, and the function's answer for them in dot order."""

    def __init__(self, caller: Caller, siblings: Sequence[Sibling], *, restamp: bool) -> None:
        self._caller, self._siblings, self._restamp = caller, siblings, restamp
        self._places = tuple(range(len(siblings)))
        self._answer = caller.ask(siblings)

    def run(self, laws: Collection[Law]) -> list[Law]:
        """Raise ``LawBroken``, or return those of the laws that the siblings put to the test."""
        checks = {
            "identity": self._identity,
            "order": self._order,
            "repetition": self._repetition,
            "regrouping": self._regrouping,
        }
        self._determinism(self._siblings, self._answer, 1)
        tested = [law for law in laws if (checks[law]() if law in checks else self._is_answered())]
        return tested if self._caller.differ(self._siblings) else []

    def _is_answered(self) -> bool:
        return self._answer is not OPEN

    def _determinism(self, siblings: Sequence[Sibling], answer: Any, calls: int) -> None:
        for _ in range(calls):
            if not self._caller.same(answer, again := self._caller.ask(siblings)):
                outcomes = f"one call gives {answer!r}", f"another gives {again!r}"
                raise self._caller.broken("determinism", siblings, *outcomes)

    def _identity(self) -> bool:
        for sibling in self._siblings:
            if not self._caller.same(sibling.value, answer := self._caller.ask([sibling])):
                raise self._caller.broken("identity", [sibling], f"a gives {answer!r}")
        return True

    def _order(self) -> bool:
        for places in self._orders():
            permuted = self._at(places)
            if not self._caller.same(self._answer, answer := self._caller.ask(permuted)):
                raise self._broken("order", permuted, answer, _named(places))
        return self._is_answered()

    def _orders(self) -> Iterator[Sequence[int]]:
        """Yield other orders. Each sibling is first in one of them, and last in another."""
        places = self._places
        if len(places) <= _MOST_PERMUTED:
            yield from islice(permutations(places), 1, None)
        else:
            yield from (places[first:] + places[:first] for first in places[1:])
            yield places[::-1]
            yield sorted(places, key=lambda place: self._siblings[place].rank)

    def _repetition(self) -> bool:
        is_tested = False
        for place in self._places if self._is_answered() else ():
            # A merge function also gets a value again after others; a conflict is in dot order.
            end = len(self._places) if self._caller.kind == "merge" else place + 1
            more = list(self._siblings)
            more.insert(end, more[place].repeated())
            if (answer := self._caller.ask(more)) is not OPEN:
                is_tested = True
                if not self._caller.same(self._answer, answer):
                    places = (*self._places[:end], place, *self._places[end:])
                    raise self._broken("repetition", more, answer, _named(places))
        return is_tested

    def _regrouping(self) -> bool:
        groups = list(self._caller.groups(len(self._places))) if self._is_answered() else []
        # The drawn ranks choose among the many groups of a large conflict.
        stride = max(1, len(groups) // _MOST_GROUPS)
        first = self._siblings[0].rank % stride
        tested = [self._group_first(places) for places in groups[first::stride]]
        return any(tested)

    def _group_first(self, places: Sequence[int]) -> bool:
        """Replace some siblings by their answer, and compare; one fitting stamp is enough."""
        caller, group = self._caller, self._at(places)
        if (partial := caller.ask(group)) is OPEN:
            return False
        others = [place for place in self._places if place not in places]
        differing: list[tuple[Sibling, list[Sibling], Any]] = []
        for source in self._sources(group, partial):
            settlement = caller.settlement(source, group, partial)
            met = in_dot_order([settlement, *self._at(others)])
            answer = caller.ask(met)
            if answer is OPEN or caller.same(self._answer, answer):
                return answer is not OPEN
            differing.append((settlement, met, answer))
        settlement, met, answer = differing[0]
        self._determinism(group, partial, _CALLS_TO_CONFIRM)
        names = {self._siblings[place].dot: letter(place) for place in others}
        regrouped = ", ".join(names.get(one.dot, "s") for one in met)
        step = f"{_named(places)} gives s = {caller.line(settlement)}"
        raise self._broken("regrouping", met, answer, regrouped, step)

    def _sources(self, group: Sequence[Sibling], partial: Any) -> list[Sibling]:
        """Return the stamps that a group's answer may have, those of the chosen siblings first."""
        if self._restamp:
            return [written_later(shown(group), self._siblings)]
        return sorted(group, key=lambda one: not self._caller.is_chosen(one, partial))

    def _at(self, places: Sequence[int]) -> list[Sibling]:
        return [self._siblings[place] for place in places]

    def _broken(
        self, law: Law, varied: Sequence[Sibling], answer: Any, named: str, *steps: str
    ) -> LawBroken:
        """Return the failure for an answer that differs, unless the cause is chance."""
        self._determinism(self._siblings, self._answer, _CALLS_TO_CONFIRM)
        self._determinism(varied, answer, _CALLS_TO_CONFIRM)
        expected = f"{_named(self._places)} gives {self._answer!r}"
        return self._caller.broken(
            law, self._siblings, expected, *steps, f"{named} gives {answer!r}"
        )


def _named(places: Sequence[int]) -> str:
    return ", ".join(map(letter, places))
