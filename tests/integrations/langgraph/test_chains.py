"""With ``store_once`` a chat takes the room of its messages, and nothing else changes."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import pytest
from langchain_core.messages import HumanMessage, RemoveMessage
from langgraph.graph import START, StateGraph

from crdtmem import ConditionFailed, InvalidValue, Shared
from crdtmem.api.langgraph.threads import Threads
from crdtmem.integrations.langgraph import CrdtSaver
from tests.integrations.langgraph.chats import Chat, Plain, chat_graph, ids, say, stored_bytes, text
from tests.integrations.langgraph.scenes import config_of, keys_below

HOUR_MS = 3_600_000


@pytest.fixture
def memory() -> Iterator[Shared]:
    with Shared("memory:") as shared:
        yield shared


@pytest.mark.sampled
@pytest.mark.smoke
@pytest.mark.parametrize("size", [5_000, 200_000])
def test_chat_grows_by_its_messages_whichever_process_writes(memory: Shared, size: int) -> None:
    for number in range(16):
        graph = chat_graph(CrdtSaver(memory, store_once=True))
        say(graph, number, size)
    # A message is in the graph's input too, and if it is large in a pending write.
    assert stored_bytes(memory) < 16 * size * 3.2
    lengths = [len(one.values["messages"]) for one in graph.get_state_history(config_of("a"))]
    assert lengths == [*[n for n in range(16, 0, -1) for n in (n, n, n - 1)]]


def erase_words(memory: Shared, words: str) -> None:
    async def erase(held: Any) -> None:
        places = await held.mentions(words)
        assert places
        await held.erase("bob", reason="asked for it", places=places)
        assert await held.mentions(words) == []

    memory.run(erase)


def test_dict_with_a_further_file_shares_the_others(memory: Shared) -> None:
    graph = chat_graph(CrdtSaver(memory, store_once=True))
    files = {f"{number}": text(100 + number, 5_000) for number in range(20)}
    graph.invoke({"files": files}, config_of("a"))
    before = stored_bytes(memory)
    files = {**files, "new": "short"}
    graph.update_state(config_of("a"), {"files": files})
    assert graph.get_state(config_of("a")).values["files"] == files
    assert stored_bytes(memory) - before < 3_000


@pytest.mark.parametrize("once", [True, False])
@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"messages": [RemoveMessage("0")]}, "word0x"),
        ({"messages": [RemoveMessage("3")]}, "word3x"),
        ({"messages": [HumanMessage(text(2).replace("word2", "word 2"), id="2")]}, "word2x"),
        ({"files": {"plan": text(9, 9_000)}}, "Ted"),
    ],
)
def test_erasure_of_words_that_left_the_state_keeps_the_thread(
    memory: Shared, once: bool, change: Any, words: str
) -> None:
    graph = chat_graph(CrdtSaver(memory, store_once=once))
    for number in range(6):
        say(graph, number, files={"Ted": text(9, 9_000)})
    graph.invoke(change, config_of("a"))
    state = say(graph, 6)
    erase_words(memory, words)
    assert graph.get_state(config_of("a")).values == state


def test_checkpoint_opens_after_its_large_pending_write_was_erased(memory: Shared) -> None:
    builder = StateGraph(Plain).add_node("n", lambda _: {"files": {"plan": text(9, 200_000)}})
    graph = builder.add_edge(START, "n").compile(CrdtSaver(memory))
    say(graph, 0)
    erase_words(memory, "word9x")
    assert ids(graph) == [0]


def test_prune_takes_a_removed_message_and_copies_nothing_else(memory: Shared) -> None:
    saver = CrdtSaver(memory, store_once=True)
    graph = chat_graph(saver)
    for number in range(6):
        say(graph, number, user="ada")
    kept = {*keys_below(memory, "checkpoints", "channels")}
    before = stored_bytes(memory)
    saver.prune(["a"])
    assert {*keys_below(memory, "checkpoints", "channels")} < kept
    assert 6_000 < stored_bytes(memory) < before / 2
    graph.invoke({"messages": [RemoveMessage("2")]}, config_of("a"))
    saver.prune(["a"])
    assert memory.run(lambda held: held.mentions("word2x")) == []
    say(graph, 6)
    saver.copy_thread("a", "b")
    assert ids(graph) == ids(graph, "b") == [0, 1, 3, 4, 5, 6]
    memory.run(lambda held: held.erase("ada", reason="asked for it"))
    assert keys_below(memory, "checkpoints") == []


def test_erasure_of_one_branch_leaves_the_other_whole(memory: Shared) -> None:
    graph = chat_graph(CrdtSaver(memory, store_once=True))
    say(graph, 0, 5_000)
    begun = graph.get_state(config_of("a")).config["configurable"]
    for number, user in ((1, "alice"), (2, "bob")):
        said = {"messages": [HumanMessage(text(number), id=f"{number}")]}
        graph.invoke(said, {"configurable": {**begun, "user_id": user}})
    memory.run(lambda held: held.erase("alice", reason="asked for it"))
    assert ids(graph) == [0, 2]
    assert memory.run(lambda held: held.mentions("word1x")) == []


def test_thread_goes_on_from_before_words_that_were_erased(memory: Shared) -> None:
    graph = chat_graph(CrdtSaver(memory, store_once=True))
    for number in range(4):
        say(graph, number)
    erase_words(memory, "word2x")
    assert ids(graph) == [0, 1]
    assert len([*graph.checkpointer.list(config_of("a"), limit=2)]) == 2
    say(graph, 4)
    assert ids(chat_graph(CrdtSaver(memory))) == [0, 1, 4]


def test_author_shares_nothing_with_another_whose_writes_may_be_undone(memory: Shared) -> None:
    begun = time.time_ns() // 1_000
    for number in range(4):
        graph = chat_graph(CrdtSaver(memory, store_once=True, author=f"bot{number % 2}"))
        say(graph, number)
    memory.run(lambda held: held.undo(author="bot0", since=begun))
    assert ids(graph) == [0, 1, 2, 3]


@pytest.mark.parametrize("once", [True, False])
def test_state_is_read_without_the_ancestors_of_an_idle_delta_channel(
    memory: Shared, monkeypatch: pytest.MonkeyPatch, once: bool
) -> None:
    graph = chat_graph(CrdtSaver(memory, store_once=once))
    say(graph, 0, notes=["first"])
    for number in range(1, 10):
        say(graph, number)
    read, pending = [], Threads.pending

    def noted(threads: Threads, namespace: Any, checkpoint_id: str) -> Any:
        read.append(checkpoint_id)
        return pending(threads, namespace, checkpoint_id)

    monkeypatch.setattr(Threads, "pending", noted)
    assert chat_graph(CrdtSaver(memory)).get_state(config_of("a")).values["notes"] == ["first"]
    assert len({*read}) == 1


def test_delta_channel_refuses_to_continue_a_deleted_checkpoint(memory: Shared) -> None:
    saver = CrdtSaver(memory)

    def delete(_: Chat) -> Chat:
        saver.delete_for_runs(["run"])
        return {"notes": ["second"]}

    config = {**config_of("a"), "metadata": {"run_id": "run"}}
    graph = StateGraph(Chat).add_node(delete).add_edge(START, "delete").compile(saver)
    with pytest.raises(ConditionFailed, match="'notes' of the thread 'a' continues a checkpoint"):
        graph.invoke({"notes": ["first"]}, config, durability="sync")


@pytest.mark.sampled
@pytest.mark.parametrize("once", [True, False])
def test_thread_expires_as_a_whole_after_its_last_checkpoint(
    memory: Shared, monkeypatch: pytest.MonkeyPatch, once: bool
) -> None:
    # LangGraph's ids never go back in time, so those of later tests would stay ahead.
    monkeypatch.setattr("langgraph.checkpoint.base.id._last_v6_timestamp", None)
    time_ns, ahead_ms = time.time_ns, 0
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + ahead_ms * 1_000_000)
    saver = CrdtSaver(memory, store_once=once, ttl_ms=10 * HOUR_MS)
    graph = chat_graph(saver)
    say(graph, 0, notes=["first"], files={"large": text(99, 1_200_000)})
    for number in range(1, 5):
        ahead_ms += 9 * HOUR_MS
        say(graph, number)
    history = [one.values for one in graph.get_state_history(config_of("a"))]
    assert len(history) == 15
    assert (history[0]["notes"], history[0]["files"]["large"]) == (["first"], text(99, 1_200_000))
    graph.invoke({"messages": [RemoveMessage("2")]}, config_of("a"))
    saver.copy_thread("a", "b")
    saver.prune(["a"])
    ahead_ms += 9 * HOUR_MS
    assert ids(graph) == ids(graph, "b") == [0, 1, 3, 4]
    ahead_ms += 4 * HOUR_MS
    assert keys_below(memory, "checkpoints") == []
    say(graph, 5)
    assert ids(graph) == [5]


def test_lifetime_has_to_be_whole_and_positive() -> None:
    for ttl_ms in (0, -1, 1.5, "1h"):
        with pytest.raises(InvalidValue, match="ttl_ms"):
            CrdtSaver("memory:", ttl_ms=ttl_ms)
