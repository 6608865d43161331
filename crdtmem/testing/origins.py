"""Finds, on the stack, the application's line and the method of crdtmem that it has called.

A task has no frames of its creator, so it keeps the ``Origin`` of the call that has started it. A
method that an adapter inherits from its framework, such as a store's ``aget``, is one of crdtmem.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache, lru_cache
from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR
from pathlib import PurePath
from types import CodeType, FrameType
from typing import Final

from crdtmem.testing.method_texts import describe_frame, method_name, receiver_of
from crdtmem.testing.returns import on_return
from crdtmem.testing.sources import source_of
from crdtmem.testing.threads.jobs import current_job
from crdtmem.testing.value_texts import SHOWN_CHARACTERS, cut

_LOOP: Final = asyncio.Handle._run.__code__
_OF_ADAPTERS: Final = "crdtmem.integrations."
_OF_API: Final = ("crdtmem.api.", "crdtmem.agent.", _OF_ADAPTERS)
_OF_STEPS: Final = ("crdtmem.api.session", "crdtmem.api.handles", "crdtmem.api.transaction_calls")
"""The methods of these modules are described better by the keys that they read and write."""

_COMPOUND_METHODS: Final = ("BoundedCounter.", "Document.", "Session.undo")
"""The exceptions in those modules: their reads and writes do not show what was asked for."""

_PLAIN_METHODS: Final = ("Space.get", "Space.get_many", "Space.keys")
_STEPS_OF_TURNS: Final = ("Conversation.", "Turn.")
"""An adapter's hook gets its framework's request. These methods get its user and its messages."""

_WORK: Final = "Tasks.work"
_ORIGIN: Final = ".origin"
"""The name of a further local variable of a method: all its reads and writes make one call."""


@dataclass(eq=False, slots=True)
class Origin:
    """A call of the application.

    ``line`` is such as ``shop.py:12``. ``method`` is such as ``Tasks.add``, and empty for a plain
    read or write. ``text`` adds the arguments; ``topics`` are those of a ``MethodCall``.
    """

    line: str
    method: str = ""
    text: str = ""
    topics: Mapping[str, str] = field(default_factory=dict)
    is_in_library: bool = False
    """Whether the line is that of an installed package, such as a framework."""
    is_in_background: bool = False
    """Whether this is work that a method has left running, such as that of a learner."""
    has_returned: bool = False
    note_result: Callable[[object], None] | None = field(default=None, repr=False)
    """Is called with the result of ``method``."""

    def returned(self, result: object) -> None:
        """Pass the result of the method on."""
        self.has_returned = True
        if self.note_result is not None:
            self.note_result(result)


@dataclass(slots=True)
class _Stack:
    """The frames that tell who has called."""

    methods: list[tuple[FrameType, bool]]
    """The public methods, innermost first, each with whether it was called without ``await``."""
    caller: FrameType | None = None
    """The caller of the outermost method."""
    own_line: FrameType | None = None
    """The first caller outside libraries."""


def short(value: object) -> str:
    """Return the beginning of a value's ``repr``."""
    is_long = type(value) in (str, bytes, list)
    return cut(repr(value[: 2 * SHOWN_CHARACTERS] if is_long else value))  # type: ignore[index]


def origin_of_caller() -> Origin | None:
    """Return the call of the application that has led here; ``None`` for crdtmem's own work."""
    loop = asyncio._get_running_loop()
    task = None if loop is None else asyncio.current_task(loop)
    inherited: Origin | None = getattr(task or current_job(), "origin", None)
    stack = _walk(sys._getframe(1))
    if stack.caller is None:
        if inherited is None:
            return None
        is_running = bool(inherited.method) and not inherited.has_returned
        if is_running and not (inherited.method == _WORK and stack.methods):
            return inherited
    if not stack.methods:
        return _origin_at_line(stack, inherited)
    frame, is_blocking = _described_method(stack)
    known: Origin | None = frame.f_locals.get(_ORIGIN)
    if known is not None:
        return known
    found = frame.f_locals[_ORIGIN] = _origin_at_line(stack, inherited)
    outermost = stack.methods[-1][0]
    # The options that a worker, a learner or an adapter passes on are not the application's.
    is_of_worker = stack.caller is None and inherited is not None and inherited.method == _WORK
    has_options = outermost is frame and not (is_of_worker or found.is_in_background)
    name = method_name(frame, is_blocking=is_blocking)
    found.method, found.text, found.topics = describe_frame(frame, name, has_options=has_options)
    if outermost is not frame:
        found.text += f" in {method_name(outermost)}"
    if not frame.f_code.co_flags & (CO_GENERATOR | CO_ASYNC_GENERATOR):
        on_return(frame, found.returned)
    return found


def _origin_at_line(stack: _Stack, inherited: Origin | None) -> Origin:
    is_better = inherited is not None and not (stack.caller and inherited.is_in_library)
    if stack.own_line is None and inherited is not None and is_better:
        found = Origin(inherited.line, is_in_library=inherited.is_in_library)
        is_left_running = inherited.has_returned or inherited.is_in_background
        found.is_in_background = is_left_running and stack.caller is None
        return found
    frame = stack.own_line or stack.caller
    assert frame is not None
    line = f"{_file_name(frame.f_code.co_filename)}:{frame.f_lineno}"
    return Origin(line, is_in_library=stack.own_line is None)


@cache
def _file_name(path: str) -> str:
    return PurePath(path).name


def _described_method(stack: _Stack) -> tuple[FrameType, bool]:
    """Return the outermost method; in the hook of an adapter, the step of the turn."""
    outermost = stack.methods[-1]
    if _module_of(outermost[0]).startswith(_OF_ADAPTERS):
        for method in reversed(stack.methods):
            if method[0].f_code.co_qualname.startswith(_STEPS_OF_TURNS):
                return method
    return outermost


def _walk(frame: FrameType | None) -> _Stack:
    stack = _Stack([])
    while frame is not None and (code := frame.f_code) is not _LOOP:
        kind = _kind_of(code, frame.f_globals.get("__name__", ""))
        if kind == "application":
            stack.caller, stack.own_line = stack.caller or frame, frame
            break
        if kind == "driver":
            break
        if stack.caller is None and kind != "inner":
            if kind == "method" or (kind == "library method" and _is_inherited(frame)):
                stack.methods.append((frame, False))
            elif kind == "blocking":
                if stack.methods and stack.methods[-1][0].f_back is frame:
                    stack.methods[-1] = stack.methods[-1][0], True
            elif stack.methods or not _is_helper(frame):
                stack.caller = frame
        frame = frame.f_back
    return stack


def _is_helper(frame: FrameType) -> bool:
    """Return whether a method has called a library's function, as to shield its own work."""
    outer = frame.f_back
    return outer is not None and _kind_of(outer.f_code, _module_of(outer)) == "method"


def _module_of(frame: FrameType) -> str:
    module: str = frame.f_globals.get("__name__", "")
    return module


def _is_inherited(frame: FrameType) -> bool:
    """Return whether a library's method runs for an adapter."""
    return _is_adapter(type(receiver_of(frame)))  # type: ignore[arg-type]


@lru_cache(maxsize=1_000)
def _is_adapter(kind: type) -> bool:
    return any(base.__module__.startswith(_OF_ADAPTERS) for base in kind.__mro__)


@cache
def _kind_of(code: CodeType, module: str) -> str:
    source, name = source_of(module, code.co_filename), code.co_qualname
    if name == "BaseEventLoop._run_once":
        return "driver"
    is_public = name.count(".") == 1 and not any(one[0] in "_<" for one in name.split("."))
    if source == "crdtmem":
        if name == "sync_method.<locals>.call":
            return "blocking"
        is_step = module in _OF_STEPS and not name.startswith(_COMPOUND_METHODS)
        is_plain = is_step or name in _PLAIN_METHODS
        return "method" if is_public and module.startswith(_OF_API) and not is_plain else "inner"
    if source == "stdlib":
        return "inner"
    if source == "library":
        return "library method" if is_public else "library"
    return "application"
