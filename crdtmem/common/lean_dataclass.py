"""Dataclasses for messages and effects that are quick to define and to create.

``dataclass`` compiles up to six methods for each class, and a node defines some two hundred
classes before it is ready. The decorators here compile ``__init__`` alone.

``lean_dataclass`` makes a class whose fields may change, and whose instances have no hash.
``hashable_dataclass`` makes a class whose instances are hashed by their fields, so code must not
change these. The type checker refuses such an assignment, but the interpreter allows it: the check
of a frozen dataclass would make every instance slower to create.

``gossip/lean_dataclass.py`` is a link to this file, because neither package may import the other
for it: a program that uses ``crdtmem`` may have a module ``gossip`` of its own.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, fields
from functools import partial
from operator import attrgetter
from reprlib import recursive_repr
from typing import Any, TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(field_specifiers=(field,))
def lean_dataclass(*, slots: bool = False) -> Callable[[type[T]], type[T]]:
    """Return a decorator that makes a dataclass whose fields may change."""
    return partial(_decorate, slots=slots, hashable=False)


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def hashable_dataclass(*, slots: bool = False) -> Callable[[type[T]], type[T]]:
    """Return a decorator that makes a hashable dataclass; only a type checker guards its fields."""
    return partial(_decorate, slots=slots, hashable=True)


def _decorate(cls: Any, *, slots: bool, hashable: bool) -> Any:
    made = dataclass(slots=slots, repr=False, eq=False)(cls)
    own = cls.__dict__
    equal, hashed = _comparison([one.name for one in fields(made) if one.compare])
    shared = {"__repr__": _repr, "__eq__": equal, "__hash__": hashed if hashable else None}
    for name, method in shared.items():
        if name not in own or (name == "__hash__" and own[name] is None):
            setattr(made, name, method)
    return made


@recursive_repr()
def _repr(self: Any) -> str:
    shown = [f"{one.name}={getattr(self, one.name)!r}" for one in fields(self) if one.repr]
    return f"{type(self).__qualname__}({', '.join(shown)})"


def _comparison(names: list[str]) -> tuple[Callable[..., Any], Callable[..., int]]:
    """Return ``__eq__`` and ``__hash__`` of a class whose fields ``names`` are compared."""
    content: Callable[[Any], Any] = attrgetter(*names) if names else type

    def equal(self: Any, other: Any) -> Any:
        if type(other) is not type(self):
            return NotImplemented
        return self is other or content(self) == content(other)

    return equal, lambda self: hash(content(self))
