"""Keeps the declarations of a model behind a serializer that is annotated as a plain container.

Pydantic describes a serialized part by its serializer's return type. For ``-> dict[str, Any]`` that
would drop every marker and limit of the model, so the part's own type describes it instead.
"""

from __future__ import annotations

from typing import Any, Final

from pydantic.json_schema import GenerateJsonSchema

_RECORDS: Final = frozenset({"dataclass", "dict", "model", "typed-dict"})
_LISTS: Final = frozenset({"frozenset", "list", "set", "tuple"})
_RESTATED: Final = {"any": _RECORDS | _LISTS, "dict": _RECORDS, "list": _LISTS}
"""By the return type of a serializer, the types that it only restates."""

_WRAPPERS: Final = frozenset(
    {"default", "function-after", "function-before", "function-wrap", "nullable"}
)


class BehindSerializers(GenerateJsonSchema):
    """Generates the schema of a container from its own type, unless a serializer changes that."""

    def generate_inner(self, schema: Any) -> dict[str, Any]:
        """Return the JSON Schema of one part."""
        returned = schema.get("serialization", {}).get("return_schema")
        if returned and _type_of(schema) in _RESTATED.get(_type_of(returned), ()):
            schema = {name: term for name, term in schema.items() if name != "serialization"}
        return super().generate_inner(schema)


def _type_of(schema: Any) -> str:
    """Return the type of a core schema behind its validators, its default and ``None``."""
    while schema["type"] in _WRAPPERS:
        schema = schema["schema"]
    return str(schema["type"])
