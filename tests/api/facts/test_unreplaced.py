"""Pages and searches that leave out replaced facts."""

from __future__ import annotations

import pytest

from crdtmem import Memory
from crdtmem.api.facts import Facts, unreplaced
from crdtmem.api.facts.unreplaced import unreplaced_hits, unreplaced_page
from tests.support.fact_samples import facts_of
from tests.support.memories import fresh_url, with_memory

_HOLDING = [f"Drinks juice {number}" for number in range(5)]


async def _with_replaced(memory: Memory) -> Facts:
    """Return facts in which two replaced ones follow each of ``_HOLDING``."""
    facts = facts_of(memory)
    for number, text in enumerate(_HOLDING):
        new = await facts.add(text)
        for kind in "green", "black":
            await facts.relate(new.id, "replaces", (await facts.add(f"{kind} tea {number}")).id)
    return facts


def test_pages_are_full_among_many_replaced_facts(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(memory: Memory) -> None:
        facts = await _with_replaced(memory)
        pages = [await unreplaced_page(facts, {}, first, first + 2) for first in (0, 2, 4, 6)]
        assert [(len(one.facts), one.total) for one in pages] == [(2, 5), (2, 5), (1, 5), (0, 5)]
        assert [str(fact) for one in pages for fact in one.facts] == _HOLDING[::-1]

    monkeypatch.setattr(unreplaced, "FOUND_AT_MOST", 4)
    with_memory(fresh_url(), body)


@pytest.mark.parametrize("most", [500, 4])
def test_search_is_full_among_many_replaced_facts(
    most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(memory: Memory) -> None:
        facts = await _with_replaced(memory)
        for count in (1, 3, 5, 1_000):
            found = await unreplaced_hits(facts, "Which tea did I like before?", count, {})
            texts = [str(hit.fact) for hit in found]
            assert len(texts) == len({*texts} & {*_HOLDING}) == min(count, 5)

    monkeypatch.setattr(unreplaced, "HITS_AT_MOST", most)
    with_memory(fresh_url(), body)
