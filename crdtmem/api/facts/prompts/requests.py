"""Fetches the candidates of a prompt by lists and searches, which every node answers.

This serves the client of a node before 0.6.0, messages beyond the limits of a step, and a user
whose facts lie in two spaces during a move. There are two rounds: first lists, then the searches
that follow from them. So the context of the searches covers the listed facts, and the audit finds
them there.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Mapping, Sequence
from functools import reduce
from typing import Any, Final

from crdtmem.api.facts.fact import Fact, began_us
from crdtmem.api.facts.hits import Recalled
from crdtmem.api.facts.kinds import ALWAYS, WISH, of_kind, stored_kind
from crdtmem.api.facts.outdated_turns import changes_of
from crdtmem.api.facts.prompts.candidates import (
    BY_MEANING,
    PREFERENCE,
    RECAP_RECORDS,
    RECENT_TURNS,
    STANDING_WORDS,
    Candidates,
    Ranking,
    cues_in,
    fused,
    fused_wishes,
    hits_for,
    is_crowded,
)
from crdtmem.api.facts.prompts.dialogue import (
    MAJOR,
    Dialogue,
    Question,
    StoredTurn,
    has_topic,
    turns_for,
)
from crdtmem.api.facts.reader import FactsRead
from crdtmem.api.facts.reranking import Reranker
from crdtmem.api.facts.turn_step import PromptRequest
from crdtmem.crdt.turns import ASSISTANT_TURN, NO_TURNS, SPEAKERS, TURNS, USER_TURN
from crdtmem.crdt.version_vector import Context
from crdtmem.replica.facts.index import FOUND_AT_MOST

_MARKED_PAGES: Final = 8
_TOKENS_PER_FACT: Final = 10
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
        count, where = hits_for(wanted.budget_tokens, weight, dialogue), _without(dialogue)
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
        await _together(self._find_hits(found), self._find_facts(found), self._find_previous(found))
        searches, contexts = self._searches, [one.context for one in self._searches]
        found.trusted = [name for one in searches for name in one.trusted]
        found.find = self._read.get
        found.degraded = next((one.degraded for one in searches if one.degraded), "")
        known = [one for one in contexts if one is not None]
        found.context = reduce(Context.merge, known) if len(known) == len(contexts) > 0 else None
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
        limit = min(self._wanted.budget_tokens // _TOKENS_PER_FACT + 1, FOUND_AT_MOST)
        page = await self._facts.get_all(where=NO_TURNS, limit=limit)
        return self._ids(page.facts) if page.after is None else []

    async def _search(
        self,
        question: Question,
        where: Mapping[str, Any],
        weights: Mapping[str, int] | None = None,
        count: int = 0,
    ) -> tuple[float, list[str]]:
        count = count or hits_for(self._wanted.budget_tokens, question.weight, self._dialogue)
        found = await self._facts.recall(
            question.text, count=count, where=where, weights=weights, fold_turns=False
        )
        self._searches.append(found)
        return question.weight, self._ids([hit.fact for hit in found])

    async def _uncrowded(self, question: Question, where: Mapping[str, Any]) -> Ranking:
        """Search, and once more without the copies if a few repeated turns fill the hits."""
        weight, ids = await self._search(question, where)
        hits = [self._read[name] for name in ids]
        copies = Counter([str(one) for one in hits if one.source in SPEAKERS])
        count = hits_for(self._wanted.budget_tokens, weight, self._dialogue)
        if weight >= MAJOR and is_crowded(copies, len(ids), count):
            copied = [text for text, times in copies.items() if times > 1]
            _, more = await self._search(question, {**where, "text": {"nin": copied}})
            ids = [*dict.fromkeys(ids + more)]
        return weight, ids

    async def _find_hits(self, found: Candidates) -> None:
        if not (questions := self._dialogue.questions):
            return
        where = _without(self._dialogue)
        # ``manner`` halves the score of a reply. A filter by source would hide what outdates one.
        plain = self._search(questions[0], where, {"manner": 0})
        searches = [self._uncrowded(question, where) for question in questions]
        (_, replies), *hits = await _together(plain, *searches)
        if self._wanted.reranked:
            leading = [name for name in self._wanted.reranked if name in self._read]
            hits[0] = questions[0].weight, leading
        found.hits = fused(hits)
        found.replies = [name for name in replies if self._read[name].source == ASSISTANT_TURN]

    async def _find_facts(self, found: Candidates) -> None:
        major = [one for one in self._dialogue.questions if one.weight >= MAJOR]
        of_wishes = {**of_kind(WISH), **NO_TURNS}
        (_, found.unmarked), *rankings = await _together(
            self._search(Question(STANDING_WORDS, 1), NO_TURNS, BY_MEANING),
            *[
                self._search(one, kind, BY_MEANING)
                for kind in (NO_TURNS, of_wishes)
                for one in major
            ],
        )
        facts, wishes = rankings[: len(major)], rankings[len(major) :]
        guessed = [(weight, [*filter(self._seems_wish, ids)]) for weight, ids in facts]
        found.facts, found.wishes = fused(facts), fused_wishes(wishes, guessed)

    def _seems_wish(self, name: str) -> bool:
        fact = self._read[name]
        is_unsorted = stored_kind(fact.metadata) not in (WISH, "")
        return is_unsorted and bool(cues_in(str(fact)) & PREFERENCE)

    async def _find_previous(self, found: Candidates) -> None:
        """Read the end of the latest other conversation, or else the earlier part of this one."""
        if not self._dialogue.resumes:
            return
        session, turns = self._wanted.session, list[Fact]()
        for others in ({"session": {"ne": session}}, {}) if session else ({},):
            where = {"source": USER_TURN, **others, **_without(self._dialogue)}
            turns = turns or (await self._facts.get_all(where=where, limit=RECENT_TURNS)).facts
        turns.sort(key=lambda one: (began_us(one), one.order), reverse=True)
        if (latest := next((one for one in turns if has_topic(str(one))), None)) is not None:
            since_us = min([one.recorded_at_us for one in turns if one.session == latest.session])
            recent = {"session": latest.session, "recorded_at_us": {"gte": since_us}}
            question = self._dialogue.questions[0]
            _, found.previous = await self._search(question, recent, count=RECAP_RECORDS)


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
