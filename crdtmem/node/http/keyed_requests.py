"""Gives ``Idempotency-Key`` its one meaning, on every route that declares the header.

A request with a known key changes nothing if its method, path, query and body are those of the
first attempt, and is refused otherwise. ``CallKey.once`` sees to that. A route chooses how:

* By default its first commit has the key. A request without a commit records the key afterwards.
* With ``repeat``, the key is looked up first, and ``repeat`` answers a retry.
* With ``in_steps`` too, no commit has the key, and it is recorded after the last one. Before each
  commit the key is looked up again, so a late attempt stops before it meets newer data.

A ``DELETE`` that finds nothing uses up its key too, and its retry gets 404 again.

Invariants: the ``X-Context`` of an answer covers the record of its key; attempts of a route with
``repeat`` run one after the other at a node.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final

from aiohttp import web

from crdtmem.api.call_keys import CallKey
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import UnknownName
from crdtmem.node.http.exchange import CONTEXT, HttpExchange
from crdtmem.node.http.problems import Refusal
from crdtmem.node.http.routing import RouteHandler
from crdtmem.replica.transaction import WriteOptions

REPLAYED: Final = "Idempotent-Replayed"
"""The header of the answer to a retry."""

_MISSING: Final = b"missing"


async def run_keyed(exchange: HttpExchange) -> web.StreamResponse:
    """Answer a request that has an ``Idempotency-Key``."""
    key, route = await exchange.open_key(), exchange.route
    async with AsyncExitStack() as stack:
        if route.repeat is not None:
            lock = exchange.face.write_locks.setdefault(exchange.salted_key(key), asyncio.Lock())
            if lock.locked():
                # The earlier attempt may wait for long, as a claim does for a task.
                exchange.release_admission()
            await stack.enter_async_context(lock)
        try:
            answer = await key.once(
                exchange.run_key_step,
                partial(exchange.answer_by, route.handler),
                route.repeat and partial(_repeat, exchange, key, route.repeat),
                is_success=lambda answer: answer.status in (200, 201, 204),
            )
        except UnknownName:
            await _record_missing(exchange, key)
            raise
        if answer.status == 404:
            await _record_missing(exchange, key)
    if key.recorded is not None and CONTEXT in answer.headers:
        context = Context.parse(answer.headers[CONTEXT])
        answer.headers[CONTEXT] = str(context.merge(key.recorded.context))
    if exchange.is_repeated:
        answer.headers[REPLAYED] = "true"
    return answer


async def _record_missing(exchange: HttpExchange, key: CallKey) -> None:
    """Use up the key of a ``DELETE`` that has found nothing, so that it spares later data."""
    if key.is_recorded or exchange.has_written or exchange.route.method != "DELETE":
        return
    await exchange.run_key_step(key.record)
    if exchange.route.repeat is not None and not exchange.is_repeated:
        await key.flag(_MISSING).record(exchange.commit_plainly, WriteOptions())


async def _repeat(exchange: HttpExchange, key: CallKey, repeat: RouteHandler) -> web.StreamResponse:
    """Answer a retry. Raises ``Refusal`` (404) for that of a ``DELETE`` that has found nothing."""
    is_delete = exchange.route.method == "DELETE"
    if is_delete and await key.flag(_MISSING).earlier(exchange.commit_plainly, WriteOptions()):
        raise Refusal(
            "unknown_name",
            "the first request with this Idempotency-Key found nothing to delete",
            hint="to delete what is there now, use a new key",
            status=404,
            **{REPLAYED: "true"},
        )
    return await exchange.answer_by(repeat)


def answering(fields: dict[str, Any]) -> RouteHandler:
    """Return a ``repeat`` that answers with fixed fields."""

    async def repeat(exchange: HttpExchange) -> web.StreamResponse:
        return exchange.reply(fields)

    return repeat


def refusing(message: str, hint: str) -> RouteHandler:
    """Return the ``repeat`` of a route whose answer is a secret, which no node keeps."""

    async def repeat(_: HttpExchange) -> web.StreamResponse:
        raise Refusal("condition_failed", message, hint=hint, status=409, **{REPLAYED: "true"})

    return repeat
