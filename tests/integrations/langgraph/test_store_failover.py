"""A write that is lost with its node stops only the user, thread or namespace that made it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
from langgraph.config import get_store
from langgraph.graph import START, StateGraph
from langgraph.store.base import PutOp

from crdtmem import NotCovered, connect
from crdtmem.integrations.langgraph import CrdtStore
from tests.support.inside import run
from tests.support.shard_fleet import PATIENCE_MS, fleet_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

_NOTES = ("team", "notes")


async def invoke(store: CrdtStore, key: str, **configurable: str) -> list[str]:
    """Run a graph that searches all notes and adds one; return the keys that it found."""

    async def node(_: Any) -> dict[str, Any]:
        found = sorted(item.key for item in await get_store().asearch(_NOTES[:1]))
        await get_store().aput(_NOTES, key, {"text": key})
        return {"found": found}

    graph = StateGraph(dict).add_node("n", node).add_edge(START, "n").compile(store=store)
    found: list[str] = (await graph.ainvoke({}, {"configurable": configurable}))["found"]
    return found


@asynccontextmanager
async def after_loss(
    write: Callable[[CrdtStore], Awaitable[Any]], shard: int = 0
) -> AsyncIterator[tuple[CrdtStore, Callable[[], Awaitable[None]]]]:
    """Yield a store whose node is lost with a write, and a function that brings the node back."""
    async with fleet_of({"": 0, "store/team": shard} if shard else None, ("eu", "us")) as fleet:
        if not shard:
            nodes = [await fleet.start(0, region) for region in ("eu", "us")]
            await eventually(lambda: nodes[1].memory.engine.epoch.is_member, "the join")

        async def recover() -> None:
            node = await fleet.start(shard, "eu")
            there = fleet.nodes[shard, "us"].memory
            await there.wait_for(await node.memory.joined(), timeout_ms=PATIENCE_MS)
            await node.memory.wait_for(await there.joined(), timeout_ms=PATIENCE_MS)

        async with connect(fleet.url(0, "eu"), fleet.url(0, "us"), timeout_ms=4_000) as client:
            await CrdtStore(client, durability="all").aput(_NOTES, "first", {"text": "first"})
            store = CrdtStore(client)
            await fleet.stop(shard, "us")
            await write(store)
            await fleet.stop(shard, "eu")
            await fleet.start(shard, "us")
            yield store, recover


@pytest.mark.parametrize(
    ("loser", "again", "other", "shard"),
    [
        ({"user_id": "ann", "thread_id": "1"}, {"thread_id": "2"}, {"user_id": "bob"}, 0),
        ({"user_id": "ann"}, {}, {"user_id": "bob"}, 1),
        ({"thread_id": "1"}, {}, {"thread_id": "2"}, 0),
    ],
)
def test_lost_write_of_a_run_stops_only_its_user_or_thread(
    loser: dict[str, str], again: dict[str, str], other: dict[str, str], shard: int
) -> None:
    async def scenario() -> None:
        async with after_loss(lambda one: invoke(one, "lost", **loser), shard) as (store, recover):
            assert await invoke(store, "second", **loser | other) == ["first"]
            with pytest.raises(NotCovered, match="the last write of this user"):
                await invoke(store, "refused", **loser | again)
            await recover()
            assert await invoke(store, "third", **loser | again) == ["first", "lost", "second"]

    run(scenario)


def test_lost_batch_outside_a_run_stops_only_its_namespaces() -> None:
    puts = [PutOp((name,), "k", {"n": 1}) for name in "ab"]

    async def scenario() -> None:
        async with after_loss(lambda one: one.abatch(puts)) as (store, _):
            await store.aput(_NOTES, "second", {"text": "second"})
            assert [item.key for item in await store.asearch(_NOTES)] == ["second", "first"]
            with pytest.raises(NotCovered, match="the last write"):
                await store.aget(("a",), "k")
            with pytest.raises(NotCovered, match="the last write"):
                await store.asearch(("b",))

    run(scenario)
