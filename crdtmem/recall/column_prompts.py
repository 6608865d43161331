"""Builds prompts from the columns of a memory's indexes: see ``candidates.LocalPrompts``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from crdtmem.api.facts.hits import note_on_backlog
from crdtmem.api.facts.prompt import Assembled
from crdtmem.api.facts.prompts.candidates import Candidates, Nearest
from crdtmem.api.facts.prompts.dialogue import Dialogue
from crdtmem.api.facts.search_query import RecallQuery
from crdtmem.api.facts.turn_step import PromptRequest
from crdtmem.crdt.batch import SpaceName
from crdtmem.errors import StoreCorrupt, StoreFailed, StoreVersion
from crdtmem.recall.fact_cache import ReadFacts
from crdtmem.recall.index_state import FollowedIndex
from crdtmem.recall.indexer import RecallIndexer
from crdtmem.recall.search import SearchService
from crdtmem.replica.facts.index import FactQuery
from crdtmem.replica.facts.views import FactViews
from crdtmem.replica.read_results import SpaceReader

if TYPE_CHECKING:
    from crdtmem.recall.likeness import NearFacts
    from crdtmem.recall.prompt_ranking import Ranked

Select = Callable[[Candidates], Assembled]


class ColumnPrompts:
    """The prompts of one memory. Belongs to its event loop."""

    def __init__(self, indexer: RecallIndexer, searches: SearchService) -> None:
        self._indexer = indexer
        self._searches = searches

    async def choose(
        self, space: SpaceName, wanted: PromptRequest, select: Select
    ) -> Assembled | None:
        """See ``LocalPrompts``."""
        return await self._on_index(partial(self._choose, wanted=wanted, select=select), space)

    async def nearest(
        self, space: SpaceName, scopes: Mapping[str, str], text: str, count: int, wanted: int
    ) -> Nearest | None:
        """See ``LocalPrompts``."""
        query = RecallQuery(text, scopes, count=count)
        return await self._on_index(partial(self._nearest, query=query, wanted=wanted), space)

    async def _on_index[T](self, read: Callable[[SpaceName], Awaitable[T]], space: SpaceName) -> T:
        self._indexer.runtime.check_alive()
        space = self._indexer.runtime.engine.replica.names.space(space)
        try:
            return await read(space)
        except StoreCorrupt, StoreFailed, StoreVersion:
            # The failed index was discarded; this call builds it again.
            return await read(space)

    async def _searched(self, space: SpaceName, query: FactQuery) -> SpaceName | None:
        """Return the space whose index has all facts of some scopes, with all their labels."""
        searched = await self._searches.searched_space(space, query)
        facts = self._indexer.runtime.engine.replica.facts
        if searched is None or not self._indexer.has_facts(searched):
            return searched
        # A label or a verdict of a fact may lie in the other of its two tables.
        is_divided = facts.users.of(space) and not facts.has_whole_facts(space, query)
        return None if is_divided else searched

    async def _nearest(self, space: SpaceName, query: RecallQuery, wanted: int) -> Nearest | None:
        indexer, searches = self._indexer, self._searches
        searched = await self._searched(space, FactQuery(query.scopes))
        if searched is None or not indexer.has_facts(searched):
            return None

        def plan(index: FollowedIndex) -> Callable[[], NearFacts]:
            from crdtmem.recall.likeness import ranked_for_extractor

            return partial(ranked_for_extractor, index.keeper, query, searches.now_us())

        near = (await indexer.search(searched, plan, whole=True, needs_turns=False)).found
        from crdtmem.recall.prompt_facts import nearest_facts, shared_facts

        def nearest(read: ReadFacts) -> Nearest:
            facts = nearest_facts(near.nearest, read.rulings, wanted)
            marked = shared_facts(near.marked, read.rulings)
            return Nearest(facts, near.is_full, near.is_by_meaning, marked)

        return searches.read_facts(space, query, nearest, keeps=True)

    async def _choose(
        self, space: SpaceName, wanted: PromptRequest, select: Select
    ) -> Assembled | None:
        indexer, replica = self._indexer, self._indexer.runtime.engine.replica
        query, began = FactQuery(wanted.scopes), replica.context
        if (searched := await self._searched(space, query)) is None:
            return None
        if not indexer.has_facts(searched):
            joined, _ = await indexer.nothing_found(searched)
            return select(Candidates(Dialogue(wanted.messages, ()), context=joined))
        plan = partial(self._ranking, wanted, replica.policy(space).half_life_days or 0)
        ranked, context, behind, degraded, _ = await indexer.search(searched, plan, whole=False)
        from crdtmem.recall.prompt_facts import with_facts

        # The user's message is stored meanwhile, and no answer is missing because of that.
        if behind and (context is None or not began <= context):
            degraded = degraded or note_on_backlog(behind)
        ranked.found.context, ranked.found.degraded = context, degraded
        return self._searches.read_facts(
            space, query, lambda read: select(with_facts(ranked, read.rulings)), keeps=True
        )

    def _ranking(
        self, wanted: PromptRequest, half_life_days: int, index: FollowedIndex
    ) -> Callable[[], Ranked]:
        # Imported late: the indexer has loaded most of it on its own thread.
        from crdtmem.recall.prompt_ranking import ranked_for

        return partial(ranked_for, index.keeper, wanted, half_life_days, self._searches.now_us())

    def existing(self, space: SpaceName, scopes: Mapping[str, str], ids: Iterable[str]) -> set[str]:
        """See ``LocalPrompts``."""
        replica = self._indexer.runtime.engine.replica
        space = replica.names.space(space)
        reader = SpaceReader(self._searches.now_us(), replica.policy(space))
        views = FactViews(replica.facts.users.finder(space, scopes), scopes, reader)
        return {*filter(views.has, ids)}
