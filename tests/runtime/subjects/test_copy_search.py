"""An erasure takes what crdtmem has copied from entries that words or an author have found."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from crdtmem import Memory, Policy
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.verdicts import FIELD_PREFIX
from crdtmem.crdt.pack_tables import pack_table
from crdtmem.crdt.slices import finish
from crdtmem.crdt.streams.publication import KAFKA
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.runtime.subjects import copy_search
from tests.api.erasures import is_erasure_complete, words_left
from tests.support.erasure_sketches import marker, records_of, store_with
from tests.support.inside import run
from tests.support.kernel_node import KernelNode
from tests.support.memories import fresh_url, with_memory
from tests.support.waiting import eventually_answered

_ADDRESS = "mira@example.org"
_BINARY_KEY = (b"\0\0\7" + _ADDRESS.encode()).hex()
_OF_LISTENER = {KAFKA: {"bucket": 0, "time_ms": 1, "hex": True}}


async def _reject_all(stream: Any) -> None:
    async with await stream.subscribe("shipping", shared=True, max_attempts=1) as shipping:
        while events := await shipping.take(timeout_ms=0):
            for event in filter(shipping.holds, events):
                await shipping.fail(event, "no address", retry_ms=0)
            await shipping.commit()


async def _values(stream: Any) -> list[Any]:
    return [event.value for event in (await stream.read()).events]


@pytest.mark.parametrize("search", [{"words": _ADDRESS}, {"author": _ADDRESS}])
def test_erasure_takes_rejected_copies_of_a_found_event(search: dict[str, str]) -> None:
    async def play() -> None:
        async with Memory.open("memory:") as memory:
            shop = memory.space("shop")
            names = "orders", "orders.rejected", "orders.rejected.rejected"
            orders, rejected, twice = map(shop.stream, names)
            await memory.session(author=_ADDRESS).space("shop").stream("orders").publish("insulin")
            await orders.publish("bread")
            await _reject_all(orders)
            await _reject_all(rejected)
            found = await memory.mentions(**search)
            assert len(found) == (3 if "words" in search else 1)
            await memory.erase("mira", reason="asked", places=found)
            assert [await _values(one) for one in (orders, rejected, twice)] == [["bread"]] * 3

    run(play)


def test_words_find_the_binary_key_of_a_rejected_copy_without_its_original() -> None:
    async def play() -> None:
        async with Memory.open("memory:") as memory:
            headers = {"dot": "0000000000000001:1", "headers": _OF_LISTENER}
            rejected = memory.space("shop").stream("orders.rejected")
            await rejected.publish("insulin", kind="rejected", key=_BINARY_KEY, headers=headers)
            assert [one.text for one in await memory.mentions(_ADDRESS)] != []

    run(play)


def test_erasure_takes_the_undo_event_that_repeats_the_key_of_a_found_event() -> None:
    async def play() -> None:
        async with Memory.open("memory:") as memory:
            orders = memory.session(author="bot").space("shop").stream("orders")
            await orders.publish("insulin", key=_BINARY_KEY, headers=_OF_LISTENER)
            await memory.undo(author="bot", since=0)
            assert [one.key for one in (await orders.read()).events] == [_BINARY_KEY] * 2
            await memory.erase("mira", reason="asked", places=await memory.mentions(author="bot"))
            assert await _values(orders) == []

    run(play)


def test_derived_takes_a_fact_that_cites_a_marked_event() -> None:
    async def play() -> None:
        async with Memory.open("memory:") as memory:
            turns = memory.session(about="mira").space("shop").stream("turns")
            await turns.publish("I have diabetes.")
            (turn,) = (await turns.read()).events
            await memory.space("shop").facts.add("Offer no sweets.", evidence=[turn.dot])
            await memory.erase("mira", reason="asked", derived=True)
            assert await memory.mentions("sweets") == []

    run(play)


@pytest.mark.slow
@pytest.mark.parametrize("per_user", [False, True])
def test_no_verdict_keeps_the_id_of_a_found_fact(tmp_path: Path, per_user: bool) -> None:
    async def play() -> None:
        async with Memory.open(tmp_path / "a.db", unpacked_bytes=0) as memory:
            await memory.space("team").set_policy(Policy(facts_per_user=per_user))
            facts = memory.space("team").facts.of(user="desk")
            gone = await facts.add("Mira Quill has diabetes.")
            texts = "Lunch is at noon.", "The lift is broken.", "Tea is free.", "Rain is due."
            kept, deleted, twinned, other = [await facts.add(text) for text in texts]
            for fact in (kept, deleted):
                await facts.relate(fact.id, "compatible", gone.id)
            await facts.relate(twinned.id, "conflicts", gone.id)
            await facts.relate(kept.id, "compatible", other.id)
            await facts.delete(deleted.id)
            await memory.erase("mira", reason="asked", places=await memory.mentions("Mira Quill"))
            assert gone.id not in str([record async for record in memory.export()])
            assert (await facts.verdict(kept.id, other.id)).relation == "compatible"
            await eventually_answered(lambda: is_erasure_complete(memory), "complete erasure")
        assert words_left(tmp_path, gone.id, kept.id) == {kept.id}

    run(play)


def test_verdicts_on_a_fact_are_found_in_the_log_and_in_packed_tables() -> None:
    async def body(memory: Memory) -> None:
        facts, state = memory.space("s").facts, memory.engine.state
        gone, kept, deleted = [(await facts.add(one)).id for one in ("Mira", "tea", "rain")]
        for one, other in (kept, gone), (deleted, gone), (kept, deleted):
            await facts.relate(one, "compatible", other)
        await facts.delete(deleted)
        expected = [(("s",), FACT, one, FIELD_PREFIX + gone) for one in (kept, deleted)]
        assert (
            await copy_search.copies_of(
                memory.runtime, memory.slicer, await memory.mentions("Mira")
            )
            == expected
        )
        assert pack_table(state.table(("s",), FACT))
        assert (
            finish(copy_search._fact_fields(state, {("s",): {FIELD_PREFIX + gone}})) == expected[:1]
        )

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("limit", ["_SLICE_RECORDS", "_SLICE_BYTES"])
@pytest.mark.parametrize(("through", "count"), [(VersionVector({1: 1}), 2), (None, 5)])
def test_log_is_read_until_a_slice_covers_the_vector(monkeypatch, limit, through, count) -> None:
    node, read = KernelNode(), []
    for key in "abcde":
        node.put(key, 1)
    batches = [one.data for one in node.log]
    monkeypatch.setattr(copy_search, limit, sum(map(len, batches[:2])) if "BYTES" in limit else 2)
    runtime = SimpleNamespace(
        store=store_with(*records_of(node), marker("dropped", ())),
        aside=nullcontext,
        in_store=AsyncMock(side_effect=lambda work: work()),
    )
    run(lambda: copy_search.read_log(runtime, read.append, through))
    assert read == batches[:count]
