"""Says what a schema declares for one part of a value: how it merges, and whether it is valid."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from datetime import datetime
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from crdtmem.crdt.codec import pack
from crdtmem.crdt.schemas.schema_cost import unescaped

if TYPE_CHECKING:
    from jsonschema_rs import Validator

MERGE: Final = "x-merge"
MERGE_KEY: Final = "x-merge-key"
ALIASES: Final = "x-merge-aliases"
ATOMIC: Final = "atomic"
SET: Final = "set"
EXTREMES: Final = {"max": max, "min": min}

DEFINITIONS: Final = "$defs"
REFERENCE_PREFIX: Final = f"#/{DEFINITIONS}/"

_NULL: Final = {"type": "null"}
_TIME: Final = re.compile(
    r"\d{4}-\d\d-\d\d([T ]\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)?)?", re.ASCII
)
_FINITE: Final = {"Infinity": 1e308, "-Infinity": -1e308, "NaN": 0.5}
_LONGEST_COMPLAINT: Final = 200


class Declared:
    """The schemas that all apply to one part. Without any, nothing is declared or checked."""

    def __init__(self, schemas: Sequence[Any] = (), definitions: Any = None) -> None:
        self._schemas, self._definitions = schemas, definitions or {}
        self._named: dict[str | None, Declared] = {}

    def __bool__(self) -> bool:
        return bool(self._schemas)

    def _of(self, schemas: Sequence[Any]) -> Declared:
        schemas = [schema for schema in schemas if schema not in (True, {})]
        return Declared(schemas, self._definitions) if schemas else UNDECLARED

    @cached_property
    def _layers(self) -> list[dict[str, Any]]:
        """The schemas with those behind their references, ``allOf`` and optional types."""
        layers, left = [], [*self._schemas]
        for schema in left:
            if type(schema) is dict:
                layers.append(schema)
                left += schema.get("allOf", ())
                if "$ref" in schema:
                    left.append(self._definitions[definition_name(schema["$ref"])])
                if len(options := _options(schema)) == 1:
                    left += options
        return layers

    def terms(self, keyword: str) -> list[Any]:
        """Return what the schemas give for a keyword, the outermost first."""
        return [layer[keyword] for layer in self._layers if keyword in layer]

    @cached_property
    def how(self) -> str | None:
        """The declared way of merging; ``None`` for the usual rules, also of a list with a key."""
        if declared := self.terms(MERGE):
            return str(declared[0])
        if self.terms("prefixItems"):
            # The items of a tuple mean something by their places, which a merge may shift.
            return ATOMIC
        return SET if True in self.terms("uniqueItems") and self.key is None else None

    @cached_property
    def key(self) -> str | None:
        """The field by which the records of a list are matched."""
        return next(iter(self.terms(MERGE_KEY)), None)

    def key_in(self, record: Any) -> str | None:
        """Return the name under which a record of a list has the key, which may be an alias."""
        aliases = (self.items.narrowed([record]) or self.items).terms(ALIASES)
        is_aliased = aliases and type(record) is dict and self.key not in record
        return aliases[0].get(self.key, self.key) if is_aliased else self.key

    @cached_property
    def fields(self) -> frozenset[str]:
        """The names that have schemas of their own."""
        return frozenset([name for named in self.terms("properties") for name in named])

    def below(self, name: str) -> Declared:
        """Return what is declared for a name of a dict."""
        if not self:
            return self
        field = name if name in self.fields else None
        if field not in self._named:
            self._named[field] = self._of(
                [
                    layer.get("properties", {}).get(name, layer.get("additionalProperties", True))
                    for layer in self._layers
                ]
            )
        return self._named[field]

    @cached_property
    def items(self) -> Declared:
        """What is declared for every item of a list."""
        return UNDECLARED if self.terms("prefixItems") else self._of(self.terms("items"))

    @cached_property
    def variants(self) -> list[Declared]:
        """The alternatives of a union, each with all that is declared beside the union."""
        for union in self._layers:
            if len(options := _options(union)) > 1:
                common = [
                    {name: term for name, term in layer.items() if name not in _links(layer, union)}
                    for layer in self._layers
                ]
                return [Declared([*common, option], self._definitions) for option in options]
        return []

    def narrowed(self, values: Sequence[Any]) -> Declared | None:
        """Return the alternative of a union that some values are; ``None`` if they differ in it."""
        if not self.variants:
            return self
        first, *others = {describing(self.variants, [value]) for value in values}
        return None if others or not first else first.narrowed(values)

    def fit(self, value: Any) -> tuple[bool, int, bool] | None:
        """Return a rank for how well the schema describes a value; ``None`` if it does not.

        It describes an invalid dict if most of its names are fields, as in a value of the model's
        former or next version. That ranks below a valid value, and below one with only fields.
        """
        is_valid, names = self.accepts(value), value.keys() if type(value) is dict else ()
        known = max(
            [len(variant.fields.intersection(names)) for variant in self.variants or [self]]
        )
        is_close = is_valid or 0 < known == len(names)
        return (is_close, known, is_valid) if is_close or 2 * known > len(names) else None

    def with_sorted_sets(self, value: Any) -> Any:
        """Return a frozen value in which each declared set has one fixed order."""
        own = self.narrowed([value])
        if not own or type(value) not in (dict, tuple):
            return value
        if type(value) is dict:
            return {name: own.below(name).with_sorted_sets(part) for name, part in value.items()}
        items = [*map(own.items.with_sorted_sets, value)]
        return tuple(sorted(items, key=pack) if own.how == SET else items)

    def extreme(self, values: Sequence[Any]) -> int | None:
        """Return the place of the declared maximum or minimum; ``None`` without an order."""
        if self.how not in EXTREMES:
            return None
        kinds, ranks = zip(*map(self._rank, values), strict=True)
        if None in kinds or len({*kinds}) > 1:
            return None
        return EXTREMES[self.how](range(len(values)), key=lambda at: (ranks[at], pack(values[at])))

    def _rank(self, value: Any) -> tuple[str | None, Any]:
        """Return the kind of an ordered value, and what orders it among those of its kind."""
        if type(value) is not str:
            is_number = type(value) in (int, float, bool) and value == value
            return "number" if is_number else None, value
        for listed in self.terms("enum"):
            if value in listed:
                return "choice", listed.index(value)
        try:
            time = datetime.fromisoformat(value) if _TIME.fullmatch(value) else None
        except ValueError:
            return None, value
        return (None, value) if time is None else ("moment" if time.tzinfo else "local time", time)

    @cached_property
    def _validator(self) -> Validator:
        return validator_of({DEFINITIONS: self._definitions, "allOf": [*self._schemas]})

    def accepts(self, value: Any) -> bool:
        """Return whether a value is valid."""
        return not self or self._validator.is_valid(_as_json(value))

    def complaint(self, value: Any) -> str:
        """Return why a value is not valid, without quoting it."""
        # The innermost schema says more than a union around it.
        parts = [*[self._of([layer]) for layer in reversed(self._layers)], self]
        try:
            next(part for part in parts if not part.accepts(value))._validator.validate(
                _as_json(value)
            )
        except ValueError as error:
            path = ".".join(map(str, getattr(error, "instance_path", ())))
            reason = getattr(error, "message", str(error))
            return (f"in {path}, {reason}" if path else reason)[:_LONGEST_COMPLAINT]
        raise AssertionError("the value is valid")


UNDECLARED: Final = Declared()

type Schemas = tuple[Declared, ...]
"""What may describe the values of a place: see ``describing``."""


def schemas_at(whole: Declared, key: str, path: Sequence[str]) -> Schemas:
    """Return the parts of a space's schema that may describe a key, or a member of its map.

    A schema describes a space that has its fields as keys, or else each value and each map, or else
    each member of a map.
    """
    parts = [whole.below(key), whole] if key in whole.fields else [whole]
    for name in path:
        parts = [variant.below(name) for part in parts for variant in part.variants or [part]]
    return tuple(dict.fromkeys(filter(None, [*parts, whole])))


def describing(schemas: Sequence[Declared], values: Sequence[Any]) -> Declared:
    """Return the schema that fits any of some values best; of equally good ones the first."""
    fits = [
        (fit, -at) for at, schema in enumerate(schemas) for fit in map(schema.fit, values) if fit
    ]
    return schemas[-max(fits)[1]] if fits else UNDECLARED


def definition_name(reference: str) -> str:
    """Return the name of the definition that a reference leads to."""
    return unescaped(reference.removeprefix(REFERENCE_PREFIX)).replace("~1", "/").replace("~0", "~")


def validator_of(schema: dict[str, Any]) -> Validator:
    """Return a validator that fetches nothing; raises ``ValueError`` for a malformed schema."""
    # Imported here, so that programs without schemas start faster.
    from jsonschema_rs import Draft202012Validator

    return Draft202012Validator(schema, offline=True, validate_formats=False, mask="it")


def _as_json(value: Any) -> Any:
    """Return a value without the bytes and endless floats that validators do not treat alike."""
    text = json.dumps(value, default=lambda data: data.decode("latin-1"))
    return json.loads(text, parse_constant=_FINITE.__getitem__)


def _options(schema: dict[str, Any]) -> list[Any]:
    """Return the alternatives of a union, except for ``null``."""
    return [option for option in schema.get("anyOf") or schema.get("oneOf", ()) if option != _NULL]


def _links(layer: dict[str, Any], union: dict[str, Any]) -> tuple[str, ...]:
    """Return the keywords by which a layer leads to other layers, or to a union's alternatives."""
    is_followed = layer is union or len(_options(layer)) == 1
    return "$ref", "allOf", *(["anyOf" if "anyOf" in layer else "oneOf"] if is_followed else [])
