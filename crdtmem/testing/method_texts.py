"""Describes the call of a method, from its frame: ``CrdtStore.aget(('users', 'ada'), 'drink')``.

The rules are the same for every class. A call shows its arguments, except for those that have their
defaults, and whom or what its object stands for, such as the user of a ``Conversation``.
"""

from __future__ import annotations

import inspect
import re
from annotationlib import Format
from collections.abc import Iterable, Mapping
from functools import lru_cache
from inspect import Parameter
from types import CodeType, FrameType
from typing import Any, Final, NamedTuple

from crdtmem.testing.value_texts import is_usual, thread_of, value_text

_ARGUMENT_CHARACTERS: Final = 80
"""No further argument is shown after so many characters."""

_TOPICS: Final = {
    "user": "user", "user_id": "user", "session_id": "session", "thread_id": "thread",
    "key": "key", "name": "stream",
}  # fmt: skip
"""The attributes that say what an object stands for, each with its word in a report."""

_OF_HANDLES: Final = ("key", "name")
"""These attributes mean something else outside the handles of a space."""

_PUBLIC_NAMES: Final = {"UserFacts": "Facts", "TwoPlaces": "Facts"}
"""Internal classes, each with the public one as which a program knows it."""

_READING: Final = re.compile(
    r"\.a?(get|read|search|find|recall|before|pop|list|view|load|batch|call|execute|take|claim)"
)
_REMOVING: Final = re.compile(r"\.a?(delete|forget|clear|remove|pop|undo|withdraw|purge|prune)")


class MethodCall(NamedTuple):
    """A call of a method, in the application's words."""

    name: str
    """The class and the method, such as ``Tasks.add``."""
    text: str
    """The same with the arguments, and with what the object stands for."""
    topics: Mapping[str, str]
    """The user, session, thread, key or stream of the call, by these words."""


def is_reading(method: str) -> bool:
    """Return whether a method is called for its result, even if that is ``None`` or it writes."""
    return _READING.search(method) is not None


def is_removing(method: str) -> bool:
    """Return whether a method is called to remove data."""
    return _REMOVING.search(method) is not None


def receiver_of(frame: FrameType) -> Any:
    """Return the first argument of a running function; ``None`` if it has none."""
    code = frame.f_code
    return frame.f_locals.get(code.co_varnames[0]) if code.co_argcount else None


def method_name(frame: FrameType, *, is_blocking: bool = False) -> str:
    """Return the name of a running method, or of its twin without ``await``."""
    receiver, name = receiver_of(frame), frame.f_code.co_name
    if frame.f_code.co_varnames[:1] != ("self",):
        return frame.f_code.co_qualname
    has_twin = is_blocking and name[0] == "a" and hasattr(type(receiver), name[1:])
    kind = type(receiver).__name__
    return f"{_PUBLIC_NAMES.get(kind, kind)}.{name[1:] if has_twin else name}"


def describe_frame(frame: FrameType, name: str, *, has_options: bool = True) -> MethodCall:
    """Describe a running method; without ``has_options`` only its positional arguments."""
    receiver, values = receiver_of(frame), frame.f_locals
    held = _topics_of(receiver)
    topics, given, options, is_in_order = dict(held), list[Any](), dict[str, Any](), True
    for parameter in _parameters_of(type(receiver), frame.f_code):  # type: ignore[arg-type]
        label, value = parameter.name, values.get(parameter.name)
        if (thread := thread_of(value)) is not None:
            topics["thread"] = thread
        elif label in _TOPICS and label not in _OF_HANDLES and isinstance(value, str):
            topics[_TOPICS[label]] = value
        if parameter.kind is Parameter.VAR_POSITIONAL:
            given += value or ()
        elif parameter.kind is Parameter.VAR_KEYWORD:
            # An option with the name of an argument is a copy that the method has made.
            named = frame.f_code.co_varnames[: frame.f_code.co_argcount]
            further = (value or {}).items() if has_options else ()
            options |= {option: one for option, one in further if option not in named}
        elif is_usual(value, parameter.default):
            is_in_order = False
        elif is_in_order and parameter.kind is not Parameter.KEYWORD_ONLY:
            given.append(value)
        elif has_options:
            options[label] = value
    whose = "".join(f" for {word} {value_text(one)}" for word, one in [*held.items()][:1])
    return MethodCall(name, call_text(name, given, options) + whose, topics)


def call_text(name: str, given: Iterable[Any], options: Mapping[str, Any]) -> str:
    """Return a call as it is written, with as many arguments as fit."""
    arguments = [("", one) for one in given]
    arguments += [(f"{label}=", one) for label, one in options.items() if one is not None]
    shown: list[str] = []
    for label, value in arguments:
        if sum(map(len, shown)) > _ARGUMENT_CHARACTERS:
            shown.append("…")
            break
        shown.append(label + value_text(value))
    return f"{name}({', '.join(shown)})"


def _topics_of(receiver: Any) -> dict[str, str]:
    """Return what an object stands for, the most telling first."""
    is_handle = type(receiver).__module__.startswith("crdtmem.api.")
    scopes = getattr(receiver, "scopes", None)
    topics = {}
    for name, word in _TOPICS.items():
        if is_handle or name not in _OF_HANDLES:
            value = scopes.get(name) if isinstance(scopes, dict) else getattr(receiver, name, None)
            if value and isinstance(value, str):
                topics[word] = value
    return topics


@lru_cache(maxsize=1_000)
def _parameters_of(kind: type, code: CodeType) -> list[Parameter]:
    """Return the parameters of the method of a class that has this code, without ``self``."""
    for base in kind.__mro__:
        member = vars(base).get(code.co_name)
        if callable(member) and getattr(inspect.unwrap(member), "__code__", None) is code:
            signature = inspect.signature(member, annotation_format=Format.FORWARDREF)
            return [*signature.parameters.values()][1:]
    names = [name for name in code.co_varnames[: code.co_argcount] if name not in ("self", "cls")]
    return [Parameter(name, Parameter.POSITIONAL_ONLY) for name in names]
