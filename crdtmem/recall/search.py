"""Answers questions with the indexes of a memory, and caches the answers.

Hits are looked up in memory again, so facts that are gone are never returned. An answer depends on
the question, the facts and policy of its space, and the time. Every change of facts or policy drops
all cached answers of the space, because each text affects the scores of all. While an answer is
computed, the reader notes the next expiry among the entries that it shows: until then the answer
holds.

The facts of a main space may lie in its users' spaces. A question for one user is answered by the
index of that user's space, so its scores depend on no other user. A question that needs several
spaces goes to ``search_spaces``. Answers are cached under the user's space, or else under the main
space.

Equal questions that arrive during a computation share its result. Answers with at least two uses
that a change dropped are computed again once the index is up to date, before the next question. A
question about one user to an index of open columns is answered without task, thread or cache.

Invariants: a cached answer equals the one that would be computed now. A question after a published
write never gets an answer whose computation began before that write. Answers are cached as bytes,
so callers cannot change each other's.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import repeat
from typing import TYPE_CHECKING, Final, NamedTuple

from cachetools import FIFOCache

from crdtmem.api.wire.values import encode_context
from crdtmem.common.event_loops import retrieve_error
from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import pack, thaw, unpack
from crdtmem.crdt.entries import Entry, Slot
from crdtmem.crdt.facts.turns import NO_TURNS
from crdtmem.crdt.facts.user_spaces import is_user_space, main_space_of, user_space
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.scopes import lacks_user
from crdtmem.crdt.succession import is_upcoming
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import CrdtmemError, InvalidValue, StoreCorrupt, StoreFailed, StoreVersion
from crdtmem.recall.answer_cache import AnswerCache, CacheUsage, EncodedAnswer, Name
from crdtmem.recall.fact_cache import FactCache, ReadFacts
from crdtmem.recall.indexer import RecallIndexer
from crdtmem.recall.recent_questions import kept_for_questions
from crdtmem.recall.search_spaces import PresentSpaces, shortlisted
from crdtmem.replica.facts.index import FactQuery
from crdtmem.replica.facts.users import Finder
from crdtmem.replica.facts.views import FactViews
from crdtmem.replica.read_results import SpaceReader
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.slices import Slicer

# Imported with the first question.
if TYPE_CHECKING:
    from crdtmem.api.facts.search_query import RecallHit, RecallPage, RecallQuery
    from crdtmem.api.wire.queries import PlainPage
    from crdtmem.recall.index_state import FollowedIndex
    from crdtmem.recall.judged_hits import JudgedHits
    from crdtmem.recall.scoring import Weights
    from crdtmem.recall.space_index import Hit


CACHE_BYTES: Final = 16 * 1024 * 1024
"""The default limit for the cached answers of a memory."""

ASKED_KEPT: Final = 500

_user_space: Final = kept_for_questions(user_space)
_MAX_REFRESHED: Final = 16
"""At most so many answers of a space are computed again after a change."""
_REFRESHED_SPACES: Final = 1_024

_Plan = Callable[..., Callable[[], list["Hit"]]]


class _Validity:
    """How long an answer holds: from the latest look at the clock until the next expiry."""

    def __init__(self) -> None:
        self.since_us = 0
        self.until_us: int | None = None
        self.is_worth_caching = True

    def note_expiry(self, ends_us: int | None) -> None:
        if ends_us is not None and (self.until_us is None or ends_us < self.until_us):
            self.until_us = ends_us

    def reader(self, time_us: int, policy: Policy) -> SpaceReader:
        """Return a reader for ``time_us`` that records the expiries it meets."""
        self.since_us = max(self.since_us, time_us)
        return _ExpiryReader(self, time_us, policy)


class _ExpiryReader(SpaceReader):
    """A reader that records the first expiry or beginning among the entries that it returns."""

    __slots__ = ("_validity",)

    def __init__(self, validity: _Validity, time_us: int, policy: Policy) -> None:
        super().__init__(time_us, policy)
        self._validity = validity

    def live(self, slot: Slot | None) -> tuple[Entry, ...]:
        entries = super().live(slot)
        for entry in entries:
            self._validity.note_expiry(entry[2].expires_at_us)
            for name in ("valid_at_us", "invalid_at_us") if is_upcoming(entry) else ():
                if entry[1].get(name, 0) > self.now_us:
                    self._validity.note_expiry(entry[1][name])
        return entries


class _Computed(NamedTuple):
    """A computed answer. ``is_settled`` is whether the next one would be equal."""

    page: RecallPage
    validity: _Validity
    is_settled: bool


class _Pending(NamedTuple):
    """A running computation, and the edition of the facts at its start."""

    edition: int
    task: asyncio.Task[bytes]


class SearchService:
    """Answers questions about the facts of a memory. Belongs to its event loop."""

    def __init__(
        self,
        runtime: Runtime,
        indexer: RecallIndexer,
        *,
        cache_bytes: int = CACHE_BYTES,
        clock: Callable[[], int] = now_us,
        slicer: Slicer | None = None,
    ) -> None:
        self._runtime = runtime
        self._indexer = indexer
        self._now_us = clock
        self._slicer = slicer or Slicer()
        self._cache: AnswerCache[RecallQuery] = AnswerCache(cache_bytes)
        self.fact_cache = FactCache(cache_bytes)
        self._pending: dict[tuple[Name, str], _Pending] = {}
        self.asked: deque[tuple[int, str, SpaceName, str]] = deque(maxlen=ASKED_KEPT)
        """The latest questions of clients: time, author of the API key, space, first words."""
        # Questions to compute again, once the index has read the change that dropped their answers.
        self._to_refresh: FIFOCache[SpaceName, dict[Name, RecallQuery]] = FIFOCache(
            _REFRESHED_SPACES
        )
        indexer.on_change.append(self._invalidate)
        indexer.on_settled.append(self._refresh)

    def now_us(self) -> int:
        """Return the time at which facts are read."""
        return self._now_us()

    def resize_cache(self, cache_bytes: int) -> None:
        """Set the limit of each cache in bytes and clear both; 0 switches them off."""
        self._cache = AnswerCache(cache_bytes)
        self.fact_cache.limit_bytes = cache_bytes
        self.fact_cache.clear()

    def usage(self, space: SpaceName | None = None) -> CacheUsage:
        """Return the usage of the cache, for one space or all."""
        return self._cache.usage(space)

    async def answer(self, space: SpaceName, query: RecallQuery) -> PlainPage:
        """Answer a question from the facts of a space, in the form in which it is sent.

        Raises ``InvalidValue`` for an invalid question, and ``StoreError``.
        """
        from crdtmem.api.wire.queries import encode_page

        found = await self._page_or_encoded(space, query)
        return found if isinstance(found, tuple) else encode_page(found)

    async def search(self, space: SpaceName, query: RecallQuery) -> RecallPage:
        """Do as ``answer``, but return a page, whose facts may be those of ``fact_cache``."""
        found = await self._page_or_encoded(space, query)
        if not isinstance(found, tuple):
            return found
        from crdtmem.api.wire.queries import decode_page

        return decode_page(*found)

    async def search_uncached(self, space: SpaceName, query: RecallQuery) -> RecallPage:
        """Do as ``search``, without the cache."""
        return (await self._compute(space, query)).page

    async def _page_or_encoded(
        self, space: SpaceName, query: RecallQuery
    ) -> RecallPage | PlainPage:
        """Return the answer to a question: as it was computed, or as the cache holds it."""
        name = self._answer_name(space, query) if self._is_worth_caching(space, query) else None
        if name is None:
            return (await self._compute(space, query)).page
        if (data := self._cache.get(name, self._now_us())) is not None:
            hits, (_, *others) = _decoded(data)
            # No fact has changed since, so the answer also holds for the present context.
            return hits, (encode_context(self._runtime.engine.replica.context), *others)
        return _decoded(await self._compute_once(name, query))

    def _is_worth_caching(self, space: SpaceName, query: RecallQuery) -> bool:
        """Return false for a learner's question, and for one about a user in a quick index."""
        if _is_for_learner(query):
            return False
        if query.where or "user" not in (query.scopes or ()):
            return True
        return not self._indexer.is_quick(self._own_space(space, query) or space, may_lag=True)

    async def best_facts(
        self, space: SpaceName, query: RecallQuery, further_claims: int
    ) -> tuple[dict[str, int], str]:
        """Return the scores of the best facts by id, and why some may be missing.

        No fact is read, so verdicts do not count, and a fact may have expired. ``further_claims``
        is the number of claims in the space beyond the first of each fact.
        """
        from crdtmem.recall.space_index import MOST_HITS

        indexer = self._indexer
        if indexer.has_facts(space) and await self.searched_space(space, query) == space:
            # A failed index is discarded, and the search below builds it again.
            with suppress(StoreCorrupt, StoreFailed, StoreVersion):
                wanted = min(MOST_HITS, 2 * query.count + further_claims // 2)
                plan = await self._plan(space, space, query, _Validity())
                plan = partial(plan, wanted=wanted, facts=query.count, guesses=False)
                hits, *_, degraded, _ = await indexer.search(space, plan, whole=True)
                return {hit.key: hit.score for hit in hits}, degraded
        page = await self.search(space, query)
        return {hit.id: hit.score for hit in page.hits}, page.degraded

    async def _compute_once(self, name: Name, query: RecallQuery) -> bytes:
        """Compute an answer, or wait for the equal question that is being computed."""
        edition = self._cache.edition(name[0])
        # Only questions that demand the same context share a computation.
        requested = (name, "" if query.at_least is None else str(query.at_least))
        pending = self._pending.get(requested)
        if pending is None or pending.edition != edition:
            pending = _Pending(
                edition, asyncio.create_task(self._compute_and_cache(name, edition, query))
            )
            self._pending[requested] = pending
            pending.task.add_done_callback(partial(self._finished, requested))
        # Shielded, because other callers may wait for it when this one is cancelled.
        return await asyncio.shield(pending.task)

    def _finished(self, requested: tuple[Name, str], task: asyncio.Task[bytes]) -> None:
        pending = self._pending.get(requested)
        if pending is not None and pending.task is task:
            del self._pending[requested]
        # All callers may have been cancelled.
        retrieve_error(task)

    async def _compute_and_cache(self, name: Name, edition: int, query: RecallQuery) -> bytes:
        """Compute an answer, and cache it if the next one would be equal."""
        from crdtmem.api.wire.queries import encode_page

        page, validity, is_settled = await self._compute(main_space_of(name[0]), query)
        data = pack(encode_page(page))
        if is_settled:
            answer = EncodedAnswer(query, data, validity.since_us, validity.until_us)
            self._cache.put(name, edition, answer)
        return data

    # ------------------------------------------------------------------ changes

    def _invalidate(self, space: SpaceName | None) -> None:
        """Drop the answers of a space, or of all, and note the popular questions."""
        if space is None:
            self.fact_cache.clear()
        for each in self._cache.spaces() if space is None else (space,):
            popular = self._cache.forget(each)
            if popular and self._indexer.is_open(each):
                self._note_popular(each, popular)

    def _note_popular(self, space: SpaceName, popular: list[RecallQuery]) -> None:
        # A question to all users' spaces would delay the indexes for too long.
        if self._runtime.engine.replica.facts.users.of(space):
            return
        again = self._to_refresh.setdefault(space, {})
        for query in popular:
            name = self._answer_name(main_space_of(space), query)
            if name is not None and name[0] == space and len(again) < _MAX_REFRESHED:
                again[name] = query

    def _answer_name(self, space: SpaceName, query: RecallQuery) -> Name | None:
        """Return the cache's name for a question, or ``None`` if its answer is not cached."""
        from crdtmem.api.wire.queries import recall_values

        if is_user_space(space):
            return None
        values = recall_values(query)
        # The caller has waited for that context, and a cached answer holds for the present one.
        del values["at_least"]
        try:
            named = pack([_in_order(value) for value in values.values()])
            return self._own_space(space, query) or space, named
        except InvalidValue:
            return None

    def _own_space(self, main_space: SpaceName, query: RecallQuery | FactQuery) -> SpaceName | None:
        """Return the space of the user that a question names, if there are users' spaces."""
        user = (query.scopes or {}).get("user")
        has_users = self._runtime.engine.replica.facts.users.of(main_space)
        return _user_space(main_space, user) if user and has_users else None

    async def _refresh(self, space: SpaceName) -> None:
        """Compute the popular answers of a space again, before the next question."""
        for name, query in self._to_refresh.pop(space, {}).items():
            if self._cache.holds(name, self._now_us()):
                continue
            try:
                await self._compute_once(name, query)
            except CrdtmemError:
                # The next question raises the error; the remaining ones would fail alike.
                return

    # ------------------------------------------------------------------ computation

    async def _compute(self, space: SpaceName, query: RecallQuery) -> _Computed:
        """Compute an answer without the cache. Raises as ``search`` does."""
        validity = _Validity()
        try:
            page = await self._find(space, query, validity)
        except StoreCorrupt, StoreFailed, StoreVersion:
            # The failed index was discarded; this call builds it again.
            page = await self._find(space, query, validity)
        # Recency changes with time alone, and a model that is away may come back.
        may_change = page.degraded or page.behind or query.weights.get("recency")
        is_settled = validity.is_worth_caching and page.context is not None and not may_change
        return _Computed(page, validity, is_settled)

    async def _find(self, space: SpaceName, query: RecallQuery, validity: _Validity) -> RecallPage:
        from crdtmem.api.facts.folding import with_room_to_fold

        searched = await self.searched_space(space, query)
        if searched is None:
            several = partial(self._find_in_several, space, validity=validity)
            return await with_room_to_fold(several, query)
        if not self._indexer.has_facts(searched):
            return await self._find_nothing(searched, query, validity)
        plan = await self._plan(space, searched, query, validity)
        find = partial(self._find_in_one, space, searched, plan, validity)
        return await with_room_to_fold(find, query)

    async def _find_in_one(
        self,
        space: SpaceName,
        searched: SpaceName,
        plan: _Plan,
        validity: _Validity,
        query: RecallQuery,
    ) -> RecallPage:
        whole = query.at_least is not None
        # A learner's search is exact at once, since it masks expired facts, and it needs no hints.
        is_lean = _is_for_learner(query) and query.weights.get("update") == 0
        for wanted, shown in _attempts(query.count, is_lean=is_lean):
            planned = partial(plan, wanted=wanted, shown=shown, guesses=not is_lean)
            done = await self._indexer.search(searched, planned, whole=whole)
            judged = self._look_up(space, query, done.found, validity)
            if shown and judged.lacks_some:
                continue
            if len(judged.hits) >= query.count or len(done.found) < (shown or wanted):
                break
        return _page(judged, done.context, done.behind, done.model, done.degraded)

    async def searched_space(
        self, main_space: SpaceName, query: RecallQuery | FactQuery
    ) -> SpaceName | None:
        """Return the one space with all facts that a question asks for; ``None`` if several."""
        indexer = self._indexer
        if lacks_user(query.scopes) or not self._runtime.engine.replica.facts.users.of(main_space):
            return main_space
        own = self._own_space(main_space, query)
        if own is None:
            return None
        if not indexer.has_facts(main_space):
            return own
        async with indexer.holding(main_space):
            await indexer.ready(main_space, whole=getattr(query, "at_least", None) is not None)
            async with indexer.locked_index(main_space) as index:
                scopes = {"user": (query.scopes or {})["user"]}
                if not (await indexer.read(index, index.keeper.holds_any, scopes) or index.stale):
                    return own
        return None if indexer.has_facts(own) else main_space

    def _weights(self, space: SpaceName, query: RecallQuery, validity: _Validity) -> Weights:
        """Return the weights of a question.

        If facts fade, or the question may count from today, its answer holds until midnight.
        """
        # Imported late: the indexer has loaded most of it on its own thread.
        from crdtmem.crdt.units import DAY_US
        from crdtmem.recall.dates import named_periods
        from crdtmem.recall.scoring import chosen

        half_life_days = self._runtime.engine.replica.policy(space).half_life_days or 0
        time_us = self._now_us()
        if half_life_days or named_periods(query.question, time_us):
            validity.until_us = (time_us // DAY_US + 1) * DAY_US
        return chosen(query, half_life_days)

    async def _plan(
        self, space: SpaceName, searched: SpaceName, query: RecallQuery, validity: _Validity
    ) -> _Plan:
        """Return the plan of a search in one index. A filter that masks answer looks at no fact.

        If the plan runs again for more hits, it mostly takes them from the scores that it has.
        """
        from crdtmem.recall.index_keeper import KeptScores, Search

        kept = KeptScores()
        no_turns, excluded = _is_for_learner(query), _excluded_ids(query)
        is_masked = not query.where or no_turns or excluded
        keys = None if is_masked else await self._matching(searched, query, validity)

        def plan(
            index: FollowedIndex, wanted: int, facts: int = 0, shown: int = 0, *, guesses: bool
        ) -> Callable[[], list[Hit]]:
            only = None if keys is None else index.dots_of(keys)
            without = tuple(index.dots_of(excluded)) if excluded else ()
            asked = query.question, wanted, query.least, self._weights(space, query, validity)
            search = Search(*asked, only, without, facts, no_turns, shown, kept)
            return partial(
                index.keeper.search, search, query.scopes, self.now_us(), guesses=guesses
            )

        return plan

    async def _find_in_several(
        self, main_space: SpaceName, query: RecallQuery, validity: _Validity
    ) -> RecallPage:
        """Answer a question from a main space and its users' spaces."""
        indexer = self._indexer
        FactQuery(query.scopes, query.where).compiled()
        model = await indexer.model_name()
        weights = self._weights(main_space, query, validity)
        matching = partial(self._matching, query=query, validity=validity)
        for requested in _requested_counts(query.count):
            spaces = PresentSpaces(indexer, query, matching, self._now_us())
            best, degraded = await shortlisted(
                indexer, main_space, spaces, query, requested, weights
            )
            found = await indexer.on_thread(partial(best.hits, least=query.least))
            if self._own_space(main_space, query) is None:
                await indexer.in_turns(
                    self._runtime.engine.replica.facts.users.catch_up(main_space)
                )
            judged = self._look_up(main_space, query, found, validity)
            if len(judged.hits) >= query.count or len(found) < requested:
                break
        return _page(judged, spaces.context, spaces.behind, model, degraded)

    async def _find_nothing(
        self, space: SpaceName, query: RecallQuery, validity: _Validity
    ) -> RecallPage:
        """Answer for a space without facts. This is cheaper than a cached answer."""
        if query.where:
            FactQuery(query.scopes, query.where).compiled()
        context, model = await self._indexer.nothing_found(space)
        validity.is_worth_caching = False
        return _page(([], (), False), context, 0, model, "")

    async def _matching(
        self, space: SpaceName, query: RecallQuery, validity: _Validity
    ) -> list[str]:
        """Return the ids in one table that the question's scopes and filter admit."""
        replica = self._runtime.engine.replica
        work = replica.facts.matching_in(
            space,
            FactQuery(query.scopes, query.where),
            lambda: validity.reader(self._now_us(), replica.policy(space)),
        )
        return await self._indexer.in_turns(work)

    def _look_up(
        self, space: SpaceName, query: RecallQuery, found: Iterable[Hit], validity: _Validity
    ) -> JudgedHits:
        """Look up hits in memory; those of one user are kept for later searches and prompts."""
        from crdtmem.recall.judged_hits import current_hits

        judge = partial(current_hits, query, found)
        return self.read_facts(space, query, judge, validity, keeps="user" in (query.scopes or ()))

    def read_facts[T](
        self,
        space: SpaceName,
        query: RecallQuery | FactQuery,
        use: Callable[[ReadFacts], T],
        validity: _Validity | None = None,
        *,
        keeps: bool,
    ) -> T:
        """Lend the facts of a query's scopes to a function. An error drops them."""
        validity = validity or _Validity()
        replica, scopes, time_us = self._runtime.engine.replica, query.scopes, self._now_us()
        policy, own = replica.policy(space), self._own_space(space, query) or space
        kept = self.fact_cache.take(replica.facts, own, scopes)
        read = kept if kept and kept.holds_at(time_us, policy) else ReadFacts(policy, is_kept=keeps)
        validity.note_expiry(read.until_us)
        reader = validity.reader(time_us, policy)
        reader.team = replica.team_rule(space)
        keeps = keeps and reader.team is None  # A leader may change without a write to its fact.
        read.read_from(lambda: FactViews(self._finder(space, scopes), scopes, reader))
        result = use(read)
        read.read_from(None)
        read.since_us, read.until_us = time_us, validity.until_us
        if keeps or read is kept:
            self.fact_cache.put(own, scopes, read)
        return result

    def _finder(self, space: SpaceName, scopes: Mapping[str, str] | None) -> Finder:
        """Return a finder that shows erased authors by their pseudonyms, as the index has them."""
        replica = self._runtime.engine.replica
        find, erased = replica.facts.users.finder(space, scopes), replica.erased
        return (lambda key: erased.shown_fields(find(key))) if erased.has_authors else find


def _is_for_learner(query: RecallQuery) -> bool:
    """Return whether a question asks for the facts that are no turns, as of a given write."""
    return query.at_least is not None and thaw(query.where) == NO_TURNS


def _excluded_ids(query: RecallQuery) -> list[str]:
    """Return the ids of a filter that only excludes ids, and so needs no look at any fact."""
    match query.where:
        case {"id": {"nin": [*ids], **operators}, **names} if not (operators or names):
            # Other texts have several spellings, which only the compiled filter compares.
            if all(type(one) is str and one.isascii() for one in ids):
                return ids
    return []


def _in_order(value: object) -> object:
    """Return a map sorted by its keys, so that equal questions have one name."""
    if type(value) is dict and len(value) > 1:
        return {key: value[key] for key in sorted(value, key=repr)}
    return value


def _attempts(count: int, *, is_lean: bool) -> Iterator[tuple[int, int]]:
    """Yield ``wanted`` and ``shown`` of each search for ``count`` hits; mostly one is enough."""
    yield (count, 0) if is_lean else (2 * count, count)
    yield from zip(_requested_counts(count), repeat(0))


def _requested_counts(count: int) -> Iterator[int]:
    """Yield growing numbers of documents to search for, since some may turn out to be gone."""
    from crdtmem.recall.space_index import MOST_HITS

    while count < MOST_HITS:
        count = min(2 * count, MOST_HITS)
        yield count


def _page(
    judged: tuple[list[RecallHit], tuple[str, ...], bool],
    context: Context | None,
    behind: int,
    model: str,
    degraded: str,
) -> RecallPage:
    from crdtmem.api.facts.search_query import RecallPage

    return RecallPage(judged[0], context, behind, model, degraded, judged[1])


def _decoded(data: bytes) -> PlainPage:
    """Decode an answer; every caller gets objects of its own."""
    hits, end = unpack(data)
    return hits, end
