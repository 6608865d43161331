"""Finds the memories that are deleted together: a turn, its learned facts, and the replies to it.

A turn takes its facts along. A learned fact takes its turn, which would bring the matter back into
prompts, but *spares* the other facts of that turn: deleting a pet must not delete an allergy. The
replies go in both cases, since they nearly always repeat the turn.

The deletion of a user's turn records the spared facts, so that ``orphans`` can tell them from facts
that were learned concurrently.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final

from crdtmem.api.facts.fact import Claim, Fact
from crdtmem.api.facts.reader import FactsRead
from crdtmem.crdt.fact_ids import cited_facts
from crdtmem.crdt.turns import ASSISTANT_TURN, LEARNED, SPEAKERS, USER_TURN, listed_in

SPARED: Final = "spared"
"""The name, in the record of a turn's deletion, of the ids of the learned facts that stay."""

LINKED: Final = "linked"
"""The name that marks the record of a memory which was deleted along with another one."""


def highest_trust(fact: Fact) -> int:
    """Return the trust that a session needs to delete all claims of a fact."""
    return max([claim.trust for claim in fact.claims or (fact,)])


def cited_ids(claim: Claim) -> list[str]:
    """Return the ids of the turns and facts in a claim's evidence."""
    return cited_facts(claim.evidence)


def learned_ids(turn: Fact) -> list[str]:
    """Return the ids that the learner's mark on a user's turn lists."""
    return listed_in(turn.metadata.get(LEARNED), "facts") if turn.source == USER_TURN else []


async def held(facts: FactsRead, ids: Iterable[str]) -> list[Fact]:
    """Return the facts that still exist of those with some ids."""
    return [*filter(None, await asyncio.gather(*map(facts.get, dict.fromkeys(ids))))]


async def learned_facts(facts: FactsRead, turn_id: str, ids: Iterable[str]) -> list[Fact]:
    """Return the facts of a turn's mark that cite the turn; any client may have written a mark."""
    return [fact for fact in await held(facts, ids) if turn_id in cited_ids(fact)]


async def replies_to(facts: FactsRead, turn: Fact) -> list[Fact]:
    """Return the assistant's turns that answer a user's turn.

    In a session or run, one answer serves all questions in a row. Without these, the next question
    may begin another conversation, so the answer has to follow directly.
    """
    where = {"source": {"in": [*SPEAKERS]}, "created_at_us": {"gte": _place(turn)[0]}}
    listed = [one async for one in facts.every(where={**turn.scopes, **where}, everybody=True)]
    replies: list[Fact] = []
    for later in sorted(listed, key=_place):
        if _place(later) <= _place(turn) or later.scopes != turn.scopes:
            continue
        is_same_message = later.recorded_at_us == turn.recorded_at_us
        if later.source == ASSISTANT_TURN:
            replies.append(later)
        elif replies or not (turn.session or turn.run or is_same_message):
            break
    return replies


def _place(turn: Fact) -> tuple[int, ...]:
    """Return a turn's place in its conversation; an import, undo or update changes ``order``."""
    return turn.created_at_us or turn.recorded_at_us, *turn.order


async def linked_to(facts: FactsRead, deleted: Sequence[Fact], trust: int) -> list[Fact]:
    """Return the further memories that belong to those which a session of some trust deletes."""
    linked: list[Fact] = []
    turns: dict[str, Fact] = {}
    for fact in [one for one in deleted if highest_trust(one) <= trust]:
        if ids := learned_ids(fact):
            linked += await learned_facts(facts, fact.id, ids)
            turns[fact.id] = fact
        elif ids := cited_ids(fact):
            turns |= {one.id: one for one in await held(facts, ids) if fact.id in learned_ids(one)}
    for turn in turns.values():
        linked += [turn, *await replies_to(facts, turn)]
    named = {fact.id for fact in deleted}
    return [*{one.id: one for one in linked if one.id not in named}.values()]


def deletion_record(fact: Fact, going: Collection[str], *, is_linked: bool) -> dict[str, Any]:
    """Return the record of a fact's deletion among the ids ``going``; empty if it needs none."""
    record: dict[str, Any] = {LINKED: True} if is_linked else {}
    if fact.source == USER_TURN:
        record[SPARED] = [one for one in learned_ids(fact) if is_linked and one not in going]
    return record and {"action": "delete", **record}
