"""Forgets a memory at a user's wish, and reports the memories that still tell of it.

Unlike ``Facts.delete`` it also takes the repetitions of a fact, which prompts show as one line.
Memories that only share words with it are reported and not deleted, since that is a guess.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.facts.linked import cited_ids, held, highest_trust, replies_to
from crdtmem.api.facts.prompt import line_of, shortened
from crdtmem.api.learning.turns import learned_from
from crdtmem.crdt.turns import NO_TURNS, SPEAKERS, USER_TURN
from crdtmem.crdt.verdicts import SAME

_LISTED: Final = 10
_LINE_TOKENS: Final = 40
_SEARCHED_WORDS: Final = 8
_WORD: Final = re.compile(r"\w{3,}")
_FILLERS: Final = frozenset({"the", "user", "has", "have", "had", "was", "are", "and", "with"})


class Left(NamedTuple):
    """The memories that may bring a forgotten matter back into prompts."""

    trusted: list[Fact]
    """Those that belong to it, and have a claim of higher trust."""
    mentions: list[Fact]
    """Other memories with its words."""

    def describe(self) -> str:
        """Return a text for a model, with the ids to forget next; empty if nothing is left."""
        lines = []
        for heading, facts in (
            ("A more trusted author has stated this, so it stays:", self.trusted),
            ("These memories still mention it; forget those that should go too:", self.mentions),
        ):
            shown = [f"{one.id}: {line_of(shortened(one, _LINE_TOKENS))}" for one in facts]
            more = ["There are more; recall finds them."] if len(shown) > _LISTED else []
            lines += [heading, *shown[:_LISTED], *more] if shown else []
        return "\n".join(lines)


async def is_from_conversation(facts: Facts, fact: Fact) -> bool:
    """Return whether a memory is a turn, or whether it or one of its repetitions cites a turn."""
    claims = fact, *[one.claim for one in fact.verdicts if one.relation == SAME]
    cited = await held(facts, [name for claim in claims for name in cited_ids(claim)])
    return any(one.source in SPEAKERS for one in (fact, *cited))


async def forget(facts: Facts, fact: Fact) -> Left:
    """Delete a fact or turn with the repetitions, the turns and the replies that belong to it."""
    if highest_trust(fact) > facts._trust:
        await facts._delete_together([fact], [])
        return Left(await held(facts, [fact.id]), [])
    if fact.source in SPEAKERS:
        first = await _matching(facts, fact, learned_from(fact.id))
    else:
        first = [fact]
    equal = await _with_repetitions(facts, first)
    cited = await held(facts, [fact.id, *[name for one in equal for name in cited_ids(one)]])
    turns = [one for one in cited if one.source in SPEAKERS and one.user == fact.user]
    replies = [await replies_to(facts, turn) for turn in turns if turn.source == USER_TURN]
    # A large deletion takes several transactions. In this order, a second call finds the rest.
    going = {one.id: one for some in (*replies, turns, equal[::-1]) for one in some}
    going.pop(fact.id, None)
    await facts._delete_together([fact], [*going.values()])
    trusted = await held(facts, [fact.id, *going])
    mentions = {one.id: one for told in first for one in await _mentions(facts, told, turns)}
    return Left(trusted, [one for one in mentions.values() if one.id not in going])


async def _matching(facts: Facts, near: Fact, where: dict[str, object]) -> list[Fact]:
    """Return the facts that match a filter, and have the user of ``near``, or else its scopes."""
    owner = {"user": near.user} if near.user else {**near.scopes, "user": None}
    return [one async for one in facts.every(where={**where, **owner}, everybody=True)]


async def _with_repetitions(facts: Facts, first: Sequence[Fact]) -> list[Fact]:
    """Return some facts, and those with the verdict ``same`` or with an equal text.

    Two facts that a program has added with one text for different days are not repetitions.
    """
    reached, seen = [*first], {fact.id for fact in first}
    by_text: dict[str, list[Fact]] = {}
    for fact in reached:
        same = [one.fact_id for one in fact.verdicts if one.relation == SAME]
        found = await held(facts, [name for name in same if name not in seen])
        if (text := fact.text) is not None:
            if text not in by_text:
                by_text[text] = await _matching(facts, fact, {"text": {"eq": text}, **NO_TURNS})
            found += [
                one
                for one in by_text[text]
                if cited_ids(one) or cited_ids(fact) or one.valid_at_us == fact.valid_at_us
            ]
        reached += {one.id: one for one in found if one.id not in seen}.values()
        seen.update([one.id for one in found])
    return reached


async def _mentions(facts: Facts, fact: Fact, turns: Sequence[Fact]) -> list[Fact]:
    """Return the memories with all words that a fact shares with its turn, or else has itself."""
    said = {word for turn in turns if turn.id in cited_ids(fact) for word in _words(turn)}
    if not (words := _words(fact) & said or _words(fact)):
        return []
    searched = [{"text": {"icontains": word}} for word in sorted(words)[:_SEARCHED_WORDS]]
    return [one for one in await _matching(facts, fact, {"AND": searched}) if words <= _words(one)]


def _words(fact: Fact) -> set[str]:
    return {*_WORD.findall(str(fact).lower())} - _FILLERS
