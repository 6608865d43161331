"""Keeps the subscriptions of consumers that take the events of shared groups over HTTP.

A consumer has state between its requests: its buckets, its lease, and the events that it has taken.
The node holds that state, and renews the lease, for as long as the consumer keeps calling.

Invariants: the requests of one consumer run one at a time; an API key reaches only its own
consumers; the number of consumers is bounded, and one that stays silent is removed as dead; a
consumer ends with its API key.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from crdtmem.errors import CrdtmemError, Overloaded

if TYPE_CHECKING:
    from crdtmem.api.streams.shared import SharedSubscription
    from crdtmem.node.access.gate import Credential, Gate

MOST_CONSUMERS: Final = 256
"""Each holds a page of about 1 MiB of events."""
MOST_CONSUMERS_PER_KEY: Final = 128

_log = logging.getLogger("crdtmem.http")


class ConsumerName(NamedTuple):
    """What identifies a consumer at a node; ``key_id`` is empty for the node's owner."""

    key_id: str
    space: tuple[str, ...]
    stream: str
    group: str
    consumer: str


class HttpConsumer:
    """One consumer. It has no ``subscription`` until its first ``take`` has joined the group."""

    def __init__(self) -> None:
        self.subscription: SharedSubscription | None = None
        self.terms: dict[str, Any] = {}
        """The arguments with which it has subscribed."""
        self.batch, self.dots = "", list[str]()
        """The id and the events of the last ``take``, until they are committed."""
        self.committed = ""
        """The last batch that was committed."""
        self.lock = asyncio.Lock()
        self.requests = 0
        self.is_removed = False
        self.expiry: asyncio.TimerHandle | None = None

    def held(self) -> list[str]:
        """Return the events of the batch that the consumer has yet to handle."""
        subscription = self.subscription
        return [dot for dot in self.dots if subscription is not None and subscription.holds(dot)]


class HttpConsumers:
    """The consumers at one node."""

    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._by_name: dict[ConsumerName, HttpConsumer] = {}
        self._leaving: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        return len(self._by_name)

    @asynccontextmanager
    async def use(
        self, name: ConsumerName, credential: Credential | None
    ) -> AsyncIterator[HttpConsumer]:
        """Yield a consumer to one request at a time; raises ``Overloaded`` for one too many."""
        consumer = self._by_name.get(name) or self._add(name, credential)
        consumer.requests += 1
        if consumer.expiry is not None:
            consumer.expiry.cancel()
        try:
            async with consumer.lock:
                yield consumer
        finally:
            consumer.requests -= 1
            if not consumer.requests:
                self._await_next_request(name, consumer)

    def _add(self, name: ConsumerName, credential: Credential | None) -> HttpConsumer:
        of_key = sum(one.key_id == name.key_id for one in self._by_name) if name.key_id else 0
        if len(self) >= MOST_CONSUMERS or of_key >= MOST_CONSUMERS_PER_KEY:
            raise Overloaded(
                f"this node serves {MOST_CONSUMERS} consumers over HTTP at most, and "
                f"{MOST_CONSUMERS_PER_KEY} of one API key",
                hint="let unused consumers leave, reuse their names, or use another node",
            )
        consumer = self._by_name[name] = HttpConsumer()
        if credential is not None:
            # Its events have not failed, so the end of its key is no attempt at them.
            self._gate.watch_key(consumer, credential, partial(self._remove, name, died=False))
        return consumer

    def _await_next_request(self, name: ConsumerName, consumer: HttpConsumer) -> None:
        if self._by_name.get(name) is not consumer:
            # It was removed while a request still ran, which may have subscribed since.
            self._end(consumer, died=False)
        elif consumer.subscription is None:
            del self._by_name[name]
            self._gate.unwatch_key(consumer)
        else:
            silent_s = consumer.terms["max_handling_ms"] / 1_000
            expire = partial(self._remove, name, died=True)
            consumer.expiry = asyncio.get_running_loop().call_later(silent_s, expire)

    def _remove(self, name: ConsumerName, *, died: bool) -> None:
        self._end(self._by_name.pop(name), died=died)

    async def leave(self, name: ConsumerName) -> bool:
        """Let a consumer leave its group; return whether this node had it."""
        consumer = self._by_name.pop(name, None)
        if consumer is not None:
            await asyncio.shield(self._end(consumer, died=False))
        return consumer is not None

    async def close(self) -> None:
        """Let all consumers leave, so that those at other nodes get their buckets at once."""
        while self._by_name:
            self._end(self._by_name.popitem()[1], died=False)
        await asyncio.gather(*self._leaving)

    def _end(self, consumer: HttpConsumer, *, died: bool) -> asyncio.Task[None]:
        consumer.is_removed = True
        self._gate.unwatch_key(consumer)
        if consumer.expiry is not None:
            consumer.expiry.cancel()
        task = asyncio.create_task(end_subscription(consumer.subscription, died=died))
        self._leaving.add(task)
        task.add_done_callback(self._leaving.discard)
        return task


async def end_subscription(subscription: SharedSubscription | None, *, died: bool) -> None:
    """Close a subscription. If its consumer ``died``, that counts as an attempt at its events."""
    if subscription is None:
        return
    kind, error = (TimeoutError, TimeoutError()) if died else (None, None)
    try:
        await subscription.__aexit__(kind, error, None)
    except CrdtmemError as failure:
        _log.warning(
            "%r keeps its buckets until its lease ends: %s", subscription.consumer, failure
        )
