"""``CrdtEvents``: a tracing processor, since hooks see no errors, guardrails and threads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from agents.tracing import TracingProcessor, get_current_span, get_current_trace

from crdtmem.agent import users_in
from crdtmem.common.shared_cache import SharedCache
from crdtmem.integrations.openai.session import CrdtSession
from crdtmem.integrations.openai.users import Running, running
from crdtmem.integrations.run_events import RunEvents
from crdtmem.synchronous import Shared

_OPEN_SPANS: Final = 100_000
_NO_RUN: Final = Running(frozenset(), None)


class CrdtEvents(RunEvents, TracingProcessor):
    """Publishes all runs as events of a stream: ``add_trace_processor(CrdtEvents(memory))``.

    The events are marked with the persons in ``about=``, and with the user of the run: see
    ``CrdtMemory.for_run``. Those of a run without a user get the marks of its ``CrdtSession``. See
    ``RunEvents`` for the arguments.
    """

    def __init__(
        self, memory: Shared, *, space: Any = ("runs",), stream: str = "events", about: Any = ()
    ) -> None:
        super().__init__(memory, space=space, stream=stream, about=about)
        self._runs_of_spans = SharedCache[str, Running](_OPEN_SPANS)

    def _run_of(self, span: Any) -> Running:
        """Return the run of a span that starts. Only the first spans of a run look for it."""
        outer = self._runs_of_spans.get(span.parent_id)
        own = running(span) if outer is None or span.span_data.type in {"task", "agent"} else None
        runs = [one for one in (own, outer) if one is not None] or [_NO_RUN]
        run = next((one for one in runs if one.users or one.session is not None), runs[0])
        return run._replace(users=run.users | users_in(span.trace_metadata))

    async def _session(self, memory: Any, user: Any) -> Any:
        if not isinstance(user, Running):
            return await super()._session(memory, user)
        users, session = user
        if not users and isinstance(session, CrdtSession):
            users = await session._persons(memory)
        return memory.session(about=sorted({*self._about, *users}))

    def on_span_start(self, span: Any) -> None:
        """Publish a tool's ``call`` event, as soon as the SDK has filled in the arguments."""
        run = self._runs_of_spans[span.span_id] = self._run_of(span)
        if span.parent_id is None:
            self.begin_run(_thread_id(span))
        if span.span_data.type == "function":
            _call_soon(partial(self._add_call, span, run))

    def _add_call(self, span: Any, run: Running) -> None:
        data, turn = span.span_data, getattr(get_current_span(), "span_data", None)
        agent = getattr(turn, "agent_name", "") or getattr(turn, "name", "")
        more = {"user": run, "tool": data.name, "agent": agent}
        self.add("call", data.input, _thread_id(span), span.span_id, **more)
        if span.ended_at and data.output is None and span.error is None:
            # Only a call that needs an approval ends before the loop goes on.
            self.add("approval", data.input, ends=span.span_id)

    def on_span_end(self, span: Any) -> None:
        """Publish the result of a tool, model, guardrail or handoff, or the error of an agent."""
        data = span.span_data
        run = self._runs_of_spans.pop(span.span_id, None) or self._run_of(span)
        if data.type == "function":
            kind, value = ("error", span.error) if span.error else ("result", data.output)
            _call_soon(partial(self.add, kind, value, ends=span.span_id))
        elif data.type in {"guardrail", "handoff"}:
            self.add(data.type, data.export(), _thread_id(span), user=run)
        elif data.type == "agent" and span.error:
            self.add("error", span.error, _thread_id(span), user=run, agent=data.name)
        elif said := data.type in {"generation", "response"} and _answer_text(data):
            self.add("answer", said, _thread_id(span), user=run)

    def on_trace_start(self, trace: Any) -> None:
        """Do nothing: only spans produce events."""

    on_trace_end = on_trace_start
    shutdown = force_flush = RunEvents.close


def _call_soon(add: Callable[[], None]) -> None:
    """Schedule a function on the running event loop, or call it now if there is no loop."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        add()
    else:
        loop.call_soon(add)


def _thread_id(span: Any) -> str:
    """Return the ``group_id`` of a run's configuration, or else the id of its trace."""
    return getattr(get_current_trace(), "group_id", None) or str(span.trace_id)


def _answer_text(data: Any) -> Any:
    """Return the model's answer from the data of a ``response`` or ``generation`` span."""
    if data.type == "response":
        return data.response and data.response.output_text
    last = data.output[-1] if data.output else {}
    parts = [part for item in last.get("output", ()) for part in item.get("content") or ()]
    return last.get("content") or "".join([part.get("text") or "" for part in parts])
