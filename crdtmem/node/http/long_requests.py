"""Backends for requests that take many verbs: an undo, a change of files, a view, an audit.

A Python program makes such a call in its own process. Over HTTP the node makes it, so its reads
need a bound, and its writes one answer.

Invariants: the status 202 means that all commits of the request are done; a read beyond its bound
is refused, not cut short; other requests are served between two pages of events.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, Final

from crdtmem.api.places import AnySpace
from crdtmem.api.session import Session
from crdtmem.crdt.streams.event import EventsRead
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import DurabilityTimeout, LimitExceeded
from crdtmem.node.http.backend import RequestBackend
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.replica.paging import weigh
from crdtmem.replica.transaction import Committed, Transaction, WriteOptions

MOST_EVENTS: Final = 100_000
"""The events that one request may fold."""

MOST_MIB: Final = 64
"""The size of their values and headers."""

_FOLDED_AT_ONCE: Final = 1_000


class SeveralCommits(RequestBackend):
    """The backend of a request that goes on after a commit which is not yet durable enough."""

    def __init__(self, exchange: HttpExchange) -> None:
        super().__init__(exchange)
        self._late: DurabilityTimeout | None = None
        self._written = Context()

    async def commit(self, transaction: Transaction, options: WriteOptions) -> Committed:
        """Commit a transaction, which keeps an operation id of its own."""
        transaction.operation_id = options.operation_id or transaction.operation_id
        if self._late is not None:
            options = replace(options, durability="local")
        try:
            committed = await self._exchange.commit(transaction, options)
        except DurabilityTimeout as error:
            self._late, self._exchange.has_written = error, True
            committed = Committed(Context.of(error.details["context"]), [], 0, 0)
        self._written = self._written.merge(committed.context)
        return committed

    @asynccontextmanager
    async def session(self) -> AsyncIterator[Session]:
        """Yield a session without an operation id; raises ``DurabilityTimeout`` only at the end."""
        exchange = self._exchange
        with exchange.reporting_partial_writes():
            yield Session(self, replace(exchange.write_options(), operation_id=None))
        if self._late is not None:
            key = exchange.call_key
            if key and not key.is_recorded and (record := await exchange.run_key_step(key.record)):
                self._written = self._written.merge(record.context)
            self._late.details["context"] = str(self._written)
            raise self._late


class BoundedEvents(RequestBackend):
    """The backend of a request that reads a limited number of events.

    An event counts ``weight`` times, such as once for each window that it is in. With ``keyed``,
    only events that are read by their key count.
    """

    def __init__(self, exchange: HttpExchange, weight: int = 1, *, keyed: bool = False) -> None:
        super().__init__(exchange)
        self._weight, self._keyed = weight, keyed
        self._events = self._bytes = 0

    async def read_events(self, space: AnySpace, stream: str, **asked: Any) -> EventsRead:
        """Return a page of events; raises ``LimitExceeded`` once the request has read too many."""
        asked["limit"] = min(asked.get("limit", 500), self._page_size())
        page = await super().read_events(space, stream, **asked)
        if asked.get("key") or not self._keyed:
            self._events += len(page.events)
            self._bytes += sum([weigh(one.value) + weigh(one.headers) for one in page.events])
        most, most_bytes = MOST_EVENTS // self._weight, (MOST_MIB << 20) // self._weight
        if self._events > most or self._bytes > most_bytes:
            said = f"this request would read over {most:,} events, or {most_bytes:,} bytes of them"
            hint = "ask for the last events only, or read the stream in pages"
            if self._weight > 1 and not self._keyed:
                said += f": each is in {self._weight:,} windows, and {MOST_EVENTS:,} count in all"
                hint = "pass a larger step_ms, or read the stream in pages"
            raise LimitExceeded(said, hint=hint)
        # A page that is in memory comes without a turn of the event loop.
        await asyncio.sleep(0)
        return page

    def _page_size(self) -> int:
        return _FOLDED_AT_ONCE if self._keyed else max(_FOLDED_AT_ONCE // self._weight, 1)
