"""Calls a user's function with siblings in the form in which crdtmem passes them.

There is one caller for each kind of function. Every call gets arguments of its own, so a function
that changes them cannot affect another call.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Any, ClassVar, Final, cast

from crdtmem.api.facts.claim_input import CheckedStatement, Said
from crdtmem.api.facts.fact import Fact
from crdtmem.crdt.codec import freeze, pack, thaw
from crdtmem.crdt.datatypes.fact import CONTENT, content_of
from crdtmem.crdt.entries import BASIS, dot_text
from crdtmem.crdt.resolvers import EDITS
from crdtmem.errors import CrdtmemError, InvalidValue
from crdtmem.replica.read_results import Conflict, describe
from crdtmem.testing.laws.awaiting import Awaiter
from crdtmem.testing.laws.failures import Kind, Law, LawBroken, explanation
from crdtmem.testing.laws.siblings import START_US, Sibling, dots_text, shown


class _Open:
    def __repr__(self) -> str:
        return "None, which leaves the conflict open"


OPEN: Final = _Open()
"""The answer of a rule that abstains, or that crdtmem would not ask."""


@dataclass(kw_only=True)
class Caller(ABC):
    """A function under test, with the options of its check."""

    kind: ClassVar[Kind]

    function: Callable[..., Any]
    awaiter: Awaiter
    key: str
    equal: Callable[[Any, Any], bool] | None
    may_mutate: bool

    @property
    def name(self) -> str:
        """The function's name in messages."""
        name = getattr(self.function, "__name__", "<lambda>")
        return "the function" if name == "<lambda>" else name

    def accepted(self, value: Any) -> Any:
        """Return a drawn value as a sibling holds it; raises ``InvalidValue`` if none can."""
        try:
            return self._stored(value)
        except CrdtmemError as error:
            raise InvalidValue(
                f"values drew {value!r:.80}, which cannot be a sibling: {error.message}",
                hint=f"narrow the strategy to what your application writes; {error.hint}",
            ) from error

    def differ(self, siblings: Sequence[Sibling]) -> bool:
        """Return whether siblings hold several values; equal ones test no law."""
        return len({pack(freeze(sibling.value)) for sibling in siblings}) > 1

    def same(self, one: Any, other: Any) -> bool:
        """Return whether two answers count as equal."""
        if one is OPEN or other is OPEN:
            return one is other
        return bool((self.equal or self._same)(one, other))

    @abstractmethod
    def ask(self, siblings: Sequence[Sibling]) -> Any:
        """Return the answer for siblings; raises ``LawBroken`` if the call itself breaks a law."""

    def groups(self, count: int) -> Iterator[tuple[int, ...]]:
        """Yield the positions of the siblings that may be merged before the others."""
        for size in range(2, count):
            yield from combinations(range(count), size)

    def settlement(self, source: Sibling, group: Sequence[Sibling], answer: Any) -> Sibling:
        """Return the sibling that replaces a group, with the stamp of ``source``."""
        return replace(source, value=answer)

    def is_chosen(self, sibling: Sibling, answer: Any) -> bool:
        """Return whether an answer is the value of a sibling."""
        return self._same(sibling.value, answer)

    def line(self, sibling: Sibling) -> str:
        """Return a sibling for a message."""
        return f"{sibling.value!r}  ({sibling.stamp_text()})"

    def broken(self, law: Law, siblings: Sequence[Sibling], *outcomes: str) -> LawBroken:
        """Return the failure for a counterexample, whose siblings are called a, b and so on."""
        listed = [f"{letter(place)} = {self.line(one)}" for place, one in enumerate(siblings)]
        failure = LawBroken(explanation(self.name, self.kind, law, [*listed, *outcomes]))
        failure.law, failure.values = law, tuple(sibling.value for sibling in siblings)
        return failure

    def _stored(self, value: Any) -> Any:
        return thaw(freeze(value))

    def _same(self, one: Any, other: Any) -> bool:
        # NaN is unequal to itself, but has an equal text.
        return bool(one == other) or ("nan" in (text := repr(one)) and text == repr(other))

    def _is_unchanged(self, before: list[Any], after: list[Any]) -> bool:
        return repr(before) == repr(after)

    def _call(
        self, siblings: Sequence[Sibling], arguments: Sequence[Any], view: Callable[[], list[Any]]
    ) -> Any:
        """Call the function. ``view`` returns the content of its arguments as they are now."""
        before = deepcopy(view())
        try:
            answer = self.awaiter.result_of(self.function(*arguments))
        except Exception as error:
            raise self.broken("totality", siblings, f"the call raises {error!r}") from error
        if not self.may_mutate and not self._is_unchanged(before, after := view()):
            raise self.broken("mutation", siblings, f"before: {before!r}", f"after:  {after!r}")
        return answer

    def _checked(self, siblings: Sequence[Sibling], answer: Any, read: Callable[[Any], Any]) -> Any:
        """Return ``read(answer)``, which raises an error of crdtmem for an invalid answer."""
        try:
            return read(answer)
        except CrdtmemError as error:
            refusal = f"the answer {answer!r} is refused: {error}"
            raise self.broken("totality", siblings, refusal) from error


def letter(place: int) -> str:
    """Return the name of a sibling in messages."""
    return chr(ord("a") + place)


class RuleCaller(Caller):
    """Calls a rule as ``Space.settle`` does."""

    kind = "rule"

    def ask(self, siblings: Sequence[Sibling]) -> Any:
        """Pass a ``Conflict`` of a register."""
        listed = [describe(sibling.entry()).as_value() for sibling in siblings]
        value = deepcopy(shown(siblings).value)
        conflict = Conflict(("laws",), "register", self.key, None, EDITS, value, listed)
        answer = self._call(
            siblings, [conflict], lambda: [one.get("value") for one in conflict.siblings]
        )
        return OPEN if answer is None else self._checked(siblings, answer, self._stored)

    def settlement(self, source: Sibling, group: Sequence[Sibling], answer: Any) -> Sibling:
        """List the writes that the answer stands for in its metadata."""
        return replace(source, value=answer, metadata={**source.metadata, BASIS: dots_text(group)})


class FactRuleCaller(Caller):
    """Calls a rule as ``Facts.settle`` does. Values and answers are dicts of a claim's fields."""

    kind = "fact_rule"

    def differ(self, siblings: Sequence[Sibling]) -> bool:
        """Compare the content of the claims."""
        return len({content_of(sibling.value) for sibling in siblings}) > 1

    def ask(self, siblings: Sequence[Sibling]) -> Any:
        """Pass a ``Fact`` if it is contested; return what the answer states about it."""
        if not self.differ(siblings):
            return OPEN
        leader = shown(siblings)
        claims = [_claim(sibling) for sibling in siblings]
        whole = {"id": self.key, "contested": True, "claims": claims}
        authors = [leader.author] if leader.author else []
        fact = Fact.of({**_claim(leader), **whole, "authors": authors})
        answer = self._call(siblings, [fact], lambda: [one.object for one in (fact, *fact.claims)])
        if answer is None:
            return OPEN
        return self._checked(siblings, answer, lambda said: _stated(said, siblings))

    def settlement(self, source: Sibling, group: Sequence[Sibling], answer: Any) -> Sibling:
        """Keep the fields that the answer does not state."""
        return replace(source, value={**source.value, **answer})

    def _stored(self, value: Any) -> Any:
        fields = _fields({"text": value} if isinstance(value, str) else value)
        if all(fields.get(name) is None for name in ("text", "subject", "predicate", "object")):
            raise InvalidValue(
                "the claim is empty, and states nothing", hint="draw a text or an object"
            )
        return fields

    def _same(self, one: Any, other: Any) -> bool:
        # The choice of a claim states all its fields, and a new statement perhaps only one.
        common = sorted(one.keys() & other.keys())
        parts = ([answer[name] for name in common] for answer in (one, other))
        return super()._same(*parts) if common else one == other


def _claim(sibling: Sibling) -> dict[str, Any]:
    origin = {"author": sibling.author, "region": sibling.region, "trust": sibling.trust}
    times = {"recorded_at_us": sibling.time_us, "created_at_us": sibling.time_us}
    return {**deepcopy(sibling.value), **origin, **times, "dot": dot_text(sibling.dot)}


def _fields(said: object) -> dict[str, Any]:
    """Return the fields of a ``Claim`` that a statement sets."""
    if not isinstance(said, Mapping):
        raise InvalidValue(
            f"a claim is a dict of fields, not {type(said).__name__}",
            hint='use a dict such as {"text": …} or {"object": …}',
        )
    fields = CheckedStatement(cast("Said", said), {}).claim
    fields |= {name: list(said[name]) for name in ("evidence", "about") if name in said}
    fields |= {name: said[name] for name in ("confidence",) if name in said}
    stored: dict[str, Any] = thaw(freeze(fields))
    return stored


def _stated(answer: object, siblings: Sequence[Sibling]) -> dict[str, Any]:
    """Return the content and the confidence that a rule's answer gives to the fact."""
    chosen: dict[str, Any] = {}
    if isinstance(answer, Mapping):
        said = dict(answer)
        if (dot := said.pop("dot", None)) is not None:
            named = [one.value for one in siblings if dot_text(one.dot) == dot]
            if not named:
                raise InvalidValue("the fact has no such claim", hint="name the dot of a claim")
            chosen = {name: named[0][name] for name in CONTENT if name in named[0]}
        elif not said:
            raise InvalidValue(
                "the answer is empty, and states nothing",
                hint="return the dot of a claim, or fields",
            )
        answer = said
    fields = _fields(answer)
    return chosen | {name: fields[name] for name in (*CONTENT, "confidence") if name in fields}


class MergeCaller(Caller):
    """Folds values from left to right with a function of two. They need not be storable."""

    kind = "merge"

    def differ(self, siblings: Sequence[Sibling]) -> bool:
        """Compare the values as answers are compared."""
        return not all(self.same(siblings[0].value, other.value) for other in siblings[1:])

    def ask(self, siblings: Sequence[Sibling]) -> Any:
        """Merge the first two values, then the result with the third, and so on."""
        merged = siblings[0]
        for sibling in siblings[1:]:
            merged = replace(merged, value=self._merged(merged, sibling))
        return merged.value

    def groups(self, count: int) -> Iterator[tuple[int, ...]]:
        """Yield only neighbours, so that a function may depend on the order and still pass."""
        return (group for group in super().groups(count) if group[-1] - group[0] < len(group))

    def line(self, sibling: Sibling) -> str:
        """Leave out the stamp, which the function does not get."""
        return repr(sibling.value)

    def _is_unchanged(self, before: list[Any], after: list[Any]) -> bool:
        return all(map(self.same, before, after, strict=True))

    def _merged(self, one: Sibling, other: Sibling) -> Any:
        pair = [deepcopy(one.value), deepcopy(other.value)]
        return self._call([one, other], pair, lambda: pair)

    def _stored(self, value: Any) -> Any:
        if not self.same(value, deepcopy(value)):
            raise InvalidValue("it is not equal to its copy", hint="or pass equal= to compare them")
        return value


class ResolverCaller(Caller):
    """Calls a resolver as a read does. Replicas must agree on its answer byte for byte."""

    kind = "resolver"

    def ask(self, siblings: Sequence[Sibling]) -> Any:
        """Pass a tuple of entries."""
        entries = tuple(sibling.entry() for sibling in siblings)
        answer = self._call(
            siblings, [entries], lambda: [(value, stamp.identity()) for _, value, stamp in entries]
        )
        return self._checked(siblings, answer, self._frozen)

    def line(self, sibling: Sibling) -> str:
        """Add the order and the dot, which break ties of times."""
        stamp = f"order {sibling.order - START_US}, dot {dot_text(sibling.dot)}"
        return f"{sibling.value!r}  ({sibling.stamp_text()}, {stamp})"

    def _frozen(self, answer: Any) -> Any:
        if pack(freeze(answer)) != pack(answer):
            raise InvalidValue("it is not in its stored form", hint="sort the names of dicts")
        return self._stored(answer)

    def _same(self, one: Any, other: Any) -> bool:
        return pack(one) == pack(other)


CALLERS: Final[dict[str, type[Caller]]] = {
    caller.kind: caller for caller in (RuleCaller, FactRuleCaller, MergeCaller, ResolverCaller)
}
"""The caller for each kind of function."""
