"""Makes the schema of a policy from an application's model, in the program that sets the policy."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal, NewType, TypeAliasType, get_origin

from crdtmem.crdt.schemas.declared import ALIASES, ATOMIC, MERGE, MERGE_KEY
from crdtmem.crdt.schemas.keywords import (
    ANNOTATIONS,
    HINT,
    KEYWORDS,
    Place,
    conditions_above,
    subschemas,
)
from crdtmem.crdt.schemas.texts import json_text
from crdtmem.errors import InvalidValue


@dataclass(frozen=True, slots=True)
class Merge:
    """Says in ``Annotated`` how a field of a model merges, once ``Policy(schema=…)`` names it.

    ``"atomic"`` reads the part whole from one writer, and lists a conflict if several changed it.
    ``"max"`` and ``"min"`` read the greatest or least of the concurrent changes. ``"set"`` reads
    each item of a list once, in any order. ``key`` names the field that identifies its records.

    ```python
    from typing import Annotated

    cart = Annotated[list[dict], Merge(key="sku")]
    memory.space("carts").set_policy(Policy(schema=cart))
    ```
    """

    how: Literal["atomic", "max", "min", "set"] | None = None
    key: str | None = None

    def __get_pydantic_json_schema__(self, core_schema: Any, handler: Any) -> dict[str, Any]:
        """Add the declaration to the schema of the field."""
        terms: dict[str, Any] = {} if self.key is None else {MERGE_KEY: self.key}
        if self.how is not None or self.key is None:
            terms[MERGE] = self.how
        return {**handler(core_schema), **terms}


def schema_text(given: Any) -> str:
    """Return a JSON Schema, or that of a type, as a policy holds it; raises ``InvalidValue``."""
    return json_text(given if isinstance(given, str | dict) else _schema_of(given))


def _schema_of(model: Any) -> dict[str, Any]:
    """Return the schema of the values that a program stores of a model, with or without aliases."""
    if not isinstance(model, type | TypeAliasType | NewType) and get_origin(model) is None:
        raise InvalidValue(
            f"a schema must be a type or JSON, not an instance of {type(model).__name__}",
            hint=HINT,
        )
    from pydantic import PydanticUserError, TypeAdapter

    from crdtmem.api.model_serializers import BehindSerializers

    try:
        adapter = TypeAdapter(model)
        schema, aliased = [
            adapter.json_schema(
                by_alias=by_alias, mode="serialization", schema_generator=BehindSerializers
            )
            for by_alias in (False, True)
        ]
    except (PydanticUserError, NameError, TypeError, AttributeError, KeyError) as error:
        reason = str(error).partition("\n")[0]
        raise InvalidValue(f"{model!r:.80} has no JSON Schema: {reason:.200}", hint=HINT) from error
    _add_aliases(schema, aliased)
    for place, part in subschemas(schema):
        _declare_computed(part)
        _keep_stable(place, part)
    return schema


def _add_aliases(schema: Any, aliased: Any) -> None:
    """Let each record of a schema have a field under its alias too, and require neither name."""
    if type(schema) is type(aliased) is list:
        for pair in zip(schema, aliased, strict=False):
            _add_aliases(*pair)
    elif type(schema) is type(aliased) is dict:
        for name in schema.keys() & aliased.keys() - {"properties", "required"}:
            _add_aliases(schema[name], aliased[name])
        if type(fields := schema.get("properties")) is dict:
            _add_aliases([*fields.values()], [*aliased["properties"].values()])
            pairs = zip(fields, aliased["properties"], strict=False)
            if aliases := {name: alias for name, alias in pairs if name != alias}:
                schema[ALIASES] = aliases | {alias: name for name, alias in aliases.items()}
            schema["properties"] = dict(zip(aliased["properties"], fields.values(), strict=False))
            schema["properties"] |= fields
        if type(required := schema.get("required")) is list:
            schema["required"] = [name for name in required if name in aliased["required"]]


def _declare_computed(schema: dict[str, Any]) -> None:
    """Make a record with a computed field atomic, since a merge cannot compute that field again."""
    fields = schema.get("properties", {})
    computed = {
        name for name, part in fields.items() if type(part) is dict and part.get("readOnly")
    }
    if computed:
        schema.setdefault(MERGE, ATOMIC)
        schema["required"] = [name for name in schema.get("required", ()) if name not in computed]


def _keep_stable(place: Place, schema: dict[str, Any]) -> None:
    """Remove the keywords that ``keywords`` refuses, and those that only describe.

    A merge makes no number or name that no writer has written, so these need no check. Nor does a
    text that is atomic.
    """
    if "pattern" in schema and not conditions_above(place):
        schema.setdefault(MERGE, ATOMIC)
    if patterns := schema.get("patternProperties"):
        schema["additionalProperties"] = next(iter(patterns.values()))
    kept = KEYWORDS - ANNOTATIONS | {"format"} | (set() if place else {"title"})
    for keyword in [name for name in schema if name not in kept and not name.startswith(MERGE)]:
        del schema[keyword]
