"""Imports recorded conversations, agent runs and edits into three linked nodes at once."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.memory.memory import Memory
from crdtmem.node.node import Node
from simulations.workloads.text_editing import ROOT, read_editing, replay
from tests.support.inside import settings_of, started
from tests.support.waiting import eventually

pytestmark = [pytest.mark.needs_data, pytest.mark.slow]

REGIONS = ("eu-west", "us-east", "ap-south")
SPACE = ("imported",)


@asynccontextmanager
async def three_regions(folder: Path) -> AsyncIterator[list[Memory]]:
    """Yield three nodes in this process, with real stores and sockets."""
    nodes: list[Node] = []
    async with AsyncExitStack() as stack:
        for region in REGIONS:
            peers = ",".join(node.peers.address for node in nodes)
            settings = settings_of(
                folder, region, region=region, peers=peers, mesh__plain_text=True
            )
            nodes.append(await stack.enter_async_context(started(settings)))
            await eventually(
                lambda: all(len(node.memory.engine.epoch.members) == len(nodes) for node in nodes),
                "membership of all that have started",
            )
        yield [node.memory for node in nodes]
        assert [list(node.runtime.alarms) for node in nodes] == [[], [], []]


async def agree(memories: list[Memory]) -> None:
    states = [memory.engine.replica.state for memory in memories]
    await eventually(
        lambda: len({frozenset(state.vector.items()) for state in states}) == 1, "equal vectors"
    )
    assert len({state.digest() for state in states}) == 1


def held(memory: Memory) -> int:
    """Return how many updates a replica holds of the document."""
    table = memory.engine.replica.state.find(("texts",), DATATYPES["document"].code)
    assert table is not None
    return len(table.slots["friends"])


@pytest.mark.deep
def test_recorded_files_are_imported_in_different_regions_at_once(
    shared_data: Path, short_folder: Path
) -> None:
    paths = sorted(shared_data.glob("locomo/*.jsonl"))
    paths += sorted(shared_data.glob("agent_runs/*.jsonl.gz"))
    spoken: Counter[tuple[str, str]] = Counter()
    called: Counter[str] = Counter()
    facts: dict[str, str] = {}
    for path in paths:
        for event in read_events(path):
            if event.shape == "turn":
                spoken[event.source, event.body["speaker"]] += 1
                facts[f"fact:{event.source}:{event.body['id']}"] = event.body["text"]
            for call in event.body.get("tool_calls") or ():
                called[call["name"]] += 1

    async def write(memory: Memory, share: list[Path]) -> None:
        for path in share:
            await import_events(memory, read_events(path), SPACE)

    async def scenario() -> None:
        async with three_regions(short_folder) as memories:
            async with asyncio.TaskGroup() as group:
                for number, memory in enumerate(memories):
                    group.create_task(write(memory, paths[number::3]))
            await agree(memories)
            for memory in memories:
                space = memory.space(*SPACE)
                for (source, speaker), count in spoken.items():
                    assert await space.counter(f"turns:{source}:{speaker}").get() == count
                for tool, count in called.items():
                    assert await space.counter(f"tool_calls:airline:{tool}").get() == count
                assert set(await space.keys("map")) == facts.keys()
                for key, text in facts.items():
                    assert (await space.map(key).get())["text"] == text

    asyncio.run(scenario())


@pytest.mark.deep
def test_recorded_text_of_two_authors_is_replayed_on_two_replicas(
    shared_data: Path, short_folder: Path
) -> None:
    trace = read_editing(shared_data / "editing" / "friendsforever.json.gz")

    async def scenario() -> None:
        async with three_regions(short_folder) as memories:
            contexts = await replay(trace, memories[:2], ("texts",), "friends")
            for memory in memories:
                for context in contexts:
                    await memory.wait_for(context)
                shown = await memory.space("texts").document("friends").get()
                assert shown == {ROOT: trace.end_content}
            await eventually(
                lambda: all(held(memory) < len(trace.edits) for memory in memories),
                "compaction of the updates that everyone has",
            )
            await agree(memories)
            for memory in memories:
                shown = await memory.space("texts").document("friends").get()
                assert shown == {ROOT: trace.end_content}

    asyncio.run(scenario())
