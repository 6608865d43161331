"""Validates values by an application's model, and names their parts.

A *place* names a part of any value, with ``*`` for an item or a free name: ``items.*.sku``.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import cache
from typing import Any, Final, NamedTuple

from pydantic import TypeAdapter, ValidationError

from crdtmem.api.models import schema_text
from crdtmem.crdt.codec import freeze, thaw
from crdtmem.crdt.edits import PartPath
from crdtmem.crdt.schemas.declared import DEFINITIONS, UNDECLARED, Declared
from crdtmem.crdt.schemas.keywords import checked, subschemas

_ANY: Final = TypeAdapter[Any](Any)


class Rejected(Exception):
    """The model does not accept a value; ``path`` leads to the part that it complains about."""

    def __init__(self, reason: str, path: PartPath = ()) -> None:
        super().__init__(reason)
        self.path = path


class Part(NamedTuple):
    """A part of a value. ``declared`` says what may stand there, and ``own`` what it is now."""

    path: PartPath
    value: Any
    declared: Declared
    own: Declared


class Model:
    """A model: the schema that replicas follow, and its own validators, which they never run."""

    def __init__(self, given: Any) -> None:
        self.schema = schema_text(given)
        self.stored = checked(self.schema)
        self._adapter = None if isinstance(given, dict) else TypeAdapter[Any](given)
        # This one still has the patterns and defaults.
        full = self._adapter.json_schema(by_alias=False) if self._adapter else given
        self.whole = Declared([full], definitions := full.get(DEFINITIONS))
        self.name: str = term(self.whole, "title", "the model")
        self._fields = {name for _, part in subschemas(full) for name in part.get("properties", ())}
        self.members = cache(
            lambda own: [Declared([item], definitions) for item in term(own, "prefixItems", ())]
        )

    def accepted(self, value: Any) -> Any:
        """Return a value as the application stores it; raises ``Rejected``."""
        try:
            if self._adapter is not None:
                text = _ANY.dump_json(value, by_alias=False, round_trip=True)
                loaded = self._adapter.validate_json(text, by_alias=True, by_name=True)
                value = json.loads(self._adapter.dump_json(loaded, by_alias=False, round_trip=True))
            value = thaw(freeze(value))
        except ValidationError as error:
            first = error.errors()[0]
            raise Rejected(first["msg"].partition("\n")[0], first["loc"]) from error
        except Exception as error:
            # A validator may raise anything, such as an IndexError for a cursor.
            raise Rejected(repr(error)) from error
        if not self.stored.accepts(value):
            raise Rejected(self.stored.complaint(value))
        return value

    def place(self, path: Sequence[object]) -> str:
        """Return the place of a path; that of the whole is empty."""
        return ".".join(
            [step if type(step) is str and step in self._fields else "*" for step in path]
        )

    def blamed(self, value: Any, error: Rejected) -> str:
        """Return the place of the innermost dict or list that holds what the model has rejected."""
        containers = {part.path for part in self.parts(value) if type(part.value) in (dict, list)}
        path: PartPath = ()
        # The path of an error also names the alternatives of unions.
        for step in error.path:
            path = (*path, step) if (*path, step) in containers else path
        return self.place(path)

    def parts(self, value: Any) -> list[Part]:
        """Return a value and all parts in it, the outer ones first."""
        parts, left = list[Part](), list[tuple[PartPath, Any, Declared]]([((), value, self.whole)])
        for path, part, declared in left:
            parts.append(Part(path, part, declared, own := declared.narrowed([part]) or UNDECLARED))
            if type(part) is dict:
                left += [((*path, name), part[name], own.below(name)) for name in part]
            elif type(part) is list:
                kinds = [*self.members(own), *[own.items] * len(part)]
                left += [((*path, at), item, kinds[at]) for at, item in enumerate(part)]
        return parts

    def by_place(self, *values: Any) -> dict[str, list[Any]]:
        """Return what some values hold at each place."""
        held: dict[str, list[Any]] = {}
        for part in [part for value in values for part in self.parts(value)]:
            held.setdefault(self.place(part.path), []).append(part.value)
        return held


def term(declared: Declared, keyword: str, default: Any) -> Any:
    """Return what the outermost schema gives for a keyword."""
    return next(iter(declared.terms(keyword)), default)
