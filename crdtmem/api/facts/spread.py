"""``space.spread_facts``: facts whose users are divided among groups, and so among shards.

A call about a user is an ordinary call at that user's group: see ``crdt.facts.user_groups``. A call
about several users asks their groups and merges the answers; it fails if one of these does not
answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from itertools import accumulate
from typing import Any, Final

from crdtmem.api.facts.deletion import DeletedFacts, total_of
from crdtmem.api.facts.facts import Facts
from crdtmem.api.facts.hits import Recalled, Recollection, merged_context
from crdtmem.api.facts.layout import KnownPlaces
from crdtmem.api.facts.reader import Found, place_of
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import plain, plain_recursively
from crdtmem.crdt.facts.user_groups import group_of, groups_of
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.version_vector import AnyContext
from crdtmem.replica.facts.index import check_scopes
from crdtmem.replica.facts.views import Position
from crdtmem.replica.filters import named_users
from crdtmem.replica.transaction import check_space

_AT_ONCE: Final = 8
"""The groups that one call asks at a time."""


class SpreadFacts:
    """The facts of a space whose users are spread over shards; ``space.spread_facts`` returns it.

    Each user's facts lie in one of 64 spaces below the named one, its *group*. This class names
    the groups exactly, whereas ``space.facts.of(user=…)`` finds a user in the space or in a group.

    ```python
    app = memory.space("app").spread_facts
    await app.of(user="alice").add("Alice likes tea.")
    print(await app.count(where={"user": {"in": ["alice", "bruno"]}}, everybody=True))
    ```

    The methods besides ``of`` ask the groups of the users that ``where`` names, or else all groups.
    Like those of ``Facts``, they raise ``InvalidValue`` unless ``everybody=True`` is passed.

    Each group scores its own facts, so the order of hits across users may differ from that in one
    space. For other calls across users, visit each of ``memory.spaces(prefix="app")``. A learner
    handles one turn per group at a time, and makes one small write per group every minute when
    idle.

    Its first fact makes the space a spread one, whose new users get groups through every interface.

    mem0's ids begin with the group, as in ``users-17.ID``, and its memories without a user share
    one group. HAProxy sends ``/mem0-spread`` to the first shard, which forwards it; point clients
    at different shards to share that work.
    """

    def __init__(self, facts: Facts) -> None:
        self._facts = facts
        self._also: list[SpaceName] = []
        check_space(group_of(facts._space, None), facts._backend.limits)
        if (kept := facts._backend._known_places) is not None:
            # This client may now give any user a second place, and has to read its own writes.
            kept[facts._space] = KnownPlaces(facts._space, spread=False, kept_us=0)

    def __repr__(self) -> str:
        return repr(self._facts).replace("<", "<spread ", 1)

    def of(
        self,
        *,
        user: str,
        agent: str | None = None,
        session: str | None = None,
        run: str | None = None,
    ) -> Facts:
        """Return the facts of a user, with all methods of ``Facts``; they need only one shard."""
        group = self.group_of(user)
        return self._facts._with(group).of(user=user, agent=agent, session=session, run=run)

    def group_of(self, user: str) -> SpaceName:
        """Return the labels of the space that has a user's facts."""
        check_scopes({"user": plain(user)})
        return group_of(self._facts._space, user)

    def _with_own(self) -> SpreadFacts:
        """Return these facts together with those of the space itself, for calls across users."""
        both = SpreadFacts(self._facts)
        both._also = [self._facts._space]
        return both

    def _groups(self, where: Mapping[str, Any] | None) -> list[SpaceName]:
        """Return the groups that may have facts for a filter."""
        space, scopes = self._facts._space, self._facts.scopes
        is_open = self._facts._has_all_users
        users = named_users(plain_recursively(where)) if is_open else [scopes.get("user")]
        groups = sorted({group_of(space, user) for user in users}) if users else groups_of(space)
        return groups + self._also

    async def _answers[T](
        self, where: Mapping[str, Any] | None, ask: Callable[[Facts], Awaitable[T]]
    ) -> AsyncIterator[list[T]]:
        """Yield the answers of the groups for a filter, some at a time."""
        for some in sliced(self._groups(where), _AT_ONCE):
            calls = [ask(self._facts._with(group)) for group in some]
            answers = await asyncio.gather(*calls, return_exceptions=True)
            for error in (one for one in answers if isinstance(one, BaseException)):
                raise error
            yield [one for one in answers if not isinstance(one, BaseException)]

    async def get_all(
        self,
        *,
        where: Mapping[str, Any] | None = None,
        after: Position | None = None,
        limit: int = 100,
        everybody: bool = False,
    ) -> Found:
        """Return a page of the facts of several users, newest first: see ``Facts.get_all``."""

        page_of = partial(Facts.get_all, where=where, after=after, limit=limit, everybody=everybody)

        merged = Found([], None)
        async for pages in self._answers(where, page_of):
            merged = first_page([merged, *pages], limit)
        return merged

    async def count(
        self, *, where: Mapping[str, Any] | None = None, everybody: bool = False
    ) -> int:
        """Return the number of facts that ``get_all`` finds on all its pages."""
        answers = self._answers(where, lambda facts: facts.count(where=where, everybody=everybody))
        return sum([sum(counts) async for counts in answers])

    async def recall(
        self,
        question: str,
        *,
        count: int = 10,
        where: Mapping[str, Any] | None = None,
        at_least: AnyContext | None = None,
        min_score: float | None = None,
        everybody: bool = False,
    ) -> Recalled:
        """Return the best answers among the facts of several users: see ``Facts.recall``.

        Each group scores its own facts, by how rare a word is there.
        """
        hits_of = partial(
            Facts.recall,
            question=question,
            count=count,
            where=where,
            at_least=at_least,
            min_score=min_score,
            everybody=everybody,
        )

        best: list[Recalled] = []
        async for answers in self._answers(where, hits_of):
            best = [best_hits([*best, *answers], count)]
        return best[0]

    async def delete_all(
        self,
        *,
        where: Mapping[str, Any] | None = None,
        everybody: bool = False,
        linked: bool = False,
    ) -> DeletedFacts:
        """Delete the facts of several users: see ``Facts.delete_all``. Repeat it if it fails."""
        answers = self._answers(
            where, lambda one: one.delete_all(where=where, everybody=everybody, linked=linked)
        )
        return total_of([one async for some in answers for one in some])


def first_page(pages: list[Found], limit: int) -> Found:
    """Return the newest facts of pages that began at one position.

    It ends no later than any page that has a successor, whose facts may be newer than the others'.
    """
    ends = [place_of(page[-1]) if page.facts else page.after for page in pages if page.after]
    end = max(filter(None, ends), default=None)
    facts = [fact for page in pages for fact in page if end is None or place_of(fact) >= end]
    facts.sort(key=place_of, reverse=True)
    return Found(facts[:limit], place_of(facts[limit - 1]) if len(facts) > limit else end)


def best_hits(answers: list[Recalled], count: int) -> Recalled:
    """Return the best hits of several answers. Those of one answer keep their order."""
    ranked: list[tuple[float, Recollection]] = []
    for answer in answers:
        # Trust or a verdict may have put a hit before one with a higher score.
        ranks = [*accumulate([hit.score for hit in reversed(answer.hits)], max)]
        ranked += zip(reversed(ranks), answer.hits, strict=True)
    hits = [hit for _, hit in sorted(ranked, key=lambda one: -one[0])[:count]]

    shown = {hit.fact.id for hit in hits}
    return replace(
        answers[0],
        hits=hits,
        context=merged_context(answers),
        behind=sum(one.behind for one in answers),
        degraded=next((one.degraded for one in answers if one.degraded), ""),
        filtered=tuple([name for one in answers for name in one.filtered]),
        trusted=tuple([name for one in answers for name in one.trusted if name in shown]),
    )
