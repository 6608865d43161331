"""Lets a team's rule settle its contested topics, with all votes: see ``api.settling``.

If the rule saw only the findings that count, two early agents would outvote any number of later
ones, one at a time. So it gets the findings that it has overruled, in place of its settlement.

A settlement by a release up to 0.7.0 has removed those findings, so they come from the history.
If they are too many, or some are erased or gone, the rule gets the settlement itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, fields, replace
from typing import Final

from crdtmem.api.facts import Fact
from crdtmem.api.facts.conflicts import Disagreements
from crdtmem.api.facts.fact_settler import FactSettler
from crdtmem.api.jobs.job import Job
from crdtmem.api.settling import Contest, dots_of
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.facts.findings import Mark, ids_in
from crdtmem.crdt.facts.votes import Vote, counted, vote_of_claim
from crdtmem.crdt.text.wording import spelling_of
from crdtmem.replica.read_results import EntryView, describe
from crdtmem.replica.transaction import Operation
from crdtmem.teams.findings import Findings
from crdtmem.teams.origins import past_claims
from crdtmem.teams.replacing import corrected_by
from crdtmem.teams.team import Rule
from crdtmem.teams.topic import Topic, led_by

_MOST_VOTES: Final = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class _Dispute(Contest[Fact]):
    """A contested topic as it is stored, and with the votes for its rule."""

    stored: Topic
    voted: Topic


class TeamSettler(FactSettler):
    """Settles the topics of a team that are disputes, but no standing rule."""

    def __init__(self, findings: Findings, rule: Rule, feed: Disagreements, job: Job) -> None:
        super().__init__(findings.facts, rule, feed, job)
        self._findings = findings

    async def _read(self, place: str) -> Contest[Fact] | None:
        reader, contest = self._findings.reader(), await super()._read(place)
        stored = contest and await reader.topic(place)
        if not (contest and stored and stored.is_contested) or any(
            one.rules for one in stored.claimed
        ):
            return None
        head = stored.claimed[0]
        if any(one.mark.over and one.mark.votes for one in head.votes):
            every = [one for one in (*head.votes, *head.overruled) if not one.mark.votes]
            head = head._replace(votes=counted(every) or head.votes)
        else:
            head = head._replace(votes=await self._with_overruled(place, head.votes))
        (voted,) = await reader.weighed([stored.with_votes(head.votes)])
        parts = [getattr(contest, one.name) for one in fields(contest)]
        return _Dispute(*parts, stored=stored, voted=voted)

    async def _with_overruled(self, place: str, live: Sequence[Vote]) -> Sequence[Vote]:
        """Return the votes of a fact, with the findings that a rule's settlements have removed."""
        if not (marks := [one.mark for one in live if one.mark.votes]):
            return live
        votes = [one for one in live if not one.mark.votes]
        wanted = ids_in(b"".join([one.votes for one in marks])) - {one.id for one in votes}
        since_us = min(one.votes_since_us for one in marks)
        past = map(vote_of_claim, (await past_claims(self._findings.facts, place, since_us))[::-1])
        found = {one.id: one for one in past if one.id in wanted}
        if len(found) < len(wanted) or len(votes) + len(found) > _MOST_VOTES:
            return live
        for new in votes:
            older = [one for one in found.values() if one.at_us <= new.at_us]
            for old in corrected_by(new, older, ()):
                del found[old.id]
        now_us = self._backend.now_us()
        ends = [(one, one.entry[2].expires_at_us) for one in found.values()]
        return votes + [one for one, end_us in ends if end_us is None or end_us > now_us] or live

    async def _causes(self, place: str, contest: Contest[Fact]) -> frozenset[int]:
        """Add the overruled votes: once one is erased, the rule has to be asked without it."""
        return await super()._causes(place, contest) | dots_of(self._sources(contest, []))

    async def _each_write_once(self, place: str, ranked: list[EntryView]) -> list[EntryView]:
        """Return the entries as they are, since the rule gets the votes of ``_read`` instead."""
        return ranked

    def _question(self, contest: Contest[Fact], shown: list[EntryView]) -> Fact:
        claims = deepcopy([one.value for one in self._sources(contest, shown)])
        return replace(led_by(contest.conflict, claims), contested=True, claims=tuple(claims))

    def _sources(self, contest: Contest[Fact], shown: list[EntryView]) -> list[EntryView]:
        assert isinstance(contest, _Dispute)
        return [
            replace(describe(vote.entry), value=finding)
            for side, findings in zip(contest.voted.sides, contest.voted.findings, strict=True)
            for vote, finding in zip(side.votes, findings, strict=True)
        ]

    def _finished(self, contest: Contest[Fact], step: Operation) -> Operation:
        assert isinstance(contest, _Dispute)
        votes = contest.voted.claimed[0].votes
        listed = b"".join(sorted({one.id for one in votes}))
        stored, said = (
            contest.stored.observed.dots
            | {one.entry[0] for one in contest.stored.claimed[0].overruled},
            spelling_of(step.arguments[0][CLAIM].get("text", "")),
        )
        lacks = any(one.ballot[0] == said and one.entry[0] not in stored for one in votes)
        mark = Mark(full=lacks, votes=listed, votes_since_us=min(one.at_us for one in votes))
        return self._findings.as_settlement(contest.stored, step, mark)
