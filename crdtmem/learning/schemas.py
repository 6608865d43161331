"""Builds the JSON Schemas that providers accept for strict answers and calls of tools."""

from __future__ import annotations

from typing import Any


def object_of(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the schema of an object that has exactly some fields."""
    shape = {"properties": fields, "required": [*fields], "additionalProperties": False}
    return {"type": "object", **shape}
