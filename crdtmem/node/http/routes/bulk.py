"""Routes that concern several values: spaces, policies, transactions, reads, conflicts, exports.

A transaction is one commit. Several reads are answered from one state, once ``X-Context`` has been
joined.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from aiohttp import web
from pydantic import Field, create_model

from crdtmem.api.covered_spaces import covered_spaces
from crdtmem.api.listing import keys_by_datatype, system_spaces
from crdtmem.api.policies import find_policy, policy_write
from crdtmem.api.shards.tenants import concerning
from crdtmem.api.wire.framing import ANSWER_BYTES, encode_body
from crdtmem.api.wire.selections import encode_query
from crdtmem.api.wire.values import encode_context
from crdtmem.api.wire.verbs import VERBS
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.policy import (
    DEFAULT_RESOLVER_NAME,
    LIMITS,
    MEANINGS,
    SWITCHES,
    Policy,
)
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import CrdtmemError, InvalidToken, LimitExceeded
from crdtmem.node.handlers.handler_call import VerbCall
from crdtmem.node.handlers.memory import conflict_position
from crdtmem.node.http.backend import RequestBackend, page_of_conflicts
from crdtmem.node.http.exchange import CONTEXT, HEADERS, HttpExchange
from crdtmem.node.http.models.requests import STEPS, Body, Labels, QueryModel, Value
from crdtmem.node.http.models.responses import (
    AnswerModel,
    Conflicts,
    ContextAnswer,
    Names,
    PolicyAnswer,
    ReadAnswer,
    Reads,
    TypedKeys,
    Written,
)
from crdtmem.node.http.negotiation import encode
from crdtmem.node.http.routes.values import (
    READ_HEADERS,
    READ_REFUSALS,
    READING,
    WRITING,
    KeysQuery,
    Prepared,
    commit,
    commit_prepared,
    cursor_of,
    position_of,
    prepared,
)
from crdtmem.node.http.routing import Route, space_of
from crdtmem.replica.select.filter import plain_filter
from crdtmem.replica.select.selection import ITEMS_AT_MOST, METRICS, Page, vector_bytes
from crdtmem.replica.select.selection import Query as ItemQuery

NDJSON: Final = "application/x-ndjson"

_MOST_READS: Final = 1_000
_MOST_CONFLICTS: Final = 1_000
_USUAL_CONFLICTS: Final = 100


class SpaceQuery(QueryModel):
    """A space; by default all spaces."""

    space: str | None = Field(None, description="Labels joined by commas, each percent-encoded.")


class ExportQuery(SpaceQuery):
    """What is exported; by default all events and live entries."""

    about: str = Field("", description="A person: only what was written about this person.")
    history: bool = Field(False, description="Also the versions that were overwritten.")
    words: str = Field("", description="With `about`: also the entries that contain this text.")


class SpacesQuery(QueryModel):
    """The spaces to list."""

    prefix: str | None = Field(
        None,
        description="Only spaces that begin with these labels: joined by commas, each "
        "percent-encoded.",
    )
    system: bool = Field(False, description="Include the spaces that crdtmem uses internally.")


class ConflictsQuery(SpaceQuery):
    """The page of conflicts to list."""

    cursor: str | None = Field(None, description="The cursor of the previous page's answer.")
    limit: int = Field(
        _USUAL_CONFLICTS, ge=1, le=_MOST_CONFLICTS, description="The most conflicts to return."
    )
    groups: bool = Field(True, description="Also list the conflicts of a spread space's groups.")


class ContextQuery(QueryModel):
    """The context to wait for."""

    at_least: str | None = Field(None, description="Wait until this context has been joined.")
    timeout_ms: int = Field(10_000, ge=0, le=86_400_000, description="The longest wait.")


_VERSION: Any = Annotated[int, Field(ge=1, lt=1 << 63)]
_SETTINGS: Final[dict[str, Any]] = {
    **{name: (Annotated[int, Field(ge=least, lt=1 << 63)], None) for name, least in LIMITS.items()},
    "resolver": (str, DEFAULT_RESOLVER_NAME), "resolver_version": (_VERSION, 1),
    "trust_ordered": (bool, None),
    "predicates": (dict[str, tuple[str, _VERSION]], {}), "below": (bool, True),
    "events_keep": (Literal["latest"], None), **dict.fromkeys(SWITCHES, (bool, False)),
    "schema": (dict[str, Any], None),
}  # fmt: skip
_FIELDS: Final[dict[str, Any]] = {
    # Pydantic reserves the name ``schema``.
    f"{name}_": (
        kind if default is not None else kind | None,
        Field(default, description=words, alias=name),
    )
    for name, words in MEANINGS.items()
    for kind, default in [_SETTINGS[name]]
}
_ABOUT: Final = (
    "The settings to change. Those that are left out stay; null removes a limit or schema."
)
_PutPolicy: Final = create_model("PutPolicy", __base__=Body, __doc__=_ABOUT, **_FIELDS)


class Transact(Body):
    """Operations that become visible together, in every region."""

    operations: Annotated[list[STEPS], Field(strict=False, min_length=1)]


class ReadOne(Body):
    """One key to read."""

    space: Labels
    datatype: Literal[tuple(DATATYPES)] = "register"  # type: ignore[valid-type]
    key: str = Field(min_length=1)


class ReadMany(Body):
    """Keys to read at one moment."""

    reads: Annotated[list[ReadOne], Field(strict=False, max_length=_MOST_READS)]
    siblings: bool = Field(False, description="Include every live entry, with its author.")


class Count(Body):
    """The items to count: the values of a datatype, below a prefix, that match a filter."""

    prefix: Annotated[
        list[Annotated[str, Field(min_length=1)]], Field(strict=False, max_length=8)
    ] = Field([], description="The first labels of the spaces; by default all spaces.")
    datatype: Literal[tuple(DATATYPES)] = "register"  # type: ignore[valid-type]
    where: dict[str, Value] = Field(
        {},
        description="Conditions that the values meet: a value, or operators such as `$gte`, `$in` "
        "and `$exists`. A dot leads into nested objects.",
        examples=[{"kind": "trip", "days": {"$gte": 3}}],
    )


class Select(Count):
    """The items to select, their order, and the page."""

    cursor: str | None = Field(None, description="The cursor of the previous page's answer.")
    limit: int = Field(100, ge=1, le=ITEMS_AT_MOST, description="The most items to return.")
    newest: bool = Field(False, description="Return the latest writes first.")
    near: Value | None = Field(
        None,
        description="A vector, as an array of numbers: return the nearest items first. The "
        "vectors of an item are in the metadata of its write, under `vectors`.",
    )
    metric: Literal[METRICS] = Field(  # type: ignore[valid-type]
        "cosine", description="The measure of nearness."
    )
    resolver: str = Field(
        "", description="Resolves concurrent values, instead of the resolver of each space."
    )
    siblings: bool = Field(False, description="Include every live entry, with its author.")


class SelectedItem(ReadAnswer):
    """A key with its space and its reading."""

    space: list[str]
    key: str
    score: float | None = Field(None, description="With `near`: a higher score is nearer.")


class SelectedItems(AnswerModel):
    """Items in order; ``cursor`` begins the next page, null at the end."""

    items: list[SelectedItem]
    cursor: str | None


class Counted(AnswerModel):
    """The number of items."""

    count: int


def _space(text: str | None) -> SpaceName | None:
    """Return the space that a query names; ``None`` for all spaces."""
    return None if text is None else space_of(text)


async def _join(exchange: HttpExchange, space: SpaceName | None, *, below: bool = False) -> None:
    """Wait for ``X-Context`` at the shards of a space, by default at all."""
    with concerning(filter(None, [space]), below=below):
        await exchange.join_context()


async def _context_of(
    exchange: HttpExchange, *spaces: SpaceName | None, below: bool = False
) -> str:
    """Wait for ``X-Context`` at the shards of some spaces, by default at all; return theirs."""
    with concerning(filter(None, spaces), below=below):
        return await exchange.wait_for_context()


# ------------------------------------------------------------------ spaces


async def _list_spaces(exchange: HttpExchange, query: SpacesQuery) -> web.StreamResponse:
    """List the spaces that hold anything."""
    memory, prefix = RequestBackend(exchange), _space(query.prefix)
    await _join(exchange, prefix, below=True)
    if prefix is None:
        names = await memory.spaces(system=query.system)
    else:
        names = await exchange.ask("spaces", (prefix, None, None))
        if query.system:
            held = await system_spaces(memory)
            names = sorted([*names, *[name for name in held if name[: len(prefix)] == prefix]])
    context = await _context_of(exchange, prefix, below=True)
    return exchange.reply({"spaces": names}, context=context)


async def _list_all_keys(exchange: HttpExchange, query: KeysQuery) -> web.StreamResponse:
    """Return a page of the keys of a space, with their datatypes."""
    after = position_of(query.cursor, str)
    await exchange.join_context()
    # One key more than the limit shows whether there is another page.
    held = await keys_by_datatype(
        RequestBackend(exchange),
        exchange.space,
        prefix=query.prefix,
        after=after or "",
        limit=query.limit + 1,
        reverse=query.reverse,
    )
    rows = [{"key": key, "datatypes": names} for key, names in held.items()]
    shown = rows[: query.limit]
    cursor = cursor_of(shown[-1]["key"]) if len(shown) < len(rows) else None
    return exchange.reply({"keys": shown, "cursor": cursor}, safe=True)


async def _read_policy(exchange: HttpExchange) -> web.StreamResponse:
    """Return a space's policy, once ``X-Context`` has been joined."""
    when = {"at_least": exchange.at_least(), "timeout_ms": exchange.timeout_ms()}
    policy, reading = await find_policy(RequestBackend(exchange), exchange.space, **when)
    chosen = sorted(policy.chosen)
    return exchange.reply(
        {"policy": policy.as_shown(), "is_default": not chosen, "chosen": chosen},
        context=str(reading.context),
    )


async def _put_policy(exchange: HttpExchange) -> web.StreamResponse:
    """Change the settings of a space's policy that the body names."""
    named = (await exchange.body()).model_dump(exclude_unset=True, by_alias=True)
    if "predicates" in named:
        named["predicates"] = [(name, *one) for name, one in named["predicates"].items()]
    return await commit(exchange, [policy_write(exchange.space, Policy(**named))])


# ------------------------------------------------------------------ several at once


async def _transact(exchange: HttpExchange) -> web.StreamResponse:
    """Commit several operations as one transaction."""

    def make(body: Transact) -> Prepared:
        return prepared([step.operation(exchange.plain) for step in body.operations])

    return await commit_prepared(exchange, await exchange.read(make))


async def _read_many(exchange: HttpExchange, body: ReadMany) -> web.StreamResponse:
    """Read several keys at one moment."""
    # Nothing below waits before all calls have begun, so they read one state of this shard.
    context = await _context_of(exchange, *{tuple(one.space) for one in body.reads})
    readings: list[Any] = [None] * len(body.reads)
    waiting: dict[int, VerbCall] = {}
    size_bytes = 0
    try:
        for index, one in enumerate(body.reads):
            place = tuple(one.space), DATATYPES[one.datatype].code, one.key
            call = exchange.start_verb("read", (*place, None, 0))
            if call.done():
                readings[index] = (await call.answer()).as_value(siblings=body.siblings)
                size_bytes = _within_limit(size_bytes, encode_body(readings[index]))
            else:
                waiting[index] = call
        # Large values are encoded one after the other, from the state at the time of the call.
        for index, call in waiting.items():
            shown = await exchange.reading_as_value(await call.answer(), siblings=body.siblings)
            readings[index] = shown
            size_bytes = _within_limit(size_bytes, await exchange.encode_long(shown))
    finally:
        for call in waiting.values():
            call.drop()
    return await exchange.reply_long({"context": context, "readings": readings}, context=context)


def _within_limit(size_bytes: int, more: bytes | bytearray) -> int:
    """Return the size of an answer after one more reading; raises ``LimitExceeded``.

    Checked per reading: a few requests for many large values could otherwise exhaust the memory.
    """
    if size_bytes + len(more) > ANSWER_BYTES:
        raise LimitExceeded(
            f"the values of these keys exceed {ANSWER_BYTES} bytes",
            hint="ask for fewer keys at once",
        )
    return size_bytes + len(more)


async def _list_conflicts(exchange: HttpExchange, query: ConflictsQuery) -> web.StreamResponse:
    """Return a page of the places that hold concurrent values, limited by number and size."""
    after = position_of(query.cursor, tuple)
    if after is not None:
        try:
            conflict_position(after)
        except CrdtmemError as error:
            raise InvalidToken(
                "the cursor belongs to another list", hint="pass it unchanged"
            ) from error
    space = _space(query.space)
    exchange.require("conflicts", (space,))
    covered = covered_spaces(space)[: None if query.groups else 1]
    with concerning(covered):
        await exchange.join_context()
    found, last = await page_of_conflicts(
        RequestBackend(exchange), space, after, query.limit, groups=query.groups
    )
    rows = [conflict.as_value() for conflict in found]
    cursor = None if last is None else cursor_of(last)
    context = await _context_of(exchange, *covered)
    return exchange.reply({"conflicts": rows, "cursor": cursor}, context=context)


async def _read_context(exchange: HttpExchange, query: ContextQuery) -> web.StreamResponse:
    """Return the node's context, once it has joined ``at_least``."""
    if query.at_least is None:
        token = await exchange.wait_for_context()
    else:
        # Only the shards that a context names have to answer.
        wanted = encode_context(Context.parse(query.at_least))
        seen, timeout_ms = exchange.at_least(), exchange.timeout_ms()
        joined = await exchange.ask("wait", (wanted, query.timeout_ms))
        if seen is not None:
            joined = joined.merge(await exchange.ask("wait", (encode_context(seen), timeout_ms)))
        token = str(joined)
    return exchange.reply({"context": token}, context=token)


# ------------------------------------------------------------------ items of many spaces


def _query(exchange: HttpExchange, body: Count, **page: Any) -> tuple[Any, ...]:
    where = plain_filter(exchange.plain(body.where))
    return encode_query(ItemQuery(tuple(body.prefix), DATATYPES[body.datatype].code, where, **page))


async def _select(exchange: HttpExchange, body: Select) -> web.StreamResponse:
    """Return a page of items, once ``X-Context`` has been joined."""
    joined = Context.parse(await _context_of(exchange, tuple(body.prefix), below=True))
    near = None if body.near is None else vector_bytes(exchange.plain(body.near))
    page: dict[str, Any] = {"after": body.cursor, "limit": body.limit, "newest": body.newest}
    page |= {"near": near, "metric": body.metric, "resolver": body.resolver}
    answer: tuple[Page, Context] = await exchange.ask("select", _query(exchange, body, **page))
    (items, cursor), context = answer
    rows = []
    for space, key, reading, score in items:
        shown = await exchange.reading_as_value(reading, siblings=body.siblings)
        scored = {} if near is None else {"score": score}
        rows.append({"space": list(space), "key": key, **scored, **shown})
    token = str(context.merge(joined))
    return await exchange.reply_long({"items": rows, "cursor": cursor}, context=token)


async def _count(exchange: HttpExchange, body: Count) -> web.StreamResponse:
    """Return the number of items, once ``X-Context`` has been joined."""
    await _join(exchange, tuple(body.prefix), below=True)
    count, _ = await exchange.ask("count", _query(exchange, body))
    context = await _context_of(exchange, tuple(body.prefix), below=True)
    return exchange.reply({"count": count}, context=context)


# ------------------------------------------------------------------ export


async def _export(exchange: HttpExchange, query: ExportQuery) -> web.StreamResponse:
    """Stream a record per event and live entry, as lines of JSON.

    An error aborts the connection, so that a partial export cannot pass for a whole one.
    """
    words = (query.words,) if query.words else ()
    body = VERBS["export"].pack(_space(query.space), query.about, query.history, words)
    context = exchange.with_sent_context(await _context_of(exchange, _space(query.space)))
    named = {**HEADERS, "Content-Type": NDJSON, CONTEXT: context, **exchange.cors_headers}
    answer = web.StreamResponse(headers=named)

    async def write(records: list[dict[str, Any]]) -> None:
        if not answer.prepared:
            await answer.prepare(exchange.request)
        lines = [encode(record) for record in records]
        await answer.write(b"\n".join([*lines, b""]))

    async def work() -> None:
        await exchange.ask("export", body, write)

    await exchange.face.stream(exchange, work(), answer)
    if not answer.prepared:
        # No record was written, so the headers are still to be sent.
        await answer.prepare(exchange.request)
    return answer


# ------------------------------------------------------------------ the table

ROUTES: Final = (
    Route(
        "GET", "/v1/spaces", "list_spaces", "List the spaces that hold anything.", _list_spaces,
        tag="spaces", answer=Names, query=SpacesQuery, **READING,
    ),
    Route(
        "GET", "/v1/spaces/{space}/keys", "list_keys", "List the keys of a space.", _list_all_keys,
        description="Each key comes with the datatypes that have a value under it.",
        tag="spaces", answer=TypedKeys, query=KeysQuery, **READING,
    ),
    Route(
        "GET", "/v1/spaces/{space}/policy", "read_policy", "Read a space's policy.", _read_policy,
        tag="spaces", answer=PolicyAnswer, **READING,
    ),
    Route(
        "PUT", "/v1/spaces/{space}/policy", "put_policy", "Change a space's policy.", _put_policy,
        description="It applies in every region. Fields that are not given stay as they are. An "
        "empty body withdraws all that the space has chosen.",
        tag="spaces", answer=Written, body=_PutPolicy, **WRITING,
    ),
    Route(
        "POST", "/v1/transactions", "transact", "Commit several operations as one.", _transact,
        description="All become visible together, in every region, or none does. An operation sees "
        "the changes of those before it.",
        tag="many", answer=Written, body=Transact, sliced="operations", **WRITING,
    ),
    Route(
        "POST", "/v1/reads", "read_many", "Read several keys at one moment.", _read_many,
        description="The readings have the order of the request.",
        tag="many", answer=Reads, body=ReadMany, **READING,
    ),
    Route(
        "GET", "/v1/conflicts", "list_conflicts", "List places with concurrent values.",
        _list_conflicts, description="A page has fewer than `limit` conflicts if they are large.",
        tag="many", answer=Conflicts, query=ConflictsQuery, **READING,
    ),
    Route(
        "GET", "/v1/context", "read_context", "Read the node's context, or wait for one.",
        _read_context, tag="many", answer=ContextAnswer, query=ContextQuery, **READING,
    ),
    Route(
        "GET", "/v1/export", "export", "Stream a record per event and live entry.", _export,
        description="Each line is JSON: `space`, `type`, `key`, the `operation` and `arguments` "
        "that write the entry again, `author`, `region`, `time_us`, `dot`. After an error, the "
        "answer ends without its last chunk.",
        tag="many", query=ExportQuery, media=NDJSON, **READING,
    ),
    Route(
        "POST", "/v1/items/select", "select_items", "Select items of many spaces.", _select,
        description="A page has fewer than `limit` items if they are large.",
        tag="many", answer=SelectedItems, body=Select, headers=READ_HEADERS,
        # 404: there is no such resolver.
        refusals=READ_REFUSALS | {404},
    ),
    Route(
        "POST", "/v1/items/count", "count_items", "Count items of many spaces.", _count,
        tag="many", answer=Counted, body=Count, **READING,
    ),
)  # fmt: skip
