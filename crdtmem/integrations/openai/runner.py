"""Reads what the runner of the OpenAI Agents SDK knows of a run, but passes to no callback.

An input filter is told neither its run nor its session, and no hook reports that a run has failed
or paused. So this module takes the runner's variables from the stack, and the spans around a call.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any, Final

from agents.tracing import Span, get_current_span

_CALLBACK_SPANS: Final = ("function", "guardrail", "handoff")


def runner_variables(*names: str) -> Mapping[str, Any]:
    """Return the variables of the runner's innermost call that has these, or an empty dict."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith("agents.run"):
            variables = frame.f_locals
            if all(name in variables for name in names):
                return variables
        frame = frame.f_back
    return {}


def spans_around() -> Iterator[Any]:
    """Yield the spans around the caller, the innermost first."""
    span, seen = get_current_span(), set()
    while isinstance(span, Span) and span not in seen:
        yield span
        seen.add(span)
        # The SDK has no public link to the outer span: without tracing, ``parent_id`` is ``None``.
        span = getattr(getattr(span, "_prev_span_token", None), "old_value", None)


def callbacks_around() -> list[Any]:
    """Return the spans of the tools, guardrails and handoffs around the caller, innermost first."""
    return [one for one in spans_around() if one.span_data.type in _CALLBACK_SPANS]


def span_of_tool() -> Any:
    """Return the current span if it is that of a tool, or else ``None``."""
    span = get_current_span()
    return span if span is not None and span.span_data.type == "function" else None


class RunEnd:
    """Calls a function with the error that ends a run, or with ``None``, before the run returns.

    The runner awaits the cleanup of each model that a run has used, however the run ends. This
    object joins the list of those models, which is in the run's ``tool_use_tracker``.
    """

    def __init__(
        self, tracker: Any, on_end: Callable[[BaseException | None], Awaitable[None]]
    ) -> None:
        self._on_end = on_end
        self._handled = sys.exception()  # A program may start a run within ``except``.
        tracker.record_model(self)

    def is_in(self, tracker: Any) -> bool:
        """Return whether a tracker is that of this run."""
        return self in tracker.models

    async def _cleanup_on_run_end(self, _: object) -> None:
        error, handled, self._handled = sys.exception(), self._handled, None
        await self._on_end(None if error is handled else error)
