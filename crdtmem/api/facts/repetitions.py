"""Groups the facts that say the same: a learner links a repetition to only a few earlier ones."""

from __future__ import annotations

from collections.abc import Iterable

from crdtmem.api.facts.fact import Fact
from crdtmem.crdt.facts.verdicts import SAME


def same_groups(facts: Iterable[Fact]) -> dict[str, str]:
    """Return a group's name for each id; ``same`` connects a group's facts, step by step.

    A group has one trust, so a less trusted fact cannot join two facts that differ.
    """
    links: dict[str, list[str]] = {}
    for fact in facts:
        own = links.setdefault(fact.id, [])
        for one in fact.verdicts:
            if one.relation == SAME and one.claim.trust == fact.trust:
                own.append(one.fact_id)
                links.setdefault(one.fact_id, []).append(fact.id)
    groups: dict[str, str] = {}
    for first in links:
        reached = [first]
        for name in reached:
            if name not in groups:
                groups[name] = first
                reached += links[name]
    return groups
