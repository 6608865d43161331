"""Finds, on the stack, the application's line and the method of crdtmem that it has called.

A task has no frames of its creator, so it keeps the ``Origin`` of the call that has started it.
"""

from __future__ import annotations

import asyncio
import sys
from dataclasses import dataclass, field
from functools import cache
from pathlib import PurePath
from types import CodeType, FrameType
from typing import Any, Final

_LOOP: Final = asyncio.Handle._run.__code__
_OF_API: Final = ("crdtmem.api.", "crdtmem.agent.", "crdtmem.integrations.")
_OF_STEPS: Final = ("crdtmem.api.session", "crdtmem.api.handles", "crdtmem.api.transaction_calls")
"""The methods of these modules are described better by the keys that they read and write."""

_PLAIN_METHODS: Final = ("Space.get", "Space.get_many", "Space.keys")
_WORK: Final = "Tasks.work"
_SHOWN_CHARACTERS: Final = 60


@dataclass(eq=False, slots=True)
class Origin:
    """A call of the application.

    ``line`` is such as ``shop.py:12``. ``method`` is such as ``Tasks.add``, and empty for a plain
    read or write.
    """

    line: str
    method: str = ""
    arguments: str = ""
    is_in_library: bool = False
    """Whether the line is that of an installed package, such as a framework."""
    frame: FrameType | None = field(default=None, repr=False)
    """The frame of ``method``: all reads and writes below it make one call."""


def short(value: object) -> str:
    """Return the beginning of a value's ``repr``."""
    text = repr(value[: 2 * _SHOWN_CHARACTERS] if type(value) in (str, bytes, list) else value)  # type: ignore[index]
    return text if len(text) <= _SHOWN_CHARACTERS else f"{text[:_SHOWN_CHARACTERS]}…"


def origin_of_caller() -> Origin | None:
    """Return the call of the application that has led here; ``None`` for crdtmem's own work."""
    loop = asyncio._get_running_loop()
    task: Any = None if loop is None else asyncio.current_task(loop)
    inherited: Origin | None = getattr(task, "origin", None)
    method, caller, own_line = _walk(sys._getframe(1))
    if caller is None and inherited is None:
        return None
    if caller is None and inherited is not None and inherited.method not in ("", _WORK):
        return inherited
    if method is not None and (last := getattr(task, "last_call", None)) and last.frame is method:
        known: Origin = last
        return known
    if own_line is None and inherited is not None and not (caller and inherited.is_in_library):
        found = Origin(inherited.line, is_in_library=inherited.is_in_library)
    else:
        frame = own_line or caller
        assert frame is not None
        line = f"{PurePath(frame.f_code.co_filename).name}:{frame.f_lineno}"
        found = Origin(line, is_in_library=own_line is None)
    if method is not None:
        owner, name = method.f_code.co_qualname.split(".")
        owner = type(method.f_locals["self"]).__name__ if "self" in method.f_locals else owner
        found.method, found.arguments = f"{owner}.{name}", _arguments_of(method)
        found.frame = method
        if hasattr(task, "origin"):
            task.last_call = found
    elif caller is None and inherited is not None and inherited.method:
        return inherited
    return found


def _walk(frame: FrameType | None) -> tuple[FrameType | None, FrameType | None, FrameType | None]:
    """Return the outermost public method, its caller, and the first caller outside libraries."""
    method = caller = None
    while frame is not None and frame.f_code is not _LOOP:
        kind = _kind_of(frame.f_code, frame.f_globals.get("__name__", ""))
        if kind == "application":
            return method, caller or frame, frame
        if kind == "library":
            caller = caller or frame
        elif kind == "method" and caller is None:
            method = frame
        elif kind == "driver":
            break
        frame = frame.f_back
    return method, caller, None


@cache
def _kind_of(code: CodeType, module: str) -> str:
    package, name = module.partition(".")[0], code.co_qualname
    if name == "BaseEventLoop._run_once":
        return "driver"
    if package == "crdtmem":
        is_public = name.count(".") == 1 and not any(one[0] in "_<" for one in name.split("."))
        is_plain = name in _PLAIN_METHODS or (module in _OF_STEPS and "BoundedCounter" not in name)
        return "method" if is_public and module.startswith(_OF_API) and not is_plain else "inner"
    if package in sys.stdlib_module_names:
        return "inner"
    is_installed = "site-packages" in code.co_filename or "dist-packages" in code.co_filename
    return "library" if is_installed else "application"


def _arguments_of(frame: FrameType) -> str:
    """Return the leading arguments of a method, as far as they are plain values or tasks."""
    code, values, shown = frame.f_code, frame.f_locals, []
    for name in code.co_varnames[1 : min(code.co_argcount, 3)]:
        value = values.get(name)
        if value is None:
            break
        if type(value).__name__ == "Task":
            shown.append(f"task {short(value.value)}")
        elif isinstance(value, str | int | float) or name == "value":
            shown.append(short(value))
        else:
            shown.append("…")
            break
    return ", ".join(shown)
