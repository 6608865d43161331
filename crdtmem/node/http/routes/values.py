"""Routes that read, write, delete and list values, for every datatype.

Each datatype has its own paths, so the description names its operations with their fields.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from aiohttp import web
from pydantic import Field

from crdtmem.api.handles import BoundedCounter
from crdtmem.api.transfer.export import member_from_text
from crdtmem.api.value_keys import value_keys
from crdtmem.api.wire.framing import decode_body, encode_body
from crdtmem.api.wire.values import encode_context
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.codes import REGISTERS
from crdtmem.crdt.entries import unpack_dot
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.text import base64url
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.errors import InvalidToken, InvalidValue, MalformedFrame
from crdtmem.node.http.backend import RequestBackend
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.models.requests import (
    BODIES,
    Consume,
    OperationBody,
    PutValue,
    QueryModel,
    observed_dots,
)
from crdtmem.node.http.models.responses import Keys, LogAnswer, ReadAnswer, Written
from crdtmem.node.http.routing import Route
from crdtmem.replica.read_results import Reading
from crdtmem.replica.transaction import (
    Operation,
    Options,
    PutRun,
    Transaction,
    freeze_value,
    is_slow_to_freeze,
)

READ_HEADERS: Final = ("X-Context", "X-Timeout-Ms")
WRITE_HEADERS: Final = (
    *READ_HEADERS,
    "X-Author",
    "X-Trust",
    "X-About",
    "X-Made-From",
    "X-Durability",
    "Idempotency-Key",
)
READ_REFUSALS: Final = frozenset({412, 429})
PAST_REFUSALS: Final = READ_REFUSALS | {410}
WRITE_REFUSALS: Final = frozenset({202, 404, 409, 412, 413, 422, 429, 507})
READING: Final[dict[str, Any]] = {"headers": READ_HEADERS, "refusals": READ_REFUSALS}
READING_PAST: Final[dict[str, Any]] = {"headers": READ_HEADERS, "refusals": PAST_REFUSALS}
WRITING: Final[dict[str, Any]] = {"headers": WRITE_HEADERS, "refusals": WRITE_REFUSALS}
"""What the routes that read or write values have in common."""

_READING: Final = (
    "A missing key is not an error: `exists` is false. `contested` tells whether there are "
    "concurrent values. Pass `observed` to a later write that should supersede only this answer's "
    "entries."
)
_WRITING: Final = (
    "The write is durable on this node when it is answered. Without `observed` or `expect` it "
    "supersedes all current entries of this node. 202: the write is accepted, but not yet as "
    "widely durable as `X-Durability` requests."
)
_MOST_KEYS: Final = 10_000
_USUAL_KEYS: Final = 1_000
_WORD_BITS: Final = 64


class ReadQuery(QueryModel):
    """How to read a key."""

    siblings: bool = Field(False, description="Include every live entry, with its author.")
    as_of: str | None = Field(
        None,
        description="Read the past: a context, a time (2026-03-01T12:30, yesterday, 2h), "
        "TIME@REGION, or a dot.",
    )


class PartQuery(ReadQuery):
    """How to read a map or a set."""

    member: str | None = Field(
        None,
        description="Read only one member of a map: its name, or a path as a JSON array. For a "
        "set, an element, as JSON or else as text. `exists` tells whether it is there.",
    )


class LogQuery(ReadQuery):
    """How to read a log."""

    last: int | None = Field(None, ge=1, description="Read only this number of the latest entries.")
    before: str | None = Field(
        None, description="Read only entries before this cursor, from an answer with `last`."
    )


class DeleteQuery(QueryModel):
    """The condition of a delete."""

    observed: str | None = Field(None, description="Remove only the entries of that read.")
    expect: str | None = Field(None, description="Refuse if the key has changed since that read.")


class PageQuery(QueryModel):
    """The page of a list."""

    cursor: str | None = Field(None, description="The cursor of the previous page's answer.")
    limit: int = Field(_USUAL_KEYS, ge=1, le=_MOST_KEYS, description="The most items to return.")


class KeysQuery(PageQuery):
    """The keys to list, and the page."""

    prefix: str = Field("", description="Only keys with this prefix.")
    reverse: bool = Field(False, description="Return the last key first.")


# ------------------------------------------------------------------ cursors


def cursor_of(position: Any) -> str:
    """Return the cursor of a position in a list."""
    return base64url.encode(encode_body(position))


def position_of(cursor: str | None, *kinds: type) -> Any:
    """Return the position of a cursor; raises ``InvalidToken`` unless it has one of ``kinds``."""
    if cursor is None:
        return None
    try:
        data = base64url.decode(cursor, strict=True)
    except ValueError as error:
        raise InvalidToken("not a cursor of this API", hint="pass it unchanged") from error
    try:
        position = decode_body(data)
    except MalformedFrame as error:
        raise InvalidToken("not a cursor of this API", hint="pass it unchanged") from error
    if type(position) not in kinds:
        raise InvalidToken("the cursor belongs to another list", hint="pass it unchanged")
    return position


# ------------------------------------------------------------------ reading


async def _read_key(exchange: HttpExchange) -> web.StreamResponse:
    """Return one key, once ``X-Context`` has been joined, or as of a moment."""
    siblings = False
    past: tuple[Any, ...] = ()
    if exchange.target.query:
        query = exchange.query()
        siblings = query.siblings
        as_of = await exchange.moment(query.as_of)
        past = () if as_of is None else (encode_context(as_of),)
    body = (
        exchange.space,
        exchange.datatype,
        exchange.key,
        encode_context(exchange.at_least()),
        exchange.timeout_ms(),
        *past,
    )
    return await exchange.reply_reading(await exchange.ask("read", body), siblings=siblings)


async def _read_member(exchange: HttpExchange, query: PartQuery) -> web.StreamResponse:
    """Return a map or a set, or one member of it."""
    if query.member is None:
        return await _read_key(exchange)
    as_of = await exchange.moment(query.as_of)
    member = member_from_text(exchange.route.datatype, query.member)
    place = (exchange.space, exchange.datatype, exchange.key, member)
    contexts = encode_context(exchange.at_least()), encode_context(as_of)
    reading = await exchange.ask("member", (*place, *contexts, exchange.timeout_ms()))
    return await exchange.reply_reading(reading, siblings=query.siblings)


async def _list_keys(exchange: HttpExchange, query: KeysQuery) -> web.StreamResponse:
    """Return a page of keys."""
    after = position_of(query.cursor, str)
    await exchange.join_context()
    # One key more than the limit shows whether there is another page.
    keys = await value_keys(
        RequestBackend(exchange), exchange.space, exchange.datatype, prefix=query.prefix,
        after=after or "", limit=query.limit + 1, reverse=query.reverse,
    )  # fmt: skip
    more = len(keys) > query.limit
    keys = keys[: query.limit]
    cursor = cursor_of(keys[-1]) if more else None
    return exchange.reply({"keys": keys, "cursor": cursor}, safe=True)


async def _read_log(exchange: HttpExchange, query: LogQuery) -> web.StreamResponse:
    """Return a log, or a page of its entries."""
    if query.last is None and query.before is None:
        return await _read_key(exchange)
    as_of = await exchange.moment(query.as_of)
    past = None if as_of is None else encode_context(as_of)
    contexts = encode_context(exchange.at_least()), past
    page = (exchange.space, exchange.key, query.last, query.before)
    reading: Reading = await exchange.ask("log", (*page, *contexts, exchange.timeout_ms()))
    return await exchange.reply_reading(reading, siblings=query.siblings, paged=True)


# ------------------------------------------------------------------ writing


class Prepared(NamedTuple):
    """The operations of a write, checked and encoded as far as possible without the memory's state.

    ``are_plain`` tells that every operation replaces a value. These are written as runs, which cost
    a quarter of single operations, and each operation's result is its dot.
    """

    steps: list[PutRun | Operation]
    are_plain: bool
    expires_at_us: int | None = None
    """The earliest time at which an operation lets its entry expire."""

    def add_to(self, transaction: Transaction) -> None:
        """Add the steps to a transaction."""
        for step in self.steps:
            if isinstance(step, Operation):
                transaction.add_with_result(step)
            else:
                transaction.steps.append(step)

    def require_future_expiry(self, exchange: HttpExchange) -> None:
        """Raise ``InvalidValue`` if an entry would have expired already by the node's date."""
        if self.expires_at_us is not None and self.expires_at_us <= exchange.date_us():
            raise InvalidValue(
                f"expires_at_us is in the past: {as_text(self.expires_at_us)}",
                hint="pass a later time, in microseconds since 1970; or delete the key",
            )


def prepared(operations: Sequence[Operation]) -> Prepared:
    """Return operations ready for a commit. Can run on any thread."""
    if not all(map(_is_plain, operations)):
        steps = [freeze_value(one) if is_slow_to_freeze(one) else one for one in operations]
        ends_us = [one.options.expires_at_us for one in operations if one.options is not None]
        first_us = min([one for one in ends_us if one is not None], default=None)
        return Prepared([*steps], are_plain=False, expires_at_us=first_us)
    transaction = Transaction()
    for operation in operations:
        transaction.put(operation.space, operation.datatype, operation.key, operation.arguments[0])
    for step in transaction.steps:
        assert isinstance(step, PutRun)
        step.freeze()
    return Prepared(transaction.steps, are_plain=True)


async def commit(exchange: HttpExchange, operations: Sequence[Operation]) -> web.StreamResponse:
    """Commit operations as one transaction, with the options of the request's headers."""
    return await commit_prepared(exchange, prepared(operations))


async def commit_prepared(exchange: HttpExchange, wanted: Prepared) -> web.StreamResponse:
    """Commit prepared operations as one transaction, with the options of the request's headers."""
    wanted.require_future_expiry(exchange)
    options = exchange.write_options()
    transaction = options.transaction(options.operation_id)
    wanted.add_to(transaction)
    committed = transaction.outcome(await exchange.commit(transaction, options))
    context = committed.context[:]  # The plain text, without encoding it again.
    first = str(unpack_dot(committed.first)) if committed.count else None
    if wanted.are_plain and first is not None and not committed.repeated:
        replica, _, sequence = first.partition(":")
        begin = int(sequence)
        results = [f"{replica}:{number}" for number in range(begin, begin + committed.count)]
    else:
        results = [_result(result) for result in committed.results]
    answer = {
        "context": context,
        "results": results,
        "first": first,
        "count": committed.count,
        "repeated": committed.repeated,
    }
    return exchange.reply(answer, context=context, safe=not any(map(_returns_value, wanted.steps)))


def _is_plain(operation: Operation) -> bool:
    """Return whether an operation can be written as part of a run."""
    return (
        operation.name == "set"
        and operation.options is None
        and operation.datatype in REGISTERS
        # Writes to the system space are checked by the keys of their operations.
        and operation.space != SYSTEM_SPACE
    )


def _returns_value(step: PutRun | Operation) -> bool:
    """Return whether the result of a step is a stored value, which may lack a form in JSON."""
    if not isinstance(step, Operation):
        return False
    name = step.arguments[2] if step.name == "apply" and len(step.arguments) > 2 else step.name
    return name in ("pop", "offer")


def _result(result: Any) -> Any:
    """Return an operation's result, with dots as text; dots are integers above 64 bits."""
    if type(result) is int and result >> _WORD_BITS:
        return str(unpack_dot(result))
    if type(result) is list or type(result) is tuple:
        return [_result(item) for item in result]
    return result


async def _write_key(exchange: HttpExchange) -> web.StreamResponse:
    """Perform one operation on one key, or write one register."""
    datatype = exchange.route.datatype

    def make(body: OperationBody | PutValue) -> Prepared:
        return prepared([body.at(exchange.space, datatype, exchange.key, exchange.plain)])

    return await commit_prepared(exchange, await exchange.read(make))


async def _change_budget(exchange: HttpExchange, body: OperationBody) -> web.StreamResponse:
    """Perform one operation on a bounded counter; a ``consume`` may wait for rights."""
    wanted = body.at(exchange.space, exchange.route.datatype, exchange.key, exchange.plain)
    if not isinstance(body, Consume) or not body.timeout_ms:
        return await commit(exchange, [wanted])
    # The Idempotency-Key and the durability belong to the spending, not to the requests for rights.
    asking = replace(exchange.write_options(), operation_id=None, durability="local")

    def write(operation: Operation) -> Awaitable[Any]:
        if operation.datatype == wanted.datatype:
            return commit(exchange, [wanted])
        exchange.release_admission()
        request = asking.transaction(None)
        request.add(operation)
        return exchange.commit(request, asking)

    place = exchange.space, exchange.key
    budget = BoundedCounter(RequestBackend(exchange), *place, write, wanted.datatype)
    answer: web.StreamResponse = await budget.consume(
        body.amount, timeout_ms=exchange.limited_ms(body.timeout_ms)
    )
    return answer


async def _delete_key(exchange: HttpExchange, query: DeleteQuery) -> web.StreamResponse:
    """Remove the entries of one key."""
    dots = observed_dots(query.observed, query.expect)
    options = None
    if dots is not None:
        options = Options(observed=dots, conditional=query.expect is not None)
    operation = Operation(exchange.space, exchange.datatype, exchange.key, "delete", (), options)
    return await commit(exchange, [operation])


# ------------------------------------------------------------------ the table


def _routes_of(datatype: str) -> list[Route]:
    keys, path = f"/v1/spaces/{{space}}/{datatype}", f"/v1/spaces/{{space}}/{datatype}/{{key}}"
    shared: dict[str, Any] = {"tag": datatype, "datatype": datatype}
    writing: dict[str, Any] = {**shared, "answer": Written, **WRITING}
    routes = [
        Route(
            "GET", keys, f"list_{datatype}", f"List the keys of a space's {datatype}s.", _list_keys,
            answer=Keys, query=KeysQuery, **READING, **shared,
        ),
        Route(
            "GET", path, f"read_{datatype}", f"Read a {datatype}.", _read_key, description=_READING,
            answer=ReadAnswer, query=ReadQuery, **READING_PAST, **shared,
        ),
        Route(
            "POST", path, f"change_{datatype}", f"Perform an operation on a {datatype}.",
            _write_key, body=BODIES[datatype], description=_WRITING, **writing,
        ),
        Route(
            "DELETE", path, f"delete_{datatype}", f"Delete a {datatype}.",
            _delete_key, query=DeleteQuery, description=_WRITING, **writing,
        ),
    ]  # fmt: skip
    if datatype == "log":
        routes[1] = replace(routes[1], handler=_read_log, answer=LogAnswer, query=LogQuery)
    if datatype == "bounded_counter":
        routes[2] = replace(routes[2], handler=_change_budget)
    if datatype in ("map", "set", "set_remove_wins"):
        routes[1] = replace(routes[1], handler=_read_member, query=PartQuery)
    if datatype in ("register", "multi_value"):
        routes.append(
            Route(
                "PUT", path, f"put_{datatype}", f"Write a {datatype}.", _write_key,
                body=PutValue, description=_WRITING, **writing,
            )
        )  # fmt: skip
    return routes


ROUTES: Final = tuple(route for datatype in DATATYPES for route in _routes_of(datatype))
