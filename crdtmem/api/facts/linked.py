"""Decides which further memories a removal takes: the rule for every interface.

A user's turn, the facts that were learned from it and the replies to it are *linked*.

- A deletion by filter, and an expiry, take no linked memory.
- A deletion by id takes ``linked_to``: a turn's facts and replies, or a fact's turn and replies. It
  *spares* the other facts of that turn, since deleting a pet must not delete an allergy. The
  argument ``linked`` gives either kind of deletion the meaning of the other.
- ``forget`` takes ``repetitions_of`` a fact and ``telling`` of these, and spares other facts too.
- Both cut the sentences of later answers that repeat a deleted memory: see ``cuts``.
- An edit deletes its turn by id, and also *withdraws* it: the facts that it replaced hold again,
  and those go that ``remember`` has taken from it. It cuts nothing.

A fact that a program has stored is never linked, even if it cites a turn or repeats a learned fact.

The *record* of a deletion says what it takes and what it spares, so that ``orphans`` can judge the
memories that it could not see. A deletion without a record takes nothing. The history has the
record as the fact's last decision, and the state has it as a marker.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final

from crdtmem.api.facts.fact import Claim, Fact
from crdtmem.api.facts.reader import FactsRead
from crdtmem.api.facts.replies import replies_to
from crdtmem.crdt.facts.fact_ids import cited_facts, fact_id
from crdtmem.crdt.facts.turns import (
    ASSISTANT_TURN,
    LEARNED,
    MOST_LISTED,
    NO_TURNS,
    SPEAKERS,
    USER_TURN,
    learned_key,
    listed_in,
)
from crdtmem.crdt.facts.verdicts import SAME
from crdtmem.crdt.text.sentences import sentences_of

SPARED: Final = "spared"
"""The name, in the record of a turn's deletion, of the ids of the learned facts that stay."""

SPARED_REPLIES: Final = "spared_replies"
"""The name, in the record of a deletion that takes a turn's replies, of the ids that stay."""

LINKED: Final = "linked"
"""The name that marks the record of a memory which was deleted along with another one."""

WITHDRAWN: Final = "withdrawn"
"""The name that marks the record of a memory which an edit or a regeneration has deleted."""

BLOCKED: Final = "blocked"
"""The name that marks the record of a message which a guard has blocked after it was stored."""


WITHHELD: Final = "withheld"
"""The name that marks the marker of a request to forget, which was never stored here."""

CUTS: Final = "cuts"
"""The name that marks the record of a memory whose repetitions are cut from later answers."""


def highest_trust(fact: Fact) -> int:
    """Return the trust that a session needs to delete all claims of a fact."""
    return max([claim.trust for claim in fact.claims or (fact,)])


def cited_ids(claim: Claim) -> list[str]:
    """Return the ids of the turns and facts in a claim's evidence."""
    return cited_facts(claim.evidence)


def learned_ids(turn: Fact) -> list[str]:
    """Return the ids that the learner's mark on a user's turn lists."""
    return listed_in(turn.metadata.get(LEARNED), "facts") if turn.source == USER_TURN else []


def is_learned(fact: Fact) -> bool:
    """Return whether a learner has stored a fact. Its id shows that, also once its turn is gone."""
    keys = (learned_key(turn, at) for turn in cited_ids(fact)[:1] for at in range(MOST_LISTED))
    return any(fact.id == fact_id(fact.scopes, "key", key) for key in keys)


async def held(facts: FactsRead, ids: Iterable[str]) -> list[Fact]:
    """Return the facts that still exist of those with some ids."""
    return [*filter(None, await asyncio.gather(*map(facts.get, dict.fromkeys(ids))))]


async def existing(facts: FactsRead, ids: set[str]) -> set[str]:
    """Return the ids that ``held`` would find; a user's facts in this process are not copied."""
    if ids and "user" in facts.scopes and (local := facts._backend._local_prompts):
        return local.existing(facts._space, {"user": facts.scopes["user"]}, sorted(ids))
    return {one.id for one in await held(facts, sorted(ids))}


async def learned_facts(facts: FactsRead, turn_id: str, ids: Iterable[str]) -> list[Fact]:
    """Return the facts of a turn's mark that cite the turn; any client may have written a mark."""
    return [fact for fact in await held(facts, ids) if turn_id in cited_ids(fact)]


async def of_same_owner(facts: FactsRead, near: Fact, where: Mapping[str, Any]) -> list[Fact]:
    """Return the facts that match a filter, and have the user of ``near``, or else its scopes."""
    owner = {"user": near.user} if near.user else {**near.scopes, "user": None}
    return [one async for one in facts.every(where={**where, **owner}, everybody=True)]


async def linked_to(facts: FactsRead, deleted: Sequence[Fact], trust: int) -> list[Fact]:
    """Return the further memories that belong to those which a session of some trust deletes."""
    linked: list[Fact] = []
    turns: dict[str, Fact] = {}
    for fact in [one for one in deleted if highest_trust(one) <= trust]:
        if fact.source == USER_TURN:
            linked += await learned_facts(facts, fact.id, learned_ids(fact))
            turns[fact.id] = fact
        elif ids := cited_ids(fact):
            turns |= {one.id: one for one in await held(facts, ids) if fact.id in learned_ids(one)}
    linked += [*turns.values(), *await replies_to(facts, turns.values())]
    named = {fact.id for fact in deleted}
    return [*{one.id: one for one in linked if one.id not in named}.values()]


async def repetitions_of(facts: FactsRead, named: Fact) -> tuple[list[Fact], list[Fact]]:
    """Return a fact with the repetitions that go with it, and those that a program has stored.

    A repetition has the verdict ``same``, or an equal text. Naming a program's fact names its
    copies in other conversations too, but not the same text for another day.
    """
    reached, texts = {named.id: named}, set[str]()
    unvisited = [named]
    for fact in unvisited:
        same = [one.fact_id for one in fact.verdicts if one.relation == SAME]
        found = await held(facts, [name for name in same if name not in reached])
        if fact.text is not None and fact.text not in texts:
            texts.add(fact.text)
            found += await of_same_owner(facts, fact, {"text": {"eq": fact.text}, **NO_TURNS})
        new = {one.id: one for one in found if one.id not in reached}
        reached |= new
        unvisited += new.values()
    copied = None if is_learned(named) else (str(named), named.valid_at_us)
    going, staying = list[Fact](), list[Fact]()
    for fact in reached.values():
        goes = (str(fact), fact.valid_at_us) == copied or is_learned(fact)
        (going if goes else staying).append(fact)
    return going, staying


async def telling(facts: FactsRead, told: Sequence[Fact]) -> list[Fact]:
    """Return the turns that some memories are or cite, after the replies to those turns."""
    cited = await held(facts, [name for one in told for name in cited_ids(one)])
    users = {one.user for one in told}
    turns = {one.id: one for one in (*told, *cited) if one.source in SPEAKERS and one.user in users}
    asked = [one for one in turns.values() if one.source == USER_TURN]
    return [*({one.id: one for one in await replies_to(facts, asked)} | turns).values()]


def deletion_record(
    fact: Fact, going: Collection[str], spared_replies: Sequence[str], *, is_linked: bool
) -> dict[str, Any]:
    """Return the record of a fact's deletion among the ids ``going``; empty if it needs none."""
    record: dict[str, Any] = {LINKED: True} if is_linked else {}
    if fact.source == USER_TURN:
        record[SPARED] = [one for one in learned_ids(fact) if is_linked and one not in going]
        record[SPARED_REPLIES] = [*spared_replies]
    return record


def forgotten_among(going: Iterable[Fact], named: Collection[str]) -> list[Fact]:
    """Return those of a deletion's memories whose repetitions are cut from later answers.

    A turn that goes for one of its facts is not among them if it has other facts or sentences,
    since an answer may repeat it for those.
    """
    own = {one.id: one for one in going if one.user and one.source != ASSISTANT_TURN}

    def says_more(turn: Fact) -> bool:
        is_along = turn.source == USER_TURN and turn.id not in named
        return is_along and bool({*learned_ids(turn)} - own.keys() or sentences_of(str(turn))[1:])

    return [one for one in own.values() if not says_more(one)]
