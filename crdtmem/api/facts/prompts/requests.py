"""Fetches the candidates of a prompt by lists and searches, where no index can rank them.

This serves messages beyond the limits of a step, and a user whose facts lie in two spaces during a
move. There are two rounds: first lists, then the searches that follow from them. So the context of
the searches covers the listed facts, and the audit finds them there.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Mapping, Sequence
from typing import Any, Final

from crdtmem.api.facts.fact import Fact, by_beginning
from crdtmem.api.facts.hits import Recalled, Recollection, merged_context
from crdtmem.api.facts.kinds import of_kind, stored_kind
from crdtmem.api.facts.linked import learned_ids
from crdtmem.api.facts.long_messages import with_beginnings
from crdtmem.api.facts.outdated_turns import changes_of
from crdtmem.api.facts.prompts.candidates import (
    BY_MEANING,
    NUMBER,
    PREFERENCE,
    RECAP_RECORDS,
    RECENT_TURNS,
    STANDING_WORDS,
    TOKENS_PER_FACT,
    TOKENS_PER_HIT,
    TOKENS_PER_STANDING,
    Candidates,
    cues_in,
    hits_for,
    is_crowded,
)
from crdtmem.api.facts.prompts.dialogue import (
    MAJOR,
    MINOR,
    Aim,
    Dialogue,
    Question,
    StoredTurn,
    aim_of,
    has_topic,
    turns_for,
)
from crdtmem.api.facts.prompts.relevance import (
    NUMBER_LEAD,
    OF_GUESS,
    SHORT_REPLY_WORDS,
    WISH_LEADS,
    Found,
    ScoredHit,
    ScoredText,
    searched,
)
from crdtmem.api.facts.reader import FactsRead
from crdtmem.api.facts.reranking import Reranker
from crdtmem.api.facts.turn_step import PromptRequest
from crdtmem.crdt.datatypes.fact import ALWAYS, WISH
from crdtmem.crdt.facts.turns import NO_TURNS, SPEAKERS, TURNS, USER_TURN
from crdtmem.replica.facts.index import FOUND_AT_MOST

_MARKED_PAGES: Final = 8
_TO_BY_MEANING: Final = 4
"""``BY_MEANING`` gives the meaning so many times the weight that ``recall`` gives it."""
_TOKENS_PER_LISTED: Final = 10
"""A list of more facts than the budget divided by this is taken to exceed half of the budget."""


async def dialogue_of(facts: FactsRead, wanted: PromptRequest) -> Dialogue:
    """Return the dialogue of a request, after a list of its conversation's last turns."""
    where = {**TURNS, "session": wanted.session}
    page = await facts.get_all(where=where, limit=turns_for(wanted.messages))
    return Dialogue(wanted.messages, [StoredTurn(one.id, one.source, str(one)) for one in page])


async def reranked_ids(facts: FactsRead, wanted: PromptRequest, rerank: Reranker) -> list[str]:
    """Return the hits for the weightiest question of a request, in the order of a reranker."""
    dialogue = await dialogue_of(facts, wanted)
    for text, weight in dialogue.questions[:1]:
        count, where = (
            hits_for(wanted.budget_tokens, weight, dialogue, TOKENS_PER_HIT),
            _without(dialogue),
        )
        found = await facts.recall(text, count=count, where=where, fold_turns=False, rerank=rerank)
        return [hit.fact.id for hit in found]
    return []


class CandidateRequests:
    """Reads the candidates of one prompt from a user's facts."""

    _dialogue: Dialogue

    def __init__(self, facts: FactsRead, wanted: PromptRequest) -> None:
        self._facts = facts
        self._wanted = wanted
        self._read: dict[str, Fact] = {}
        self._searches: list[Recalled] = []

    async def candidates(self) -> Candidates:
        """Return the candidates, all of them read."""
        listing = dialogue_of(self._facts, self._wanted), self._marked(), self._few()
        self._dialogue, (marked, unread), few = await _together(*listing)
        found = Candidates(self._dialogue, marked=marked, unread_marked=unread, few=few)
        finding = [*map(self._found_for, self._dialogue.questions)]
        *results, _, _ = await _together(
            *finding, self._find_unmarked(found), self._find_previous(found)
        )
        reranked = [name for name in self._wanted.reranked if name in self._read]
        found.searched, found.now_us = searched(results, reranked), self._facts._backend.now_us()
        read = await with_beginnings([*self._read.values()], self._facts.get)
        searches = self._searches
        found.trusted = [name for one in searches for name in one.trusted]
        found.find = {one.id: one for one in read}.get
        found.degraded = next((one.degraded for one in searches if one.degraded), "")
        found.context = merged_context(searches)
        return found

    def _ids(self, facts: Sequence[Fact]) -> list[str]:
        for fact in facts:
            # Only a search shows that a turn is outdated, and a filter may hide what holds instead.
            known = self._read.get(fact.id)
            if known is None or _detail(fact) > _detail(known):
                self._read[fact.id] = fact
        return [fact.id for fact in facts]

    async def _marked(self) -> tuple[list[str], int]:
        """List the facts of the kind ``always``; after a full page, only those of higher trust."""
        marked = {**of_kind(ALWAYS), **NO_TURNS}
        where, listed = marked, dict[str, None]()
        for _ in range(_MARKED_PAGES):
            page = await self._facts.get_all(where=where, limit=FOUND_AT_MOST)
            listed |= dict.fromkeys(self._ids(page.facts))
            if page.after is None or not page.facts:
                break
            where = {**marked, "trust": {"gt": min([one.trust for one in page])}}
        count = len(listed) if where is marked else await self._facts.count(where=marked)
        return [*listed], max(count - len(listed), 0)

    async def _few(self) -> list[str]:
        limit = min(self._wanted.budget_tokens // _TOKENS_PER_LISTED + 1, FOUND_AT_MOST)
        page = await self._facts.get_all(where=NO_TURNS, limit=limit)
        return self._ids(page.facts) if page.after is None else []

    async def _search(
        self,
        question: Question,
        where: Mapping[str, Any],
        count: int,
        weights: Mapping[str, int] | None = None,
    ) -> list[Recollection]:
        found = await self._facts.recall(
            question.text, count=count, where=where, weights=weights, fold_turns=False
        )
        self._searches.append(found)
        self._ids([hit.fact for hit in found])
        return found.hits

    def _count(self, weight: float, tokens_per_hit: int) -> int:
        return hits_for(self._wanted.budget_tokens, weight, self._dialogue, tokens_per_hit)

    async def _hits(self, question: Question) -> list[Recollection]:
        """Search, and once more without the copies if a few repeated turns fill the hits."""
        if question.weight <= MINOR:
            return []
        # Twice as many, since short replies rise afterwards, and statements come from these too.
        where, count = _without(self._dialogue), self._count(question.weight, TOKENS_PER_HIT // 2)
        hits = await self._search(question, where, count)
        copies = Counter([str(one.fact) for one in hits if one.fact.source in SPEAKERS])
        if question.weight >= MAJOR and is_crowded(copies, len(hits), count):
            copied = [text for text, times in copies.items() if times > 1]
            hits = hits + await self._search(question, {**where, "text": {"nin": copied}}, count)
        return hits

    async def _found_for(self, question: Question) -> Found:
        aim, count = aim_of(question.text), self._count(question.weight, TOKENS_PER_FACT)
        hits, facts, wishes = await _together(
            self._hits(question),
            self._search(question, NO_TURNS, count, BY_MEANING),
            self._search(question, {**of_kind(WISH), **NO_TURNS}, count // 2, BY_MEANING),
        )
        scored = sorted([_scored_hit(hit, aim) for hit in hits], key=lambda one: -one.score)
        guesses = not wishes
        nearest = {hit.fact.id: _scored_text(hit, aim, 1, guesses) for hit in (*wishes, *facts)}
        said = [hit for hit in hits if _is_statement(hit.fact)]
        statements = [_scored_text(hit, aim, _TO_BY_MEANING, True) for hit in said]
        return Found(question.weight, aim, scored, [*nearest.values()], statements)

    async def _find_unmarked(self, found: Candidates) -> None:
        standing, count = Question(STANDING_WORDS, 1), self._count(1, TOKENS_PER_STANDING)
        found.unmarked = [
            hit.fact.id for hit in await self._search(standing, NO_TURNS, count, BY_MEANING)
        ]

    async def _find_previous(self, found: Candidates) -> None:
        """Read the end of the latest other conversation, or else the earlier part of this one."""
        if not self._dialogue.resumes:
            return
        session, turns = self._wanted.session, list[Fact]()
        for others in ({"session": {"ne": session}}, {}) if session else ({},):
            where = {"source": USER_TURN, **others, **_without(self._dialogue)}
            turns = turns or (await self._facts.get_all(where=where, limit=RECENT_TURNS)).facts
        turns.sort(key=by_beginning, reverse=True)
        if (latest := next((one for one in turns if has_topic(str(one))), None)) is not None:
            since_us = min([one.recorded_at_us for one in turns if one.session == latest.session])
            recent = {"session": latest.session, "recorded_at_us": {"gte": since_us}}
            question = self._dialogue.questions[0]
            hits = await self._search(question, recent, RECAP_RECORDS)
            found.previous = [hit.fact.id for hit in hits]


def _is_statement(turn: Fact) -> bool:
    return turn.source == USER_TURN and not learned_ids(turn)


def _scored_hit(hit: Recollection, aim: Aim) -> ScoredHit:
    is_short = aim is not Aim.REQUEST and len(str(hit.fact).split()) <= SHORT_REPLY_WORDS
    halved = min(hit.parts.get("manner", 0), 0) if is_short else 0
    return ScoredHit(hit.fact.id, hit.score - halved, hit.fact.source in SPEAKERS)


def _scored_text(hit: Recollection, aim: Aim, times_meaning: float, guesses: bool) -> ScoredText:
    fact, parts, cues = hit.fact, hit.parts, cues_in(str(hit.fact))
    score = sum([parts.get(name, 0) for name in ("lexical", "date", "recency", "verdict")])
    if aim is Aim.SUM:
        lead = NUMBER_LEAD * bool(cues & NUMBER)
    else:
        seems_wish = guesses and stored_kind(fact.metadata) != "" and cues & PREFERENCE
        lead = WISH_LEADS[aim] * (1 if fact.kind == WISH else OF_GUESS if seems_wish else 0)
    return ScoredText(fact.id, score + times_meaning * parts.get("semantic", 0), not hit.weak, lead)


def _detail(fact: Fact) -> tuple[int, int, bool]:
    changes = changes_of(fact).values()
    return len(changes), len([*filter(str, changes)]), fact.context is not None


def _without(dialogue: Dialogue) -> dict[str, Any]:
    return {"id": {"nin": sorted(dialogue.present)}} if dialogue.present else {}


async def _together(*reads: Awaitable[Any]) -> list[Any]:
    """Run requests concurrently. The first error ends the others, and is raised without a group."""
    tasks = [*map(asyncio.ensure_future, reads)]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
