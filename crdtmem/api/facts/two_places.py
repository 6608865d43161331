"""``TwoPlaces``: the facts of a user who has some in a spread space and some in a group of it.

The facts are not moved. The places may lie on different shards, so a move could not see a
concurrent deletion, and would revive that fact. Nor may a reader's API key write as their authors.

Facts with one id are *copies* of one fact. Reads show only the leading copy, and changes reach
both. To find the copies, a read of many facts lists the second place, without its turns.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

from crdtmem.api.facts.claim_input import CheckedStatement
from crdtmem.api.facts.conflicts import Disagreements
from crdtmem.api.facts.deletion import DeletedFacts, names_origin, total_of
from crdtmem.api.facts.fact import Fact, Verdict, claims_of, is_ahead
from crdtmem.api.facts.facts import LABELS, PARTS, Facts, Remembered
from crdtmem.api.facts.hits import Recalled
from crdtmem.api.facts.prompt import Assembled
from crdtmem.api.facts.reader import IN_CONFLICT, Found, place_of
from crdtmem.api.facts.search_query import RecallQuery
from crdtmem.api.facts.spread import best_hits, first_page
from crdtmem.api.facts.tokens import about_tokens
from crdtmem.api.facts.turn_step import PromptRequest
from crdtmem.api.facts.verdicts import ending
from crdtmem.api.versions import KeyHistory
from crdtmem.common.html_tables import Results
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.turns import NO_TURNS
from crdtmem.crdt.facts.verdicts import COMPATIBLE, REPLACED_BY, REPLACES
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.version_vector import AnyContext, AnyObserved, Observed
from crdtmem.errors import ConditionFailed, UnknownName

_IDS_PER_FILTER: Final = 500


def facts_in(facts: Facts, spaces: Sequence[SpaceName]) -> Facts:
    """Return the facts of a scope in one or two spaces; new ones go to the first."""
    if len(spaces) == 1:
        return facts._with(spaces[0])
    both = facts._with(spaces[0], TwoPlaces)
    both._spaces = tuple(spaces)
    return both


class _Copy(NamedTuple):
    place: Facts
    fact: Fact


def _leading_first(copies: list[_Copy]) -> list[_Copy]:
    """Order the copies of a fact: the more trusted leads, and then the one that began later.

    Of two equal statements, the one that was replaced leads, unless the other was written since.
    """
    is_equal = len({str(copy.fact) for copy in copies}) == 1
    is_plain = is_equal and not any(copy.fact.replaced_by for copy in copies)

    def rank(copy: _Copy) -> tuple[int, bool, int]:
        fact = copy.fact
        endings = [
            v.recorded_at_us for v in fact.verdicts if is_equal and v.relation == REPLACED_BY
        ]
        # Equal copies are changed one after the other, which must not swap them.
        began_us = fact.valid_at_us or (is_plain and fact.created_at_us) or fact.recorded_at_us
        has_begun = not is_ahead(fact, copy.place._backend.now_us())
        return fact.trust, has_begun, max([began_us, *endings])

    return sorted(copies, key=rank, reverse=True)


def _shown(copies: Sequence[_Copy]) -> Fact:
    """Return the leading copy, contested if another region has written a different copy."""
    fact, other = copies[0].fact, copies[-1].fact
    if str(fact) == str(other) or fact.trust != other.trust or fact.region == other.region:
        return fact
    return replace(fact, contested=True, claims=claims_of(other) + claims_of(fact))


class _Copies(dict[str, list[_Copy]]):
    """The copies of the facts that both places have, by id and with the leading copy first."""

    def hidden_in(self, place: Facts) -> list[Fact]:
        """Return the facts of a place that follow a copy in the other one."""
        return [last.fact for _, last in self.values() if last.place._space == place._space]

    def narrowed(self, place: Facts, where: Mapping[str, Any] | None) -> dict[str, Any]:
        """Return a filter for a place without its hidden facts."""
        if where == IN_CONFLICT:
            contested = [name for name, copies in self.items() if _shown(copies).contested]
            where = {"OR": [where, {"id": {"in": contested}}]}
        return {"AND": [where or {}], "id": {"nin": [fact.id for fact in self.hidden_in(place)]}}

    def shown(self, fact: Fact) -> Fact:
        """Return a fact that a ``narrowed`` filter has found, with any conflict of its copies."""
        if fact.id in self and (whole := _shown(self[fact.id])).contested:
            return replace(fact, contested=True, claims=whole.claims)
        return fact


class TwoPlaces(Facts):
    """Reads and changes both places as one. Its other members are those of the first place."""

    def _reader_of(self, scopes: Mapping[str, str]) -> Facts:
        return self._with(scopes=scopes, everybody=False)

    def _places(self) -> list[Facts]:  # type: ignore[override]
        return [*map(self._with, self._spaces)]

    async def _copies_of(self, fact_id: str | None, **options: Any) -> list[_Copy]:
        read = [(place, await place.get(fact_id, **options)) for place in self._places()]
        return _leading_first([_Copy(place, fact) for place, fact in read if fact is not None])

    def _first_of(self, copies: Sequence[_Copy]) -> Facts:
        return copies[0].place if copies else self._with(self._space)

    async def _places_with(self, fact_id: str) -> list[Facts]:
        return [copy.place for copy in await self._copies_of(fact_id)] or self._places()[:1]

    async def _copies(self, moment: AnyContext | None = None) -> _Copies:
        async def listed(place: Facts, where: Mapping[str, Any]) -> list[Fact]:
            if moment is not None:
                return await place.as_of(moment, where=where)
            return [fact async for fact in place.every(where=where)]

        first, second = self._places()
        others, copies = {fact.id: fact for fact in await listed(second, NO_TURNS)}, _Copies()
        for ids in sliced([*others], _IDS_PER_FILTER):
            for fact in await listed(first, {"id": {"in": ids}}):
                copies[fact.id] = _leading_first(
                    [_Copy(first, fact), _Copy(second, others[fact.id])]
                )
        return copies

    # ------------------------------------------------------------------ reading

    async def get(self, fact_id: str | None = None, **options: Any) -> Fact | None:
        """Return the leading copy of a fact."""
        return _shown(copies) if (copies := await self._copies_of(fact_id, **options)) else None

    async def _without_verdicts(self, fact_id: str, at_least: Any = None) -> Fact | None:
        return await self.get(fact_id, at_least=at_least)

    async def get_all(self, *, where: Any = None, limit: int = 100, **options: Any) -> Found:
        """Return a page of both places."""
        copies = await self._copies()
        pages = [
            await place.get_all(where=copies.narrowed(place, where), limit=limit, **options)
            for place in self._places()
        ]
        page = first_page(pages, limit)
        return Found([*map(copies.shown, page)], page.after)

    async def count(self, *, where: Any = None, **options: Any) -> int:
        """Return the number of facts in both places."""
        copies, places = await self._copies(), self._places()
        return sum([await p.count(where=copies.narrowed(p, where), **options) for p in places])

    async def as_of(self, moment: AnyContext, *, where: Any = None, **options: Any) -> list[Fact]:
        """Return the facts of both places at a moment."""
        copies, found = await self._copies(moment), list[Fact]()
        for place in self._places():
            found += await place.as_of(moment, where=copies.narrowed(place, where), **options)
        return Results(sorted(map(copies.shown, found), key=place_of, reverse=True))

    async def _recalled(self, query: RecallQuery) -> Recalled:
        copies = await self._copies(query.as_of)
        answers = [
            await place._recalled(replace(query, where=copies.narrowed(place, query.where)))
            for place in self._places()
        ]
        best = best_hits(answers, query.count)
        return replace(best, hits=[replace(hit, fact=copies.shown(hit.fact)) for hit in best])

    async def _prompt(self, wanted: PromptRequest) -> Assembled:
        """Return the sections of both places. The second gets at most half of the budget."""
        copies, (first, second) = await self._copies(), self._places()

        def prompt_of(place: Facts, budget_tokens: int) -> Awaitable[Assembled]:
            # Both sides of a conflict get a line. What a hidden copy has replaced stays outdated.
            hidden = [fact for fact in copies.hidden_in(place) if not copies.shown(fact).contested]
            ids = [name for fact in hidden for name in (fact.id, *fact._related(REPLACES))]
            without = [*wanted.without, *ids]
            return place._prompt(wanted._replace(budget_tokens=budget_tokens, without=without))

        whole = wanted.budget_tokens
        if type(whole) is not int or whole < 2:
            return await prompt_of(first, whole)
        later = await prompt_of(second, whole // 2)
        taken = about_tokens(f"\n\n{later.text}") if later.text else 0
        made = await prompt_of(first, max(1, whole - taken))
        text = "\n\n".join(filter(None, [made.text, later.text]))
        added = ("facts", "skipped", "quoted", "left_out", "standing_left_out")
        return replace(
            made,
            text=text,
            tokens=about_tokens(text),
            cut=made.cut or later.cut,
            degraded=made.degraded or later.degraded,
            **{name: getattr(made, name) + getattr(later, name) for name in added},
        )

    async def verdict(self, fact_id: str, other_id: str) -> Verdict | None:
        """Return the verdict of the first place that has one."""
        first, second = self._places()
        return await first.verdict(fact_id, other_id) or await second.verdict(fact_id, other_id)

    async def history(self, fact_id: str, **options: Any) -> KeyHistory:
        """Return the history of the leading copy, or of the place that has had the fact."""
        place = self._first_of(await self._copies_of(fact_id))
        with suppress(UnknownName):
            return await place.history(fact_id, **options)
        return await self._with(self._spaces[1]).history(fact_id, **options)

    async def disagreements(self, *, after: Any = None, everybody: bool = False) -> Disagreements:
        """Open a feed of the spread space with its groups."""
        feed = await self._backend.changes(min(self._spaces), after=after)
        return Disagreements(self._for(everybody), feed)

    # ------------------------------------------------------------------ changing

    async def _propose(
        self, statement: CheckedStatement, key: str | None, *more: Any, **options: Any
    ) -> Remembered:
        places = await self._places_with(statement.identity(key))
        outcomes = [await place._propose(statement, key, *more, **options) for place in places]
        return outcomes[0]

    async def _change(
        self,
        fact_id: str,
        expect: AnyObserved | None,
        change: Callable[[Facts, Observed | None], Awaitable[Remembered]],
        said: Mapping[str, Any],
        dot: str | None = None,
    ) -> Remembered:
        """Change the leading copy, or the one with the claim ``dot``; then make the other equal.

        A copy that has not begun keeps its value, like an upcoming claim in one place.
        """
        copies = await self._copies_of(fact_id)
        chosen = [claim for copy in copies for claim in claims_of(copy.fact) if claim.dot == dot]
        copies.sort(key=lambda copy: dot not in [c.dot for c in claims_of(copy.fact.as_conflict())])
        done = await change(self._first_of(copies), _without_followers(expect, copies))
        for other, follower in copies[1:] if done.id == fact_id else ():
            names = () if said and said.keys() <= LABELS else PARTS
            stated = {name: getattr(next(iter(chosen), copies[0].fact), name) for name in names}
            if not (names and is_ahead(follower, self._backend.now_us())):
                await Facts.update(other, fact_id, **{**stated, **said})
        return done

    async def update(self, fact_id: str, *, expect: Any = None, **said: Any) -> Remembered:
        """Change both copies of a fact."""
        return await self._change(
            fact_id, expect, lambda at, seen: Facts.update(at, fact_id, expect=seen, **said), said
        )

    async def _resolve(
        self, fact_id: str, dot: str | None, expect: Any, said: Any, *more: Any
    ) -> Remembered:
        return await self._change(
            fact_id,
            expect,
            lambda at, seen: at._resolve(fact_id, dot, seen, said, *more),
            said,
            dot,
        )

    async def relate(self, fact: Any, relation: str, other: Any, **options: Any) -> Remembered:
        """Store a verdict in each place that has both facts, or else a replacement with the older.

        There it reads as the replacement by a fact that is gone.
        """
        ids = [side.id if isinstance(side, Fact) else side for side in (fact, other)]
        firsts, seconds = [await self._copies_of(name) for name in ids]
        spaces = {copy.place._space for copy in seconds}
        shared = [place for place, _ in firsts if place._space in spaces]
        if len(firsts) + len(seconds) > 2:
            fact, other = ids  # A fact that was read is one copy, and fits only its own place.
        if shared or not (firsts and seconds):
            places = shared or [self._first_of(firsts)]
            outcomes = [await Facts.relate(at, fact, relation, other, **options) for at in places]
            return outcomes[0]
        (newer_place, newer), (place, older) = firsts[0], seconds[0]
        for at, replaced, name in (place, older, newer.id), (newer_place, newer, older.id):
            if relation == COMPATIBLE and name in replaced.replaced_by:
                return await at._withdraw_ending(replaced, name)
        is_early = is_ahead(newer, self._backend.now_us())
        if relation != REPLACES or is_early or older.trust > min(newer.trust, self._trust):
            raise ConditionFailed(
                f"the verdict {relation!r:.40} cannot be stored: the facts lie in different spaces",
                hint="update or delete a fact; only a fact that has begun replaces one in the "
                "other space, and only one without higher trust",
            )
        older = other if isinstance(other, Fact) else older
        done = await place._apply(ending(place._space, older, newer.id, options.get("judge", "")))
        for step in await newer_place._passing_mark_on((newer.id, newer), [older]):
            await newer_place._apply(step)
        return Remembered(newer.id, "update", "", done)

    async def delete(
        self,
        fact_id: str | None = None,
        *,
        key: str | None = None,
        expect: Any = None,
        linked: bool = True,
    ) -> Remembered:
        """Delete both copies of a fact, and cut the answers of both places that repeat it."""
        copies = await self._copies_of(fact_id, key=key)
        place, seen = self._first_of(copies), _without_followers(expect, copies)
        done = await Facts.delete(place, fact_id, key=key, expect=seen, linked=linked)
        for other in [p for p in self._places() if copies and p._space != place._space]:
            if len(copies) > 1:
                await Facts.delete(other, done.id, linked=linked)
            elif linked and not self._in_transaction:
                deleter = other._deleter()
                await deleter.cut(await deleter.cuts_for([copies[0].fact], []))
        return done

    async def delete_all(self, **options: Any) -> DeletedFacts:
        """Delete in both places. A hidden copy goes with the leading one, whatever it says.

        An equal copy stays if the filter names an origin that it lacks, as an equal claim would.
        """
        copies, is_by_origin = await self._copies(), names_origin(options.get("where") or {})
        outcomes = [await Facts.delete_all(place, **options) for place in self._places()]
        total = total_of(outcomes)
        deleted, kept = total.deleted, total.kept
        for name, (leading, hidden) in copies.items():
            left = [copy for copy in (leading, hidden) if await copy.place.get(name) is not None]
            if not left:
                deleted -= 1
            elif len(left) == 1 and is_by_origin and str(leading.fact) == str(hidden.fact):
                deleted, kept = deleted - 1, kept + 1
            elif left[0] is hidden:
                await Facts.delete(hidden.place, name, linked=False)
        after = max([outcome.after for outcome in outcomes if outcome.after], default=None)
        return replace(total, deleted=deleted, kept=kept, after=after)


def _without_followers(expect: AnyObserved | None, copies: Sequence[_Copy]) -> Observed | None:
    """Return the part of a token that concerns the first of some copies."""
    others = [copy.fact.observed.dots for copy in copies[1:]]
    return None if expect is None else Observed(Observed.of(expect).dots.difference(*others))
