"""Gives the Python API access to the node's memory on behalf of one HTTP request.

Facts, tasks, blobs and the rest of ``api`` work over any ``Backend``. Over the memory itself they
would bypass the node's permissions, limits and admission. ``RequestBackend`` therefore sends each
call to a verb, as a client does over a socket, but without the socket.

Invariants: a commit under the options of the request gets its ``Idempotency-Key`` as
``keyed_requests`` says; a refused attempt does not count as a commit.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from crdtmem.api.backend import ChangeFeed, InternalBackend
from crdtmem.api.conflicts import one_per_file, with_file_contents
from crdtmem.api.covered_spaces import with_held_groups
from crdtmem.api.facts.turn_step import Step, StepOutcome
from crdtmem.api.listing import system_spaces
from crdtmem.api.places import AnySpace, space_name
from crdtmem.api.select import Item, Selected
from crdtmem.api.session import Session
from crdtmem.api.wire.selections import encode_query
from crdtmem.api.wire.steps import decode_outcome, encode_step, fits_request
from crdtmem.api.wire.values import encode_context
from crdtmem.api.wire.verb_reads import VerbReads
from crdtmem.api.wire.verbs import KEYS_PER_GET, VERBS
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.limits import Limits
from crdtmem.crdt.placement import Placement
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.text.spelling import composed
from crdtmem.crdt.version_vector import AnyContext
from crdtmem.node.handlers.memory import conflict_position
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.replica.facts.index import HeldScope
from crdtmem.replica.paging import PART_BYTES, weigh
from crdtmem.replica.read_results import Conflict
from crdtmem.replica.select.selection import Query
from crdtmem.replica.subjects.mentions import Mention
from crdtmem.replica.transaction import Committed, Transaction, WriteOptions


class RequestBackend(VerbReads):
    """The ``Backend`` (``crdtmem.api.backend``) of one HTTP request."""

    traces = False

    def __init__(self, exchange: HttpExchange) -> None:
        self._exchange = exchange
        self._memory = exchange.face.node.memory

    @property
    def limits(self) -> Limits:
        """The limits that transactions are finalized against."""
        return self._memory.limits

    @property
    def replica_id(self) -> int:
        """The node's replica id."""
        return self._memory.replica_id

    @property
    def region(self) -> str:
        """The node's region."""
        return self._memory.region

    @property
    def _placement(self) -> Placement | None:
        return self._memory._placement

    def _lacks_groups(self, space: SpaceName) -> bool:
        return self._memory._lacks_groups(space)

    async def _one_shard(self) -> Mapping[str, Any]:
        return await self._memory._one_shard()

    async def _shard_clients(self, space: SpaceName | None) -> Sequence[InternalBackend]:
        exchange = self._exchange
        return await exchange.other_shards(space) or [RequestBackend(exchange.of_this_shard())]

    def now_us(self) -> int:
        """Return the node's date in microseconds."""
        return self._memory.now_us()

    def draw_number(self) -> int:
        """Return a number of 64 random bits."""
        return secrets.randbits(64)

    async def commit(self, transaction: Transaction, options: WriteOptions) -> Committed:
        """Commit a transaction."""
        transaction.operation_id = options.operation_id or transaction.operation_id
        return await self._exchange.commit(transaction, options)

    async def _send_step(
        self, space: SpaceName, step: Step, write: tuple[Transaction, WriteOptions] | None = None
    ) -> StepOutcome | None:
        # A write has to go through ``commit``, which gives it the request's operation id.
        if write is not None or not fits_request(step):
            return None
        outcome, *_ = await self._answer("turn", space, encode_step(step), None)
        return decode_outcome(outcome)

    async def _answer(self, verb: str, *values: Any) -> Any:
        return await self._exchange.ask(verb, VERBS[verb].pack(*values))

    async def _items(self, verb: str, *values: Any) -> tuple[list[Any], Any]:
        found: list[Any] = []

        async def take(part: list[Any]) -> None:
            found.extend(part)

        end = await self._exchange.ask(verb, VERBS[verb].pack(*values), take)
        # These two verbs send plain rows; callers expect the objects that ``Memory`` returns.
        if verb == "conflicts":
            found = [Conflict(tuple(labels), *rest) for labels, *rest in found]
        elif verb == "mentions":
            found = [Mention(tuple(labels), *rest) for labels, *rest in found]
        return found, end

    def _default_wait_ms(self) -> int:
        return self._exchange.timeout_ms()

    async def get_many(
        self,
        space: AnySpace,
        keys: Sequence[str],
        *,
        at_least: AnyContext | None = None,
        timeout_ms: int = 10_000,
    ) -> list[Any]:
        """Return the values of many registers, ``None`` for each that holds nothing."""
        name, when = space_name(space), (encode_context(at_least), timeout_ms)
        values: list[Any] = []
        for part in sliced(keys, KEYS_PER_GET):
            # The verb returns the stored values themselves, with tuples for lists.
            values += map(thaw, await self._exchange.ask("get", (name, tuple(part), *when)))
        return values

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
        """Open a change feed; it ends with the request."""
        terms = {"limit_batches": limit_batches, "prolonged": prolonged, "redacted": redacted}
        return await self._exchange.open_feed(space_name(space), after, groups=groups, **terms)

    async def spaces(self, *, system: bool = False) -> list[SpaceName]:
        """Return the sorted spaces that hold anything; with ``system`` also those of crdtmem."""
        names: list[SpaceName] = await self._exchange.ask("spaces", ())
        return sorted([*names, *await system_spaces(self)]) if system else names

    async def select(
        self, prefix: SpaceName, *, datatype: str, after: str | None, limit: int
    ) -> Selected:
        """Return a page of the items of one datatype, as ``Memory.select`` does."""
        query = Query(prefix, DATATYPES[datatype].code, after=after, limit=limit)
        (items, cursor), _ = await self._exchange.ask("select", encode_query(query))
        return Selected([Item(*item) for item in items], cursor)

    async def fact_scopes(self, space: SpaceName, most: int) -> list[HeldScope]:
        """Return the users, agents, sessions and runs that have facts; see ``FactIndex.scopes``."""
        return [HeldScope(*row) for row in await self._exchange.ask("fact_scopes", (space, most))]


async def page_of_conflicts(
    memory: VerbReads, space: SpaceName | None, after: Any, limit: int, *, groups: bool = True
) -> tuple[list[Conflict], Any]:
    """Return open conflicts of a space and its groups, or of all, and the next page's position.

    The page ends at ``limit``, or once it has the size of a part.
    """
    page: list[Conflict] = []
    size_bytes = 0
    # The rows of large files may all turn out to have merged.
    while not page:
        rows, after = await _page_of_rows(memory, space, after, limit, groups=groups)
        for row in one_per_file(rows):
            page += (shown := await with_file_contents(memory, [row]))
            size_bytes += sum([weigh(file.as_value()) for file in shown if file.file])
            if size_bytes > PART_BYTES and row is not rows[-1]:
                return page, (row.space, DATATYPES[row.datatype].code, row.key, row.field)
        if after is None:
            break
    return page, after


async def _page_of_rows(
    memory: VerbReads, space: SpaceName | None, after: Any, limit: int, *, groups: bool
) -> tuple[list[Conflict], Any]:
    if space is None or not groups:
        return await memory._items("conflicts", space, after, limit)
    begun = () if after is None else composed(conflict_position(after)[0])
    found: list[Conflict] = []
    size_bytes = 0
    for name in [one for one in await with_held_groups(memory, space) if composed(one) >= begun]:
        room = limit - len(found) if size_bytes < PART_BYTES else 0
        position = after if composed(name) == begun else None
        some, end = await memory._items("conflicts", name, position, room or 1)
        if some and not room:
            last = found[-1]
            return found, (last.space, DATATYPES[last.datatype].code, last.key, last.field)
        found += some
        if end is not None:
            return found, end
        size_bytes += sum([weigh(one.as_value()) for one in some])
    return found, None


async def session_of(exchange: HttpExchange) -> Session:
    """Return a session that may commit several times, once ``X-Context`` has been joined."""
    options = replace(exchange.write_options(), operation_id=None)
    await exchange.join_context()
    return Session(RequestBackend(exchange), options)
