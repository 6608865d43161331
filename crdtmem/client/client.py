"""``Client``: access to the memory of a node in another process, with the API of ``Memory``.

``Client`` is a ``Backend``, so handles, sessions and transactions are the same classes as for
``Memory``. It is a ``ClusterClient`` until a node says that it is of a shard; from then on its
calls go through ``RoutedCalls``. So a program goes on when its memory gets shards.

A call returns the node's answer or raises a ``CrdtmemError`` by its deadline. A client may be used
only from the event loop that connected it.
"""

# Methods without a docstring inherit that of the protocol.
# ruff: noqa: D102

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Any

from crdtmem.api.backend import ChangeFeed
from crdtmem.api.opening import Opening
from crdtmem.api.places import AnySpace, key_texts, space_name
from crdtmem.api.shards.one_store import ONLY_SHARD, OTHER_SHARDS
from crdtmem.api.wire.verbs import MOST_NAMES
from crdtmem.client.address import check_key, parse_addresses
from crdtmem.client.api_key import NO_KEY, chosen_key
from crdtmem.client.cluster_client import ClusterClient, ShardClient
from crdtmem.client.connection import AnswerParts, NodeConnection
from crdtmem.client.failover import Nodes
from crdtmem.client.standby import Standbys
from crdtmem.client.tls import client_tls
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.version_vector import AnyContext, Context
from crdtmem.errors import CrdtmemError, WrongShard
from crdtmem.replica.transaction import Committed, Transaction, WriteOptions

# Imported by the methods that need them, so that programs which only read and write start faster.
if TYPE_CHECKING:
    from crdtmem.api.facts.turn_step import Step, StepOutcome
    from crdtmem.api.moved_facts import MovedFacts, MoveProgress
    from crdtmem.api.select import Selected
    from crdtmem.client.change_feed import ClientFeed
    from crdtmem.client.routed_calls import RoutedCalls
    from crdtmem.crdt.placement import Placement
    from crdtmem.replica.changes import ChangeReader
    from crdtmem.replica.select.selection import Query


def connect(
    *node_urls: str | os.PathLike[str] | Iterable[str | os.PathLike[str]],
    timeout_ms: int | None = None,
    retry: bool = True,
    seen: AnyContext | None = None,
    key: str | None = None,
    certificate: str | os.PathLike[str] | None = None,
    private_key: str | os.PathLike[str] | None = None,
    ca: str | os.PathLike[str] | None = None,
) -> Opening[Client]:
    """Connect to a node, and return a ``Client``: await it, or enter it with ``async with``.

    ```python
    async with connect("unix:///run/crdtmem/node.sock", "https://eu.example:7480") as memory:
        await memory.space("notes").put("city", "Rome")
    ```

    - ``node_urls`` are ``unix:///path`` or the path of a control socket, or ``https://HOST:PORT``,
      ``http://HOST:PORT`` or ``HOST:PORT`` of a node's HTTP port. Several, or a list of them, must
      be nodes of one cluster: the client uses the first that answers, and fails over to another
      when it loses that one. Of a memory with shards, name the nodes of any one shard.
    - ``timeout_ms`` bounds every call, in addition to the time-out of the call itself. Without it,
      the node has 10 seconds, and the time in which bytes move on a slow link does not count.
    - ``retry=False`` makes a lost connection raise ``Unreachable`` at once. By default the client
      reconnects and repeats unanswered calls, and a repeated write counts once.
    - ``seen`` is ``client.seen`` of an earlier client. Nodes that lack it are not used.
    - ``key`` is an API key; the default is ``CRDTMEM_KEY``. It needs ``https://`` unless the node
      is on this machine.
    - ``certificate`` and ``private_key`` are the PEM files of a client certificate, which stands
      for an API key.
    - ``ca`` is a PEM file with the authorities to trust in place of those of the system. At a
      control socket, these three files count for the other shards.

    Raises ``ConfigError`` for a malformed URL or key and for an untrusted certificate,
    ``Unreachable`` if no node answers, ``NotCovered`` if none has received ``seen``,
    ``Unauthenticated`` for a key that is not valid, and ``ProtocolMismatch`` if the versions of
    node and client are too far apart.
    """
    make = partial(
        Client, *node_urls, timeout_ms=timeout_ms, retry=retry, seen=seen, key=key,
        certificate=certificate, private_key=private_key, ca=ca,
    )  # fmt: skip
    return Opening(_connected(make))


async def _connected(make: Callable[[], Client]) -> Client:
    client = make()
    try:
        await client.open()
    except BaseException:
        await client.close()
        raise
    return client


class Client(ClusterClient):
    """The memory of a node in another process, with the methods of ``MemoryProtocol``.

    ``connect`` and ``attach`` return one. Many tasks may use it at once, but only on the event loop
    that connected it; ``Shared`` serves several loops. It reads its own writes at every node, also
    after a failover. If the memory has shards, it sends each call to those that it concerns.

    ```python
    async with connect("unix:///run/crdtmem/node.sock") as memory:
        await memory.session(author="ada").space("notes").put("city", "Rome")
        token = str(memory.seen)  # for connect(…, seen=token) in another process
    ```
    """

    def __init__(
        self,
        *node_urls: str | os.PathLike[str] | Iterable[str | os.PathLike[str]],
        timeout_ms: int | None = None,
        retry: bool = True,
        seen: AnyContext | None = None,
        key: str | None = None,
        certificate: str | os.PathLike[str] | None = None,
        private_key: str | os.PathLike[str] | None = None,
        ca: str | os.PathLike[str] | None = None,
    ) -> None:
        before = Context() if seen is None else Context.of(seen)
        addresses = parse_addresses(node_urls)
        simulation = addresses[0].simulation
        if (key := chosen_key(key, is_simulated=simulation is not None)) is not None:
            check_key(key, addresses)
        tls = client_tls(addresses, certificate=certificate, private_key=private_key, ca=ca)
        nodes = Nodes(addresses, timeout_ms=timeout_ms, seen=before, key=key, tls=tls)
        super().__init__(nodes, retry=retry)
        self._routed: RoutedCalls | None = None
        self._known_places = {}
        self._standbys = Standbys[Client](self)
        if simulation is not None:
            simulation.watch(self)

    async def close(self) -> None:
        """Close the connections and all feeds; calls under way raise ``Closed``.

        Closing the client again does nothing.
        """
        if await self.nodes.close_elsewhere(self.close):
            return
        await super().close()
        if self._routed is not None:
            await self._routed.close()
        await self._standbys.close()

    # ------------------------------------------------------------------ the seen context

    @property
    def seen(self) -> Context:
        """The context of everything that this client and its sessions have read and written.

        The client uses no node that lacks it. Pass it as ``connect(…, seen=…)`` to continue in
        another process.
        """
        return self.nodes.seen if self._routed is None else self._routed.seen

    def forget_seen(self) -> None:
        """Allow the client to use nodes that lack what it has read and written.

        Call it if calls raise ``NotCovered`` because the only node with those writes is away, and
        you cannot wait for it. Reads may then show an older state than before.

        It is not needed once that node is evicted, or a lone store was set back. Then one call
        raises ``NotCovered`` with ``details["lost"]``, and the client gives up only those writes.
        """
        for nodes in self._all_nodes:
            nodes.forget_seen()
        self._standbys.forget_writes()

    @property
    def _all_nodes(self) -> list[Nodes]:
        clients = (self,) if self._routed is None else self._routed.clients.values()
        return [client.nodes for client in clients]

    def _unopened_copy(self) -> Client:
        """Return a client of the same nodes that has seen nothing; its first call connects it."""
        own = self.nodes
        urls = [address.url for address in own.addresses]
        copy = Client(urls, timeout_ms=own.bound_ms, retry=self.retry, key=own.key or NO_KEY)
        copy.options, copy.nodes.tls, copy.nodes.acts_as = self.options, own.tls, own.acts_as
        copy._standbys = self._standbys
        return copy

    async def _connected_at(self, space: SpaceName) -> ClusterClient:
        if self.nodes.shard is None:
            await self._connected()
        return (await self._shard_clients(space))[0]

    def _saw(self, flat: Any) -> Context:
        context = super()._saw(flat)
        if self._routed is not None:
            self._routed.saw(context)
        return context

    # ------------------------------------------------------------------ meeting shards

    @property
    def _shards(self) -> RoutedCalls:
        if self._routed is None:
            from crdtmem.client.routed_calls import RoutedCalls

            self._routed = RoutedCalls(self.nodes, retry=self.retry)
        return self._routed

    @property
    def _placement(self) -> Placement | None:
        known = None if self._routed is None else self._routed.map
        return None if known is None else known.placement

    async def _one_shard(self) -> Mapping[str, Any]:
        if self.nodes.shard is None and self.nodes.current is None:
            await self._held_spaces(())  # Only the greeting of a connection tells.
        greeting = {} if self.nodes.current is None else self.nodes.current.greeting
        return {one: greeting[one] for one in (ONLY_SHARD, OTHER_SHARDS) if one in greeting}

    async def _shard_clients(self, space: SpaceName | None) -> Sequence[ClusterClient]:
        if self.nodes.shard is None:
            return [self]
        return await self._shards.connected_clients(space)

    async def _find(self, deadline_s: float, refusal: CrdtmemError | None) -> NodeConnection:
        connection = await super()._find(deadline_s, refusal)
        if self.nodes.shard is not None:
            raise WrongShard("the memory has got shards since this call began")
        return connection

    async def _either[T](
        self, plain: Callable[[], Awaitable[T]], routed: Callable[[RoutedCalls], Awaitable[T]]
    ) -> T:
        """Make a call at the cluster, or through the shards if its node is of one."""
        if self.nodes.shard is None:
            try:
                return await plain()
            except WrongShard:
                if self.nodes.shard is None:
                    raise
        return await routed(self._shards)

    # ------------------------------------------------------------------ calls

    async def _send(
        self, transaction: Transaction, options: WriteOptions, parent: str = ""
    ) -> Committed:
        # Without ``_either``, since most calls are this one or the next.
        if self.nodes.shard is None:
            try:
                return await super()._send(transaction, options, parent)
            except WrongShard:
                if self.nodes.shard is None:
                    raise
        return await self._shards.send(transaction, options, parent)

    async def _send_step(
        self, space: SpaceName, step: Step, write: tuple[Transaction, WriteOptions] | None = None
    ) -> StepOutcome | None:
        def send(client: ClusterClient) -> Awaitable[StepOutcome | None]:
            return ClusterClient._send_step(client, space, step, write)

        return await self._either(lambda: send(self), lambda to: to.route("turn", (space,), send))

    async def _answer(self, verb: str, *values: Any) -> Any:
        if self.nodes.shard is None:
            try:
                return await super()._answer(verb, *values)
            except WrongShard:
                if self.nodes.shard is None:
                    raise
        return await self._shards.route(verb, values, lambda one: one.answer(verb, *values))

    async def _items(self, verb: str, *values: Any) -> tuple[list[Any], Any]:
        plain = super()._items
        return await self._either(
            lambda: plain(verb, *values),
            lambda to: to.route(verb, values, lambda one: one.items(verb, *values)),
        )

    async def call(self, verb: str, body: Any, *, wait_ms: int = 0, again: bool = True) -> Any:
        """Internal: send one request, and return the answer as plain values: see ``Calls.call``."""
        plain = super().call
        return await self._either(
            lambda: plain(verb, body, wait_ms=wait_ms, again=again),
            lambda to: to.call(verb, body, wait_ms=wait_ms, again=again),
        )

    async def events(
        self, verb: str, body: Any, *, idle_ms: int | None = None, apart: bool = False
    ) -> AnswerParts:
        """Internal: send a request whose answer comes in parts: see ``Calls.events``."""
        if self.nodes.shard is None:
            return await super().events(verb, body, idle_ms=idle_ms, apart=apart)
        client = await self._shards.client_for(verb, body)
        return await client.events(verb, body, idle_ms=idle_ms, apart=apart)

    async def get_many(
        self,
        space: AnySpace,
        keys: Sequence[str],
        *,
        at_least: AnyContext | None = None,
        timeout_ms: int = 10_000,
    ) -> list[Any]:
        name, wanted = space_name(space), key_texts(keys)

        def get(client: ClusterClient) -> Awaitable[list[Any]]:
            when: dict[str, Any] = {"at_least": at_least, "timeout_ms": timeout_ms}
            return ClusterClient.get_many(client, name, wanted, **when)

        return await self._either(
            lambda: get(self), lambda to: to.route("get", (name, wanted), get)
        )

    async def _select(self, query: Query) -> Selected:
        plain = super()._select
        return await self._either(lambda: plain(query), lambda to: to.select(query))

    async def _count(self, query: Query) -> int:
        plain = super()._count
        return await self._either(lambda: plain(query), lambda to: to.count(query))

    async def spaces(self, *, prefix: AnySpace = (), system: bool = False) -> list[SpaceName]:
        plain, name = super().spaces, space_name(prefix)
        return await self._either(
            lambda: plain(prefix=name, system=system), lambda to: to.spaces(name, system=system)
        )

    async def _first_spaces(self, prefix: SpaceName, limit: int) -> list[SpaceName]:
        most = limit if limit <= MOST_NAMES else None
        return await self._either(
            lambda: self._listed_spaces(prefix, most), lambda to: to.spaces(prefix, system=False)
        )

    async def changes(
        self,
        space: AnySpace | None = None,
        *,
        after: AnyContext | None = None,
        limit_batches: int = 10_000,
        prolonged: bool = False,
        redacted: bool = False,
        groups: bool = True,
    ) -> ChangeFeed:
        from crdtmem.client.change_feed import ClientFeed

        name, begin = space_name(space), None if after is None else Context.of(after)
        terms = name, limit_batches, prolonged, redacted

        def subscribe(
            client: ShardClient, cursor: Context | None, map_version: int, is_part: bool
        ) -> Awaitable[ClientFeed]:
            one = ClientFeed(
                client, *terms, groups=groups, is_part=is_part, map_version=map_version
            )
            return client.open_feed(one, cursor)

        async def routed(cursor: Context | None) -> ChangeReader:
            await self._connected()
            return await self._shards.changes(name, subscribe, cursor, groups=groups)

        # The first map has one shard, so a feed of the cluster is whole until a split.
        feed = ClientFeed(self, *terms, groups=groups, after_split=routed)
        opened: ChangeFeed = await self._either(
            lambda: self._open_feed(feed, begin), lambda _: routed(begin)
        )
        return opened

    async def move_facts(
        self, space: AnySpace, *, dry_run: bool = False, progress: MoveProgress | None = None
    ) -> MovedFacts:
        name = space_name(space)

        def move(client: ClusterClient) -> Awaitable[MovedFacts]:
            return ClusterClient.move_facts(client, name, dry_run=dry_run, progress=progress)

        return await self._either(
            lambda: move(self), lambda to: to.route("move_facts", (name, dry_run), move)
        )

    async def export(
        self,
        space: AnySpace | None = None,
        *,
        about: str = "",
        history: bool = False,
        words: Iterable[str] = (),
    ) -> AsyncIterator[dict[str, Any]]:
        await self._connected()
        if self.nodes.shard is None:
            records = super().export(space, about=about, history=history, words=words)
        else:
            records = self._shards.export(space_name(space), about, history=history, words=words)
        async with aclosing(records):  # type: ignore[type-var]
            async for record in records:
                yield record
