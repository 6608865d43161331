"""Regions that fork, prune and delete one thread at once show no checkpoint without its content.

Every checkpoint and write also goes to LangGraph's ``InMemorySaver``, which deletes nothing. A
checkpoint that a region lists must have the state that it had there when it was written.
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from copy import copy, deepcopy
from operator import methodcaller
from pathlib import Path
from typing import Annotated, Any, TypedDict

import pytest
from langchain_core.messages import AnyMessage, HumanMessage, RemoveMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph
from langgraph.graph.message import REMOVE_ALL_MESSAGES, add_messages

from crdtmem import Memory, Shared
from crdtmem.api.transfer.export import to_json
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.integrations.langgraph import CrdtSaver
from crdtmem.integrations.langgraph.line import Line
from tests.api.transfer.importing.event_files import write_lines
from tests.integrations.langgraph.chats import appended
from tests.integrations.langgraph.chats import chat_graph as quiet_graph
from tests.integrations.langgraph.newer_channels import TRANSCRIPT_CHANNELS
from tests.integrations.langgraph.scenes import config_of, joined, keys_below, with_regions
from tests.support.depth import deep
from tests.support.processes import crdtmem
from tests.support.waiting import eventually_answered


class Chat(TypedDict, total=False):
    messages: Annotated[list[AnyMessage], add_messages]
    transcript: Annotated[list[AnyMessage], TRANSCRIPT_CHANNELS.get("transcript", add_messages)]
    notes: Annotated[list[str], DeltaChannel(appended, snapshot_frequency=5)]
    files: dict[str, str]
    mood: str


def chat_graph(saver: Any) -> Any:
    def answer(chat: Chat) -> Chat:
        count = len(chat["messages"])
        return {
            "messages": [HumanMessage(f"answer {count} " * 40)],
            "notes": [f"{count}"] * (count % 2),
        }

    return StateGraph(Chat).add_node("answer", answer).add_edge(START, "answer").compile(saver)


def some_input(draw: random.Random, state: Chat) -> Chat:
    """Return a message, and at times changes of the other channels or removals of messages."""

    def text() -> str:
        return draw.randbytes(draw.choices([20, 500, 70_000], [10, 20, 1])[0]).hex()

    def messages(held: list[AnyMessage]) -> list[AnyMessage]:
        said, some = HumanMessage(text(), id=f"{draw.random()}"), held and draw.choice(held).id
        changes = [RemoveMessage(REMOVE_ALL_MESSAGES)]
        if some:
            changes += [RemoveMessage(some), HumanMessage(text(), id=some)]
        return [draw.choice(changes), said] if draw.random() < 0.35 else [said]

    more: Chat = {
        "transcript": messages(state.get("transcript", [])),
        "notes": [text()],
        "files": {**state.get("files", {}), draw.choice("abcd"): text()},
        "mood": f"{draw.random()}",
    }
    chosen = {name: value for name, value in more.items() if draw.random() < 0.4}
    return {"messages": messages(state.get("messages", [])), **chosen}


class Mirror:
    """LangGraph's saver for one region, and the writes that the other region's lacks."""

    def __init__(self) -> None:
        self.saver = InMemorySaver()
        self.unsent: list[methodcaller] = []

    def write(self, method: str, *arguments: Any) -> None:
        self.unsent.append(methodcaller(method, *arguments))
        self.unsent[-1](self.saver)

    def send(self, other: Mirror) -> None:
        while self.unsent:
            self.unsent.pop(0)(other.saver)


class Mirrored(CrdtSaver):
    """Writes to LangGraph's saver too, and notes the state that each checkpoint has there."""

    def __init__(self, memory: Shared, mirror: Mirror, play: Play, **options: Any) -> None:
        super().__init__(memory, **options)
        self.mirror, self.play = mirror, play

    def put(self, config: Any, checkpoint: Any, metadata: Any, new_versions: Any) -> Any:
        named = super().put(config, checkpoint, metadata, new_versions)
        self.mirror.write("put", config, deepcopy(checkpoint), metadata, new_versions)
        # LangGraph's saver replays all writes to ancestors, so it would mix in those that a branch
        # of the other region has added since. It is shown the writes of this branch only.
        parent = config["configurable"].get("checkpoint_id")
        place, branch = (self.play.thread, "", parent), copy(self.mirror.saver)
        writes = self.play.writes.get(parent, {}) | {place: {**branch.writes.get(place, {})}}
        self.play.writes[checkpoint["id"]], branch.writes = writes, defaultdict(dict, writes)
        self.play.states[checkpoint["id"]] = chat_graph(branch).get_state(named).values
        self.play.kept.add(checkpoint["id"])
        return named

    def put_writes(self, config: Any, writes: Any, task_id: str, task_path: str = "") -> None:
        super().put_writes(config, writes, task_id, task_path)
        self.mirror.write("put_writes", config, [*writes], task_id, task_path)


class Play:
    """The random steps of two regions on one thread, and the checkpoints that have to remain."""

    def __init__(self, seed: int, memories: list[Shared], *, once: bool) -> None:
        self.draw, self.thread = random.Random(seed), f"{seed}"
        self.mirrors = Mirror(), Mirror()
        self.states: dict[str, Any] = {}
        self.writes: dict[str, Any] = {}
        self.kept: set[str] = set()
        self.was_deleted = False
        # Each region has two processes.
        regions = [*zip(memories, self.mirrors, strict=True)] * 2
        self.graphs = [chat_graph(Mirrored(*one, self, store_once=once)) for one in regions]

    def listed(self, graph: Any) -> dict[str, Any]:
        """Return the checkpoints of a region by id, after comparing each with LangGraph's."""
        found = {}
        for one in graph.checkpointer.list(config_of(self.thread)):
            found[one.checkpoint["id"]] = one
            state = graph.get_state(one.config).values
            assert state == self.states[one.checkpoint["id"]], (self.thread, one.metadata)
        return found

    def step(self, *, may_delete: bool) -> None:
        draw = self.draw
        graph = draw.choice(self.graphs)
        saver, config = graph.checkpointer, config_of(self.thread)
        before = {one.checkpoint["id"]: one for one in saver.list(config)}
        kinds = ["turn", "fork", "prune", "runs", "delete"]
        (kind,) = draw.choices(kinds, [6, 3, 3, 1, may_delete]) if before else ["turn"]
        if kind in ("turn", "fork"):
            if kind == "fork":
                config = before[draw.choice(sorted(before))].config
            said = some_input(draw, graph.get_state(config).values)
            config = {**config, "metadata": {"run_id": f"{self.thread}/{draw.random()}"}}
            graph.invoke(said, config, durability=draw.choice(["sync", "async", "exit"]))
            return
        if kind == "prune":
            saver.prune([self.thread])
        elif kind == "runs":
            run = before[draw.choice(sorted(before))].metadata.get("run_id", "none")
            saver.delete_for_runs([run])
        else:
            saver.delete_thread(self.thread)
            self.was_deleted = True
        after = self.listed(graph).keys()
        if kind == "prune":
            assert max(before) in after
        elif kind == "runs":
            assert after == {key for key in before if before[key].metadata.get("run_id") != run}
        else:
            assert not after
        self.kept -= before.keys() - after

    def check(self) -> None:
        """Check both regions, once each has all writes of the other."""
        self.mirrors[0].send(self.mirrors[1])
        self.mirrors[1].send(self.mirrors[0])
        here, there = map(self.listed, self.graphs[:2])
        assert here.keys() == there.keys()
        # Only the deletion of the whole thread may take a checkpoint that it has not seen.
        assert here.keys() <= self.kept if self.was_deleted else here.keys() == self.kept
        for graph in self.graphs[:2]:
            newest = self.states[max(here)] if here else {}
            assert graph.get_state(config_of(self.thread)).values == newest
        self.kept, self.was_deleted = {*here}, False


@pytest.mark.sampled
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("once", [True, False])
def test_regions_that_fork_prune_and_delete_agree_with_langgraphs_saver(
    tmp_path: Path, once: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    # LangGraph's saver joins no branches, and neither does this one in a thread that has no leaves,
    # as releases up to 0.7.0 stored it. ``test_random_turns`` prunes and deletes joined branches.
    monkeypatch.setattr(Line, "entries", lambda *_: ([], set()))

    async def scene(pair: Any, here: Shared, there: Shared) -> None:
        plays = [Play(seed, [here, there], once=once) for seed in range(deep(10, usually=4))]
        for number in range(4):
            pair.part()
            for play in plays:
                for _ in range(7):
                    await asyncio.to_thread(play.step, may_delete=number == 2)
            pair.join()
            await joined(here, there)
            for play in plays:
                await asyncio.to_thread(play.check)
        await CrdtSaver(here).aprune([play.thread for play in plays], strategy="delete")
        # Only the marker of its deletion stays of each thread.
        assert await asyncio.to_thread(keys_below, here, "checkpoints") == ["/leaves"] * len(plays)

    with_regions(tmp_path, scene)


def say(graph: Any, text: str, config: Any = None, **more: Any) -> Any:
    said = {"messages": [HumanMessage(text, id=text[:9])], **more}
    return graph.ainvoke(said, config or config_of("a"))


@pytest.mark.sampled
@pytest.mark.parametrize("deletes", ["prune", "runs", "thread"])
def test_export_lacks_deleted_checkpoints_that_another_region_may_still_need(
    tmp_path: Path, deletes: str
) -> None:
    async def exported(memory: Any) -> list[Any]:
        return [record async for record in memory.export()]

    async def scene(_: Any, here: Shared, there: Shared) -> None:
        eu, us = [quiet_graph(CrdtSaver(one)) for one in (here, there)]
        config = {**config_of("a"), "metadata": {"run_id": "first"}}
        await say(us, "hello " * 300, config, files={"plan": "old-plan " * 300})
        await joined(here, there)
        if deletes == "prune":
            state = await say(eu, "from eu", files={"plan": "new"})
            await eu.checkpointer.aprune(["a"])
        else:
            state, saver = {}, eu.checkpointer
            await (
                saver.adelete_for_runs(["first"])
                if deletes == "runs"
                else saver.adelete_thread("a")
            )
        is_held = bool(await here.ask(lambda held: held.mentions("old-plan")))
        assert is_held == (deletes != "thread")
        records = await here.ask(exported)
        assert not any("old-plan" in repr(one) for one in records)
        write_lines(tmp_path / "export.jsonl", *map(to_json, records))
        async with Memory.open("memory:") as other:
            await import_events(other, read_events(tmp_path / "export.jsonl"), ("imported",))
            copy = quiet_graph(CrdtSaver(other))
            assert (await copy.aget_state(config_of("a"))).values == state
            assert (await say(copy, "again"))["messages"][-1:]

    with_regions(tmp_path, scene)


@pytest.mark.sampled
@pytest.mark.smoke
@pytest.mark.parametrize("once", [True, False])
def test_lagging_region_keeps_its_state_and_a_later_prune_takes_the_rest(
    tmp_path: Path, once: bool
) -> None:
    async def scene(pair: Any, here: Shared, there: Shared) -> None:
        eu, us = [quiet_graph(CrdtSaver(one, store_once=once)) for one in (here, there)]
        await say(us, "hello " * 300, files={"plan": "old-plan " * 300})
        await joined(here, there)
        pair.part()
        await say(eu, "from eu", files={"plan": "new"})
        await eu.checkpointer.aprune(["a"])
        state = await say(us, "from us")
        pair.join()
        await joined(here, there)
        assert state["files"] == {"plan": "old-plan " * 300}
        both = (await eu.aget_state(config_of("a"))).values
        assert [one.id for one in both["messages"]] == ["hello hel", "from eu", "from us"]
        assert both["files"] == {"plan": "new"}
        for graph, plan in (us, "newer"), (eu, "newest"):
            await say(graph, plan, files={"plan": plan})
            await joined(here, there)
        await eu.checkpointer.aprune(["a"])
        assert await here.ask(lambda held: held.mentions("old-plan")) == []

    with_regions(tmp_path, scene)


@pytest.mark.parametrize("once", [True, False])
def test_writers_and_a_pruner_at_one_node_lose_no_content(once: bool) -> None:
    async def run(memory: Shared) -> None:
        async def chat(name: str) -> None:
            graph = quiet_graph(CrdtSaver(memory, store_once=once))
            for turn in range(12):
                await say(graph, f"{name}{turn:08} " * 200, files={"of": name * 2_000})

        saver = CrdtSaver(memory)
        writers = asyncio.gather(chat("a"), chat("b"))
        while not writers.done():
            await saver.aprune(["a"])
        await writers
        threads = "checkpoints", "threads", "a", "-"
        records = await memory.ask(lambda held: held.space(*threads).keys())
        assert records
        assert [one.checkpoint["id"] async for one in saver.alist(config_of("a"))] == records[::-1]

    with Shared("memory:") as memory:
        asyncio.run(run(memory))


@pytest.mark.sampled
@pytest.mark.parametrize("once", [True, False])
def test_state_of_another_node_is_pruned_from_a_copy_and_after_its_eviction(
    tmp_path: Path, once: bool
) -> None:
    async def scene(pair: Any, here: Shared, there: Shared) -> None:
        async def threads_with_card() -> set[str]:
            await eu.checkpointer.aprune(["a", "b"])
            return {one.space[2] for one in await here.ask(lambda held: held.mentions("4000-1234"))}

        async def is_pruned() -> bool:
            return not await threads_with_card()

        eu, us = [quiet_graph(CrdtSaver(one, store_once=once)) for one in (here, there)]
        (card,) = (await say(us, "My card is 4000-1234. " * 99))["messages"]
        await joined(here, there)
        state = await eu.ainvoke({"messages": [RemoveMessage(card.id), "Hello"]}, config_of("a"))
        await eu.checkpointer.aprune(["a"])
        await eu.checkpointer.acopy_thread("a", "b")
        assert await threads_with_card() == {"a"}
        pair.b.kill()
        evict = "evict", "b-1", "--force", "--yes", "--node", pair.a.url
        assert (done := await asyncio.to_thread(crdtmem, *evict)).returncode == 0, done
        await eventually_answered(is_pruned, "the pruning of the evicted node's state")
        assert [(await eu.aget_state(config_of(one))).values for one in "ab"] == [state, state]

    with_regions(tmp_path, scene)
