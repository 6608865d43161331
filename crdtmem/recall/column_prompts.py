"""Builds prompts from the columns of a memory's indexes: see ``candidates.LocalPrompts``."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from crdtmem.api.facts.hits import note_on_backlog
from crdtmem.api.facts.prompt import Assembled
from crdtmem.api.facts.prompts.candidates import Candidates
from crdtmem.api.facts.prompts.dialogue import Dialogue
from crdtmem.api.facts.turn_step import PromptRequest
from crdtmem.crdt.batch import SpaceName
from crdtmem.errors import StoreCorrupt, StoreFailed, StoreVersion
from crdtmem.recall.index_state import FollowedIndex
from crdtmem.recall.indexer import RecallIndexer
from crdtmem.recall.search import SearchService
from crdtmem.replica.facts.index import FactQuery
from crdtmem.replica.facts.views import FactViews
from crdtmem.replica.read_results import SpaceReader

if TYPE_CHECKING:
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
        self._indexer.runtime.check_alive()
        space = self._indexer.runtime.engine.replica.names.space(space)
        try:
            return await self._choose(space, wanted, select)
        except (StoreCorrupt, StoreFailed, StoreVersion):
            # The failed index was discarded; this call builds it again.
            return await self._choose(space, wanted, select)

    async def _choose(
        self, space: SpaceName, wanted: PromptRequest, select: Select
    ) -> Assembled | None:
        indexer, replica = self._indexer, self._indexer.runtime.engine.replica
        query, began = FactQuery(wanted.scopes), replica.context
        if (searched := await self._searches.searched_space(space, query)) is None:
            return None
        if not indexer.has_facts(searched):
            joined, _ = await indexer.nothing_found(searched)
            return select(Candidates(Dialogue(wanted.messages, ()), context=joined))
        # An older member may have written a label or a verdict into the other of two tables.
        if replica.facts.users.of(space) and not replica.facts.has_whole_facts(space, query):
            return None
        plan = partial(self._ranking, wanted, replica.policy(space).half_life_days or 0)
        ranked, context, behind, degraded, _ = await indexer.search(searched, plan, whole=False)
        from crdtmem.recall.prompt_facts import with_facts

        # The user's message is stored meanwhile, and no answer is missing because of that.
        if behind and (context is None or not began <= context):
            degraded = degraded or note_on_backlog(behind)
        ranked.found.context, ranked.found.degraded = context, degraded
        with self._searches.reading(space, query, keeps=True) as read:
            return select(with_facts(ranked, read.rulings))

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
        return {*filter(views.of, ids)}
