"""With ``store_once`` a chat takes the room of its messages, and nothing else changes."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from langchain_core.messages import HumanMessage, RemoveMessage
from langgraph.graph import START, StateGraph

from crdtmem import ConditionFailed, InvalidValue, Shared
from crdtmem.api.checkpoints.threads import Threads
from crdtmem.integrations.langgraph import CrdtSaver
from tests.compatibility.released_node import unpacked
from tests.integrations.langgraph.chats import Chat, Plain, chat_graph, ids, say, stored_bytes, text
from tests.integrations.langgraph.scenes import config_of, joined, keys_below, with_regions
from tests.support.processes import NodeProcess

HOUR_MS = 3_600_000


@pytest.fixture
def memory() -> Iterator[Shared]:
    with Shared("memory:") as shared:
        yield shared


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
        saver.delete_thread("a")
        return {"notes": ["second"]}

    graph = StateGraph(Chat).add_node(delete).add_edge(START, "delete").compile(saver)
    with pytest.raises(ConditionFailed, match="'notes' of the thread 'a' continues a checkpoint"):
        graph.invoke({"notes": ["first"]}, config_of("a"), durability="sync")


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


_RELEASED = """
import sys
from typing import Annotated, TypedDict
from langgraph.channels.delta import DeltaChannel
from langgraph.graph import START, StateGraph
from langgraph.graph.message import add_messages
import crdtmem
from crdtmem.integrations.langgraph import CrdtSaver

assert crdtmem.__file__.startswith(sys.argv[2])
notes = Annotated[list, DeltaChannel(lambda old, new: sum(new, old))]
Chat = TypedDict("Chat", {"messages": Annotated[list, add_messages], "files": dict, "notes": notes})
with CrdtSaver(sys.argv[1]) as saver:
    saver.prune(["a"])
    graph = StateGraph(Chat).add_node("n", lambda _: {}).add_edge(START, "n").compile(saver)
    said = {"role": "user", "content": "words " * 500, "id": sys.argv[3]}
    config = {"configurable": {"thread_id": "a"}}
    state = graph.invoke({"messages": [said], "notes": ["old"]}, config)
    print(*[one.id for one in state["messages"]], *state["notes"], *state.get("files", ()))
"""


@pytest.mark.timeout(300)
@pytest.mark.parametrize("version", ["0.2.0", "0.3.0", "0.4.0"])
def test_released_saver_shares_a_thread_until_it_is_stored_once(
    tmp_path: Path, version: str
) -> None:
    environment = unpacked(version, tmp_path / "program")
    with NodeProcess(tmp_path) as node, Shared(node.url) as memory:

        def released(number: int) -> subprocess.CompletedProcess[str]:
            command = [sys.executable, "-c", _RELEASED, node.url, str(tmp_path), f"{number}"]
            return subprocess.run(
                command, env=environment, cwd=tmp_path, capture_output=True, text=True, check=False
            )

        assert (done := released(0)).stdout == "0 old\n", done.stderr
        say(chat_graph(CrdtSaver(memory)), 1, files={"plan": text(9, 3_000)}, notes=["new"])
        # Another author has no head, and copies what a saver of this version needs.
        plain = chat_graph(CrdtSaver(memory, author="other"))
        say(plain, 2)
        plain.checkpointer.prune(["a"])
        assert (done := released(3)).stdout == "0 1 2 3 old new old plan\n", done.stderr
        for number in (4, 5):
            say(chat_graph(CrdtSaver(memory, store_once=True)), number)
        assert "needs crdtmem 0.5.0 or later" in released(6).stderr
        state = asyncio.run(plain.aget_state(config_of("a"))).values
        assert (ids(plain), state["notes"]) == ([0, 1, 2, 3, 4, 5], ["old", "new", "old"])


@pytest.mark.timeout(300)
@pytest.mark.parametrize("once", [True, False])
def test_difference_outlasts_the_prune_of_a_released_saver(tmp_path: Path, once: bool) -> None:
    environment = unpacked("0.4.0", tmp_path / "program")
    with NodeProcess(tmp_path) as node, Shared(node.url) as memory:
        first, second = [
            chat_graph(CrdtSaver(memory, author=name, store_once=once), Plain) for name in "ab"
        ]
        files = {"plan": text(9, 3_000)}
        say(first, 0, files=files)
        files = {**files, "more": "words"}
        say(second, 1, files=files)
        # The head of this author has the first files, so it stores the others as a difference.
        say(first, 2)
        command = [
            sys.executable,
            "-c",
            _RELEASED.partition("    graph =")[0],
            node.url,
            str(tmp_path),
        ]
        subprocess.run(command, env=environment, cwd=tmp_path, check=True)
        assert len([*first.checkpointer.list(config_of("a"))]) == 1
        assert say(first, 3)["files"] == files
        assert ids(second) == [0, 1, 2, 3]


def run_released(version: str, folder: Path, url: str, code: str) -> None:
    """Run a line of code with a ``saver`` of a release."""
    program = _RELEASED.partition("saver.prune")[0] + code
    command = [sys.executable, "-c", program, url, str(folder)]
    subprocess.run(command, env=unpacked(version, folder / version), cwd=folder, check=True)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("version", "pruned"), [("0.5.0", []), ("0.6.0", ["a"])])
def test_released_saver_copies_a_thread_of_two_nodes(
    tmp_path: Path, version: str, pruned: list[str]
) -> None:
    async def scene(pair: Any, here: Shared, there: Shared) -> None:
        for number, memory in enumerate((there, here)):
            graph = chat_graph(CrdtSaver(memory))
            await asyncio.to_thread(say, graph, number)
            await joined(here, there)
        # A saver of 0.5.0 cannot copy the remainders that its own pruning needs.
        await graph.checkpointer.aprune(pruned)
        code = "saver.copy_thread('a', 'b')"
        await asyncio.to_thread(run_released, version, tmp_path, pair.a.url, code)
        await graph.ainvoke({"messages": [HumanMessage("more", id="2")]}, config_of("b"))
        await graph.checkpointer.aprune(["b"])
        assert await asyncio.to_thread(ids, graph, "b") == [0, 1, 2]

    with_regions(tmp_path, scene)


@pytest.mark.timeout(300)
def test_released_chain_with_a_removed_message_is_not_continued(tmp_path: Path) -> None:
    with NodeProcess(tmp_path) as node, Shared(node.url) as memory:
        graph = chat_graph(CrdtSaver(memory, store_once=True))
        for number in range(8):
            say(graph, number)
        code = (
            "StateGraph(Chat).add_node('n', lambda _: {}).add_edge(START, 'n').compile(saver)"
            ".invoke({'messages': [{'role': 'remove', 'content': '', 'id': '0'}]}, "
            "{'configurable': {'thread_id': 'a'}})"
        )
        run_released("0.5.0", tmp_path, node.url, code)
        say(graph, 8)
        erase_words(memory, "word0x")
        assert ids(graph) == [*range(1, 9)]


def released_turn(change: str) -> str:
    """Return the code of a turn on the thread ``a``, for ``run_released``."""
    return (
        "StateGraph(Chat).add_node('n', lambda _: {}).add_edge(START, 'n').compile(saver)"
        f".invoke({change}, {config_of('a')})"
    )


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("pruner", "first", "second"),
    [("0.5.0", "", ""), ("0.5.0", "0.6.0", ""), ("0.5.0", "", "0.6.0"), ("0.6.0", "", "")],
)
def test_released_prune_spares_the_checkpoint_of_a_region_that_is_apart(
    tmp_path: Path, pruner: str, first: str, second: str
) -> None:
    files = {"plan": text(9, 3_000)}

    async def scene(pair: Any, here: Shared, there: Shared) -> None:
        graph = chat_graph(CrdtSaver(there))

        async def write(release: str, change: Any) -> None:
            if release:
                code = released_turn(repr(change))
                await asyncio.to_thread(run_released, release, tmp_path, pair.b.url, code)
            else:
                await graph.ainvoke(change, config_of("a"))

        await write(first, {"files": files})
        await joined(here, there)
        pair.part()
        code = released_turn("{'files': {}}") + "; saver.prune(['a'])"
        await asyncio.to_thread(run_released, pruner, tmp_path, pair.a.url, code)
        await write(second, {"messages": ["later"]})
        pair.join()
        await joined(here, there)
        for memory in (here, there):
            state = (await chat_graph(CrdtSaver(memory)).aget_state(config_of("a"))).values
            assert (state["files"], len(state["messages"])) == (files, 1)

    with_regions(tmp_path, scene)


@pytest.mark.timeout(300)
def test_copy_by_0_4_0_fails_without_harm_to_the_thread(tmp_path: Path) -> None:
    with NodeProcess(tmp_path) as node, Shared(node.url) as memory:
        graph = chat_graph(CrdtSaver(memory))
        say(graph, 0)
        with pytest.raises(subprocess.CalledProcessError):
            run_released("0.4.0", tmp_path, node.url, "saver.copy_thread('a', 'b')")
        assert graph.get_state(config_of("b")).values == {}
        graph.checkpointer.copy_thread("a", "b")
        assert ids(graph) == ids(graph, "b") == [0]
