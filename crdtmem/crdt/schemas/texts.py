"""Converts a policy's schema to and from the JSON text in which the policy holds it."""

from __future__ import annotations

import json
from functools import lru_cache
from typing import Any

from crdtmem.crdt.schemas.keywords import HINT, MOST_BYTES, parsed_schema
from crdtmem.crdt.text.counted import counted
from crdtmem.errors import InvalidValue


def json_text(given: str | dict[str, Any]) -> str:
    """Return a JSON Schema as a policy holds it; raises ``InvalidValue``.

    Every text is accepted, because a policy that was read must be usable whatever its schema is.
    ``keywords.checked`` refuses a bad one when it is set.
    """
    if isinstance(given, str):
        return _normalized(given) if len(given) <= MOST_BYTES else given
    return _dumped(given)


def stored_schema(value: Any) -> str | None:
    """Return a replicated schema as a text, also one that a later release stores otherwise."""
    return value if value is None or type(value) is str else repr(value)


def shown_schema(text: str) -> Any:
    """Return a policy's schema as a dict, or as it is if this release cannot parse it."""
    try:
        return parsed_schema(text)
    except InvalidValue:
        return text


def schema_summary(text: str) -> str:
    """Return the title and the size of a policy's schema."""
    schema = shown_schema(text)
    title = schema.get("title") if type(schema) is dict else None
    return f"{title or 'untitled'!s:.40}, {counted(len(text), 'character')}"


@lru_cache(maxsize=256)
def _normalized(text: str) -> str:
    """Return JSON in one spelling. Cached: each space that inherits a schema builds its policy."""
    schema = shown_schema(text)
    return text if schema is text else _dumped(schema)


def _dumped(schema: dict[str, Any]) -> str:
    try:
        return json.dumps(schema, sort_keys=True, separators=(",", ":"), allow_nan=False)
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidValue(f"the schema is not valid JSON: {error}", hint=HINT) from error
