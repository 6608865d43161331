"""Chooses the topics for a team's prompt, and for the answer of the tool ``search_findings``.

Standing rules come first, and may take three quarters of the budget. The topics that relate to the
request follow. Relevance is a guess, so weak hits and the newest topics still get a fifth of the
budget, and in a search all that is left. Topics are read a few at a time, until the room is used.

Invariant: equal state and request give an equal text. Only ``silent_ms`` depends on the node.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, NamedTuple

from crdtmem.api.facts import Assembled, Fact, Facts
from crdtmem.api.facts.prompt import BUDGET, LeftOut
from crdtmem.api.facts.prompts.dialogue import as_question
from crdtmem.api.facts.reranking import Reranker
from crdtmem.api.facts.tokens import about_tokens
from crdtmem.api.shards.tenants import joined_at
from crdtmem.api.team_survey import (
    EXCERPT_CHARACTERS,
    MOST_TOPICS,
    WEIGHTS,
    Listed,
    Survey,
)
from crdtmem.crdt.text.wording import words_of
from crdtmem.teams.lines import TEXT_CHARACTERS, first_sides, line_of, worded
from crdtmem.teams.topic import Topic
from crdtmem.teams.topic_reader import TopicReader

_READ_AT_ONCE: Final = 4
_MOST_MISFITS: Final = 3
"""After so many topics of one list that do not fit, the rest of the list is not read."""
_SHORTEST_LINE_TOKENS: Final = 8
_HINT_TOKENS: Final = 20
_FROM_SIDE: Final = re.compile(r"\bfrom side ([0-9]{1,4})\b", re.IGNORECASE)


class Shown(NamedTuple):
    """The agent, the id and the dot of a finding, as texts that any serialiser takes."""

    agent: str
    id: str
    dot: str


@dataclass(frozen=True, slots=True)
class TeamPrompt(Assembled):
    """The findings for a request."""

    shown: tuple[Shown, ...] = ()
    """The findings whose sides are in the text."""
    silent_ms: dict[str, int] = field(default_factory=dict, compare=False)
    """The regions that the node does not reach, with the time of their silence."""


async def build_prompt(
    reader: TopicReader, question: str, budget: int, rerank: Reranker | None, *, is_search: bool
) -> TeamPrompt:
    """Return the lines for a request. A search has evidence, and all sides of its best topic."""
    facts, asked = reader.facts, as_question(_FROM_SIDE.sub("", question))
    survey = await facts._backend._team_survey(facts._space, "" if rerank else asked)
    reader.resolver, reader.records_version = survey.resolver, survey.records
    if rerank:
        survey = await _with_hits(survey, facts, asked, rerank)
    draft = _Draft(reader, budget, question if is_search else None)
    standing = () if is_search else survey.standing
    await draft.fill(standing, budget * 3 // 4, is_last=False)
    listed = {one.id for one in (*standing, *survey.related)}
    others = [one for one in survey.others if one.id not in listed]
    await draft.fill(survey.related, budget, is_last=not others)
    await draft.fill(standing, budget, is_last=not others)
    await draft.fill(others, budget // 5 if asked and not is_search else budget, is_last=True)
    # An audit reads the findings as of this context, so it has to cover all of them.
    context = await joined_at(facts._backend, facts._space)

    def own_copy(fact: Fact) -> Fact:
        return replace(fact, context=context, metadata=deepcopy(fact.metadata))

    ranks = {one.id: at for at, one in enumerate(standing)}
    lines = sorted(draft.lines, key=lambda line: ranks.get(line[0].id, len(ranks)))
    text = "\n".join([line for _, line in lines])
    every = {one.id: one.excerpt for one in (*standing, *survey.related, *others)}
    left_out = [LeftOut(*one, BUDGET) for one in every.items() if one[0] not in draft.done]
    return TeamPrompt(
        text, about_tokens(text), [own_copy(topic.facts[0]) for topic, _ in lines], context,
        skipped=len(left_out), cut=draft.is_cut, left_out=left_out,
        quoted=[own_copy(rival) for topic, _ in lines for rival in topic.facts[1:]],
        degraded=survey.degraded,
        standing_left_out=len(ranks.keys() - draft.done) + survey.more_standing,
        shown=tuple(draft.shown), silent_ms=survey.silent_ms,
    )  # fmt: skip


async def _with_hits(survey: Survey, facts: Facts, asked: str, rerank: Reranker) -> Survey:
    """Add the reranked hits of a recall to a survey that had no question."""
    from crdtmem.recall.related_topics import are_related

    if not asked:
        return survey
    joined = await joined_at(facts._backend, facts._space)
    found = await facts.recall(
        asked, count=MOST_TOPICS, at_least=joined, weights=WEIGHTS, fold_turns=False, rerank=rerank
    )
    hits = _listed([hit.fact for hit in found])
    scores = [(hit.score, hit.fact.subject) for hit in found]
    return survey.with_hits(hits, are_related(asked, scores), found.degraded)


def _listed(facts: Sequence[Fact]) -> list[Listed]:
    return [Listed(one.id, None, str(one)[:EXCERPT_CHARACTERS]) for one in facts]


class _Draft:
    """The lines that fit so far. ``search`` is the question of a search, else ``None``."""

    def __init__(self, reader: TopicReader, budget: int, search: str | None) -> None:
        self._reader = reader
        self._room = budget
        self._search = search
        self._has_finding = False
        self.lines: list[tuple[Topic, str]] = []
        self.shown: list[Shown] = []
        self.done: set[str] = set()
        """The ids of the facts that have a line, are replaced, or are gone."""
        self.is_cut = False

    async def fill(self, listed: Sequence[Listed], tokens: int, *, is_last: bool) -> None:
        """Add topics in their order, within some tokens. ``is_last``: no further list follows."""
        spared, misfits = max(0, self._room - tokens), 0
        waiting = deque(one for one in listed if one.id not in self.done)
        while waiting and misfits < _MOST_MISFITS:
            if self._has_finding and self._room - spared < _SHORTEST_LINE_TOKENS:
                return
            some = [waiting.popleft() for _ in range(min(len(waiting), _READ_AT_ONCE))]
            topics = await self._reader.topics(some)
            self.done |= {one.id for one in some} - {one.id for one in topics}
            for topic in topics:
                if topic.id in self.done or misfits >= _MOST_MISFITS:
                    continue
                if newer := topic.claimed[0].fact.replaced_by:
                    self.done.add(topic.id)
                    waiting.extendleft(map(Listed, sorted(newer)))
                    continue
                room = self._room - spared
                # A long result of a tool must not hide the findings behind it.
                fair = room if is_last and not waiting and topic is topics[-1] else room // 2
                is_first = is_last and not self._has_finding
                misfits += not self._add(topic, fair, self._room if is_first else room)

    def _add(self, topic: Topic, fair: int, most: int) -> bool:
        """Add the longest line within ``fair`` tokens, or the shortest; return whether it fits."""
        shown: Sequence[int] = first_sides(topic)
        wording = partial(line_of, topic)
        if self._search is not None:
            wording = partial(worded, topic, shown=shown, cites=True)
        for length in TEXT_CHARACTERS:
            if _tokens(line := wording(length)) <= fair:
                break
        if self._search is not None and not self.lines and len(topic.sides) > len(shown):
            shown, line = _with_most_sides(topic, self._search, length, max(fair, most * 3 // 4))
        if _tokens(line) > most:
            return False
        if not self.lines:
            self.is_cut = wording(length) != wording(TEXT_CHARACTERS[0])
        self._room -= _tokens(line)
        self._has_finding |= topic.rule is None
        self.lines.append((topic, line))
        self.done.update([one.fact.id for one in topic.claimed])
        for at in shown:
            if at not in topic.shown:
                pairs = zip(topic.sides[at].votes, topic.findings[at], strict=True)
                topic.shown[at] = [Shown(one.finder, vote.id.hex(), one.dot) for vote, one in pairs]
            self.shown += topic.shown[at]
        return True


def _with_most_sides(topic: Topic, search: str, length: int, tokens: int) -> tuple[list[int], str]:
    """Return the sides that fit and their line, which says how to ask for the next ones.

    The leader and its runner-up are always shown. Next comes the side whose text or agent the
    search names, unless the search continues an earlier one.
    """
    places, continued = range(len(topic.sides)), [*map(int, _FROM_SIDE.findall(search))]
    asked = set() if continued else words_of(search) - words_of(topic.name)

    def closeness(at: int) -> int:
        side = topic.findings[at]
        return len(asked & words_of(" ".join([str(side[0]), *[one.finder for one in side]])))

    due = places[max(2, max(continued, default=0) - 1) :]
    shown = {0, 1, max(due, key=closeness, default=0)}
    line = worded(topic, length, sorted(shown), cites=True)
    for at in due:
        longer = worded(topic, length, sorted({*shown, at}), cites=True)
        if at not in shown and _tokens(longer) > tokens - _HINT_TOKENS:
            line += f'\nFor its other sides, repeat this search with "from side {at + 1}" added.'
            break
        shown.add(at)
        line = longer
    return sorted(shown), line


def _tokens(line: str) -> int:
    return about_tokens(f"{line}\n")
