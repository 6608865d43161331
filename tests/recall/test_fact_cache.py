"""Tests that cached facts give the prompts of fresh ones, spare reads, and leave in time."""

from __future__ import annotations

from itertools import pairwise
from random import Random
from unittest.mock import patch

import pytest

from crdtmem import Memory
from crdtmem.crdt.datatypes.fact import FactType
from crdtmem.crdt.facts.turns import USER_TURN
from crdtmem.crdt.facts.user_spaces import user_space
from crdtmem.crdt.pack_tables import pack_table
from crdtmem.recall.fact_cache import FactCache
from crdtmem.replica.facts.views import FactViews
from tests.support.inside import run

QUESTION = "Which locker does Alice have?"


def with_lockers(count, body):
    """Call a function with a memory, a user's facts, and the ids of facts that cite turns."""

    async def main():
        async with Memory.open("memory:", tune_gc=False) as memory:
            facts, ids = memory.space("t").facts.of(user="alice"), []
            for number in range(count):
                turn = await facts.add(f"My locker is {number}.", source=USER_TURN)
                more = {"evidence": [f"fact:{turn.id}"], "metadata": {"seen": [1]}}
                ids.append((await facts.add(f"Alice has locker {number}.", **more)).id)
            await body(memory, facts, ids)

    run(main)


def cached(memory):
    tables = memory.search_service.fact_cache._tables.values()
    return [read for scopes in tables for read in scopes.values()]


async def prompt_of(facts):
    return await facts.prompt(QUESTION, conversation="new", budget_tokens=300)


async def assert_prompt_equals_uncached(memory, facts):
    """Compare the cached prompt with a fresh one of the same state.

    Some seconds after a deletion the collector writes too, which changes the context of each fact.
    """
    while True:
        before = dict(memory.engine.state.vector.items())
        kept = await prompt_of(facts)
        with patch.object(memory.search_service, "fact_cache", FactCache(0)):
            fresh = await prompt_of(facts)
        if dict(memory.engine.state.vector.items()) == before:
            break
    assert kept == fresh


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_prompt_equals_the_uncached_prompt_after_each_write(seed):
    async def body(memory, facts, ids):
        draw = Random(seed)
        for step in range(30):
            first, second = draw.sample(ids, 2)
            if step % 8 == 7:
                await facts.delete(first)
                ids.remove(first)
            elif step % 4 == 3:
                await facts.update(first, text=f"Alice has locker B{step}.")
            else:
                await facts.relate(first, draw.choice(["replaces", "same", "conflicts"]), second)
            await assert_prompt_equals_uncached(memory, facts)

    with_lockers(10, body)


@pytest.mark.slow
def test_unchanged_chain_is_neither_read_nor_judged_again():
    async def body(memory, facts, ids):
        for old, new in pairwise(ids):
            await facts.relate(new, "replaces", old)
        await prompt_of(facts)
        (read,) = cached(memory)
        first = read.rulings.computed
        await facts.add("Alice has a key for her locker.")
        with patch.object(
            FactViews, "stored", autospec=True, side_effect=FactViews.stored
        ) as reads:
            assert "key" in (await prompt_of(facts)).text
        assert reads.call_count == 1
        assert 0 < read.rulings.computed - first < 20 < first / 20

    with_lockers(50, body)


def test_caller_cannot_change_a_later_prompt():
    async def body(memory, facts, _):
        (await prompt_of(facts)).facts[0].metadata["seen"].append(2)
        await assert_prompt_equals_uncached(memory, facts)

    with_lockers(1, body)


def test_expired_replacement_is_gone_from_the_verdict_of_a_cached_fact():
    async def body(memory, facts, ids):
        new = await facts.add("Alice has locker 99.", ttl_ms=600_000)
        await facts.relate(new.id, "replaces", ids[0])
        assert "99" in (await prompt_of(facts)).text
        assert any(hit.fact.replaced_by for hit in await facts.recall(QUESTION))
        later_us = memory.now_us() + 601_000_000
        with patch.object(memory.search_service, "_now_us", lambda: later_us):
            verdicts = [one for hit in await facts.recall(QUESTION) for one in hit.fact.verdicts]
            assert [(one.gone, str(one.claim)) for one in verdicts] == [(True, "")] * 2

    with_lockers(1, body)


def test_erasure_leaves_no_text_in_the_cache():
    async def body(memory, facts, ids):
        def held():
            return repr([(one.rulings._facts, one.rulings._results) for one in cached(memory)])

        await facts.relate(ids[1], "replaces", ids[0])
        await prompt_of(facts)
        assert "locker" in held()
        await memory.erase("alice", reason="asked")
        assert "locker" not in held()

    with_lockers(2, body)


def test_erased_author_leaves_the_cached_lines():
    async def body(memory, facts, _):
        await memory.session(author="bob").space("t").facts.of(user="alice").add("A red locker.")
        assert "bob" in (await prompt_of(facts)).text
        await memory.erase("bob", reason="asked")
        await assert_prompt_equals_uncached(memory, facts)

    with_lockers(1, body)


def test_packing_empties_the_cache():
    async def body(memory, facts, _):
        await prompt_of(facts)
        assert memory.search_service.fact_cache.size_bytes
        replica = memory.engine.replica
        assert pack_table(replica.state.table(user_space(("t",), "alice"), FactType.code))
        replica.pack_idle(0, [])
        assert not memory.search_service.fact_cache.size_bytes

    with_lockers(20, body)


def test_cache_keeps_its_limit():
    async def body(memory, *_):
        memory.search_service.resize_cache(10_000)
        for user in "abcdefgh":
            facts = memory.space("t").facts.of(user=user)
            await facts.add("A locker. " * 50)
            await prompt_of(facts)
            assert 0 < memory.search_service.fact_cache.size_bytes <= 10_000

    with_lockers(0, body)
