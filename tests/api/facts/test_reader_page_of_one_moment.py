"""A page of many facts is put together in slices, and shows one moment."""

from __future__ import annotations

import pytest

from crdtmem.common.wall_clock import now_us
from crdtmem.memory.memory import Memory
from crdtmem.replica.facts import index as fact_index
from crdtmem.replica.facts.index import FactQuery
from tests.support.memories import with_memory


def test_page_shows_no_fact_that_changed_after_its_first_slice(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fact_index, "_SHOWN_AT_ONCE", 1)

    async def body(memory: Memory) -> None:
        facts = memory.space("s").facts.of(user="u")
        for number in range(5):
            await facts.set(f"trip {number}", "city", "Oslo")
        work = memory.engine.replica.find_facts(("s",), FactQuery({"user": "u"}, {}), now_us)
        slices = 0
        while True:
            try:
                next(work)
            except StopIteration as done:
                page = done.value
                break
            slices += 1
            if slices == 2:
                for number in range(5):
                    await facts.set(f"trip {number}", "city", "Rome")
        assert slices > 3
        assert [fact["object"] for _, fact in page.facts] == ["Oslo"] * 5

    with_memory("memory:", body)
