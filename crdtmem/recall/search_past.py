"""Answers recall questions about a past moment, with an index that is built for one question.

The index of a space follows the present. For a past moment, the facts are read as they were then
and put into a temporary index in memory, with the same documents, model and scores as for the
present. If a claim still exists, the vector that was written with it is used.

A question to all users' spaces of a main space reads one space at a time (see ``search_spaces``).
Facts that have changed since the moment are read from the history, and the others from memory.

Invariant: equal moments, questions and vectors give equal answers, whenever they are asked.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Final

from crdtmem.api.backend import InternalBackend
from crdtmem.api.facts import Fact, FactsRead, Instructions
from crdtmem.api.facts.search_query import RecallHit, RecallPage, RecallQuery
from crdtmem.crdt.batch import Batch, SpaceName
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.entries import Siblings, is_moved, parse_dot
from crdtmem.crdt.facts.user_spaces import main_space_of, user_space
from crdtmem.crdt.facts.verdicts import has_effects
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import LimitExceeded
from crdtmem.recall.fact_documents import document, documents
from crdtmem.recall.index_state import CallbackSubscription
from crdtmem.recall.indexer import RecallIndexer
from crdtmem.recall.labels import PINNED
from crdtmem.recall.search_spaces import shortlisted
from crdtmem.replica.facts.index import FactQuery, look_up
from crdtmem.replica.followed_filters import is_lasting
from crdtmem.replica.paging import in_parts
from crdtmem.replica.read_results import SpaceReader

if TYPE_CHECKING:
    from crdtmem.recall.documents import SearchDocument
    from crdtmem.recall.index_keeper import IndexKeeper
    from crdtmem.recall.judged_hits import JudgedHits
    from crdtmem.recall.shortlist import Shortlist
    from crdtmem.recall.space_index import Hit

_SLICE: Final = 500
_MOST_LATE: Final = 100_000
"""The most facts that may change while a question reads the users' spaces."""


async def recall_past(
    memory: InternalBackend, recalling: RecallIndexer, space: SpaceName, query: RecallQuery
) -> RecallPage:
    """Answer a question from the facts at ``query.as_of``.

    Takes some milliseconds per hundred facts. Raises the errors of ``Facts.as_of``.
    """
    assert query.as_of is not None
    has_users = recalling.runtime.engine.replica.facts.users.of(space)
    if has_users and query.scopes is None:
        return await _recall_past_of_users(memory, recalling, space, query, query.as_of)
    facts = _PastReader(
        memory, space, Instructions(None), query.scopes or {}, everybody=query.scopes is None
    )
    past = await facts.as_of(query.as_of, where=query.where)
    keeper = await recalling.temporary()
    new = [each for fact in past for each in _documents_of(recalling, space, fact)]
    found = await recalling.on_thread(_search_once, keeper, new, query)
    hits, filtered, _ = await facts.hits_at(found, query)
    return RecallPage(hits, query.as_of, 0, keeper.model, keeper.degraded, filtered)


def _documents_of(recalling: RecallIndexer, space: SpaceName, fact: Fact) -> list[SearchDocument]:
    return [
        document(fact.id, dot, claim.as_value(), claim.author, claim.recorded_at_us, claim.trust,
                 claim.confidence, recalling.written_vector(space, claim.user, fact.id, dot),
                 labels=PINNED * ("pinned" in fact.tags))
        for claim in fact.claims or (fact,)
        if (dot := parse_dot(claim.dot)) is not None
    ]  # fmt: skip


def _best_of_each_fact(found: Iterable[Hit]) -> list[Hit]:
    best: dict[str, Hit] = {}
    for hit in found:
        best.setdefault(hit.key, hit)
    return [*best.values()]


def _search_once(keeper: IndexKeeper, new: list[SearchDocument], query: RecallQuery) -> list[Hit]:
    from crdtmem.recall.index_keeper import Search
    from crdtmem.recall.scoring import chosen
    from crdtmem.recall.space_index import MOST_HITS

    latest = max((each.recorded_us for each in new), default=0)
    try:
        keeper.apply((), new)
        search = Search(query.question, min(2 * query.count, MOST_HITS), query.least, chosen(query))
        return keeper.search(search, None, latest)
    finally:
        keeper.close()


async def _recall_past_of_users(
    memory: InternalBackend,
    recalling: RecallIndexer,
    main_space: SpaceName,
    query: RecallQuery,
    moment: Context,
) -> RecallPage:
    """Answer from a main space and all its users' spaces; begins again if the state is replaced."""
    model = await recalling.model_name()
    from crdtmem.recall.scoring import chosen
    from crdtmem.recall.space_index import MOST_HITS

    count, weights = min(2 * query.count, MOST_HITS), chosen(query)
    while True:
        past = _PastSpaces(memory, recalling, main_space, query, moment)
        listener, subscriptions = CallbackSubscription(past.note), recalling.runtime.subscriptions
        subscriptions.append(listener)
        try:
            await past.read_changed()
            best, degraded = await shortlisted(recalling, main_space, past, query, count, weights)
        finally:
            if listener in subscriptions:
                subscriptions.remove(listener)
        if past.missed_no_change:
            break
    found = await recalling.on_thread(partial(best.hits, least=query.least))
    hits, filtered, _ = await past.facts.hits_at(found, query)
    return RecallPage(hits, moment, 0, model, degraded, filtered)


class _PastReader(FactsRead):
    """Reads the facts of a main space, and also tells which have changed."""

    async def changed_ids(self, moment: Context) -> dict[str, None]:
        """Return the ids of the facts that were written after a moment."""
        return await self._changed_since(moment)

    async def hits_at(self, found: Iterable[Hit], query: RecallQuery) -> JudgedHits:
        """Return the best hits with their facts and verdicts as they were at ``query.as_of``."""
        from crdtmem.recall.judged_hits import with_verdicts

        stored, hits = self._stored(as_of=query.as_of), list[RecallHit]()
        for hit in _best_of_each_fact(found):
            fact = await stored.ruled(methodcaller("fact", hit.key))
            is_wanted = len(hits) < query.count or hit.is_trusted_answer
            if fact is not None and (is_wanted or has_effects(fact)):
                hints = hit.instead_of, hit.is_trusted_answer
                hits.append(RecallHit(hit.key, hit.dot, hit.score, hit.parts, fact, *hints))
        return await stored.ruled(partial(with_verdicts, hits, query))


class _PastSpaces:
    """The facts that a question admits, as they were at a moment: see ``search_spaces.Spaces``."""

    def __init__(
        self,
        memory: InternalBackend,
        recalling: RecallIndexer,
        main_space: SpaceName,
        query: RecallQuery,
        moment: Context,
    ) -> None:
        self.facts = _PastReader(memory, main_space, Instructions(None), {}, everybody=True)
        self._main_space = main_space
        self._recalling = recalling
        self._engine = recalling.runtime.engine
        self._query = FactQuery(query.scopes, query.where)
        self._wanted = self._query.compiled()
        self._moment = moment
        # The ids that had changed when the question came, and their documents by space.
        self._changed: dict[str, None] = {}
        self._of_changed: dict[SpaceName, list[SearchDocument]] = {}
        # The ids that have changed since the question came, by space; and their number.
        self._late: dict[SpaceName, dict[str, None]] = {}
        self._late_count = 0
        self._has_joined_state = False
        self.now_us = 0
        """When the latest of the counted documents was recorded."""

    @property
    def missed_no_change(self) -> bool:
        """Whether ``note`` has heard of every fact that changed since the question came."""
        return not self._has_joined_state and self._engine is self._recalling.runtime.engine

    def note(self, batches: Iterable[Batch]) -> None:
        """Note which facts were published; without batches, a whole state was joined."""
        segments = [segment for batch in batches for segment in batch.segments]
        self._has_joined_state |= not batches
        for segment in segments:
            is_ours = segment.datatype == FACT and main_space_of(segment.space) == self._main_space
            if is_ours and not is_moved(segment.stamp.metadata) and self._late_count <= _MOST_LATE:
                late = self._late.setdefault(segment.space, {})
                before = len(late)
                late.update(dict.fromkeys(segment.written_keys))
                self._late_count += len(late) - before

    async def read_changed(self) -> None:
        """Read the facts that have changed since the moment. Raises as ``Facts.as_of`` does."""
        main_space = self._main_space
        self._changed = await self.facts.changed_ids(self._moment)
        for key in self._changed:
            for found in await self._from_history(key):
                # Beside the user's other facts, which may be its neighbours in a thread.
                user = dict(found.owners).get("user")
                own = user_space(main_space, user) if user else main_space
                space = own if self._recalling.has_facts(own) else main_space
                self._of_changed.setdefault(space, []).append(found)

    async def count(self, space: SpaceName, shortlist: Shortlist) -> None:
        """See ``Spaces``."""
        if found := await self._documents(space):
            self.now_us = max(self.now_us, *[each.recorded_us for each in found])
            await self._recalling.on_thread(shortlist.count_documents, found)

    async def offer(self, space: SpaceName, shortlist: Shortlist) -> None:
        """See ``Spaces``."""
        if found := await self._documents(space):
            keeper = await self._recalling.temporary()
            await self._recalling.on_thread(_offer_once, keeper, found, shortlist)

    async def _documents(self, space: SpaceName) -> list[SearchDocument]:
        admitted = await self._admitted(space)
        found = {each.dot: each for each in self._of_changed.get(space, ())}
        slots = self._recalling.facts_in(space)
        erased = self._recalling.runtime.engine.replica.erased
        for keys in in_parts([*slots], _SLICE):
            for key in keys:
                place = slots.get(key)
                if place is None or key in self._changed or key in self._late.get(space, ()):
                    continue
                own = documents(key, erased.shown_fields(place))
                if not _reads_alike_at_all_times(place):
                    # The history shows the claims of all tables, and the others count elsewhere.
                    dots = {each.dot for each in own}
                    own = [each for each in await self._from_history(key) if each.dot in dots]
                elif admitted is not None and key not in admitted:
                    continue
                found.update({each.dot: each for each in own})
            await asyncio.sleep(0)
        for key in [key for key in self._late.get(space, ()) if key not in self._changed]:
            found.update({each.dot: each for each in await self._from_history(key)})
        if self._late_count > _MOST_LATE:
            raise LimitExceeded(
                f"over {_MOST_LATE} facts have changed during this question",
                hint="ask for one user",
            )
        return [*found.values()]

    async def _admitted(self, space: SpaceName) -> set[str] | None:
        """Return the ids in a space that match the question now; ``None`` if it admits all."""
        if not self._query.where:
            return None
        replica = self._recalling.runtime.engine.replica
        reader = SpaceReader(0, replica.policy(space), team=replica.team_rule(space))
        work = replica.facts.matching_in(space, self._query, lambda: reader)
        return set(await self._recalling.in_turns(work))

    async def _from_history(self, key: str) -> list[SearchDocument]:
        self._recalling.steps += 1
        fact = await self.facts.get(key, as_of=self._moment)
        if fact is None or not self._wanted(look_up(fact.as_value())):
            return []
        return _documents_of(self._recalling, self._main_space, fact)


def _reads_alike_at_all_times(place: Any) -> bool:
    """Return whether neither the time nor the policy affects how a fact is read."""
    return type(place.get(CLAIM)) is not Siblings and all(map(is_lasting, place.values()))


def _offer_once(keeper: IndexKeeper, new: list[SearchDocument], shortlist: Shortlist) -> None:
    try:
        keeper.apply((), new)
        shortlist.offer(keeper.index, None)
        shortlist.lacks_vectors |= keeper.is_away
    finally:
        keeper.close()
