"""Defines ``Topic``: the findings on one question, as ordered by ``crdt.facts.sides``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from functools import cached_property
from typing import Any, Final, NamedTuple

from crdtmem.api.facts.fact import Claim, Fact
from crdtmem.crdt.datatypes.fact import ALWAYS, with_provenance
from crdtmem.crdt.facts.findings import UNMARKED
from crdtmem.crdt.facts.sides import Record, Side, is_dispute
from crdtmem.crdt.facts.tally import Tally, leading_rule, rules_among
from crdtmem.crdt.facts.votes import Vote, Voter
from crdtmem.crdt.succession import MOST_SUPPORTERS
from crdtmem.crdt.version_vector import Observed
from crdtmem.replica.facts.teams import resolved

_OF_CLAIM: Final = [one.name for one in fields(Claim)]


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class Finding(Claim):
    """A claim of a team's topic, as a prompt's facts and a team's rule have it."""

    finder: str = ""
    """The name of the agent. It differs from ``author`` if an API key or a session has set that."""
    side: int = 0
    """The position of its side among those of the topic; the leader has 0."""
    earlier: bool = False
    """Whether its side is older news, and so takes no part in the dispute."""


class Claimed(NamedTuple):
    """A fact as it was read, with a vote for each of its claims."""

    fact: Fact
    votes: Sequence[Vote]
    overruled: Sequence[Vote] = ()
    """The stored findings that do not count while their settlement stands."""

    @property
    def rules(self) -> list[Vote]:
        """The claims that a program has stored as a standing rule; no finding is one of them."""
        return rules_among(self.votes) if self.fact.kind == ALWAYS else []


class Topic:
    """A fact with the facts that a judge has found to contradict it. Never changed.

    ``resolver`` picks the leader if it is not empty, and ``records`` weigh the agents.
    """

    def __init__(
        self,
        claimed: Sequence[Claimed],
        resolver: str = "",
        records: Mapping[Voter, Record] | None = None,
    ) -> None:
        self.claimed = claimed
        self.resolver = resolver
        self.id, self.name = claimed[0].fact.id, claimed[0].fact.subject or ""
        self.votes = [vote for one in claimed for vote in one.votes]
        self.rule = leading_rule(claimed[0].rules)
        """The standing rule of the topic, which always leads."""
        self.leader: Vote | None = None
        """The vote that led a topic of the past, whose records only the node knows."""
        self.lines: dict[int, str] = {}
        """The lines that were worded so far, by the length of their texts."""
        self._records = records
        self._known: dict[int, tuple[Vote, Finding]] = {}
        self.shown: dict[int, Any] = {}
        """The findings of each side as a prompt lists them, as far as they were needed."""
        self.weighed: tuple[int, Topic] | None = None
        """The last result of ``weighed_by``, after the version of its records."""

    @cached_property
    def sides(self) -> list[Side]:
        """The sides, the leader first."""
        chosen = resolved(self.votes, self.resolver) if self.resolver and not self.rule else None
        return self._tally.sides(self._records, self.rule or self.leader or chosen)

    @cached_property
    def _tally(self) -> Tally:
        return Tally(self.votes)

    @property
    def has_sides(self) -> bool:
        """Whether the findings differ."""
        return self._tally.has_sides

    @property
    def is_contested(self) -> bool:
        """Whether a side disputes the leader, and is not just older news."""
        return is_dispute(self.sides)

    @cached_property
    def is_partial(self) -> bool:
        """Whether the counts are lower bounds, because a limit may have displaced findings."""
        unmarked = Counter(one.ballot for one in self.votes if one.mark is UNMARKED)
        is_capped = max(unmarked.values(), default=0) > MOST_SUPPORTERS
        return is_capped or any(one.mark.full for one in self.votes)

    @property
    def observed(self) -> Observed:
        """A token for all findings."""
        return Observed([one.entry[0] for one in self.votes])

    @cached_property
    def _own_tally(self) -> Tally:
        return Tally(self.claimed[0].votes) if self.claimed[1:] else self._tally

    def take_findings_of(self, former: Topic | None) -> None:
        """Reuse the findings of an earlier version of the topic, as far as they are unchanged."""
        held = {} if former is None else former._known
        self._known = {
            one.entry[0]: held[one.entry[0]] for one in self.votes if one.entry[0] in held
        }

    def with_votes(self, votes: Sequence[Vote]) -> Topic:
        """Return the topic with other votes for its first fact; its share of the records stays."""
        topic = Topic([self.claimed[0]._replace(votes=votes), *self.claimed[1:]], self.resolver)
        topic._own_tally = self._own_tally
        return topic

    def weighed_by(self, records: Mapping[Voter, Record], version: int = 0) -> Topic:
        """Return the topic with each agent weighed by its record on the other topics."""
        others = {**records, **self._own_tally.elsewhere(records)}
        topic = Topic(self.claimed, self.resolver, others)
        topic._tally, topic._known = self._tally, self._known
        if self.weighed is not None and (
            self.weighed[1]._records == others or self.weighed[1].sides == topic.sides
        ):
            # Records rarely change the order, and the former topic has its lines.
            topic = self.weighed[1]
        self.weighed = version, topic
        return topic

    @cached_property
    def findings(self) -> list[list[Finding]]:
        """The findings of each side."""
        known = self._known
        for at, side in enumerate(self.sides):
            for vote in side.votes:
                was, made = known.get(vote.entry[0], (None, None))
                if (
                    was is not vote
                    or not made
                    or (made.side, made.earlier) != (at, side.is_earlier)
                ):
                    known[vote.entry[0]] = vote, _finding(vote, at, side)
        return [[known[vote.entry[0]][1] for vote in side.votes] for side in self.sides]

    @cached_property
    def facts(self) -> list[Fact]:
        """The facts, each of which shows its leading claim, and has its findings in order."""
        by_dot = {
            vote.entry[0]: finding
            for side, findings in zip(self.sides, self.findings, strict=True)
            for vote, finding in zip(side.votes, findings, strict=True)
        }
        facts = []
        for fact, votes, _ in self.claimed:
            dots = {one.entry[0] for one in votes}
            facts.append(led_by(fact, [one for dot, one in by_dot.items() if dot in dots]))
        return facts

    def as_value(self) -> dict[str, Any]:
        """Return the topic as HTTP and the command line show it."""
        sides = [
            {
                "text": str(findings[0]),
                "agents": count_agents(side),
                "earlier": side.is_earlier,
                "findings": [one.as_value() for one in findings],
            }
            for side, findings in zip(self.sides, self.findings, strict=True)
        ]
        return {
            "id": self.id, "topic": self.name, "contested": self.is_contested,
            "at_least": self.is_partial, "observed": str(self.observed), "sides": sides,
        }  # fmt: skip


def led_by(fact: Fact, findings: Sequence[Finding]) -> Fact:
    """Return a fact that shows the first of some findings, and has all of them as its claims."""
    first = findings[0]
    return replace(
        fact,
        **{name: getattr(first, name) for name in _OF_CLAIM},
        authors=tuple(sorted({one.author for one in findings if one.side == first.side} - {""})),
        contested=len({one.side for one in findings if not one.earlier}) > 1,
        claims=tuple(findings) if findings[1:] or first.finder != first.author else (),
    )


def count_agents(side: Side) -> int:
    """Return the number of agents that have found a side; a settlement does not count."""
    return len({one.voter for one in side.votes if not one.is_settlement})


def claims_of(facts: Iterable[Fact]) -> list[Claim]:
    """Return the claims of some facts: each is the finding of one agent."""
    return [claim for fact in facts for claim in fact.claims or (fact,)]


def persons_of(claims: Iterable[Claim]) -> list[str]:
    """Return the users from whose conversations some findings come."""
    return sorted({person for claim in claims for person in claim.about})


def _finding(vote: Vote, position: int, side: Side) -> Finding:
    value = with_provenance(vote.entry[1], vote.entry)
    value.update(region=vote.region, recorded_at_us=vote.at_us, finder=vote.agent)
    value.update(side=position, earlier=side.is_earlier)
    return Finding.of(value)
