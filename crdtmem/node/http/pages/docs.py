"""Renders the description of the API as an HTML page for people.

The usual viewers (Swagger UI, Redoc) load megabytes of JavaScript from other hosts. A closed
network blocks that, and elsewhere the script would run with the rights of the node's own pages.
This page has no script, and its content policy forbids the browser to load or run anything.

Invariants: every text is escaped; the page shows every operation, parameter, field and status of
the description.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, Final

from crdtmem.node.http.pages.parts import render

_MARKED: Final = re.compile(r"`([^`]+)`|\*\*([^*]+)\*\*")
_DEEPEST: Final = 4


def page_of(description: Mapping[str, Any]) -> bytes:
    """Return the HTML page of an OpenAPI description."""
    helpers: dict[str, Any] = {"resolved": _resolved, "shapes": _shapes, "kind": _kind}
    given = {name: partial(helper, description=description) for name, helper in helpers.items()}
    return render("docs", section="docs", api=description, marked=_marked, **given)


def _marked(text: str) -> Iterator[tuple[str, str]]:
    """Yield the parts of a text in Markdown, each with its element: ``code``, ``b`` or none."""
    kinds = ("", "code", "b")
    return ((kinds[at % 3], part) for at, part in enumerate(_MARKED.split(text)) if part)


def _resolved(schema: Mapping[str, Any], description: Mapping[str, Any]) -> Mapping[str, Any]:
    if "$ref" in schema:
        found: Any = description
        for step in str(schema["$ref"]).split("/")[1:]:
            found = found[step]
        return dict(found)
    return schema


def _shapes(
    schema: Mapping[str, Any], description: Mapping[str, Any], depth: int = 0
) -> Iterator[Mapping[str, Any]]:
    """Yield the schema of each shape that a schema allows, also of those within its fields."""
    found = _resolved(schema, description)
    if depth > _DEEPEST:
        return
    for option in found.get("oneOf", ()):
        yield from _shapes(option, description, depth + 1)
    properties = found.get("properties", {})
    if properties or "description" in found:
        yield found
    for field in properties.values():
        inner = field.get("items", field)
        if "oneOf" in _resolved(inner, description):
            yield from _shapes(inner, description, depth + 1)


def _kind(schema: Mapping[str, Any], description: Mapping[str, Any]) -> str:
    """Return the type of a schema in a few words."""
    if "$ref" in schema:
        return str(_resolved(schema, description).get("title", "object"))
    for choice in ("anyOf", "oneOf"):
        if choice in schema:
            return " or ".join(_kind(option, description) for option in schema[choice])
    if "const" in schema:
        return repr(schema["const"])
    if "enum" in schema:
        return " or ".join(map(str, schema["enum"]))
    if schema.get("type") == "array":
        return f"list of {_kind(schema.get('items', {}), description)}"
    return str(schema.get("type", "any value"))
