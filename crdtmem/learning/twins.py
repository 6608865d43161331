"""Lets a wish to forget, or a mark, reach both places of a user: see ``api.facts.both_places``."""

from __future__ import annotations

from collections.abc import Sequence

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.facts.both_places import holding
from crdtmem.api.facts.linked import is_sentence
from crdtmem.crdt.batch import SpaceName
from crdtmem.learning.forgetting import TEXT_ONLY
from crdtmem.learning.remembering import with_text


async def with_twins(places: Sequence[Facts], memory_id: str) -> list[tuple[SpaceName, str]]:
    """Return a memory's place and id, and then those of its copies in the other place.

    No verdict can connect two places, so a copy is known by its sentence.
    """
    name = memory_id.strip().removesuffix(TEXT_ONLY)
    holders = await holding(places, name) if name else places[:1]
    found = [(one._space, memory_id) for one in holders]
    for other in [one for one in places if name and one not in holders]:
        fact = await holders[0].get(name)
        if fact is not None and is_sentence(fact):
            copies = filter(is_sentence, await with_text(other, str(fact)))
            found += [(other._space, copy.id) for copy in copies]
    return found


async def stating(places: Sequence[Facts], text: str) -> Sequence[Facts]:
    """Return those of a user's places that have a sentence; the first place if none has it."""
    if len(places) == 1:
        return places
    return [one for one in places if await with_text(one, text)] or places[:1]


async def cut_answers(facts: Facts, forgotten: Sequence[Fact]) -> None:
    """Cut the sentences from the answers of one place that repeat memories of the other."""
    deleter = facts._deleter()
    await deleter.cut(await deleter.cuts_for(forgotten, []))
