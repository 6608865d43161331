"""Combines the answers for a user who has facts both in a spread space and in a group of it.

The facts are not moved. The two places may lie on different shards, so a move could not see a
concurrent deletion, and would revive that fact. Nor may a reader's API key write as their authors.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import chain, zip_longest

from crdtmem.api.facts.facts import Facts
from crdtmem.api.facts.prompt import Assembled
from crdtmem.api.facts.tokens import about_tokens
from crdtmem.api.facts.turn_step import PromptRequest


def interleaved[T](lists: Iterable[Sequence[T]]) -> list[T]:
    """Return the first items of some rankings, then the second ones: scores do not compare."""
    return [one for one in chain(*zip_longest(*lists)) if one is not None]


async def holding(
    places: Sequence[Facts], fact_id: str | None, key: str | None = None
) -> Sequence[Facts]:
    """Return those of a user's places that have a fact; the first place if none has it."""
    if len(places) == 1:
        return places
    return [one for one in places if await one.get(fact_id, key=key) is not None] or places[:1]


async def holding_both(places: Sequence[Facts], one_id: str, other_id: str) -> Sequence[Facts]:
    """Return those of a user's places that can store a verdict on two facts: see ``holding``."""
    return await holding(await holding(places, one_id), other_id)


async def second_prompt(facts: Facts, wanted: PromptRequest) -> Assembled:
    """Return the prompt of a user's second place, which gets at most half of the budget."""
    half = wanted.budget_tokens // 2
    if half < 1:
        return Assembled("", 0, [], None)
    return await facts._prompt(wanted._replace(budget_tokens=half, kept=None))


def room_beside(second: Assembled | None, budget_tokens: int) -> int:
    """Return the budget for the prompt of a user's first place."""
    if second is None or not second.text:
        return budget_tokens
    return max(1, budget_tokens - about_tokens(f"\n\n{second.text}"))


def joined_prompts(first: Assembled, second: Assembled | None) -> Assembled:
    """Return one prompt with the sections of both places, and the context of the first."""
    if second is None:
        return first
    text = "\n\n".join(filter(None, [first.text, second.text]))
    return replace(
        first,
        text=text,
        tokens=about_tokens(text),
        facts=[*first.facts, *second.facts],
        skipped=first.skipped + second.skipped,
        cut=first.cut or second.cut,
        quoted=[*first.quoted, *second.quoted],
        left_out=[*first.left_out, *second.left_out],
        degraded=first.degraded or second.degraded,
        standing_left_out=first.standing_left_out + second.standing_left_out,
    )


async def prompt_of_places(places: Sequence[Facts], wanted: PromptRequest) -> Assembled:
    """Return the prompt for the one or two places of a user, within the budget of one."""
    first, *others = places
    second = await second_prompt(others[0], wanted) if others else None
    room = room_beside(second, wanted.budget_tokens)
    return joined_prompts(await first._prompt(wanted._replace(budget_tokens=room)), second)
