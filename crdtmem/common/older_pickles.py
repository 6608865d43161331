"""Lets a result that an earlier release has pickled open after its class has gained fields.

A frozen dataclass with slots is pickled as the list of its values. Python leaves the fields beyond
that list unset, so that ``repr`` and ``==`` raise ``AttributeError``.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from dataclasses import MISSING, fields
from inspect import signature
from typing import Any, TypeVar

T = TypeVar("T")


def reads_older_pickles(cls: type[T]) -> type[T]:
    """Make a frozen dataclass with slots use defaults for the fields that a pickle lacks."""
    # Set afterwards, since ``dataclass`` of early Python 3.11 replaces a class's own method.
    cls.__setstate__ = _set_state  # type: ignore[attr-defined]
    return cls


def _set_state(self: Any, state: Sequence[Any]) -> None:
    for number, field in enumerate(fields(self)):
        if number < len(state):
            value = state[number]
            if isinstance(value, str):
                # A token before 0.5.0 was no text. Only its copy has the right characters.
                value = copy(value)
        elif field.default_factory is not MISSING:
            value = field.default_factory()
        else:
            # A class with its own ``__init__`` has its defaults only there.
            value = signature(type(self)).parameters[field.name].default
        object.__setattr__(self, field.name, value)
