"""Refuses the schemas for merges that replicas could not follow alike, or not quickly.

Replicas run different releases of the validator, and must still read the same value. So a schema
may use only keywords that count, compare and look up. Patterns depend on an engine and its Unicode
tables, and ``multipleOf`` on rounding. Without patterns, a check takes time in proportion to the
value, so the limit of its cost is known before any value is.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from difflib import get_close_matches
from functools import lru_cache
from typing import Any, Final

from crdtmem.crdt.schemas.declared import (
    ALIASES,
    ATOMIC,
    DEFINITIONS,
    EXTREMES,
    MERGE,
    MERGE_KEY,
    REFERENCE_PREFIX,
    SET,
    Declared,
    definition_name,
    validator_of,
)
from crdtmem.crdt.schemas.schema_cost import SchemaCost, cost_of
from crdtmem.errors import InvalidValue

MOST_BYTES: Final = 64 * 1024
MOST_LEVELS: Final = 32
"""The limits of a schema's JSON text, and of the nesting of its subschemas."""

_MOST_LEVELS_IN_ALL: Final = 100
"""The limit of the nesting if each reference stands for its definition."""

_MOST_STEPS: Final = 2_000
"""The most steps of ``schema_cost`` for any one part of a value: twenty microseconds."""

HINT: Final = "pass a Pydantic model, a dataclass, a TypedDict or a JSON Schema"

_DRAFT: Final = "https://json-schema.org/draft/2020-12/schema"

ANNOTATIONS: Final = frozenset({
    "$comment", "contentEncoding", "contentMediaType", "contentSchema", "default", "deprecated",
    "description", "discriminator", "examples", "format", "readOnly", "title", "writeOnly",
})  # fmt: skip
"""The keywords that no value fails."""

_CHECKS: Final = frozenset({
    "const", "dependentRequired", "enum", "exclusiveMaximum", "exclusiveMinimum", "maxContains",
    "maxItems", "maxLength", "maxProperties", "maximum", "minContains", "minItems", "minLength",
    "minProperties", "minimum", "required", "type", "uniqueItems",
})  # fmt: skip
_CONDITIONS: Final = frozenset({
    "contains", "dependentSchemas", "else", "if", "not", "prefixItems", "propertyNames", "then",
})  # fmt: skip
"""The keywords whose subschemas are checked, but not asked how a part merges."""

_BY_NAME: Final = frozenset({DEFINITIONS, "dependentSchemas", "properties"})
_NESTING: Final = (
    _CONDITIONS | _BY_NAME | {"additionalProperties", "allOf", "anyOf", "items", "oneOf"}
)
KEYWORDS: Final = ANNOTATIONS | _CHECKS | _NESTING | {"$ref", ALIASES, MERGE, MERGE_KEY}

_UNSTABLE: Final = frozenset({"multipleOf", "pattern", "patternProperties"})
_TIMES: Final = frozenset({"date", "date-time"})

type Place = tuple[str, ...]
"""The keywords and names that lead to a subschema."""


def subschemas(schema: Any, place: Place = ()) -> Iterator[tuple[Place, dict[str, Any]]]:
    """Yield a schema and those in it; the caller may change each before it takes the next."""
    if type(schema) is not dict:
        return
    if len(place) > MOST_LEVELS:
        raise _refusal(place, "is nested too deeply", "move the inner parts to $defs")
    yield place, schema
    for keyword in sorted(_NESTING & schema.keys()):
        given = schema[keyword]
        if keyword in _BY_NAME and type(given) is dict:
            inner = [(f"{keyword}/{name}", part) for name, part in given.items()]
        else:
            inner = [(keyword, part) for part in (given if type(given) is list else [given])]
        for step, part in inner:
            yield from subschemas(part, (*place, step))


def conditions_above(place: Place) -> frozenset[str]:
    """Return the keywords around a subschema for which it cannot say how a part merges."""
    return _CONDITIONS.intersection([step.partition("/")[0] for step in place])


@lru_cache(maxsize=256)
def declared_by(text: str) -> Declared:
    """Return what a stored schema declares.

    If only a later release understands it, no value merges, and all conflicts are listed.
    """
    try:
        return checked(text)
    except InvalidValue:
        return Declared([{MERGE: ATOMIC}])


def checked(text: str) -> Declared:
    """Return what a schema in JSON declares; raises ``InvalidValue`` if it cannot be used."""
    schema = parsed_schema(text)
    if schema.pop("$schema", _DRAFT) not in (_DRAFT, f"{_DRAFT}#"):
        raise _refusal((), "names another draft than 2020-12", f"set $schema to {_DRAFT}")
    parts, definitions = [*subschemas(schema)], schema.get(DEFINITIONS, {})
    for place, part in parts:
        _check_keywords(place, part, definitions if type(definitions) is dict else {})
    _check_references(parts)
    # This comes first, since it refuses a schema that would take long to compile.
    cost = cost_of(schema, _no_matcher, limits_patterns=False, checks_regex=False)
    if _most_steps(cost) > _MOST_STEPS:
        raise _refusal((), "would take too long to check", "give it fewer alternatives")
    try:
        validator_of(schema)
    except ValueError as error:
        reason = str(getattr(error, "message", error))[:200]
        path = tuple(map(str, getattr(error, "instance_path", ())))
        raise _refusal(path, f"is malformed: {reason}", "correct it") from error
    schema.pop(DEFINITIONS, None)
    for place, part in parts:
        if MERGE in part or MERGE_KEY in part:
            _check_declaration(place, Declared([part], definitions))
    return Declared([schema], definitions)


def parsed_schema(text: str) -> dict[str, Any]:
    """Return the object in a JSON text; raises ``InvalidValue``."""
    if len(text.encode(errors="replace")) > MOST_BYTES:
        raise _refusal((), f"is longer than {MOST_BYTES:,} bytes", "leave out its descriptions")
    try:
        schema = json.loads(text)
        json.dumps(schema, allow_nan=False, ensure_ascii=False).encode()
    except (ValueError, RecursionError) as error:
        raise _refusal((), f"is not valid JSON: {error}", HINT) from error
    if type(schema) is not dict:
        raise _refusal((), "must be a JSON object", HINT)
    return schema


def _no_matcher(pattern: str) -> Any:
    raise AssertionError(f"the pattern {pattern!r} has been refused")


def _most_steps(cost: SchemaCost) -> float:
    inner = [*cost.named.values(), *filter(None, [cost.each])]
    return max([cost.per_value + cost.per_member, *map(_most_steps, inner)])


def _refusal(place: Place, problem: str, hint: str) -> InvalidValue:
    part = f"its part {'/'.join(place):.200}" if place else "it"
    return InvalidValue(f"the schema cannot be used: {part} {problem}", hint=hint)


def _check_keywords(place: Place, schema: dict[str, Any], definitions: dict[str, Any]) -> None:
    for keyword in sorted(schema.keys() - KEYWORDS):
        if keyword in _UNSTABLE:
            raise _refusal(
                place,
                f"uses {keyword}, which releases of the validator do not all judge alike",
                f'remove it: a merge makes no new numbers or names, and with "{MERGE}": '
                f'"{ATOMIC}" no new text',
            )
        similar = get_close_matches(keyword, sorted(KEYWORDS), 1)
        hint = f"write {similar[0]}, or remove it" if similar else "remove it"
        raise _refusal(place, f"uses the unknown keyword {keyword!r:.60}", hint)
    aliases = schema.get(ALIASES, {})
    if type(aliases) is not dict or any(type(alias) is not str for alias in aliases.values()):
        raise _refusal(place, f"has {ALIASES} that are no names", 'write {"item_id": "itemId"}')
    if place and DEFINITIONS in schema:
        raise _refusal(place, f"has {DEFINITIONS} below its top", "move them to the top")
    if "$ref" in schema:
        reference = str(schema["$ref"])
        is_local = reference.startswith(REFERENCE_PREFIX) and reference.count("/") == 2
        if not is_local or definition_name(reference) not in definitions:
            hint = f"refer to {REFERENCE_PREFIX}NAME, and define that name"
            raise _refusal(place, f"refers to {reference!r:.80}, which it does not define", hint)


def _check_references(parts: list[tuple[Place, dict[str, Any]]]) -> None:
    """Refuse definitions that contain themselves, or each other through too many levels."""
    # By a definition's name, or ``None`` for the top: its references, each with its level.
    references: dict[str | None, list[tuple[str, int]]] = {}
    for place, part in parts:
        if "$ref" in part:
            keyword, _, name = "".join(place[:1]).partition("/")
            listed = references.setdefault(name if keyword == DEFINITIONS else None, [])
            listed.append((definition_name(part["$ref"]), max(len(place), 1)))
    hint = "declare the inner part as Any, or as true in JSON: it merges by the usual rules"
    deepest: dict[str | None, int] = {}

    def follow(name: str | None, level: int, above: tuple[str | None, ...]) -> None:
        if name in above:
            raise _refusal((), f"is recursive: {name!r:.60} contains itself", hint)
        if level > _MOST_LEVELS_IN_ALL:
            raise _refusal((), f"is nested too deeply at {name!r:.60}", hint)
        if level > deepest.get(name, -1):
            deepest[name] = level
            for inner, depth in references.get(name, ()):
                follow(inner, level + depth, (*above, name))

    for start in references:
        follow(start, 0, ())


def _check_declaration(place: Place, declared: Declared) -> None:
    """Refuse a declaration that no merge could follow."""
    how, key = next(iter(declared.terms(MERGE)), None), declared.key
    if conditions := conditions_above(place):
        raise _refusal(place, f"declares a merge within {min(conditions)}", "move it outside")
    if how == "sum":
        raise _refusal(
            place,
            "declares a sum, but a write states a value and not a change: two resets from 5 to 0 "
            "would read -5",
            "count in a map with counters: "
            'space.map(key).apply(name, "counter", "increment", amount)',
        )
    if declared.terms(MERGE) and how not in (ATOMIC, SET, *EXTREMES):
        hint = f"write {ATOMIC}, {SET}, max or min, or give a list a key"
        raise _refusal(place, f"declares the unknown merge {how!r:.60}", hint)
    has_key = bool(declared.terms(MERGE_KEY))
    if has_key and (type(key) is not str or how is not None):
        raise _refusal(place, "must have one field's name as its key", "remove all else")
    for variant in _all_variants(declared):
        if (has_key or how == SET) and not _may_be(variant, "array"):
            raise _refusal(place, "declares a key or a set, but is no list", "mark the list itself")
        is_text = not _may_be(variant, "integer", "number", "boolean")
        is_ordered = variant.terms("enum") or _TIMES.intersection(variant.terms("format"))
        if how in EXTREMES and is_text and not is_ordered:
            hint = "mark a number other than a Decimal, a date, a time stamp or a choice of texts"
            raise _refusal(place, f"declares a {how}, but its values have no order", hint)
        for record in _all_variants(variant.items) if has_key else ():
            if not _may_be(record, "object") or (record.fields and key not in record.fields):
                hint = f"name one of {', '.join(sorted(record.fields)):.200}"
                hint = hint if record.fields else f"declare the list a {SET}"
                raise _refusal(place, f"has the key {key!r:.60}, which its records lack", hint)


def _all_variants(declared: Declared) -> list[Declared]:
    return [inner for part in declared.variants for inner in _all_variants(part)] or [declared]


def _may_be(declared: Declared, *types: str) -> bool:
    allowed = [{named} if type(named) is str else {*named} for named in declared.terms("type")]
    return not any(names.isdisjoint(types) for names in allowed)
