"""Groups the claims of a fact into the sides that its page shows, the leader first.

A team's topic has its own sides, counts and leader, which are taken as they are.
"""

from __future__ import annotations

from typing import NamedTuple

from crdtmem.api.facts import Claim, Fact
from crdtmem.api.facts.claim_order import by_support
from crdtmem.crdt.datatypes.fact import content_of
from crdtmem.crdt.facts.findings import SETTLED
from crdtmem.crdt.text.counted import counted
from crdtmem.node.http.pages.parts import claim_text
from crdtmem.teams.conflicts import support_text
from crdtmem.teams.topic import Finding, Topic


class ShownSide(NamedTuple):
    """The claims that say one thing. The first is the one that a settlement chooses."""

    text: str
    support: str
    claims: list[Claim]
    leads: bool


def side_text(topic: Topic, finding: Finding) -> str:
    """Return what a finding says; that of a rival begins with its own topic."""
    is_own = finding.subject in (None, topic.name) or finding.text is None
    return claim_text(finding) if is_own else f"{finding.subject}: {finding}"


def sides_of_topic(topic: Topic) -> list[ShownSide]:
    """Return the sides of a team's topic."""
    return [
        ShownSide(side_text(topic, findings[0]), support_text(topic, at), [*findings], at == 0)
        for at, findings in enumerate(topic.findings)
    ]


def settlement_of(topic: Topic) -> Finding | None:
    """Return the latest settlement among the findings of a topic's leading side."""
    settled = [one for one in topic.findings[0] if one.source == SETTLED]
    return max(settled, key=lambda one: one.order, default=None)


def sides_of_fact(fact: Fact) -> list[ShownSide]:
    """Return the sides of a fact that is no topic, as ``Fact.as_conflict`` has returned it."""
    groups: dict[bytes, list[Claim]] = {}
    for claim in by_support(fact.claims) or [fact]:
        groups.setdefault(content_of(claim.as_value()), []).append(claim)
    # A resolver may choose a value that equals no claim, or none at all.
    shown = None if fact.rivals else content_of(fact.as_value())
    sides = []
    for content, claims in groups.items():
        claims.sort(key=lambda one: (one.trust, one.order), reverse=True)
        names = [*dict.fromkeys(one.author or "no author" for one in claims)]
        support = (
            f"{counted(len(claims), 'claim')}: {', '.join(names[:3])}{', …' * (len(names) > 3)}"
        )
        sides.append(ShownSide(claim_text(claims[0]), support, claims, content == shown))
    return sorted(sides, key=lambda side: not side.leads)
