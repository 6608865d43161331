"""The calls that go through many entries of this replica, in the forms that a node needs.

A node restricts them to the spaces that an API key covers (``among``), and sends their results and
their progress in parts. The methods of ``Memory`` are the same calls without either.
"""

from __future__ import annotations

import asyncio
from collections.abc import (
    AsyncGenerator,
    Generator,
    Iterable,
)
from contextlib import closing, nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName, SpaceTest
from crdtmem.crdt.entries import unpack_dot
from crdtmem.crdt.fold_index import marks_in
from crdtmem.crdt.version_vector import AnyContext, Context
from crdtmem.memory.memory_parts import MemoryParts
from crdtmem.memory.one_shard import require_exportable, require_own, require_own_below
from crdtmem.replica.select.newest import SelectOrders
from crdtmem.replica.select.selection import (
    Page,
    Query,
    Scan,
    count_items,
    select_by_key,
)
from crdtmem.replica.transaction import (
    WriteOptions,
    check_space,
)

# Imported by the methods that need them, so that programs without facts start faster.
if TYPE_CHECKING:
    from crdtmem.api.facts.search_query import RecallPage, RecallQuery
    from crdtmem.api.moved_facts import MovedFacts
    from crdtmem.api.wire.queries import PlainPage
    from crdtmem.replica.select.meanings import ItemMeanings
    from crdtmem.replica.subjects.mentions import Mention, MentionQuery
    from crdtmem.runtime.move_facts import Report


def _load_meanings() -> ItemMeanings:
    """Load the built-in model, whichever recall uses: all replicas must rank alike. Blocks."""
    from crdtmem.recall.embedders import make_embedder
    from crdtmem.recall.embedders.static import StaticEmbedder
    from crdtmem.replica.select.meanings import ItemMeanings

    embedder = make_embedder("static")
    assert isinstance(embedder, StaticEmbedder)
    return ItemMeanings(embedder.row_of)


class LocalReads:
    """The searches, listings and exports of a memory, and its move of facts."""

    def __init__(self, memory: MemoryParts) -> None:
        self._memory, self._runtime, self._slicer = memory, memory.runtime, memory.slicer
        self._key_orders = SelectOrders()
        self._loading_model = asyncio.Lock()

    async def unfolded(self, given: AnyContext, timeout_ms: int = 10_000) -> Context:
        """Return ``of_this_shard``, after waiting for the folds of a node that is ahead."""
        if marks := marks_in(Context.of(given).vector):
            records = Context(dict(map(unpack_dot, marks.values())))
            await self._memory.wait_for(records, timeout_ms=timeout_ms)
        return self.of_this_shard(given)

    def of_this_shard(self, given: AnyContext) -> Context:
        """Return a context unfolded, and without the writes that only other shards have."""
        context, replica = Context.of(given), self._runtime.engine.replica
        if marks_in(context.vector):
            context = Context(replica.state.folds.unfold(context.vector, replica.state.vector))
        if replica.shard is None:
            return context
        return Context(replica.shard.lowered(context.vector, replica.state.vector))

    async def run_listing[T](self, work: Generator[None, None, T]) -> T:
        """Run work that reads keys in order; build new orders of keys in the background."""
        listed = await self._slicer.run(work)
        unbuilt = self._runtime.engine.replica.key_orders.unbuilt
        while unbuilt:
            self._runtime.spawn(self._slicer.run_when_free(unbuilt.popitem()[1].catch_up()))
        return listed

    async def select_among(self, query: Query, among: SpaceTest | None = None) -> Page:
        """Return a page of items, only of spaces for which ``among`` is true."""
        require_own_below(self._runtime.engine, query.prefix)
        meanings = await self._meanings() if isinstance(query.near, str) else None
        self._runtime.check_alive()
        scan = Scan(self._runtime.engine.replica, query, self._runtime.date_us(), among)
        if meanings is not None:
            self._orders()
            return await self._slicer.run(meanings.select(scan))
        if query.near is not None:
            return await self._slicer.run(self._orders().nearest.select(scan))
        if query.newest:
            return await self._slicer.run(self._orders().newest.select(scan))
        return await self.run_listing(select_by_key(scan))

    async def count_among(self, query: Query, among: SpaceTest | None = None) -> int:
        """Return the number of selected items, only of spaces for which ``among`` is true."""
        self._runtime.check_alive()
        require_own_below(self._runtime.engine, query.prefix)
        scan = Scan(self._runtime.engine.replica, query, self._runtime.date_us(), among)
        return await self._slicer.run(count_items(scan))

    async def _meanings(self) -> ItemMeanings:
        """Return the vectors of items' words. Raises ``UnknownName`` if the model is missing."""
        async with self._loading_model:
            if self._key_orders.meanings is None:
                thread = self._runtime.new_thread("crdtmem-model")
                try:
                    loading = asyncio.get_running_loop().run_in_executor(thread, _load_meanings)
                    self._key_orders.meanings = await loading
                finally:
                    thread.shutdown(wait=False)
            return self._key_orders.meanings

    def _orders(self) -> SelectOrders:
        """Return the orders of keys, which follow the published batches from the first use on."""
        if self._key_orders not in self._runtime.subscriptions:
            # New, or cleared because the engine was replaced.
            self._key_orders.forget()
            self._runtime.subscriptions.append(self._key_orders)
        return self._key_orders

    async def export_among(
        self,
        space: SpaceName | None,
        about: str = "",
        words: Iterable[str] = (),
        among: SpaceTest | None = None,
        *,
        history: bool = False,
    ) -> AsyncGenerator[Iterable[dict[str, Any] | None]]:
        """Yield the parts of ``export``, only of spaces for which ``among`` is true.

        Raises as ``runtime.export`` says. With ``history`` it also raises ``HistoryGap`` if another
        member has a more complete history, or a part of the history arrives meanwhile.
        """
        from crdtmem.runtime.export import Export

        self._runtime.check_alive()
        require_exportable(self._runtime.engine, space, about)
        async with self._memory.histories.exporting() if history else nullcontext():
            with closing(Export(self._runtime, self._slicer, space, among)) as export:
                async for part in export.parts(about, words, history=history):
                    yield export.checked(part)

    async def mentions_among(
        self,
        query: MentionQuery,
        space: SpaceName | None = None,
        among: SpaceTest | None = None,
        *,
        with_events: bool = True,
    ) -> list[Mention]:
        """Return the entries and events that match ``query``, as ``mentions`` does.

        ``space`` limits the search to one space and its groups, and ``among`` to the spaces for
        which it returns true. Raises ``NotCaughtUp`` while this replica still fetches older events,
        and ``HistoryGap`` if it cannot read the archive.
        """
        from crdtmem.api.covered_spaces import covering
        from crdtmem.runtime.subjects.requests import find_events, find_mentions

        self._runtime.check_alive()
        require_own(self._runtime.engine, space)
        among = covering(self._runtime.engine.replica, space, among)
        found = await find_mentions(self._runtime, self._slicer, query, None, among)
        if with_events:
            found += await find_events(self._runtime, self._slicer, query, None, among)
        return found

    async def recall(
        self, space: SpaceName, query: RecallQuery, *, timeout_ms: int = 10_000
    ) -> RecallPage:
        """Return the hits for a question. The caller must not change the values of their facts."""
        space = await self._space_to_search(space, query, timeout_ms)
        if query.as_of is not None:
            from crdtmem.api.facts.folding import with_room_to_fold
            from crdtmem.recall.search_past import recall_past

            query = replace(query, as_of=await self.unfolded(query.as_of, timeout_ms))
            search = partial(recall_past, self._memory, self._memory.recall_indexer, space)
            return await with_room_to_fold(search, query)
        return await self._memory.search_service.search(
            space, await self._without_held(space, query)
        )

    async def recall_plain(
        self, space: SpaceName, query: RecallQuery, *, timeout_ms: int = 10_000
    ) -> PlainPage:
        """Return the page of ``recall`` as plain values, in their form on the wire."""
        if query.as_of is not None:
            from crdtmem.api.wire.queries import encode_page

            return encode_page(await self.recall(space, query, timeout_ms=timeout_ms))
        space = await self._space_to_search(space, query, timeout_ms)
        return await self._memory.search_service.answer(
            space, await self._without_held(space, query)
        )

    async def _without_held(self, space: SpaceName, query: RecallQuery) -> RecallQuery:
        """Return a question that finds none of the memories which its user has had forgotten."""
        from crdtmem.api.facts.holds import hidden_by_holds

        if not query.scopes or "user" not in query.scopes:
            return query
        facts = Session(self._memory, WriteOptions()).space(space)._facts()
        holds = await hidden_by_holds(facts.of(user=query.scopes["user"]))
        if not (held := [memory.id for hold in holds for memory in hold.memories]):
            return query
        return replace(query, where={"AND": [query.where], "id": {"nin": held}})

    async def _space_to_search(
        self, space: SpaceName, query: RecallQuery, timeout_ms: int
    ) -> SpaceName:
        """Wait for the context that a question demands; return the stored name of its space."""
        if query.at_least is not None:
            await self._memory.wait_for(query.at_least, timeout_ms=timeout_ms)
        return self._runtime.engine.replica.names.space(space)

    async def move_reporting(
        self, space: SpaceName, report: Report, *, dry_run: bool
    ) -> MovedFacts:
        """Do what ``move_facts`` does, and await ``report`` with the progress."""
        from crdtmem.runtime.move_facts import MoveRun

        self._runtime.check_alive()
        main_space = self._runtime.engine.replica.names.space(
            check_space(space, self._memory.limits)
        )
        run = MoveRun(self._runtime, self._slicer, self._memory.admission, main_space)
        return await (run.count() if dry_run else run.run(self._memory, report))

    def stored_name(self, space: SpaceName | None) -> SpaceName | None:
        """Return a space's name in the Unicode form in use; ``None`` still means all spaces."""
        return None if space is None else self._runtime.engine.replica.names.space(space)
