"""A chat with ``store_once`` stays whole on shards, with an API key, and across a failover."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Forbidden, NotCovered, Shared
from crdtmem.crdt.entries import shard_of_replica
from crdtmem.crdt.version_vector import Context
from crdtmem.integrations.langgraph import CrdtSaver
from tests.integrations.langgraph.chats import chat_graph, ids, say, stored_bytes
from tests.integrations.langgraph.scenes import DELETED, config_of, joined, keys_below, with_regions
from tests.support.cluster import clients_of, converge, make_cluster
from tests.support.inside import run
from tests.support.keyed import make_key
from tests.support.linked import LinkedNodes
from tests.support.shard_fleet import fleet_of


@pytest.mark.slow
def test_chat_is_stored_once_on_another_shard_with_a_key_for_its_space() -> None:
    def chat(url: str, key: str) -> None:
        with Shared(url, key=key) as memory, Shared(url) as owner:
            saver = CrdtSaver(memory, store_once=True)
            graph = chat_graph(saver)
            for number in range(12):
                say(graph, number, 5_000, user="mira", notes=[f"{number}"])
            assert stored_bytes(owner) < 12 * 5_000 * 3.2
            say(graph, 12, 200_000, user="mira")
            saver.copy_thread("a", "b")
            saver.prune(["a"])
            other = chat_graph(CrdtSaver(memory))
            assert ids(other) == ids(other, "b") == [*range(13)]
            assert other.get_state(config_of("a")).values["notes"] == [*map(str, range(12))]
            with pytest.raises(Forbidden):
                say(chat_graph(CrdtSaver(memory, root="elsewhere", store_once=True)), 0)
            saver.delete_thread("b")
            assert (ids(other), ids(other, "b")) == ([*range(13)], [])
            owner.run(lambda held: held.erase("mira", reason="asked for it"))
            assert keys_below(owner, "checkpoints") == [DELETED]

    async def scene() -> None:
        async with fleet_of({"": [0], "checkpoints": 1}) as fleet:
            made = await make_key(await fleet.client(), "write", "checkpoints")
            await asyncio.to_thread(chat, fleet.url(0), made["key"])

    run(scene)


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_chat_goes_on_at_another_node_when_its_node_is_killed_within_a_turn(tmp_path: Path) -> None:
    async def agree() -> None:
        async with clients_of(nodes) as clients:
            await converge(clients)

    class Killing(CrdtSaver):
        def put(self, *arguments: Any) -> Any:
            puts.append(super().put(*arguments))
            if len(puts) == 14:
                asyncio.run(agree())
                first.kill()
            return puts[-1]

    puts: list[Any] = []
    first, second = nodes = make_cluster(tmp_path, ["eu", "us"])
    with first, second, Shared(first.url, second.url, timeout_ms=50_000) as memory:
        graph = chat_graph(Killing(memory, store_once=True))
        for number in range(12):
            say(graph, number, 5_000)
        assert stored_bytes(memory) < 12 * 5_000 * 3.2
        first.start()
        asyncio.run(agree())
        for node in nodes:
            with CrdtSaver(node.url) as saver:
                history = chat_graph(saver).get_state_history(config_of("a"))
                lengths = [len(one.values["messages"]) for one in history]
                assert lengths == [n for n in range(12, 0, -1) for n in (n, n, n - 1)]


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_failover_to_a_node_that_lacks_the_last_turn_leaves_every_checkpoint_whole(
    tmp_path: Path,
) -> None:
    async def scene(pair: LinkedNodes, here: Shared, there: Shared) -> None:
        with Shared(pair.a.url, pair.b.url, timeout_ms=5_000) as memory:
            graph = chat_graph(CrdtSaver(memory, store_once=True))
            for number in range(3):
                await asyncio.to_thread(say, graph, number, 5_000)
            await joined(here, there)
            pair.part()
            await asyncio.to_thread(say, graph, 3, 5_000)
            pair.a.kill()
            # This client would miss its own turn. A new one goes on from what the node has.
            with pytest.raises(NotCovered):
                await asyncio.to_thread(say, graph, 4, 5_000)
            await asyncio.to_thread(say, chat_graph(CrdtSaver(there, store_once=True)), 5, 5_000)
            await pair.start(pair.a)
            pair.join()
            await joined(here, there)
            await asyncio.to_thread(say, graph, 6, 5_000)
        for node in (here, there):
            await joined(here, there)
            history = chat_graph(CrdtSaver(node)).aget_state_history(config_of("a"))
            states = ["".join(m.id for m in one.values["messages"]) async for one in history]
            assert (len(states), states[0]) == (18, "012356")
            assert {*states} == {"", "0", "01", "012", "0123", "0125", "01235", "012356"}

    with_regions(tmp_path, scene)


def test_handover_covers_all_shards_that_answer_and_needs_only_that_of_its_thread() -> None:
    def hand_over(url: str) -> set[int]:
        with Shared(url) as memory:
            saver = CrdtSaver(memory)
            say(chat_graph(saver), 0)
            config = saver.handover(config_of("a"))
            assert CrdtSaver(memory).get_tuple(config) is not None
            (token,) = [
                one for one in config["configurable"].values() if str(one).startswith("c1.")
            ]
            return set(map(shard_of_replica, Context.parse(token).vector))

    async def scene() -> None:
        async with fleet_of({"": [0], "store": 1}) as fleet:
            assert await asyncio.to_thread(hand_over, fleet.url(0)) == {0, 1}
            await fleet.stop(1)
            assert await asyncio.to_thread(hand_over, fleet.url(0)) == {0}

    run(scene)
