"""Reads a team's findings and answers for the summary of its space: see ``teams``."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

from pydantic import Field

from crdtmem.api.facts import Claim, Fact, Facts, Found
from crdtmem.api.streams.audit import listed_in
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.folds import awaited_context
from crdtmem.crdt.streams.event import Event
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidToken
from crdtmem.learning.turns import ANSWERS
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.pages.visit import ROWS, Visit
from crdtmem.node.http.routes.facts import cursor_after, position_after
from crdtmem.teams.findings import SETTLED
from crdtmem.teams.lines import claims_of, persons_of
from crdtmem.teams.team import TEAMS

_CONTESTED: Final = 5
_CLAIMS: Final = 6
"""The most findings that are shown of one topic."""
_ANSWERS: Final = 200
_SEARCHED: Final = 500
"""The topics among which a page looks for an agent; a filter would see only each winning claim."""


class TeamQuery(QueryModel):
    """The page of findings to show, if the space is a team's."""

    agent: str = Field("", description="Only a team's findings by this agent.")
    cursor: str = Field("", description="The cursor of the previous page of findings.")


class _Answer(NamedTuple):
    """An answer, with the facts in its prompt, their agents, and the context of their read."""

    event: Event
    text: str
    agents: list[str]
    facts: frozenset[str]
    context: Context

    def was_given(self, fact: Fact, claim: Claim) -> bool:
        """Return whether the prompt had a finding, and not only an earlier one on its topic."""
        return fact.id in self.facts and self.context.vector.covers(parse_dot(claim.dot) or 0)


class _Topic(NamedTuple):
    """A topic with its newest findings, each with the answers that were given it."""

    fact: Fact
    findings: list[tuple[Claim, list[_Answer]]]
    left_out: int


class ShownTeam(NamedTuple):
    """What the page shows of a team. ``more`` is the path of the next page of topics."""

    agent: str
    contested: list[Fact]
    has_more_contested: bool
    topics: list[_Topic]
    more: str | None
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
                return _Answer(event, text, sorted(map(str, agents)), facts, read)
    return None


def _findings(fact: Fact, agent: str) -> list[Claim]:
    """Return the findings of an agent, or else of all, on a topic; the newest first."""
    claims = [one for one in claims_of([fact]) if agent in ("", one.author)]
    return sorted(claims, key=lambda one: one.order, reverse=True)


def _topic(fact: Fact, agent: str, answers: list[_Answer]) -> _Topic:
    claims = _findings(fact, agent)
    used = [
        (claim, [one for one in answers if one.was_given(fact, claim)])
        for claim in claims[:_CLAIMS]
    ]
    return _Topic(fact, used, len(claims) - len(used))


async def _page_of_topics(facts: Facts, query: TeamQuery) -> Found:
    after = position_after(query.cursor or None)
    found = await facts.get_all(after=after, limit=_SEARCHED if query.agent else ROWS)
    own = [fact for fact in found if _findings(fact, query.agent)]
    after = await facts._cursor_after(own[ROWS - 1]) if own[ROWS:] else found.after
    return replace(found, facts=own[:ROWS], after=after)


async def shown_team(visit: Visit) -> ShownTeam | None:
    """Return the team of the visited space; ``None`` if the space is no team's."""
    if visit.space[:-1] != (TEAMS,):
        return None
    query: TeamQuery = visit.query()
    space = visit.opened()
    facts = space.facts.of(agent=visit.space[-1])
    found, contested, read = await asyncio.gather(
        _page_of_topics(facts, query),
        facts.conflicts_page(limit=_CONTESTED),
        space.stream(ANSWERS).read(last=_ANSWERS),
    )
    answers = [*filter(None, map(_answer, reversed(read.events)))]
    # A program may use such a space for data of its own.
    if not (found.facts or answers or query.agent or query.cursor):
        return None
    cursor = cursor_after(found)
    return ShownTeam(
        query.agent, contested.facts, contested.after is not None,
        [_topic(fact, query.agent, answers) for fact in found],
        cursor and visit.path_with(cursor=cursor),
        [one for one in answers if not query.agent or query.agent in one.agents],
        len(answers), bool(read.lacking),
    )  # fmt: skip


async def settlement_fields(visit: Visit) -> dict[str, Any]:
    """Return the further fields of a text that settles the visited fact, if that is a finding.

    The text may repeat any side, so the erasure of each side's user has to take it along.
    """
    fact = await visit.opened().facts.get(visit.key)
    if fact is None or visit.space != (TEAMS, fact.agent):
        return {}
    return {"source": SETTLED, "about": persons_of(claims_of([fact.as_conflict()]))}
