"""Computes an upper bound of the time that a JSON Schema takes to compile and to check a value.

A validator cannot be interrupted, so its work is counted before it begins. The keywords that apply
to the same part of a value are added up in one ``SchemaCost``, whichever branch or reference leads
to them. A *step* is about ten nanoseconds.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from crdtmem.crdt.schemas.pattern_cost import MOST_STATES, Matcher, PatternCost
from crdtmem.errors import InvalidValue

_MOST_MEMBERS: Final = 50_000
_LONG_STEPS: Final = 100
"""A long constant counts as one member for each so many steps."""

_UNBOUNDED: Final = (
    "$id",
    "$dynamicRef",
    "$recursiveRef",
    "unevaluatedItems",
    "unevaluatedProperties",
)
"""Keywords without a bound: they refer to unknown parts, or make a validator repeat its work."""

_DEFINITIONS: Final = "$defs", "definitions"
_IN_PLACE: Final = frozenset({"allOf", "anyOf", "oneOf", "not", "if", "then", "else"})
_OF_EACH: Final = frozenset({
    "items", "additionalItems", "unevaluatedItems", "contains",
    "additionalProperties", "unevaluatedProperties", "propertyNames",
})  # fmt: skip
_DEPENDENT: Final = frozenset({"dependentSchemas", "dependencies", "dependentRequired"})
_ANNOTATIONS: Final = frozenset(
    {*_DEFINITIONS, "title", "description", "default", "examples", "$comment"}
)

_PER_VALUE: Final = {"multipleOf": 50, "format": 50}
_FRACTION: Final = 450
"""The further steps of a ``multipleOf`` that is no whole number."""

_PER_LETTER: Final = {
    "minLength": 0.1, "maxLength": 0.1, "contentEncoding": 1, "contentMediaType": 10, "enum": 0.1,
}  # fmt: skip
_PER_LETTER_OF_FORMAT: Final = {"idn-hostname": 100, "idn-email": 100}
_PER_LETTER_OF_REGEX: Final = 2_000
_VISIT: Final = 20
"""The steps in which ``estimate_steps`` itself looks at a value."""

_ESCAPES: Final = re.compile(r"(?:%[0-9a-fA-F]{2})+")


@dataclass(slots=True)
class SchemaCost:
    """The estimated time to validate one position in a JSON value, and the positions inside it.

    Times are in *steps* of about ten nanoseconds: per value, per character of a text, and per
    member of a list or dict. ``named`` has the costs of specific properties and list indexes.
    """

    per_value: float = 0
    per_letter: float = 0
    per_member: float = 0
    unique: int = 0
    """How often the items of a list are compared with each other."""
    errors: int = 0
    """How many errors alternatives may report, each with a copy of the part."""
    patterns: list[PatternCost] = field(default_factory=list)
    named: dict[str | int, SchemaCost] = field(default_factory=dict)
    each: SchemaCost | None = None
    """The cost of every item of a list, and of every name and value of a dict."""

    def ensure_each(self) -> SchemaCost:
        """Return ``each``, creating it if it does not exist yet."""
        self.each = self.each or SchemaCost()
        return self.each


def cost_of(
    schema: dict[str, Any], matcher: Matcher, *, limits_patterns: bool, checks_regex: bool
) -> SchemaCost:
    """Estimate the cost of validating values against a JSON Schema, which may itself be invalid.

    ``checks_regex`` says whether the validator checks the format ``regex``. Raises ``InvalidValue``
    if the cost has no upper bound, and with ``limits_patterns`` if the schema's patterns would take
    too long to compile.
    """
    _refuse_unbounded(schema)
    whole = SchemaCost()
    # A keyword such as ``unevaluatedProperties`` applies its neighbours again.
    times = 1 if schema.keys().isdisjoint(_UNBOUNDED[1:]) else 3
    # Each schema with its cost, and whether it lies within an alternative.
    left: list[tuple[Any, SchemaCost, bool]] = [(schema, whole, False)] * times
    states = members = 0
    patterns: dict[str, PatternCost] = {}
    while left:
        part, cost, in_alternative = left.pop()
        before = cost.per_value
        for name, given in part.items() if type(part) is dict else ():
            if name == "$ref" or name in _UNBOUNDED[1:3]:
                left += [
                    (one, cost, in_alternative) for one in _resolve_reference(schema, str(given))
                ]
            elif name not in _ANNOTATIONS:
                tries = in_alternative or name in ("anyOf", "oneOf")
                left += [(*one, tries) for one in _add_keyword(cost, name, given)]
                if checks_regex and (name, given) == ("format", "regex"):
                    cost.per_letter += _PER_LETTER_OF_REGEX
                for pattern, at in _keyword_patterns(cost, name, given):
                    if pattern not in patterns:
                        patterns[pattern] = PatternCost(pattern, matcher)
                    at.per_value += 5
                    at.patterns.append(patterns[pattern])
                    states += patterns[pattern].states
        cost.per_value += 1
        if in_alternative and type(part) is dict:
            required = part.get("required")
            cost.errors += len(required) if type(required) is list else 0
            cost.errors += len(part)
        cost.errors += in_alternative and part is False
        members += 1 + int(cost.per_value - before) // _LONG_STEPS
        if members > times * _MOST_MEMBERS:
            raise _unbounded_error()
        if limits_patterns and states > times * MOST_STATES:
            raise InvalidValue(
                "the patterns of this JSON Schema are too long",
                hint="in place of a repetition such as {1,9999}, use + and maxLength; or give the "
                "rule limits=False",
            )
    return whole


def _unbounded_error() -> InvalidValue:
    hint = f"refer to #/$defs/NAME only; below the top use no {', '.join(_UNBOUNDED)}"
    return InvalidValue("this JSON Schema is endless, or too long", hint=hint)


def _refuse_unbounded(schema: dict[str, Any]) -> None:
    """Refuse a schema that is too long together with all that it refers to."""
    shared = {
        f"#/{at}/{name.replace('~', '~0').replace('/', '~1')}": part
        for at in _DEFINITIONS
        if type(schema.get(at)) is dict
        for name, part in schema[at].items()
    }
    left, members = [*schema.values()], 0
    while left:
        part = left.pop()
        if type(part) is dict:
            # A reference to an unknown part counts as one to the whole schema, which has no end.
            named = [unescaped(str(part[name])) for name in ("$ref", *_UNBOUNDED) if name in part]
            left += [shared.get(one, schema) for one in named]
            part = [*part.values()]
        if type(part) is list:
            left += part
            members += len(part)
        if members > _MOST_MEMBERS:
            raise _unbounded_error()


def dicts_in(value: Any) -> Iterator[dict[str, Any]]:
    """Yield a value if it is a dict, and all dicts in it."""
    left = [value]
    while left:
        part = left.pop()
        if type(part) is dict:
            yield part
            left += part.values()
        elif type(part) in (list, tuple):
            left += part


def unescaped(reference: str) -> str:
    """Return a reference without the escapes of URLs, such as ``%20``."""
    return _ESCAPES.sub(
        lambda run: bytes.fromhex(run[0].replace("%", "")).decode(errors="replace"), reference
    )


def _resolve_reference(schema: dict[str, Any], reference: str) -> list[Any]:
    """Return the parts that a reference names, by a path or an anchor."""
    fragment = unescaped(reference).partition("#")[2]
    if not fragment.startswith("/"):
        anchors = "$anchor", "$dynamicAnchor"
        return [one for one in dicts_in([*schema.values()]) if fragment in map(one.get, anchors)]
    part: Any = schema
    for name in fragment[1:].split("/"):
        if type(part) is list:
            part = {str(index): item for index, item in enumerate(part)}
        part = part.get(name.replace("~1", "/").replace("~0", "~")) if type(part) is dict else None
    return [part]


def _add_keyword(cost: SchemaCost, name: str, given: Any) -> list[tuple[Any, SchemaCost]]:
    """Add the cost of one schema keyword to ``cost``, and return the keyword's subschemas.

    Each subschema is paired with the cost of the position in the value that it applies to.
    """
    cost.per_value += _PER_VALUE.get(name, 1)
    cost.per_letter += _PER_LETTER.get(name, 0)
    parts = given if type(given) is dict else {}
    if name in _IN_PLACE:
        return [(one, cost) for one in (given if type(given) is list else [given])]
    if name in ("properties", "prefixItems") or (name == "items" and type(given) is list):
        named = dict(enumerate(given)) if type(given) is list else parts
        cost.per_member += 2
        return [(one, cost.named.setdefault(at, SchemaCost())) for at, one in named.items()]
    if name in _OF_EACH or name == "patternProperties":
        return [
            (one, cost.ensure_each()) for one in ([given] if name in _OF_EACH else parts.values())
        ]
    if name in _DEPENDENT:
        cost.per_value += sum(2 * len(one) for one in parts.values() if type(one) is list)
        return [(one, cost) for one in parts.values()]
    if name == "format":
        cost.per_letter += _PER_LETTER_OF_FORMAT.get(str(given), 2)
    elif name == "multipleOf" and type(given) is not int:
        cost.per_value += _FRACTION
    elif name == "uniqueItems":
        cost.unique += given is True
    elif name == "required" and type(given) is list:
        cost.per_value += 2 * len(given)
    elif name in ("enum", "const") and type(given) in (list, dict):
        # The validator looks up an ``enum`` of texts by hash; other values are compared one by one.
        is_hashed = name == "enum" and all(type(one) is str for one in given)
        cost.per_value += 10 if is_hashed else len(repr(given)) / 4
    return []


def _keyword_patterns(cost: SchemaCost, name: str, given: Any) -> list[tuple[str, SchemaCost]]:
    """Return the regular expressions of a keyword, each with the cost to charge its matching to."""
    if name == "patternProperties" and type(given) is dict:
        return [(pattern, cost.ensure_each()) for pattern in given]
    return [(given, cost)] if name == "pattern" and type(given) is str else []


def estimate_steps(whole: SchemaCost, value: Any, most: float) -> tuple[float, int]:
    """Estimate the time to validate ``value``, in steps of about ten nanoseconds.

    Returns the steps, and the number of errors that ``anyOf`` and ``oneOf`` may report. Counting
    stops early once the steps exceed ``most``. Texts are traced through their patterns only if the
    quicker estimate, which assumes the worst texts, exceeds it.
    """
    steps, errors = _count(whole, value, most, traces=False)
    return _count(whole, value, most, traces=True) if steps > most else (steps, errors)


def _count(whole: SchemaCost, value: Any, most: float, *, traces: bool) -> tuple[float, int]:
    left: list[tuple[SchemaCost, list[Any]]] = [(whole, [value])]
    steps, errors = 0.0, 0
    while left and steps <= most:
        cost, values = left.pop()
        steps += (cost.per_value + _VISIT) * len(values)
        errors += cost.errors * len(values)
        if cost.unique:
            steps += cost.unique * sum(
                [_unique_items_steps(one) for one in values if type(one) is list]
            )
        if cost.per_letter or cost.patterns:
            texts = [one for one in values if type(one) is str]
            letters = sum(map(len, texts))
            steps += cost.per_letter * letters
            for pattern in cost.patterns:
                if traces and texts and steps <= most:
                    steps += pattern.trace(texts, most - steps)
                else:
                    steps += pattern.per_letter * letters
        if not (cost.named or cost.each):
            continue
        named: defaultdict[str | int, list[Any]] = defaultdict(list)
        each: list[Any] = []
        for one in values:
            if type(one) is dict or type(one) is list:
                steps += (cost.per_member + 5) * len(one)
                if cost.each:
                    each += [*one, *one.values()] if type(one) is dict else one
                for at, part in one.items() if type(one) is dict else enumerate(one):
                    if at in cost.named:
                        named[at].append(part)
        left += [(cost.named[at], parts) for at, parts in named.items()]
        if cost.each and each:
            left.append((cost.each, each))
    return steps, errors


def _unique_items_steps(items: list[Any]) -> int:
    """Return the steps of ``uniqueItems``, which compares all items that have the same hash."""
    seen, steps = Counter[str](), 0
    for item in items:
        hashed = _hashed(item)
        steps += len(repr(item)) * (5 + 2 * seen[hashed])
        seen[hashed] += 1
    return steps


def _hashed(item: Any) -> str:
    """Return what the validator's hash reads: numbers as floats, and nothing of the nesting."""
    if type(item) is list:
        return "".join(map(_hashed, item))
    if type(item) is dict:
        return "".join(sorted([name + _hashed(part) for name, part in item.items()]))
    return "" if item is None else f"{float(item) if type(item) is int else item!r},"
