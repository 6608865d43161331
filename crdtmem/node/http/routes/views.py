"""Routes to what follows from many events: views, stored summaries, and the audit of a run."""

from __future__ import annotations

from dataclasses import fields
from functools import partial
from typing import Annotated, Any, Final

from aiohttp import web
from pydantic import Field

from crdtmem.api.session import Session
from crdtmem.api.streams.audit import audit
from crdtmem.api.streams.stream import Stream
from crdtmem.api.streams.summaries import stored_summary, summary
from crdtmem.api.streams.views import Summary
from crdtmem.api.streams.windows import Window
from crdtmem.crdt.streams.summary import is_summary, summary_key
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import ConditionFailed, LimitExceeded
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.long_requests import MOST_EVENTS, MOST_MIB, BoundedEvents
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.models.responses import AnswerModel
from crdtmem.node.http.models.views import MOST_WINDOWS, AnyView, TimeWindowsView, fold_of
from crdtmem.node.http.routes.streams import EventAnswer
from crdtmem.node.http.routes.values import PAST_REFUSALS, READ_HEADERS
from crdtmem.node.http.routing import Route
from crdtmem.replica.transaction import WriteOptions

_STREAM: Final = "/v1/spaces/{space}/stream/{key}"
_READING: Final[dict[str, Any]] = {"headers": READ_HEADERS, "refusals": PAST_REFUSALS | {409, 413}}
_AUDITED_WEIGHT: Final = 10
"""An audit makes further reads for each event."""

_VIEWING: Final = (
    "The node folds the stream anew for each request. Events that were cut, erased or undone do "
    f"not count. 413: it would read over {MOST_EVENTS:,} events or {MOST_MIB} MiB; an event counts "
    "once for each window that it is in. Over 1,000 windows also return 413, unless `keep` selects "
    "only the latest ones."
)
_AUDITING: Final = (
    "The events with this key in all streams of the space, and their answers, in canonical order. "
    f"413: it would read over {MOST_EVENTS // _AUDITED_WEIGHT:,} events, or "
    f"{MOST_MIB / _AUDITED_WEIGHT} MiB. For a longer run, `last` reads up to 500 latest events."
)
_SUMMARIZING: Final = (
    "The summary is read as a Python program stored it, and is not extended. Its `value` is null "
    "if there is none for this `version`, or if one of its events was erased or undone."
)
_OF_WINDOWS: Final = [one.name for one in fields(Window) if one.name not in ("value", "revision")]
"""A revision compares with an earlier answer, which the node does not keep."""


class SummaryQuery(QueryModel):
    """The summary to read."""

    version: str = Field("1", description="The `version` that its program has passed.")


class RunQuery(QueryModel):
    """The part of a run to read."""

    last: int | None = Field(None, ge=1, le=500, description="Only so many of its latest events.")


class FoldedEvents(AnswerModel):
    """The value of a view, in the one field that its body names."""

    count: int = 0
    counts: dict[str, int] = Field({})
    events: list[EventAnswer] = Field([])


class WindowAnswer(FoldedEvents):
    """One window, with the value of its `fold`."""

    key: str = Field(description="The key of its events, or what else `by` names.")
    start: int = Field(description="In microseconds since 1970.")
    end: int = Field(description="Exclusive by time or by day; else that of its latest event.")
    topic: Any = Field(description="The header that its events share, in a window by topic.")
    day: str = Field(description="The date of a window by day.")
    untimed: int = Field(description="How many of its events name no usable `time`.")


class ViewAnswer(FoldedEvents):
    """The value of a view, in the one field that its body names."""

    windows: list[WindowAnswer] = Field([])


class SummaryAnswer(AnswerModel):
    """A stored summary."""

    value: Any = Field(description="Null if there is none, or an event in it was erased or undone.")
    covers: str = Field(description="The cursor behind its events: read `after` it for newer ones.")
    events: int = Field(description="The number of summarised events.")


class AuditedEvent(EventAnswer):
    """One event of a run."""

    stream: str
    said: str = Field(description="One line that describes it.")
    known: list[str] = Field(description="The facts and events of its `basis`, as they were then.")
    answered_by: list[str] = Field(description="The lines of the events that answer it.")
    undone_by: list[str] = Field(description="The lines of the events that undo it.")


class AuditedRun(AnswerModel):
    """The events of a run."""

    events: list[AuditedEvent]


def _stream(exchange: HttpExchange, backend: BoundedEvents) -> Stream[Any]:
    return Session(backend, WriteOptions()).space(exchange.space).stream(exchange.key)


def _shown(body: AnyView | None, value: Any) -> dict[str, Any]:
    """Return the value of a view under the name of its field."""
    if body is None or body.view == "count_events":
        return {"count": value}
    if body.view == "count_by":
        return {"counts": value}
    if body.view in ("latest_per_key", "open_calls", "last_events"):
        events = value.values() if isinstance(value, dict) else value
        return {"events": [event.as_value() for event in events]}
    inner = getattr(body, "fold", None)
    windows = [
        {name: getattr(one, name) for name in _OF_WINDOWS} | _shown(inner, one.value)
        for one in value
    ]
    return {"windows": windows}


async def _view(exchange: HttpExchange, body: AnyView) -> web.StreamResponse:
    """Return the value of a ready-made view."""
    fold, overlap = fold_of(body), 1
    if isinstance(body, TimeWindowsView) and body.step_ms is not None:
        overlap = -(-body.size_ms // body.step_ms)
    await exchange.join_context()
    value = await _stream(exchange, BoundedEvents(exchange, overlap)).view(fold)
    if body.view.endswith("_windows") and len(value) > MOST_WINDOWS:
        raise LimitExceeded(
            f"this view has over {MOST_WINDOWS:,} windows",
            hint='pass keep for the latest periods, or make fewer: longer ones, or "by": ""',
        )
    shown = await exchange.face.node.runtime.compute(partial(_shown, body, value))
    return await exchange.reply_long(shown)


async def _unchanged(former: Any, _: Any) -> Any:
    return former


async def _not_stored(*_: Any) -> None:
    """Take a summary that is only computed to see whether the stored one still holds."""


async def _summary(exchange: HttpExchange) -> web.StreamResponse:
    """Return the stored summary of a stream, unless an event in it has been taken back."""
    key = summary_key(exchange.key, exchange.query().version)
    await exchange.join_context()
    backend = BoundedEvents(exchange)
    held = partial(backend.read, exchange.space, "register", key)
    reading = await held()
    if not all(
        is_summary(one.value) and type(one.value["events"]) is int for one in reading.siblings
    ):
        raise ConditionFailed(f"the register {key!r:.80} holds no summary", hint="delete it")
    stored, _ = stored_summary(reading)
    if stored.value is not None:
        read = _stream(exchange, backend).read
        continued = await summary(held, _not_stored, _unchanged, read, backend.erasures_digest, 1)
        if continued.value is None:
            stored = Summary(None, Context(), 0)
    shown = {"value": stored.value, "covers": str(stored.covers), "events": stored.events}
    return await exchange.reply_long(shown)


async def _audit(exchange: HttpExchange, query: RunQuery) -> web.StreamResponse:
    """Return the events of a run, with what was known, answered and undone."""
    await exchange.join_context()
    backend = BoundedEvents(exchange, _AUDITED_WEIGHT, keyed=True)
    events = await audit(backend, exchange.space, exchange.key, query.last)
    return await exchange.reply_long({"events": events})


ROUTES: Final = (
    Route(
        "POST", f"{_STREAM}/view", "read_view", "Compute a ready-made view of a stream.", _view,
        description=_VIEWING, tag="stream", datatype="stream", answer=ViewAnswer,
        body=Annotated[AnyView, Field(discriminator="view")], **_READING,
    ),
    Route(
        "GET", f"{_STREAM}/summary", "read_summary", "Read the stored summary of a stream.",
        _summary, description=_SUMMARIZING,
        tag="stream", datatype="stream", answer=SummaryAnswer, query=SummaryQuery, **_READING,
    ),
    Route(
        "GET", "/v1/spaces/{space}/audit/{key}", "audit_run", "Audit a run.", _audit,
        description=_AUDITING, tag="spaces", answer=AuditedRun, query=RunQuery, **_READING,
    ),
)  # fmt: skip
