"""Routes of consumer groups: describes them, and serves the consumers of shared groups.

An answer can be lost, so no request may assume that the one before has arrived. A commit therefore
names the *batch* that it covers, and a ``take`` that finds its predecessor's events uncommitted
begins again at the group's position. So no commit covers an event that the consumer has not seen.
"""

from __future__ import annotations

import secrets
from dataclasses import replace
from typing import Annotated, Any, Final

from aiohttp import web
from pydantic import Field

from crdtmem.api.session import Session
from crdtmem.api.streams.lags import groups_with_lag
from crdtmem.api.streams.shared import SharedSubscription
from crdtmem.api.streams.stream import Stream
from crdtmem.crdt.streams.groups import LEASE_MS
from crdtmem.errors import Closed, ConditionFailed, UnknownName
from crdtmem.node.http.backend import RequestBackend
from crdtmem.node.http.consumers import ConsumerName, HttpConsumer, end_subscription
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.models.requests import STEPS, Body, QueryModel
from crdtmem.node.http.models.responses import AnswerModel, ContextToken, DotText
from crdtmem.node.http.routes.streams import EventAnswer
from crdtmem.node.http.routes.values import (
    READ_HEADERS,
    READ_REFUSALS,
    WRITE_REFUSALS,
    Prepared,
    prepared,
)
from crdtmem.node.http.routing import Route, text_of
from crdtmem.replica.transaction import WriteOptions

_GROUPS: Final = "/v1/spaces/{space}/stream/{key}/groups"
_CONSUMER: Final = f"{_GROUPS}/{{group}}/consumers/{{consumer}}"

Batch = Annotated[str, Field(min_length=1, description="The `batch` that `take` has returned.")]
Buckets = Annotated[list[int], Field(description="The buckets that the consumer holds, of 32.")]


class GroupsQuery(QueryModel):
    """A page of groups."""

    after: str = Field("", description="The name of the last group of the page before.")
    limit: int = Field(100, ge=1, le=1_000, description="The most groups to return.")


class TakeEvents(Body):
    """How many events a consumer wants, and the terms on which it joins its group."""

    max_events: int = Field(100, ge=1, le=1_000, description="The most events to return.")
    wait_ms: int = Field(
        0,
        ge=0,
        le=60_000,
        description="How long to wait for the first event. `X-Timeout-Ms`, if sent, limits that.",
    )
    max_handling_ms: int = Field(
        60_000,
        ge=100,
        le=3_600_000,
        description="The longest time until the consumer's next request. After it the consumer "
        "counts as dead, and others get its buckets.",
    )
    max_attempts: int | None = Field(
        None,
        ge=1,
        description="How often an event may fail before it is copied to the stream "
        "`KEY.rejected` and skipped. By default it comes again without end.",
    )
    lease_ms: int = Field(
        10_000,
        ge=LEASE_MS[0],
        le=60_000,
        description="The node renews the consumer's lease. If the node fails, others get the "
        "buckets after this time.",
    )
    max_lag: int | None = Field(
        None,
        ge=1,
        le=1_000,
        description="A consumer that is more events behind skips to the last so many.",
    )
    after: str | None = Field(
        None, description="The cursor at which a new group begins; by default the first event."
    )
    seek: str | None = Field(
        None,
        description="First skip the events that this cursor covers, such as the `resume` of the "
        "error `history_gap`.",
    )


class CommitBatch(Body):
    """The batch that is handled, and what the consumer writes because of it."""

    batch: Batch
    operations: list[STEPS] = Field(
        [],
        strict=False,
        description="As in `/v1/transactions`. They are written together with the group's "
        "position or not at all, so they count once.",
    )


class FailEvent(Body):
    """An event that the consumer could not handle."""

    batch: Batch
    dot: DotText
    error: str = Field(description="Why the attempt failed.")
    retry_ms: int = Field(1_000, ge=0, le=86_400_000, description="When the event comes again.")


class ConsumerAnswer(AnswerModel):
    """A consumer of a shared group."""

    name: str
    buckets: Buckets
    lease_ms: int
    region: str
    renewed_us: int = Field(description="When it last renewed its lease; idle groups renew none.")


class GroupAnswer(AnswerModel):
    """A consumer group."""

    name: str
    cursor: ContextToken
    shared: bool
    consumers: list[ConsumerAnswer]
    positions: list[ContextToken] = Field(description="The cursor of each bucket, if it is shared.")
    behind: int = Field(description="The events that it has not committed, counted up to 10,000.")


class GroupsAnswer(AnswerModel):
    """A page of groups, by name. The last page is empty."""

    groups: list[GroupAnswer]


class TakenEvents(AnswerModel):
    """The next events of a consumer."""

    batch: str | None = Field(description="Names these events to `commit` them; null without any.")
    events: list[EventAnswer]
    buckets: Buckets
    skipped: ContextToken | None = Field(
        None, description="The cursor from which this request has skipped ahead, by `max_lag`."
    )


class CommittedBatch(AnswerModel):
    """The outcome of a commit."""

    repeated: bool = Field(description="Whether an earlier request had committed the batch.")


class FailedEvent(AnswerModel):
    """The outcome of a failed attempt."""

    rejected: bool = Field(description="Whether that was the event's last attempt.")
    held: list[DotText] = Field(
        description="The events of the batch that a commit still covers. Skip all others: they "
        "come again, behind the failed one."
    )


class LeftGroup(AnswerModel):
    """The outcome of leaving."""

    left: bool = Field(description="Whether this node had the consumer.")


def _stream(exchange: HttpExchange, options: WriteOptions) -> Stream[Any]:
    return Session(RequestBackend(exchange), options).space(exchange.space).stream(exchange.key)


def _name(exchange: HttpExchange) -> ConsumerName:
    """Return the consumer in the path; raises ``Forbidden`` unless the API key may consume."""
    exchange.require_writer()
    exchange.require("events", (exchange.space,))
    key_id = "" if exchange.grant is None else exchange.grant.key_id
    return ConsumerName(key_id, exchange.space, *map(text_of, exchange.target.variables[1:]))


async def _list_groups(exchange: HttpExchange, query: GroupsQuery) -> web.StreamResponse:
    """Return a page of groups."""
    await exchange.join_context()
    stream = _stream(exchange, WriteOptions())
    groups = await stream.list_groups(after=query.after, limit=query.limit)
    listed = [
        {**one.as_value(), "behind": lag} async for one, lag in groups_with_lag(stream, groups)
    ]
    return await exchange.reply_long({"groups": listed})


async def _read_group(exchange: HttpExchange) -> web.StreamResponse:
    """Return one group."""
    await exchange.join_context()
    stream = _stream(exchange, WriteOptions())
    name = text_of(exchange.target.variables[2])
    group = await stream.group(name)
    if group is None:
        raise UnknownName(f"the stream has no group {name!r:.60}", hint="list its groups")
    return exchange.reply({**group.as_value(), "behind": await stream.lag(group)})


async def _take(exchange: HttpExchange, body: TakeEvents) -> web.StreamResponse:
    """Return a consumer's next events; it joins its group first if need be."""
    options, wait_ms = exchange.write_options(), exchange.limited_ms(body.wait_ms)
    await exchange.join_context()
    exchange.release_admission()
    async with exchange.face.consumers.use(_name(exchange), exchange.credential) as consumer:
        subscription = await _subscription(exchange, consumer, body, options)
        if consumer.is_removed:
            consumer.subscription = None
            await end_subscription(subscription, died=False)
            raise Closed(
                "this consumer was removed while it joined its group",
                hint="take again, at another node if this one is stopping",
            )
        if body.seek is not None:
            subscription.seek(await exchange.unfolded(body.seek))
        try:
            events = await subscription.take(body.max_events, timeout_ms=wait_ms)
        except ConditionFailed:
            # Its group was forgotten, or its name has joined elsewhere: the next take joins again.
            consumer.subscription = None
            await end_subscription(subscription, died=False)
            raise
        consumer.dots = [event.dot for event in events]
        consumer.batch = secrets.token_hex(8) if events else ""
        answer = {"batch": consumer.batch or None, "buckets": list(subscription.buckets)}
        if subscription.skipped is not None:
            answer["skipped"], subscription.skipped = str(subscription.skipped), None
    return await exchange.reply_long({**answer, "events": [event.as_value() for event in events]})


async def _subscription(
    exchange: HttpExchange, consumer: HttpConsumer, body: TakeEvents, options: WriteOptions
) -> SharedSubscription:
    """Return a consumer's subscription: a new one if its last batch is open or its terms differ."""
    terms = body.model_dump(include={"max_attempts", "max_handling_ms", "lease_ms", "max_lag"})
    former = consumer.subscription
    if former is not None and terms == consumer.terms and not (consumer.batch and consumer.held()):
        return former
    name, stream = (
        _name(exchange),
        _stream(exchange.lasting(), replace(options, about=(), after=None)),
    )
    # Under the same name the new instance gets the buckets of the former, which then only ends.
    joined: SharedSubscription = await stream.subscribe(
        name.group, shared=True, consumer=name.consumer, after=body.after, **terms
    )
    consumer.subscription, consumer.terms, consumer.batch = joined, terms, ""
    await end_subscription(former, died=False)
    return joined


def _holder_of(consumer: HttpConsumer, batch: str) -> SharedSubscription:
    """Return the subscription that has taken a batch; raises ``ConditionFailed``."""
    if consumer.subscription is None or consumer.batch != batch:
        raise ConditionFailed(
            "this consumer has no such open batch at this node",
            hint="take again, which returns all uncommitted events; send all requests of a "
            "consumer to one node, and within its max_handling_ms",
        )
    return consumer.subscription


async def _commit(exchange: HttpExchange) -> web.StreamResponse:
    """Commit a batch, in one transaction with the consumer's writes."""

    def make(body: CommitBatch) -> tuple[str, Prepared]:
        return body.batch, prepared([step.operation(exchange.plain) for step in body.operations])

    batch, writes = await exchange.read(make)
    writes.require_future_expiry(exchange)
    session = Session(RequestBackend(exchange), exchange.write_options())
    async with exchange.face.consumers.use(_name(exchange), exchange.credential) as consumer:
        if consumer.committed == batch:
            return exchange.reply({"repeated": True})
        subscription = _holder_of(consumer, batch)
        async with session.transaction() as together:
            writes.add_to(together.transaction)
            await subscription.commit(together)
            # If the transaction fails, the subscription returns the events again.
            consumer.batch = ""
        consumer.committed = batch
    return exchange.reply({"repeated": False}, context=str(session.context))


async def _fail(exchange: HttpExchange, body: FailEvent) -> web.StreamResponse:
    """Count a failed attempt at an event."""
    async with exchange.face.consumers.use(_name(exchange), exchange.credential) as consumer:
        subscription = _holder_of(consumer, body.batch)
        rejected = await subscription.fail(body.dot, body.error, retry_ms=body.retry_ms)
        return exchange.reply({"rejected": rejected, "held": consumer.held()})


async def _leave(exchange: HttpExchange) -> web.StreamResponse:
    """Let a consumer leave its group."""
    return exchange.reply({"left": await exchange.face.consumers.leave(_name(exchange))})


_OF_STREAMS: Final[dict[str, Any]] = {"tag": "groups", "datatype": "stream"}
_READING: Final[dict[str, Any]] = {**_OF_STREAMS, "headers": READ_HEADERS}
_WRITING: Final[dict[str, Any]] = {**_OF_STREAMS, "refusals": WRITE_REFUSALS | {410, 503}}
_WRITE_HEADERS: Final = (*READ_HEADERS, "X-Author", "X-Trust", "X-Durability")

ROUTES: Final = (
    Route(
        "GET", _GROUPS, "groups_list", "List the consumer groups of a stream, with their lag.",
        _list_groups, answer=GroupsAnswer, query=GroupsQuery, refusals=READ_REFUSALS, **_READING,
    ),
    Route(
        "GET", f"{_GROUPS}/{{group}}", "groups_read", "Show a group's consumers, buckets and lag.",
        _read_group, answer=GroupAnswer, refusals=READ_REFUSALS | {404}, **_READING,
    ),
    Route(
        "POST", f"{_CONSUMER}/take", "groups_take", "Take the next events of a group.", _take,
        description="The first request joins the group. The node keeps the consumer's state, so "
        "send all its requests to one node. Without a commit in between, the next `take` returns "
        "the same events again, and that counts as an attempt. A node serves 256 consumers, at "
        "most 128 per API key. The key needs the `write` role, and its consumers leave their "
        "groups when it is revoked or expires.",
        answer=TakenEvents, body=TakeEvents, body_required=False, headers=_WRITE_HEADERS,
        **_WRITING,
    ),
    Route(
        "POST", f"{_CONSUMER}/commit", "groups_commit", "Commit a batch, with any other writes.",
        _commit, description="The request may be repeated. After an error, `take` again.",
        answer=CommittedBatch, body=CommitBatch, **_WRITING,
        headers=(*_WRITE_HEADERS, "X-About", "X-Made-From"),
    ),
    Route(
        "POST", f"{_CONSUMER}/fail", "groups_fail", "Count a failed attempt at an event.", _fail,
        answer=FailedEvent, body=FailEvent, writes=True, **_WRITING,
    ),
    Route(
        "DELETE", _CONSUMER, "groups_leave", "Leave a group, without a commit.", _leave,
        answer=LeftGroup, **_OF_STREAMS,
    ),
)  # fmt: skip
