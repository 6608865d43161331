"""Draws values of an application's model, and edits of them that the model accepts.

Scalars come from small sets, since merges go wrong by coincidence: two writers add the same record,
or reach the same total. Hypothesis prefers equal and empty edits, so a plain generator chooses.
"""

from __future__ import annotations

import re
from collections import ChainMap, Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from decimal import Decimal
from functools import cache
from itertools import chain, combinations, islice
from math import inf, prod
from operator import itemgetter
from random import Random
from typing import Any, Final

from hypothesis import strategies as st

from crdtmem.crdt.edits import ABSENT, PartPath
from crdtmem.crdt.schemas.declared import SET, Declared
from crdtmem.errors import InvalidValue
from crdtmem.testing.laws.model import Model, Part, Rejected, term
from crdtmem.testing.laws.search import sample

type Choose = Callable[[Sequence[Any]], Any]

_EDITS: Final = 7
"""So many edits of each value are drawn."""

_FURTHER_EDIT: Final = 0.3
"""The chance that a value is edited, and again, before its concurrent edits."""

_OF_CONTAINERS: Final = 3
"""A list or open dict is edited so many times as often as a scalar."""

_MOST_ITEMS: Final = 3
_MOST_FILLED: Final = 30
_MOST_REPAIRS: Final = 100
_DECIMAL: Final = re.compile(r"-?\d+(\.\d+)?", re.ASCII)
_BOUNDS: Final = ("minimum", "exclusiveMinimum", "maximum", "exclusiveMaximum")
_FORMATS: Final = {
    "date": "2027-01-0{}", "date-time": "2027-01-0{}T00:00:00Z", "time": "0{}:00:00",
    "duration": "P{}D", "email": "user{}@example.com", "uri": "https://example.com/{}",
    "uuid": "00000000-0000-4000-8000-00000000000{}",
    "uuid4": "00000000-0000-4000-8000-00000000000{}",
}  # fmt: skip


class Editor:
    """Draws values with concurrent edits, simplifies them, and notes what the model has refused."""

    def __init__(self, model: Model, values: Sequence[Any], seed: int) -> None:
        self._model, self._random, self._scalars = model, Random(seed), cache(_scalars)  # noqa: S311
        self._values = [*map(self._given, values)]
        self._known = model.by_place(*self._values)
        self.refused: dict[str, str] = {}
        """The model's last complaint about a drawn change, by the place of that change."""

    def case(self) -> list[Any]:
        """Return a valid value and different valid edits of it; nothing if it is not valid."""
        if self._values:
            base = self._random.choice(self._values)
        else:
            base = self._changed(ABSENT, (), self._part(self._random.choice, self._model.whole, ()))
        if base is ABSENT:
            return []
        while self._random.random() < _FURTHER_EDIT and (edits := self._edits(base, 1)):
            base = edits[0]
        return [base, *self._edits(base, _EDITS)]

    def simpler(self, case: Sequence[Any]) -> Iterator[list[Any]]:
        """Yield valid cases in which all values have a simpler part, or lack a member."""
        place, parts = self._model.place, [*map(self._model.parts, case)]
        for path, old, declared, _ in chain(*parts):
            alike = [
                [part.path for part in own if part.value == old and place(part.path) == place(path)]
                for own in parts
            ]
            simplest = self._part(itemgetter(0), declared, path)
            changes: list[tuple[Any, int | None]] = [(ABSENT, None), (ABSENT, 1), (simplest, None)]
            for new, most in changes if place(path).endswith("*") else changes[-1:]:
                values = [*case]
                for at, paths in enumerate(alike):
                    for changed in paths[::-1][:most]:
                        values[at] = _replaced(values[at], changed, new)
                values = [self._valid(value, ABSENT, path) for value in values]
                if ABSENT not in values:
                    yield values

    def _given(self, value: Any) -> Any:
        try:
            return self._model.accepted(value)
        except Rejected as error:
            raise InvalidValue(
                f"values has {value!r:.80}, which {self._model.name} rejects: {error!s:.200}",
                hint="pass only values that your application writes",
            ) from error

    def _edits(self, base: Any, count: int) -> list[Any]:
        # Each place is as likely as any other, however many items a list has.
        parts = self._model.parts(base)
        places = Counter(self._model.place(part.path) for part in parts)
        weights = [
            (_OF_CONTAINERS if _has_members(part) else 1) / places[self._model.place(part.path)]
            for part in parts
        ]
        edits = [
            self._changed(base, part.path, self._edited(part))
            for part in self._random.choices(parts, weights, k=count)
        ]
        return [*{repr(edit): edit for edit in edits if edit is not ABSENT}.values()]

    def _edited(self, old: Part) -> Any:
        """Return a part with a member added or removed, or another part."""
        (path, part, declared, own), choose = old, self._random.choice
        action = choose(["add", "add", "remove", "replace"]) if _has_members(old) else "replace"
        if action == "replace":
            return self._part(choose, declared, path)
        members: Any = part.split("\n") if type(part) is str else part
        if action == "remove" and members:
            step = choose([*members] if type(part) is dict else range(len(members)))
            members = _replaced(members, (step,), ABSENT)
        elif type(part) is dict:
            members = part | self._entry(choose, own, path)
        else:
            at = choose([len(members), choose(range(len(members) + 1))])
            new = (
                choose("abcd") if type(part) is str else self._part(choose, own.items, (*path, at))
            )
            members = [*members[:at], new, *members[at:]]
        return "\n".join(members) if type(part) is str else members

    def _part(self, choose: Choose, declared: Declared, path: PartPath) -> Any:
        """Return a new part, or one that a given value has here. First choices are the simplest."""
        if (known := self._known.get(self._model.place(path))) and choose([False, True, True]):
            return choose(known)
        if declared and declared.accepts(None) and choose([True, False, False, False]):
            return None
        while declared.variants:
            types = [term(variant, "type", "") for variant in declared.variants]
            # A Decimal is a number or a text, but not just any text.
            declared = choose(declared.variants[: 1 if types == ["number", "string"] else None])
        if members := self._model.members(declared):
            return [self._part(choose, member, (*path, at)) for at, member in enumerate(members)]
        if declared.fields:
            return {
                name: self._part(choose, declared.below(name), (*path, name))
                for name in sorted(declared.fields)
            }
        if "array" in (kind := term(declared, "type", "")):
            size = choose(_sizes(declared, "Items"))
            items = [self._part(choose, declared.items, (*path, 0)) for _ in range(size)]
            return _distinct(items, declared)
        if "object" in kind:
            size = choose(_sizes(declared, "Properties"))
            return dict(ChainMap(*[self._entry(choose, declared, path) for _ in range(size)]))
        return choose(self._scalars(declared) or [None])

    def _entry(self, choose: Choose, declared: Declared, path: PartPath) -> dict[str, Any]:
        """Return a member for a dict without fields."""
        known = [
            part for part in self._known.get(self._model.place(path), ()) if type(part) is dict
        ]
        name = choose([*term(declared, "propertyNames", {}).get("enum", "1234"), *chain(*known)])
        return {name: self._part(choose, declared.below(name), (*path, name))}

    def _changed(self, base: Any, path: PartPath, part: Any) -> Any:
        """Return a valid value with another part, or ``ABSENT``."""
        value = _replaced(base, path, part)
        try:
            if self._model.accepted(value) == base:
                return ABSENT
        except Rejected as error:
            self.refused[self._model.place(path)] = str(error)
        return self._valid(value, base, path)

    def _valid(self, value: Any, base: Any, path: PartPath) -> Any:
        """Return a changed value, if need be with a second change, as of a total; or ``ABSENT``."""
        for changed in islice(self._repairs(value, path), _MOST_REPAIRS):
            with suppress(Rejected):
                if (accepted := self._model.accepted(changed)) != base:
                    lists = [
                        part for part in self._model.parts(accepted) if type(part.value) is list
                    ]
                    is_plausible = all(
                        part.value == _distinct(part.value, part.own) for part in lists
                    )
                    return accepted if is_plausible else ABSENT
        return ABSENT

    def _repairs(self, value: Any, path: PartPath) -> Iterator[Any]:
        """Yield a value, and then that value with another scalar changed too."""
        yield value
        parts = self._model.parts(value)
        others = [part for part in parts if part.path != path]
        totals = dict.fromkeys(total for part in parts for total in _totals(part.value))
        for part in others:
            for total in totals if _number(part.value) is not None else ():
                yield _replaced(value, part.path, type(part.value)(total))
        for part in others:
            for scalar in self._scalars(part.own) if type(part.value) not in (dict, list) else ():
                yield _replaced(value, part.path, scalar)


def _has_members(part: Part) -> bool:
    """Return whether a part may gain and lose items, names or lines."""
    if type(part.value) is str:
        return "\n" in part.value
    is_fixed = part.own.fields or part.own.terms("prefixItems")
    return type(part.value) in (dict, list) and not is_fixed


def _sizes(declared: Declared, counted: str) -> list[int]:
    """Return small sizes of a container, and the one at which two additions exceed its limit."""
    least, most = term(declared, f"min{counted}", 0), term(declared, f"max{counted}", inf)
    sizes = [size for size in range(least, least + _MOST_ITEMS + 1) if size <= most]
    return [*sizes, most - 1] if least < most <= _MOST_FILLED else sizes


def _scalars(declared: Declared) -> list[Any]:
    """Return a few scalars that a schema accepts, the simplest first."""
    if listed := declared.terms("const") or term(declared, "enum", None):
        return [*listed]
    if template := _FORMATS.get(term(declared, "format", "")):
        return [*map(template.format, "1234")]
    step, length = term(declared, "multipleOf", 1), term(declared, "minLength", 1) or 1
    bounds = [bound for keyword in _BOUNDS for bound in declared.terms(keyword)]
    scalars: list[Any] = [
        *[count * step for count in range(4)],
        *[bound + count * step for bound in bounds for count in (0, 1, -1, 2, -2)],
        *[sum(bounds) / 2] * (len(bounds) == 2),
        *[letter * length for letter in "abcd"],
        *[False, True, *declared.terms("default"), *term(declared, "examples", ())],
    ]
    if (patterns := declared.terms("pattern")) and sum(map(declared.accepts, scalars)) < 2:
        scalars += sample(st.from_regex(patterns[0], fullmatch=True), examples=8, seed=0)
    return [*{repr(scalar): scalar for scalar in scalars if declared.accepts(scalar)}.values()]


def _replaced(value: Any, path: PartPath, part: Any) -> Any:
    """Return a value with another part at a path; ``ABSENT`` removes it."""
    if not path:
        return part
    changed = value.copy()
    changed[path[0]] = _replaced(value[path[0]], path[1:], part)
    if changed[path[0]] is ABSENT:
        del changed[path[0]]
    return changed


def _distinct(items: list[Any], declared: Declared) -> list[Any]:
    """Return a list without the items that repeat its key, or that a set has already."""
    if declared.key is None and declared.how != SET:
        return items
    names = [item.get(declared.key, item) if type(item) is dict else item for item in items]
    return [*dict(zip(map(repr, names), items, strict=True)).values()]


def _number(value: Any) -> Decimal | None:
    """Return the number that a scalar is; a model stores a ``Decimal`` as text."""
    is_number = type(value) in (int, float, str) and _DECIMAL.fullmatch(str(value))
    return Decimal(str(value)) if is_number else None


def _totals(container: Any) -> Iterator[Decimal]:
    """Yield what an application derives from members: sums of fields and products, and a count."""
    if type(container) not in (dict, list):
        return
    members = [*container.values()] if type(container) is dict else container
    records = [member if type(member) is dict else {"": member} for member in members]
    names = [name for record in records[:1] for name in record if _number(record[name]) is not None]
    for factors in [*combinations(names, 2), *combinations(names, 1), ()]:
        products = [prod(_number(record.get(name)) or 0 for name in factors) for record in records]
        yield Decimal(sum(products))
