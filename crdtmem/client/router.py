"""Sends each call to the shard that owns its space, and follows a split.

The router has a client for each shard, which connects at its first use, to a node of the router's
own region if there is one. It fetches the map from the node that the user has named, and a newer
one from any node that refuses a call with ``WrongShard``. A call is repeated at the new owner until
the client's time-out, and a repeated write counts once, since the new shard knows the operation ids
of the shard that it came from.

An answer that several shards give together counts only if none of them was split meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress

from crdtmem.api.shards.answers import own_parts
from crdtmem.api.shards.tenants import concerned_shards
from crdtmem.client.address import Address, check_key, is_key, parse_addresses
from crdtmem.client.cluster_client import ShardClient
from crdtmem.client.failover import CallBackoff, Nodes
from crdtmem.common.event_loops import deadline_after
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.shard_map import ShardMap
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import Closed, Forbidden, Unauthenticated, Unreachable, WrongShard

type Work[T] = Callable[[ShardClient], Awaitable[T]]
Choice = Callable[[ShardMap], Iterable[int]]
"""Chooses the shards that a call needs."""


def all_shards(known: ShardMap) -> Iterable[int]:
    """Choose every shard, also those that are closed to this region."""
    return known.sites


class Router:
    """The shards of one client. ``first_nodes`` are the named nodes, of its *first shard*."""

    def __init__(self, first_nodes: Nodes, *, retry: bool) -> None:
        assert first_nodes.shard is not None
        self._first_nodes, self._retry = first_nodes, retry
        self.first_shard = first_nodes.shard
        self.clients = {self.first_shard: ShardClient(first_nodes, retry=retry)}
        self.map: ShardMap | None = None
        # The shards that did not answer: the file may have other addresses for them by now.
        self._silent: set[int] = set()

    async def close(self) -> None:
        """Close the connections to all shards."""
        await asyncio.gather(*[client.close() for client in self.clients.values()])

    @property
    def seen(self) -> Context:
        """What the clients of all shards have read and written."""
        seen = Context()
        for client in self.clients.values():
            seen = seen.merge(client.nodes.seen)
        return seen

    def saw(self, context: Context) -> None:
        """Add the context of an answer to what each shard's client has seen of that shard."""
        for number, client in self.clients.items():
            client.nodes.saw(own_parts({number: context}))

    # ------------------------------------------------------------------ the map

    async def current_map(self) -> ShardMap:
        """Return the newest map that is known. Raises the errors of a call."""
        if self.map is None:
            await self.refresh(self.first_shard)
        assert self.map is not None
        return self.map

    async def refresh(self, number: int, *, addresses: bool = False) -> bool:
        """Take a shard's map if that is newer, and return whether it was.

        With ``addresses`` one of the same version is taken too.
        """
        version = 0 if self.map is None else self.map.version
        known = max(0, version - addresses)
        value = await self.on(number, lambda client: client.call("shards", (known,)))
        if value is None:
            return False
        found = ShardMap.from_value(value)
        if self.map is None or found.version >= self.map.version:
            self.map = found
        return found.version > version

    def is_open(self, number: int) -> bool:
        """Return whether the clients of this region may use a shard."""
        assert self.map is not None
        return self.map.sites[number].is_open_to(self._first_nodes.region)

    def require_open(self, number: int) -> None:
        """Raise ``Forbidden`` for a shard that does not answer the clients of this region."""
        if not self.is_open(number):
            assert self.map is not None
            regions = ", ".join(self.map.sites[number].nodes)
            raise Forbidden(
                f"shard {number} is stored in {regions}, and is not open to "
                f"{self._first_nodes.region}",
                hint="connect to a node in its regions, or add this one to its open_to",
                shard=number,
            )

    def below(self, prefix: SpaceName, *, closed: bool = False) -> Choice:
        """Return the choice of the shards with spaces below a prefix, that the API key may see.

        Shards that are not open to this region are left out, unless ``closed`` asks for them. So
        are those that the caller does not need: see ``api.shards.tenants.concerning``.
        """

        def choose(known: ShardMap) -> list[int]:
            owners = known.placement.owners_below
            covered = {
                number for space in self._first_nodes.covered or [()] for number in owners(space)
            }
            needed, concerned = owners(prefix), concerned_shards(known.placement) or ()
            needed = [number for number in needed if number in concerned] or needed
            wanted = [number for number in needed if closed or self.is_open(number)]
            if not wanted:
                self.require_open(needed[0])
            # One shard is asked even if the key covers none: it refuses the key.
            return [number for number in wanted if number in covered] or wanted[:1]

        return choose

    # ------------------------------------------------------------------ calls

    def client(self, number: int) -> ShardClient:
        """Return the client of a shard; it may not be connected yet."""
        client = self.clients.get(number)
        if client is None:
            if self._first_nodes.closed:
                raise Closed("this client was closed", hint="connect again")
            first_nodes = self._first_nodes
            nodes = Nodes(
                self._addresses(number),
                timeout_ms=first_nodes.bound_ms,
                seen=self.seen,
                key=first_nodes.key,
                tls=first_nodes.tls,
                losses=first_nodes.losses,
            )
            nodes.shard, nodes.acts_as = number, first_nodes.acts_as
            client = self.clients[number] = ShardClient(nodes, retry=self._retry)
        if self.map is not None:
            client.note_map(self.map.version)
        return client

    def _addresses(self, number: int) -> Sequence[Address]:
        assert self.map is not None
        addresses = parse_addresses(self.map.sites[number].addresses(self._first_nodes.region))
        for key in filter(is_key, (self._first_nodes.key or "", self._first_nodes.acts_as)):
            check_key(key, addresses)
        return addresses

    async def on[T](self, number: int, work: Work[T]) -> T:
        """Make a call at one shard. ``Unreachable`` and ``Unauthenticated`` name the shard."""
        if number in self._silent:
            self._silent.discard(number)
            if self._first_nodes.current is not None:
                with suppress(Unreachable):  # The addresses that are known may still be right.
                    await self.refresh(self.first_shard, addresses=True)
                self.client(number).nodes.change_addresses(self._addresses(number))
        try:
            return await work(self.client(number))
        except Unreachable as error:
            if number != self.first_shard:
                self._silent.add(number)
            details = {**error.details, "shards": [number]}
            words = f"shard {number}: {error.message}"
            raise Unreachable(words, hint=error.hint, **details) from error
        except Unauthenticated as error:
            if number == self.first_shard:
                raise
            hint = "use an API key that is valid on every shard that the call concerns"
            raise Unauthenticated(f"shard {number}: {error.message}", hint=hint) from error

    async def at[T](self, space: SpaceName, work: Work[T], *, closed: bool = False) -> T:
        """Make a call at the shard that owns a space; with ``closed`` in any region."""
        pauses: CallBackoff | None = None
        while True:
            number = (self.map or await self.current_map()).placement.owner(space)
            if not closed:
                self.require_open(number)
            try:
                return await self.on(number, work)
            except WrongShard as error:
                pauses = pauses or self._backoff()
                await self.refresh(number)
                if (await self.current_map()).placement.owner(space) == number:
                    await self._pause(pauses, error)

    async def _pause(self, pauses: CallBackoff, refusal: WrongShard) -> None:
        """Wait before a call is repeated. At its deadline, an earlier attempt may have counted."""
        await pauses.after(Unreachable(refusal.message, hint="retry", **refusal.details))

    def _backoff(self) -> CallBackoff:
        return CallBackoff(deadline_after(self._first_nodes.timeout_ms))

    async def owner(self, space: SpaceName) -> ShardClient:
        """Return the connected client of the shard that owns a space."""

        async def connected(client: ShardClient) -> ShardClient:
            await client.connected()
            assert self.map is not None
            if client.nodes.map_version > self.map.version:
                raise WrongShard("the shard has a newer map")
            return client

        return await self.at(space, connected)

    async def each[T](self, choose: Choice, work: Work[T]) -> dict[int, T]:
        """Make a call at several shards at once, and return their answers by shard.

        Raises ``Unreachable``, which names all shards that are away, once the others have answered.
        """
        pauses = self._backoff()
        while True:
            known = await self.current_map()
            numbers = list(choose(known))
            calls = [self._checked(number, work) for number in numbers]
            answers = await asyncio.gather(*calls, return_exceptions=True)
            errors = [one for one in answers if isinstance(one, BaseException)]
            if self.map is not None and self.map.version > known.version:
                continue
            if not errors:
                return dict(zip(numbers, answers, strict=True))  # type: ignore[arg-type]
            if not all(isinstance(one, WrongShard) for one in errors):
                raise _one_error(errors)
            await self._pause(pauses, errors[0])  # type: ignore[arg-type]

    async def _checked[T](self, number: int, work: Work[T]) -> T:
        """Make a call at a shard, and then ask whether it was split."""
        try:
            answer = await self.on(number, work)
        except WrongShard:
            await self.refresh(number)
            raise
        await self.refresh(number)
        return answer


def _one_error(errors: list[BaseException]) -> BaseException:
    away = [one for one in errors if isinstance(one, Unreachable) and "shards" in one.details]
    if len(away) < len(errors) or len(away) == 1:
        return next((one for one in errors if one not in away), errors[0])
    shards = [number for one in away for number in one.details["shards"]]
    return Unreachable("; ".join(one.message for one in away), hint=away[0].hint, shards=shards)
