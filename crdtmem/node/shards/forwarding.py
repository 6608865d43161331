"""Carries out a caller's requests at other shards, by the routing of the Python client.

The node keeps a client for each caller, which presents the caller's API key. Each shard therefore
checks the rights and writes the audit log as if the caller had connected to it, and a caller
without a key is forwarded without one.

In two cases the node connects as an operator, and takes the caller's rights before the first
request (``act_as``). It cannot present a caller's certificate. And it has counted a request against
the rate of its key already, while a shard would count each verb of that request again.

Invariants: a request is forwarded once, because it travels by the client protocol, which nodes
never forward; clients, open requests and their bytes are bounded; an answer has the form in which
the node's own handler gives it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing, contextmanager
from functools import reduce
from typing import Any, Final, NamedTuple

from crdtmem.api.lost_writes import as_service
from crdtmem.api.wire.feeds import encode_part
from crdtmem.api.wire.queries import encode_mention
from crdtmem.api.wire.selections import decode_query
from crdtmem.api.wire.values import decode_write_options, encode_conflict, encode_context
from crdtmem.api.wire.verbs import VERBS
from crdtmem.client.address import parse_addresses
from crdtmem.client.api_key import NO_KEY
from crdtmem.client.client import Client
from crdtmem.client.cluster_client import ShardClient
from crdtmem.client.routed_calls import RoutedCalls
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.shard_map import ShardMap
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import NotCovered, Overloaded, Unauthenticated, Unreachable
from crdtmem.node.access.gate import Credential
from crdtmem.node.access.tokens import find_key
from crdtmem.node.settings import Settings
from crdtmem.replica.changes import Lagging
from crdtmem.replica.paging import PART_BYTES, weigh
from crdtmem.runtime.shared_changes import FeedPiece, SharedPart

MOST_CALLERS: Final = 256
"""The clients of one node. The one that has been idle longest makes room for another."""

MOST_OPEN: Final = 512
"""The open requests of one caller to one shard, and those to several shards."""

MOST_OPEN_BYTES: Final = 64 * 1024 * 1024
"""The bodies of all open requests."""

_IDLE_S: Final = 30.0
_LEAST_CONNECT_S: Final = 2.0
_RETRY_MS: Final = 1_000
_RECORDS_PER_PART: Final = 500
_SENT_AS_ROWS: Final[dict[str, Callable[[Any], Any]]] = {
    "conflicts": encode_conflict,
    "mentions": encode_mention,
}
"""The verbs whose handlers send plain rows, of which a client makes objects."""

OnPart = Callable[[Any], Awaitable[None]]


class Caller(NamedTuple):
    """The API key of a caller, or the name in its certificate; empty for the node's owner."""

    secret: str = ""
    is_acted: bool = False
    """Whether the node connects for itself, and then takes the caller's rights by ``act_as``."""


class ForwardingClient(Client):
    """The client of one caller. Its first shard is the node's own, at the control socket."""

    def __init__(self, settings: Settings, url: str, shard: int, caller: Caller) -> None:
        tls, key_file = settings.client, settings.http.admin_key_file
        own: dict[str, Any] = {"key": caller.secret or NO_KEY}
        if caller.is_acted:
            own = {
                "key": (key_file and find_key(key_file)) or NO_KEY,
                "certificate": tls.certificate or None,
                "private_key": tls.key or None,
            }
        super().__init__(url, ca=tls.ca or None, **own)
        self.nodes.shard, self.nodes.acts_as = shard, caller.secret if caller.is_acted else ""
        self.open_requests: Counter[int | None] = Counter()
        """By the shard that they wait for; ``None`` stands for several."""
        self.used_s = 0.0

    @property
    def router(self) -> RoutedCalls:
        """The routing of this client."""
        return self._shards

    @property
    def is_idle(self) -> bool:
        """Whether the client has no open request and no feed."""
        has_feeds = any(one.has_feeds for one in self._shards.clients.values())
        return not (self.open_requests.total() or has_feeds)

    @property
    def has_failed_over(self) -> bool:
        """Whether the client uses a node in another region, although the shard has one in this."""
        known, region = self._shards.map, self.region
        return known is not None and any(
            one.region != region and region in known.sites[number].nodes
            for number, one in self._shards.clients.items()
        )

    async def reach(self, space: SpaceName, timeout_ms: int) -> None:
        """Connect to the shard of a space, or raise ``Unreachable`` sooner than a call would."""
        try:
            async with asyncio.timeout(max(_LEAST_CONNECT_S, timeout_ms / 1_000)):
                await self._shards.owner(space)
        except TimeoutError:
            number = (await self._shards.current_map()).placement.owner(space)
            words = f"shard {number}: no node has answered within X-Timeout-Ms"
            raise Unreachable(words, hint="retry", shards=[number]) from None

    async def forward(self, verb: str, body: Any, on_part: OnPart | None) -> Any:
        """Return the answer to a verb, and pass its parts to ``on_part``."""
        match verb:
            case "commit":
                return await self._send(body[1], decode_write_options(body[0]), *body[2:])
            case "select":
                page = await self._select(decode_query(body))
                items = [(one.space, one.key, one.reading, one.score) for one in page]
                contexts = [one.reading.context for one in page]
                return (items, page.after), reduce(Context.merge, contexts, Context())
            case "count":
                return await self._count(decode_query(body)), encode_context(self.seen)
        declared = VERBS[verb]
        values = body if declared.whole else declared.unpack(body)
        if verb == "move_facts":
            return (await self.move_facts(values[0], dry_run=values[1])).as_value()
        if on_part is None:
            wait_ms = 0 if declared.timeout_at is None else values[declared.timeout_at]

            async def answer(shard: ShardClient) -> Any:
                return declared.form.decode(await shard.call(verb, body, wait_ms=wait_ms))

            return await self._shards.route(verb, values, answer)
        if verb == "subscribe":
            return await self._follow(on_part, *values)
        if verb == "export":
            return await send_export(self, values, on_part)
        items, end = await self._shards.route(verb, values, lambda one: one.parts(verb, body))
        await on_part([*map(_SENT_AS_ROWS[verb], items)] if verb in _SENT_AS_ROWS else items)
        return end

    async def _follow(self, on_part: OnPart, space: Any, limit: int, *terms: Any) -> None:
        after, prolonged, redacted, _, groups = terms
        async with await self.changes(
            space,
            after=after,
            limit_batches=limit,
            prolonged=prolonged,
            redacted=redacted,
            groups=groups,
        ) as feed:
            await on_part(SharedPart(feed.cursor, []))
            while True:
                part = await feed.next()
                if isinstance(part, Lagging):
                    await on_part(encode_part(part))
                else:
                    pieces = [FeedPiece([*part.changes])] if part.changes else []
                    await on_part(SharedPart(part.cursor, pieces))


async def send_export(client: Client, values: tuple[Any, ...], on_part: OnPart) -> int:
    """Pass the records of the verb ``export`` to ``on_part`` in parts; return their number."""
    space, about, history, words = values
    part: list[Any] = []
    count = size_bytes = 0
    records: AsyncIterator[Any] = client.export(space, about=about, history=history, words=words)
    async with aclosing(records):  # type: ignore[type-var]
        async for record in records:
            part.append(record)
            count, size_bytes = count + 1, size_bytes + weigh(record)
            if len(part) == _RECORDS_PER_PART or size_bytes >= PART_BYTES:
                await on_part(part)
                part, size_bytes = [], 0
    if part:
        await on_part(part)
    return count


class Forwarding:
    """The clients with which a node forwards requests."""

    def __init__(self, settings: Settings, url: str) -> None:
        """``url`` is that of the node's own control socket."""
        self._settings, self._url = settings, url
        # In the order of their last use.
        self._clients: dict[Caller, ForwardingClient] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._open_bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    def caller_of(self, credential: Credential | None, key: str, known: ShardMap) -> Caller:
        """Return the caller of a request; ``key`` is the secret that it has sent, if any."""
        if credential is None:
            return Caller()
        if credential.certificate:
            return Caller(credential.certificate, is_acted=True)
        if credential.rate is None:
            return Caller(key)
        settings, urls = self._settings, [one.addresses("") for one in known.sites.values()]
        has_own = bool(settings.http.admin_key_file or settings.client.certificate)
        return Caller(key, has_own or all(one.path for one in parse_addresses(urls)))

    @contextmanager
    def client_of(
        self, caller: Caller, own: int, to: int | None, size_bytes: int = 0
    ) -> Iterator[ForwardingClient]:
        """Count a request from the shard ``own`` to the shard ``to`` as open, and yield its client.

        Raises ``Overloaded``. A shard that is away takes no room from the requests to other shards.
        """
        client = self._clients.pop(caller, None) or self._new_client(caller, own)
        self._clients[caller] = client
        if client.open_requests[to] >= MOST_OPEN:
            raise _overloaded(f"{MOST_OPEN} requests of this caller wait for other shards")
        if self._open_bytes and self._open_bytes + size_bytes > MOST_OPEN_BYTES:
            raise _overloaded(f"requests of {self._open_bytes} bytes wait for other shards")
        client.open_requests[to] += 1
        self._open_bytes += size_bytes
        try:
            with as_service():
                yield client
        except NotCovered:
            # A shard may have been restored. Over HTTP, only ``X-Context`` carries what was seen.
            client.forget_seen()
            raise
        except Unauthenticated:
            # The node's admin key may have been replaced; the next client reads its file again.
            if caller.is_acted and self._clients.get(caller) is client:
                self._drop(caller)
            raise
        finally:
            client.open_requests[to] -= 1
            self._open_bytes -= size_bytes
            client.used_s = asyncio.get_running_loop().time()

    def _new_client(self, caller: Caller, own: int) -> ForwardingClient:
        if len(self._clients) >= MOST_CALLERS:
            idle = next((one for one, client in self._clients.items() if client.is_idle), None)
            if idle is None:
                raise _overloaded(f"requests of {MOST_CALLERS} API keys wait for other shards")
            self._drop(idle)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_IDLE_S, self._drop_idle)
        return ForwardingClient(self._settings, self._url, own, caller)

    def _drop_idle(self) -> None:
        loop = asyncio.get_running_loop()
        for caller, client in list(self._clients.items()):
            # A client does not move back by itself, but the next one begins in this region.
            is_spent = loop.time() - client.used_s >= _IDLE_S or client.has_failed_over
            if client.is_idle and is_spent:
                self._drop(caller)
        self._timer = loop.call_later(_IDLE_S, self._drop_idle) if self._clients else None

    def _drop(self, caller: Caller) -> None:
        closing = asyncio.create_task(self._clients.pop(caller).close())
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)

    async def close(self) -> None:
        """Close all clients; their open requests raise ``Closed``. Idempotent."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for caller in list(self._clients):
            self._drop(caller)
        await asyncio.gather(*self._closing)


def _overloaded(words: str) -> Overloaded:
    hint = "retry, or ask a node of the shard itself: `crdtmem shards proxy` does that"
    return Overloaded(words, hint=hint, retry_after_ms=_RETRY_MS)
