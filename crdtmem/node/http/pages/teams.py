"""Reads a team's findings and answers for the summary of its space: see ``teams``."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from itertools import zip_longest
from typing import Any, Final, NamedTuple

from pydantic import Field

from crdtmem.api.facts import Claim, Fact
from crdtmem.api.session import Session
from crdtmem.api.streams.audit import listed_in
from crdtmem.api.streams.prompts import RebuiltPrompt
from crdtmem.api.team_survey import Listed
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.facts.findings import is_team_space
from crdtmem.crdt.folds import awaited_context
from crdtmem.crdt.streams.event import Event
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidToken
from crdtmem.learning.turns import ANSWERS
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.pages.visit import ROWS, Visit
from crdtmem.node.http.routes.facts import cursor_after, position_after
from crdtmem.replica.transaction import WriteOptions
from crdtmem.teams.conflicts import support_text
from crdtmem.teams.findings import Findings
from crdtmem.teams.lines import line_of
from crdtmem.teams.team import Team
from crdtmem.teams.topic import Finding, Topic
from crdtmem.teams.topic_reader import TopicReader

_CONTESTED: Final = 5
_CLAIMS: Final = 6
"""The most findings that are shown of one topic."""
_RECORDS: Final = 100
_ANSWERS: Final = 200
_SEARCHED: Final = 500
"""The topics among which a page looks for an agent; a filter would see only each winning claim."""


class TeamQuery(QueryModel):
    """The page of findings to show, if the space is a team's."""

    agent: str = Field("", description="Only a team's findings by this agent.")
    cursor: str = Field("", description="The cursor of the previous page of findings.")
    by_record: bool = Field(True, description="Weigh a team's agents by their records.")


class _Answer(NamedTuple):
    """An answer, with the facts in its prompt, their agents, and the context of their read."""

    event: Event
    agent: str
    text: str
    agents: list[str]
    facts: frozenset[str]
    context: Context

    def was_given(self, fact: Fact, claim: Claim) -> bool:
        """Return whether the prompt had a finding, and not only an earlier one on its topic."""
        return fact.id in self.facts and self.context.vector.covers(parse_dot(claim.dot) or 0)


class _Row(NamedTuple):
    """A topic with the first findings of its sides, each with the answers that were given it."""

    fact: Fact
    findings: list[tuple[Finding, list[_Answer]]]
    left_out: int


class ShownTeam(NamedTuple):
    """What the page shows of a team. ``more`` is the path of the next page of topics."""

    agent: str
    by_record: bool
    resolver: str
    contested: list[tuple[Topic, list[str]]]
    """Each topic comes with the ``support_text`` of its sides."""
    has_more_contested: bool
    topics: list[_Row]
    more: str | None
    records: list[dict[str, Any]]
    more_records: int
    answers: list[_Answer]
    searched_answers: int
    lacks_answers: bool


def _answer(event: Event) -> _Answer | None:
    basis: Any = event.headers.get("basis")
    match event.value, basis:
        case {"agents": dict(agents)}, {"context": str(context)}:
            with suppress(InvalidToken):  # Any client may have written the header.
                text, facts = str(event.value.get("text", "")), frozenset(listed_in(basis, "facts"))
                read = awaited_context(Context.parse(context))
                agent = str(event.value.get("agent", event.author))
                return _Answer(event, agent, text, sorted(map(str, agents)), facts, read)
    return None


def _findings(topic: Topic, agent: str) -> list[Finding]:
    """Return the findings of an agent, or else of all; each side's first before any second."""
    own = topic.claimed[0].fact.observed.dots
    rounds = [one for some in zip_longest(*topic.findings) for one in some if one is not None]
    return [one for one in rounds if one.order[1] in own and agent in ("", one.finder, one.author)]


def _row(topic: Topic, agent: str, answers: list[_Answer]) -> _Row:
    fact, findings = topic.facts[0], _findings(topic, agent)
    used = [
        (finding, [one for one in answers if one.was_given(fact, finding)])
        for finding in sorted(findings[:_CLAIMS], key=lambda one: one.side)
    ]
    return _Row(fact, used, len(findings) - len(used))


async def _page_of_topics(reader: TopicReader, query: TeamQuery) -> tuple[list[Topic], str | None]:
    """Return the newest topics, or those of an agent, and the cursor of the next page."""
    after, facts = position_after(query.cursor or None), reader.facts
    found = await facts.get_all(after=after, limit=_SEARCHED if query.agent else ROWS)
    topics: list[Topic] = []
    for fact in found:
        if (topic := await reader.topic(fact.id)) and any(
            query.agent in ("", one.agent, one.entry[2].author) for one in topic.claimed[0].votes
        ):
            topics.append(topic)
        if len(topics) == ROWS and fact is not found[-1]:
            return topics, cursor_after(replace(found, after=await facts._cursor_after(fact)))
    return topics, cursor_after(found)


async def shown_team(visit: Visit) -> ShownTeam | None:
    """Return the team of the visited space; ``None`` if the space is no team's."""
    if not is_team_space(visit.space):
        # Such a page ignores unknown parameters, but refuses a value that the schema excludes.
        if "by_record=" in visit.exchange.target.query:
            visit.query()
        return None
    query: TeamQuery = visit.query()
    team = Team(visit.space[-1], by_record=query.by_record)
    findings = Findings(Session(visit.memory, WriteOptions()), team)
    reader = findings.reader()
    (topics, cursor), conflicts, read = await asyncio.gather(
        _page_of_topics(reader, query),
        findings.facts.conflicts_page(limit=_CONTESTED),
        visit.opened().stream(ANSWERS).read(last=_ANSWERS),
    )
    answers = [*filter(None, map(_answer, reversed(read.events)))]
    # A program may use such a space for data of its own.
    if not (topics or answers or query.agent or query.cursor):
        return None
    contested = [
        (topic, [support_text(topic, at) for at in range(len(topic.sides))])
        for topic in await reader.topics([Listed(one.id) for one in conflicts])
    ]
    every = await findings.records()
    records = [one for one in every if query.agent in ("", one["agent"], one["author"])]
    records.sort(key=lambda one: one["weight"])
    return ShownTeam(
        query.agent, query.by_record, reader.resolver or "", contested, conflicts.after is not None,
        [_row(topic, query.agent, answers) for topic in topics],
        cursor and visit.path_with(cursor=cursor), records[:_RECORDS], len(records[_RECORDS:]),
        [one for one in answers if not query.agent or query.agent in one.agents],
        len(answers), bool(read.lacking),
    )  # fmt: skip


async def as_told_to_team(visit: Visit, prompt: RebuiltPrompt) -> RebuiltPrompt:
    """Return a rebuilt prompt; one of a team's findings gets the lines that agents are given."""
    space = visit.space
    if not (is_team_space(space) and prompt.facts):
        return prompt
    if any((place, fact.agent) != (space, space[-1]) for place, fact in prompt.facts):
        return prompt
    reader = TopicReader(visit.opened().facts.of(agent=space[-1]), as_of=prompt.context)
    lines, worded = [], set[str]()
    for _, fact in prompt.facts:
        if fact.id not in worded and (topic := await reader.topic(fact.id)):
            lines.append(line_of(topic))
            worded.update([one.id for one in topic.facts])
    return prompt._replace(text="\n".join(lines))
