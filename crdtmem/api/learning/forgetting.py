"""Removes a turn with what was learned from it."""

from __future__ import annotations

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.learning.turns import learned_from
from crdtmem.crdt.turns import NO_TURNS, SPEAKERS


async def forget(facts: Facts, fact: Fact) -> int:
    """Delete a fact with the turns that it came from, or a turn with its facts; count them.

    Either of the two would bring the matter back into prompts. Claims of higher trust stay.
    """
    if fact.source in SPEAKERS:
        linked = learned_from(fact.id)
    else:
        turns = [one.removeprefix("fact:") for one in fact.evidence if one.startswith("fact:")]
        linked = {"id": {"in": turns}, "NOT": NO_TURNS}
    return (await facts.delete_all(where={"OR": [{"id": fact.id}, linked]})).deleted
