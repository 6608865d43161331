"""Completes the results that earlier releases have pickled into checkpoints.

A saver pickles with ``pickle_fallback``, and a pickle bypasses the constructor. So a result lacks
the fields that its class has gained since. A token of 0.4.0 or earlier was no text: it comes back
with its dots, but without characters.

``api.langgraph.old_forms`` reads the earlier layouts of a thread.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from copy import copy
from inspect import Parameter, signature
from typing import Any

from crdtmem.crdt.version_vector import Context, Observed
from crdtmem.integrations.result_classes import RESULT_MODULES


def completed(value: Any, parts: Iterable[Any]) -> Any:
    """Return an unpickled value in today's form; ``parts`` are all objects of its pickle."""
    for part in parts:
        kind = type(part)
        if kind is list or kind is dict:
            for place, item in enumerate(part) if kind is list else part.items():
                part[place] = _with_text(item)
        elif (
            dataclasses.is_dataclass(kind) and RESULT_MODULES.get(kind.__name__) == kind.__module__
        ):
            _complete_fields(part)
    return _with_text(value)


def _complete_fields(result: Any) -> None:
    for field in dataclasses.fields(result):
        if not hasattr(result, field.name):
            if (default := _default_of(type(result), field)) is not Parameter.empty:
                object.__setattr__(result, field.name, default)
        elif _lacks_text(token := getattr(result, field.name)):
            object.__setattr__(result, field.name, copy(token))


def _default_of(kind: type, field: dataclasses.Field[Any]) -> Any:
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    # A class with its own ``__init__`` has its defaults only there.
    parameter = signature(kind).parameters.get(field.name)
    return Parameter.empty if parameter is None else parameter.default


def _lacks_text(value: Any) -> bool:
    return isinstance(value, Context | Observed) and not str.__eq__(value, copy(value))


def _with_text(value: Any) -> Any:
    """Return a value; for a token without characters its copy, which has them."""
    return copy(value) if _lacks_text(value) else value
