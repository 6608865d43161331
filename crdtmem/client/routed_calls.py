"""Sends each call to the shards that its verb's declaration names, and merges what they answer.

``api.wire.verbs`` gives each verb a ``Routing`` to one shard, or a ``Merge`` of all. This module
has the code of each. A verb with a ``Merge`` is never answered by one shard in place of all: a
request whose answers cannot be merged in the form that it asks for is refused.
"""

from __future__ import annotations

import asyncio
import heapq
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from operator import attrgetter, methodcaller
from typing import TYPE_CHECKING, Any, Final

from crdtmem.api.backend import NO_ERASURES
from crdtmem.api.shards.answers import (
    LACKING,
    merged_erasures,
    merged_keys,
    merged_receipt,
)
from crdtmem.api.shards.tenants import concerned_shards, united
from crdtmem.api.wire.verbs import VERBS, Access, Merge
from crdtmem.client.cluster_client import ShardClient
from crdtmem.client.routed_feed import RoutedFeed, Subscribe
from crdtmem.client.router import Choice, Router, Work, all_shards
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.entries import SEQUENCE_BITS, parse_dot, shard_of_replica
from crdtmem.crdt.policy import HIDDEN_SPACES, SYSTEM_SPACE, policy_space
from crdtmem.crdt.shard_map import ShardMap
from crdtmem.crdt.subjects import new_erasure_id, subjects_of
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import (
    ConditionFailed,
    CrdtmemError,
    InvalidValue,
    NotCovered,
    UnknownName,
    Unreachable,
    WrongShard,
)
from crdtmem.replica.read_results import Reading
from crdtmem.replica.shard import require_one_tenant, written_spaces
from crdtmem.replica.transaction import Committed, Operation, Transaction, WriteOptions

if TYPE_CHECKING:
    from crdtmem.api.select import Selected
    from crdtmem.replica.select.selection import Query


_IN_PARTS: Final = frozenset({Merge.CONFLICTS, Merge.MENTIONS, Merge.WRITTEN_KEYS})
"""The merges of decoded items, which a plain ``call`` does not return."""


Items = tuple[list[Any], Any]
"""The items of an answer in parts, and the result at its end."""


def _concerned(known: ShardMap) -> Iterable[int]:
    return sorted(concerned_shards(known.placement) or known.sites)


def named_space(verb: str, body: Any) -> SpaceName | None:
    """Return the space with which the body of a verb begins, if it names a well-formed one."""
    declared = VERBS.get(verb)
    if declared is None or not declared.names_space:
        return None
    labels = body[0] if isinstance(body, tuple | list) and body else None
    is_name = isinstance(labels, tuple | list) and all(isinstance(one, str) for one in labels)
    return tuple(labels) if is_name and labels else None


def _merge_of_all(verb: str, space: SpaceName | None) -> Merge | None:
    """Return the merge of a request that concerns all shards; ``None`` if one shard answers it."""
    routing = VERBS[verb].routing if space is None and verb in VERBS else None
    return routing if isinstance(routing, Merge) else None


def _not_mergeable() -> WrongShard:
    """Return the refusal of a plain request; a method of ``Client`` then takes the routed way."""
    return WrongShard(
        "this request concerns all shards, and one of them would answer only a part",
        hint="call the client's method for it, such as select, export or changes",
    )


class RoutedCalls(Router):
    """The calls of a client whose memory has shards."""

    def _at_first_shard(self, work: Work[Any]) -> Awaitable[Any]:
        return self.on(self.first_shard, work)

    async def _answers[T](self, ask: Work[T]) -> Collection[T]:
        """Return the answers of all shards that are open to this region."""
        return (await self.each(self.below(()), ask)).values()

    def _every(self) -> Choice:
        """Choose all shards, and refuse if one is closed to this region: nothing may be missed."""
        covered = self.below((), closed=True)

        def choose(known: ShardMap) -> list[int]:
            numbers = list(covered(known))
            for number in numbers:
                self.require_open(number)
            return numbers

        return choose

    async def connected_clients(self, space: SpaceName | None) -> list[ShardClient]:
        """Return the client of a space's shard, or for ``None`` those of all shards."""
        if space is not None:
            return [await self.owner(space)]
        return [self.client(at) for at in await self.each(self._every(), ShardClient.connected)]

    async def client_for(self, verb: str, body: Any) -> ShardClient:
        """Return the client of the shard whose space a request names, else the first shard's.

        Raises ``WrongShard`` for a request that concerns all shards.
        """
        space = named_space(verb, body)
        if _merge_of_all(verb, space) is not None:
            raise _not_mergeable()
        is_own = space is None or space in HIDDEN_SPACES
        return self.client(self.first_shard) if is_own else await self.owner(space or ())

    # ------------------------------------------------------------------ writes

    async def send(self, transaction: Transaction, options: WriteOptions, parent: str) -> Committed:
        """Commit at the shard of a transaction's tenant; a policy goes to all that it concerns."""
        placement = (self.map or await self.current_map()).placement
        transaction.finalize(self._first_nodes.limits)
        require_one_tenant(placement, transaction)
        written = list(written_spaces(transaction.steps))

        def send(client: ShardClient) -> Awaitable[Committed]:
            return client.send(transaction, options, parent)

        if not written:
            committed: Committed = await self._at_first_shard(send)
            return committed
        space, is_policy = written[0]
        committed = await self.at(space, send, closed=is_policy)
        for step in transaction.steps:
            if step.space == SYSTEM_SPACE and isinstance(step, Operation):
                await self._spread_policy(step, transaction, options)
        return committed

    async def _spread_policy(self, step: Operation, of: Transaction, options: WriteOptions) -> None:
        """Give a policy to the other shards with spaces below its own, without its conditions."""
        space = policy_space(step.key) or ()

        def others(known: ShardMap) -> set[int]:
            below = known.sites if space in HIDDEN_SPACES else known.placement.owners_below(space)
            return set(below) - {known.placement.owner(space)}

        def send(client: ShardClient) -> Awaitable[Committed]:
            copy = Transaction(author=of.author, trust=of.trust, metadata=dict(of.metadata))
            copy.add(replace(step, options=None))
            return client.send(copy, options)

        try:
            await self.each(others, send)
        except (Unreachable, ConditionFailed, InvalidValue) as error:
            # A shard that is not upgraded yet refuses a schema.
            state = "back" if isinstance(error, Unreachable) else "upgraded"
            raise type(error)(
                f"the policy has reached only some shards: {error.message}",
                hint=f"set it again once all shards are {state}",
                **error.details,
            ) from error

    # ------------------------------------------------------------------ by the table of verbs

    async def route(self, verb: str, values: tuple[Any, ...], ask: Work[Any]) -> Any:
        """Return the decoded answer to a verb; ``ask`` returns that of one shard."""
        declared, space = VERBS[verb], named_space(verb, values)
        if space is not None and space not in HIDDEN_SPACES:
            return await self.at(space, ask)
        if space == SYSTEM_SPACE and declared.access is Access.PLACE and type(values[2]) is str:
            # A policy is read at the shard of the space that it governs.
            governed = policy_space(values[2])
            return await (
                self.at(governed, ask, closed=True) if governed else self._at_first_shard(ask)
            )
        merge = _merge_of_all(verb, None) or (declared.own_spaces if space else None)
        return await (
            self._at_first_shard(ask) if merge is None else self._merger(merge)(ask, *values)
        )

    async def call(self, verb: str, body: Any, **more: Any) -> Any:
        """Return the plain answer to a request: see ``Calls.call``."""
        space = named_space(verb, body)

        def ask(client: ShardClient) -> Awaitable[Any]:
            return client.call(verb, body, **more)

        merge = _merge_of_all(verb, space)
        if merge is None:
            is_own = space is None or space in HIDDEN_SPACES
            return await (self._at_first_shard(ask) if is_own else self.at(space or (), ask))
        if merge in _IN_PARTS:
            raise _not_mergeable()
        declared = VERBS[verb]
        values = body if declared.whole else declared.unpack(tuple(body))
        answer = await self._merger(merge)(ask, *values)
        return answer if declared.form.encode is None else declared.form.encode(answer)

    def _merger(self, merge: Merge) -> Callable[..., Awaitable[Any]]:
        """Return the method of a merge. It takes ``ask``, and then the parts of the body.

        The type checker reports a ``Merge`` that has no case here.
        """
        match merge:
            case Merge.SPACES:
                return self._spaces
            case Merge.CONFLICTS:
                return self._conflicts
            case Merge.MENTIONS:
                return self._mentions
            case Merge.WRITTEN_KEYS:
                return self._written_keys
            case Merge.QUEUES:
                return self._queues
            case Merge.CONTEXT:
                return self._context
            case Merge.MOMENT:
                return self._moment
            case Merge.WAIT:
                return self._wait
            case Merge.ERASE:
                return self._erase
            case Merge.RECEIPT:
                return self._receipt
            case Merge.ERASURES:
                return self._erasures
            case Merge.DIGEST:
                return self._digest
            case Merge.API_KEYS:
                return self._api_keys
            case Merge.CREATE_API_KEY:
                return self._create_api_key
            case Merge.REVOKE_API_KEY:
                return self._revoke_api_key
            case Merge.AUDIT:
                return self._audit
            case Merge.LATEST:
                return self._latest
            case Merge.FIRST_VALUES:
                return self._first_values
            case Merge.KEYS:
                return self._keys
            case Merge.SELECTION | Merge.COUNT | Merge.FEED | Merge.EXPORT:
                # ``select``, ``count``, ``changes`` and ``export`` merge these, by their arguments.
                raise _not_mergeable()

    # ------------------------------------------------------------------ crdtmem's own spaces

    async def _latest(self, ask: Work[Reading], *_: Any) -> Reading:
        return max(
            await self._answers(ask),
            key=lambda one: max([stamp.order for _, _, stamp in one.entries], default=0),
        )

    async def _first_values(self, ask: Work[list[Any]], *_: Any) -> list[Any]:
        columns = zip(*await self._answers(ask), strict=True)
        return [next((one for one in column if one is not None), None) for column in columns]

    async def _keys(self, ask: Work[Items], *values: Any) -> Items:
        _, _, _, limit, _, reverse = values
        keys = {key for listed, _ in await self._answers(ask) for key in listed}
        return sorted(keys, reverse=reverse)[:limit], None

    # ------------------------------------------------------------------ listings

    async def spaces(self, prefix: SpaceName, *, system: bool) -> list[SpaceName]:
        """Return the sorted spaces of all shards."""
        listed = await self.each(
            self.below(prefix), lambda client: client.spaces(prefix=prefix, system=system)
        )
        return sorted({name for names in listed.values() for name in names})

    async def select(self, query: Query) -> Selected:
        """Return a page of the items of all shards."""
        from crdtmem.client.routed_select import select

        return await select(self, query)

    async def count(self, query: Query) -> int:
        """Return the number of items on all shards."""
        counts = await self.each(self.below(query.prefix), lambda client: client.counted(query))
        return sum(counts.values())

    async def changes(
        self, space: SpaceName | None, subscribe: Subscribe, after: Context | None, *, groups: bool
    ) -> RoutedFeed:
        """Open a feed of a space, with its ``groups`` or without, or of all."""
        feed = RoutedFeed(self, space, subscribe, groups=groups)
        try:
            await feed.open(after)
        except BaseException:
            await feed.close()
            raise
        return feed

    async def _conflicts(self, ask: Work[Items], _: Any, __: Any, limit: int | None) -> Items:
        """Merge conflicts. A page ends at the latest with the first shard's page that has more."""
        pages = await self._answers(ask)
        merged = [*heapq.merge(*[items for items, _ in pages], key=attrgetter("space"))]
        if limit is None:
            return merged, None
        ends = {id(items[-1]) for items, position in pages if position is not None}
        count = min([limit, *[at for at, one in enumerate(merged, 1) if id(one) in ends]])
        if count >= len(merged) and not ends:
            return merged, None
        last = merged[count - 1]
        return merged[:count], (last.space, DATATYPES[last.datatype].code, last.key, last.field)

    async def _queues(self, ask: Work[Any], *_: Any) -> tuple[list[Any], int]:
        answers = await self._answers(ask)
        return [row for rows, _ in answers for row in rows], sum(count for _, count in answers)

    async def _mentions(self, ask: Work[Items], *_: Any) -> Items:
        lists = [items for items, _ in (await self.each(self._every(), ask)).values()]
        return [*heapq.merge(*lists, key=lambda one: (one.datatype == "stream", one.space))], None

    async def _written_keys(self, ask: Work[Items], *_: Any) -> Items:
        return [key for keys, _ in await self._answers(ask) for key in keys], None

    async def _spaces(self, ask: Work[Any], *body: Any) -> list[Any]:
        if len(body) == 1:
            return await self._held([*map(tuple, body[0])])
        listed = await self.each(self.below(tuple(body[0]) if len(body) == 3 else ()), ask)
        names = sorted({name for names in listed.values() for name in names})
        return names[: body[1]] if len(body) == 2 else names

    async def _held(self, names: list[SpaceName]) -> list[Any]:
        """Return those of some spaces that exist. Only a space's own shard sees its name."""
        owned: dict[int, list[SpaceName]] = {}

        def owners(known: ShardMap) -> list[int]:
            owned.clear()
            for name in names:
                self.require_open(number := known.placement.owner(name))
                owned.setdefault(number, []).append(name)
            return [*owned]

        def ask(client: ShardClient) -> Awaitable[Any]:
            own = next(some for number, some in owned.items() if self.client(number) is client)
            return client.call("spaces", (own,))

        return [*chain(*(await self.each(owners, ask)).values())]

    async def export(
        self, space: SpaceName | None, about: str, *, history: bool, words: Iterable[str]
    ) -> AsyncIterator[dict[str, Any]]:
        """Yield the records of one shard after the other.

        Raises ``ConditionFailed`` if a split may have taken records away meanwhile.
        """
        if space is None:
            await self.each(self._every(), ShardClient.connected)
        else:
            await self.at(space, lambda client: client.usage(space))
        known, words = await self.current_map(), subjects_of(words)
        numbers = self._every()(known) if space is None else [known.placement.owner(space)]
        for number in numbers:
            records = self.client(number).export(space, about=about, history=history, words=words)
            try:
                while record := await self.on(number, lambda _, it=records: anext(it, None)):  # type: ignore[misc]
                    yield record
            finally:
                await records.aclose()  # type: ignore[attr-defined]
            await self.refresh(number)
            moves = known.placement.changes_to((await self.current_map()).placement)
            if any(source == number for source, _ in moves):
                words = f"shard {number} was split during the export, which may lack records"
                raise ConditionFailed(words, hint="export again")

    # ------------------------------------------------------------------ contexts

    async def _context(self, *_: Any) -> Context:
        return united(await self.each(self.below(()), ShardClient.joined))

    async def _wait(self, _: Work[Any], wanted: Any, timeout_ms: int) -> Context:
        context = Context.of(wanted)
        named = set(map(shard_of_replica, context.vector))
        if not named <= (await self.current_map()).sites.keys():
            await self._context()  # It fetches the newest map.
        known = await self.current_map()
        if unknown := named - known.sites.keys():
            words = f"the context is of a shard {min(unknown)}, which this memory does not have"
            raise NotCovered(words, hint="is it the context of another memory?")
        waits = [
            self.on(number, lambda client: client.wait_for(context, timeout_ms=timeout_ms))
            for number in named.intersection(self.below(())(known))
        ]
        for joined in await asyncio.gather(*waits):
            context = context.merge(joined)
        return context

    async def _moment(
        self, _: Work[Any], at_us: int | None, region: str | None, dot: Any
    ) -> Context:
        async def moment(client: ShardClient) -> Context:
            assert self.map is not None
            runs_there = region in self.map.sites[client.nodes.shard or 0].nodes
            is_unknown = not any(region in site.nodes for site in self.map.sites.values())
            named = region if runs_there or is_unknown else None
            found: Context = await client.answer("moment", at_us, named, dot)
            return found

        if dot is None:
            return united(await self.each(self.below(()), moment))
        number = shard_of_replica((parse_dot(dot) or 1 << SEQUENCE_BITS) >> SEQUENCE_BITS)
        concerned = concerned_shards((await self.current_map()).placement)
        if concerned and number not in concerned:
            number = min(concerned)  # It has inherited the write, if that concerns the caller.
        if number not in (await self.current_map()).sites:
            await self._context()
        known = number in (await self.current_map()).sites
        return await self.on(number if known else self.first_shard, moment)

    # ------------------------------------------------------------------ erasures

    async def _digest(self, *_: Any) -> int:
        return NO_ERASURES | sum(await self._answers(ShardClient.erasures_digest)) % NO_ERASURES

    async def _erasures(self, *_: Any) -> list[dict[str, Any]]:
        return merged_erasures(await self.each(_concerned, ShardClient.erasures))

    async def _receipt(self, ask: Work[Any], *_: Any) -> dict[str, Any]:
        return merged_receipt([*map(thaw, await self._where_known(ask))])

    async def _where_known(self, ask: Work[Any]) -> list[Any]:
        """Return the answers of all shards that know a name; raise ``UnknownName`` if none does."""
        unknown: list[UnknownName] = []

        async def answer(client: ShardClient) -> Any:
            try:
                return await ask(client)
            except UnknownName as error:
                unknown.append(error)
                return None

        if answers := list(filter(None, (await self.each(all_shards, answer)).values())):
            return answers
        raise unknown[0]

    async def _erase(self, _: Work[Any], subject: str, *values: Any) -> str:
        """Erase at every shard that answers, and finish earlier erasures of the same person."""
        from crdtmem.client.routed_erasure import RoutedErasure

        reason, by, places, derived, replaced = values[:5]
        identity = values[5] or new_erasure_id(
            self._first_nodes.clock.now_us(), secrets.randbits(32)
        )
        keeps = any(values[8:])
        erasure = RoutedErasure(self, subject, places, keep_doubtful=keeps)
        await erasure.check()
        await erasure.run(identity, reason, by, derived, replaced)
        for earlier in await self._erasures():
            receipt = methodcaller("receipt", earlier["id"], subject=subject)
            with suppress(UnknownName):  # It is that of another person.
                if LACKING in earlier and await self._where_known(receipt):
                    said = earlier["reason"], earlier["requested_by"]
                    again = RoutedErasure(self, subject, (), keep_doubtful=keeps)
                    await again.run(earlier["id"], *said, False, ())
        return identity

    # ------------------------------------------------------------------ API keys and the audit log

    async def _api_keys(self, ask: Work[Any], *_: Any) -> list[dict[str, Any]]:
        return merged_keys((await self.each(all_shards, ask)).values())

    async def _audit(self, ask: Work[Any], limit: int, *_: Any) -> list[dict[str, Any]]:
        listed = await self.each(self.below(()), ask)
        rows = [{**row, "shard": number} for number, some in listed.items() for row in some]
        return sorted(rows, key=lambda row: -row["time_us"])[:limit]

    async def _create_api_key(self, ask: Work[Any], wanted: Any, *_: Any) -> dict[str, Any]:
        """Create a key at all shards, but those in regions that may not store its spaces' names."""
        given = wanted.get("spaces") if isinstance(wanted, dict) else None
        try:
            spaces = [tuple(map(str, space)) for space in given or [()]]
        except TypeError as error:
            raise InvalidValue("a key's spaces must be a list of space names") from error

        def holders(known: ShardMap) -> list[int]:
            return known.holders(spaces)

        made: dict[str, Any] = await self.on(holders(await self.current_map())[0], ask)
        try:
            await self.each(holders, lambda one: one.call("create_api_key", (wanted, made["key"])))
        except CrdtmemError as error:
            error.hint = f"{error.hint}; revoke the key {made['id']}, which only some shards have"
            raise
        return made

    async def _revoke_api_key(self, ask: Work[Any], *_: Any) -> dict[str, Any]:
        try:
            revoked = await self._where_known(ask)
        except Unreachable as error:
            raise Unreachable(
                f"the key is still valid where the revocation did not arrive: {error.message}",
                hint="revoke it again once all shards are back",
                **error.details,
            ) from error
        return {**revoked[0], "descendants": merged_keys(one["descendants"] for one in revoked)}
