"""Reports what a running function returns, without a wrapper around it.

The kit finds a method of the application only on the stack, once that method reads or writes. So it
asks ``sys.monitoring`` for the returns of that one function; no other code becomes slower.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache
from types import CodeType, FrameType
from typing import Final

_LISTENER: Final = ".listener"
"""The name of a further local variable of a frame, which ends with that frame."""

_TOOL_IDS: Final = (4, sys.monitoring.OPTIMIZER_ID)
"""Debuggers, coverage and profilers have the first three ids, and Hypothesis takes 3."""


def on_return(frame: FrameType, listener: Callable[[object], None]) -> None:
    """Pass the result of a running function to ``listener``, unless all tool ids are taken."""
    if (tool := _tool_id()) is not None:
        frame.f_locals[_LISTENER] = listener
        sys.monitoring.set_local_events(tool, frame.f_code, sys.monitoring.events.PY_RETURN)


@cache
def _tool_id() -> int | None:
    monitoring = sys.monitoring
    tool = next((one for one in _TOOL_IDS if monitoring.get_tool(one) is None), None)
    if tool is not None:
        monitoring.use_tool_id(tool, "crdtmem.testing")
        monitoring.register_callback(tool, monitoring.events.PY_RETURN, _tell_listener)
    return tool


def _tell_listener(_code: CodeType, _offset: int, result: object) -> None:
    if (listener := sys._getframe(1).f_locals.get(_LISTENER)) is not None:
        listener(result)
