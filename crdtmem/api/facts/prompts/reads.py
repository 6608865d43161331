"""Fetches the candidates of a prompt, with requests that older nodes answer too.

There are two rounds of reads: first lists, then the searches that follow from them. So
the context of the searches covers the listed facts, and the audit finds them there. Only turns that
no learner has read may need further rounds. A last round looks for orphans among the chosen facts
whose turns no search has found.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.hits import Recalled, degradation_of, facts_of, trusted_in
from crdtmem.api.facts.kinds import ALWAYS, WISH, of_kind
from crdtmem.api.facts.nearest import BY_LIKENESS
from crdtmem.api.facts.orphans import orphans_among, without_orphans
from crdtmem.api.facts.outdated_turns import changes_of
from crdtmem.api.facts.prompt import Assembled
from crdtmem.api.facts.prompts.dialogue import (
    EARLIER_MESSAGES,
    MAJOR,
    Dialogue,
    Question,
    as_question,
    is_learned_from,
    latest_topic,
)
from crdtmem.api.facts.prompts.searches import listed_page, read_all, search_all
from crdtmem.api.facts.prompts.selection import (
    Candidates,
    Search,
    chosen,
    fit_into_half,
    shares_for,
)
from crdtmem.api.facts.reader import FactsRead
from crdtmem.api.facts.reranking import Reranker
from crdtmem.api.facts.search_query import HITS_AT_MOST, RecallQuery
from crdtmem.api.facts.shared_fact import own_copy
from crdtmem.api.facts.turn_step import PromptRequest
from crdtmem.crdt.fact_ids import citation
from crdtmem.crdt.turns import LEARNED, NO_TURNS, SPEAKERS, USER_TURN
from crdtmem.crdt.version_vector import Context
from crdtmem.replica.facts.index import FOUND_AT_MOST

_TOKENS_PER_HIT: Final = 20
_FEWEST_HITS: Final = 10
_RECORDS_PER_MESSAGE: Final = 4
"""A generous number of the turns and facts that one message leaves."""
_MOST_STORED: Final = 400
_RECENT_TURNS: Final = 40
_STANDING_PAGES: Final = 8
_MOST_UNLEARNED: Final = 150
"""The most turns whose facts are looked up, within the 200 conditions that a filter may have."""

_BY_MEANING: Final = {**BY_LIKENESS, "semantic": 2_000}
"""A request seldom has the words of the preference that applies to it."""

_STANDING_WORDS: Final = (
    "allergic allergy intolerant coeliac diabetes epilepsy asthma pregnant wheelchair blind deaf "
    "dyslexia medication disease vegan vegetarian halal kosher name called addressed pronouns "
    "answers replies responses always never must cannot lives works units"
)
"""The question for facts that always matter, but lack the mark."""


class _Planned(NamedTuple):
    """A search, and the list of ``Candidates`` that gets its result."""

    into: list[Search]
    question: Question
    where: Mapping[str, Any]
    weights: Mapping[str, int]


class CandidateReader:
    """Reads the candidates of one prompt from a user's facts."""

    def __init__(self, facts: FactsRead, wanted: PromptRequest) -> None:
        self._facts = facts
        self._wanted = wanted
        self._session = wanted.conversation or facts.scopes.get("session")
        self._budget = wanted.budget_tokens
        self._stored: list[Fact] = []
        self._found = Candidates()
        self._spare_hits = 0
        # The context at which each shared fact was read.
        self._contexts: dict[str, Context | None] = {}

    async def prompt(self) -> Assembled:
        """Return the prompt, without the facts of deleted turns."""
        dialogue, found = await self._read()
        checked = {one.id for search in found.searches for one in search.facts}
        checked.update([one.id for one in self._stored])
        while True:
            prompt = chosen(dialogue, found, self._budget)
            shown = *prompt.facts, *prompt.quoted
            if not (orphans := await orphans_among(self._facts, shown, checked)):
                return replace(
                    prompt, facts=self._own(prompt.facts), quoted=self._own(prompt.quoted)
                )
            found.marked = without_orphans(found.marked, orphans)
            found.few = without_orphans(found.few, orphans)
            for search in found.searches:
                search.facts[:] = without_orphans(search.facts, orphans)

    def _own(self, facts: Sequence[Fact]) -> list[Fact]:
        return [own_copy(one, self._contexts.get(one.id)) for one in facts]

    async def _read(self) -> tuple[Dialogue, Candidates]:
        """Return the dialogue of the messages, and all memories that its prompt may have."""
        messages, rerank = self._wanted.messages, self._wanted.rerank
        # The conversation comes last: a message that is stored after its list costs more searches.
        list_stored: Callable[[], Awaitable[None]] = partial(self._list_stored, len(messages))
        await read_all(self._facts, (self._list_marked, self._list_few, list_stored))
        dialogue, found = Dialogue(messages, self._stored), self._found
        # Facts of present turns stay searchable, since they may replace a hit.
        self._spare_hits = sum([is_learned_from(one, dialogue.present) for one in self._stored])
        where = _without(dialogue.present)
        plan = [_Planned(found.hits, question, where, {}) for question in dialogue.questions]
        if not (found.has_all_facts and plan):
            plan += self._plan_facts(dialogue)
        reads = [partial(self._search, plan + self._plan_replies(dialogue, where))]
        if dialogue.resumes:
            reads.append(partial(self._read_previous, dialogue))
        await read_all(self._facts, reads)
        found.hits = [
            await self._refined(search, dialogue, None if at else rerank)
            for at, search in enumerate(found.hits)
        ]
        await self._read_outdated()
        return dialogue, found

    def _count(self, weight: float) -> int:
        hits = max(int(self._budget * weight) // _TOKENS_PER_HIT, _FEWEST_HITS)
        return min(hits + self._spare_hits, HITS_AT_MOST)

    async def _list_stored(self, messages: int) -> None:
        limit = min((messages + EARLIER_MESSAGES) * _RECORDS_PER_MESSAGE, _MOST_STORED)
        where = {"session": self._session} if self._session else {}
        page = await listed_page(self._facts, where, limit)
        self._stored = [one for one in page if one.session == self._session]

    async def _list_marked(self) -> None:
        """List the facts of the kind ``always``; after a full page, only those of higher trust."""
        marked = {**of_kind(ALWAYS), **NO_TURNS}
        where, listed = marked, dict[str, Fact]()
        for _ in range(_STANDING_PAGES):
            page = await self._facts.get_all(where=where, limit=FOUND_AT_MOST)
            listed |= {one.id: one for one in page}
            if page.after is None or not page.facts:
                break
            where = {**marked, "trust": {"gt": min([one.trust for one in page])}}
        self._found.marked = [*listed.values()]
        if where is not marked:
            self._found.unread_marked = max(await self._facts.count(where=marked) - len(listed), 0)

    async def _list_few(self) -> None:
        """List all facts, unless those that hold exceed half of the budget."""
        limit = min(self._budget // (2 * _TOKENS_PER_HIT) + _FEWEST_HITS, FOUND_AT_MOST)
        listed, after = list[Fact](), None
        while len(listed) < FOUND_AT_MOST:
            page = await listed_page(self._facts, NO_TURNS, limit, after)
            listed += page.facts
            has_lines = not all(one.replaced_by for one in page)
            if has_lines and not fit_into_half(listed, self._budget):
                return
            if (after := page.after) is None:
                self._found.few, self._found.has_all_facts = listed, True
                return

    def _plan_facts(self, dialogue: Dialogue) -> list[_Planned]:
        """Return the searches among the facts that are no turns."""
        found, wishes = self._found, {**of_kind(WISH), **NO_TURNS}
        plan = [_Planned(found.unmarked, Question(_STANDING_WORDS, 1), NO_TURNS, _BY_MEANING)]
        for question in [one for one in dialogue.questions if one.weight >= MAJOR]:
            plan.append(_Planned(found.facts, question, NO_TURNS, _BY_MEANING))
            plan.append(_Planned(found.wishes, question, wishes, _BY_MEANING))
        return plan

    def _plan_replies(self, dialogue: Dialogue, where: dict[str, Any]) -> list[_Planned]:
        """Return the main search without ``manner``, which halves the score of a reply."""
        # A filter by source would hide the facts that outdate a reply.
        return [
            _Planned(self._found.replies, question, where, {"manner": 0})
            for question in dialogue.questions[:1]
            if shares_for(question.text).replies
        ]

    async def _search(self, plan: Sequence[_Planned]) -> None:
        queries = [
            RecallQuery(text, self._facts.scopes, where, self._count(weight), weights=weights)
            for _, (text, weight), where, weights in plan
        ]
        for planned, page in zip(plan, await search_all(self._facts, queries), strict=True):
            facts = [*page._shared] or facts_of(page)
            self._contexts = {one.id: page.context for one in facts} | self._contexts
            notes = page.context, degradation_of(page), trusted_in(page)
            planned.into.append(Search(planned.question, facts, *notes, page.hits))

    async def _refined(self, first: Search, dialogue: Dialogue, rerank: Reranker | None) -> Search:
        """Return a search of facts and turns, with more hits if copies of a few turns fill it."""
        question, found = first.question, first
        count = self._count(question.weight)
        search = partial(self._facts.recall, question.text, count=count, fold_turns=False)
        # The message may have been stored since the list, and as the best hit distorts all scores.
        late = {
            one.id
            for one in found.facts
            if one.source == USER_TURN and (one.session, one.text) == (self._session, dialogue.last)
        }
        where = _without(dialogue.present | late)
        again: list[Search] = []
        plan = [_Planned(again, question, where, {})] if late and rerank is None else []
        if late and question == dialogue.questions[0] and self._found.replies:
            self._found.replies = []
            plan += self._plan_replies(dialogue, where)
        if plan:
            await self._search(plan)
        if again:
            (found,) = again
        elif rerank is not None:
            found = _search_of(question, await search(where=where, rerank=rerank))
        texts = Counter([str(one) for one in found.facts if one.source in SPEAKERS])
        is_crowded = len(found.facts) == count < 2 * (texts.total() - len(texts))
        if is_crowded and question.weight >= MAJOR:
            copied = [text for text, copies in texts.items() if copies > 1]
            more = _search_of(question, await search(where={**where, "text": {"nin": copied}}))
            known = {one.id for one in found.facts}
            facts = found.facts + [one for one in more.facts if one.id not in known]
            found = more._replace(facts=facts, trusted=found.trusted + more.trusted)
        return found

    async def _read_previous(self, dialogue: Dialogue) -> None:
        """Read the end of the latest other conversation, or else the earlier part of this one."""
        others = {"session": {"ne": self._session}} if self._session else {}
        page = await self._facts.get_all(where={"source": USER_TURN, **others}, limit=_RECENT_TURNS)
        turns = [one for one in page.facts or self._stored if one.id not in dialogue.present]
        if (latest := latest_topic(turns)) is None:
            return
        since_us = min([one.recorded_at_us for one in turns if one.session == latest.session])
        where = {"session": latest.session, "recorded_at_us": {"gte": since_us}}
        question = dialogue.questions[0]
        # Unlike a list, a search says which turns are outdated.
        found = await self._facts.recall(
            question.text, count=_RECENT_TURNS * _RECORDS_PER_MESSAGE, where=where, fold_turns=False
        )
        self._found.previous.append(_search_of(question, found))

    async def _read_outdated(self) -> None:
        """Search again for the turns that a replaced fact cites, but that lack the learner's note.

        Recall marks such a turn as outdated only if the fact is among the same hits.
        """
        found = self._found
        turns = {
            citation(one.id): one
            for search in found.searches
            for one in search.facts
            if one.source in SPEAKERS and LEARNED not in one.metadata
        }
        citing = found.few
        names = [name for name, one in turns.items() if one.source == USER_TURN][:_MOST_UNLEARNED]
        if names and not found.has_all_facts:
            where = {**NO_TURNS, "OR": [{"evidence": {"contains": name}} for name in names]}
            citing = (await self._facts.get_all(where=where, limit=FOUND_AT_MOST)).facts
        replaced = [one for one in citing if one.replaced_by and turns.keys() & one.evidence]
        if not replaced:
            return
        cited = [turns[name] for one in replaced for name in one.evidence if name in turns]
        question = Question(as_question(" ".join(map(str, replaced + cited))), 1)
        search = partial(self._facts.recall, question.text, count=HITS_AT_MOST, fold_turns=False)
        ids = {one.id for one in cited}.union(*[(one.id, *one.replaced_by) for one in replaced])
        again = await search(where={"id": {"in": sorted(ids)}})
        if again.filtered:  # The replacements were replaced in turn.
            again = await search(where={"id": {"in": sorted({*ids, *again.filtered})}})
        hits = [hit for hit in again if changes_of(hit.fact)]
        found.outdated.append(_search_of(question, replace(again, hits=hits)))


def _search_of(question: Question, found: Recalled) -> Search:
    facts = [hit.fact for hit in found]
    return Search(question, facts, found.context, found.degraded, found.trusted)


def _without(ids: set[str]) -> dict[str, Any]:
    return {"id": {"nin": sorted(ids)}} if ids else {}
