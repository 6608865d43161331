"""Defines ``SharedFact``: a fact that many prompts consider, and that keeps its cues and its line.

Invariant: no caller gets a shared fact, whose metadata it could change. It gets ``own_copy``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from functools import wraps
from operator import attrgetter, itemgetter
from typing import Any, Final, cast

from crdtmem.api.facts.fact import Claim, Fact, Verdict
from crdtmem.common.thawed import thawed
from crdtmem.crdt.version_vector import Context

_NAMES: Final = [one.name for one in fields(Fact)]
_SELDOM_SET: Final = ("object", "decision", "instruction", "claims", "verdicts")
"""The fields beside ``metadata`` that may hold values which a caller can change."""
_DEFAULTS: Final = {one.name: one.default for one in fields(Fact)}
_THAWED: Final = thawed(Fact)
_values_of: Final = attrgetter(*_NAMES)
_items_of: Final = itemgetter(*_NAMES)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class SharedFact(Fact):
    """A fact without a context, with the results of ``once_per_fact``; ``replace`` drops these."""

    derived: dict[object, Any] = field(default_factory=dict, init=False, compare=False)


def once_per_fact[T](derive: Callable[[Fact], T]) -> Callable[[Fact], T]:
    """Let a ``SharedFact`` keep the result of a pure function."""

    @wraps(derive)
    def kept(fact: Fact) -> T:
        if type(fact) is not SharedFact:
            return derive(fact)
        result: T | None = fact.derived.get(derive)
        if result is None:
            result = fact.derived[derive] = derive(fact)
        return result

    return kept


def own_copy(fact: Fact, context: Context | None) -> Fact:
    """Return a shared fact as a plain one that was read at a context; any other fact unchanged."""
    if type(fact) is not SharedFact:
        return fact
    own = _THAWED(*_values_of(fact))
    own.context, own.metadata = context, _copied(fact.metadata) if fact.metadata else {}
    if fact.claims or fact.verdicts or not (fact.object is fact.decision is None):
        for name in _SELDOM_SET:
            setattr(own, name, _copied(getattr(fact, name)))
    own.__class__ = Fact
    return cast("Fact", own)


def own_fact(fact_id: str, value: Mapping[str, Any], context: Context | None) -> Fact:
    """Return the fact of a value that a cache may hold too."""
    metadata = _copied(value["metadata"]) if value.get("metadata") else {}
    if not value.keys().isdisjoint(_SELDOM_SET):
        copies = {name: _copied(value[name]) for name in _SELDOM_SET if name in value}
        return Fact.of({**value, **copies, "id": fact_id, "context": context, "metadata": metadata})
    own = _THAWED(*_items_of({**_DEFAULTS, **value}))
    own.id, own.context, own.metadata = fact_id, context, metadata
    own.evidence, own.about = tuple(own.evidence), tuple(own.about)
    own.authors, own.tags = tuple(own.authors), tuple(own.tags)
    own.__class__ = Fact
    return cast("Fact", own)


def _copied(value: Any) -> Any:
    kind = type(value)
    if kind is dict:
        return {name: item if type(item) is str else _copied(item) for name, item in value.items()}
    if kind is list or kind is tuple:
        return kind([item if type(item) is str else _copied(item) for item in value])
    if kind is Verdict and value.claim.object is not None:
        return replace(value, claim=_copied(value.claim))
    return replace(value, object=_copied(value.object)) if kind is Claim else value
