"""A saver of the previous release reads, continues, copies and prunes today's threads."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from crdtmem import ConditionFailed, Shared
from crdtmem.integrations.langgraph import CrdtSaver, CrdtStore
from crdtmem.version import PREVIOUS_RELEASE
from tests.compatibility.released_node import node_of, unpacked
from tests.integrations.langgraph.chats import chat_graph, ids, say, text
from tests.integrations.langgraph.scenes import config_of, joined, with_regions
from tests.support.capabilities import needs
from tests.support.keyed import make_key
from tests.support.processes import NodeProcess

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.parametrize("once", [True, False]),
]

_PROGRAM = """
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
config = {"configurable": {"thread_id": "a"}}
with CrdtSaver(sys.argv[1]) as saver:
    graph = StateGraph(Chat).add_node("n", lambda _: {}).add_edge(START, "n").compile(saver)
    """

_TURN = (
    "saver.prune(['a']); said = {{'role': 'user', 'content': 'words ' * 500, 'id': '{}'}}; "
    "state = graph.invoke({{'messages': [said], 'notes': ['old']}}, config); "
    "print(*[one.id for one in state['messages']], *state['notes'], *state.get('files', ())); "
    "saver.copy_thread('a', '{}')"
)


def run_released(folder: Path, url: str, code: str) -> str:
    """Run a line of code with a ``saver`` and a ``graph`` of the release; return its output."""
    needs("releases")
    command = [sys.executable, "-c", _PROGRAM + code, url, str(folder)]
    environment = unpacked(PREVIOUS_RELEASE, folder / "released")
    return subprocess.check_output(command, env=environment, cwd=folder, text=True).strip()


def test_savers_of_both_releases_take_turns_on_a_thread(tmp_path: Path, once: bool) -> None:
    with NodeProcess(tmp_path) as node, Shared(node.url) as memory:
        assert run_released(tmp_path, node.url, _TURN.format(0, "b")) == "0 old"
        first, second = [
            chat_graph(CrdtSaver(memory, author=name, store_once=once)) for name in ("", "other")
        ]
        files = {"plan": text(9, 3_000)}
        say(first, 1, files=files, notes=["new"])
        files = {**files, "more": "words"}
        say(second, 2, files=files)
        # The head of this author has the first files, so it stores the others as a difference.
        say(first, 3)
        printed = run_released(tmp_path, node.url, _TURN.format(4, "c"))
        assert printed == "0 1 2 3 4 old new old plan more"
        say(second, 5, notes=["new"])
        second.checkpointer.prune(["a"])
        assert len([*second.checkpointer.list(config_of("a"))]) == 1
        printed = run_released(tmp_path, node.url, _TURN.format(6, "d"))
        assert printed == "0 1 2 3 4 5 6 old new old new old plan more"
        assert say(first, 7)["files"] == files
        assert [ids(second, thread) for thread in "abcd"] == [[*range(n)] for n in (8, 1, 5, 7)]


@pytest.mark.parametrize("pruner", ["released", "present"])
def test_prune_spares_the_checkpoint_of_the_other_release_in_a_region_that_is_apart(
    tmp_path: Path, pruner: str, once: bool
) -> None:
    files = {"plan": text(9, 3_000)}

    async def scene(pair: Any, here: Shared, there: Shared) -> None:
        async def write(is_released: bool, url: str, memory: Shared, change: Any) -> None:
            prunes = ["a"] if memory is here else []
            if is_released:
                code = f"graph.invoke({change!r}, config); saver.prune({prunes})"
                await asyncio.to_thread(run_released, tmp_path, url, code)
            else:
                graph = chat_graph(CrdtSaver(memory, store_once=once))
                await graph.ainvoke(change, config_of("a"))
                await graph.checkpointer.aprune(prunes)

        await write(pruner != "released", pair.b.url, there, {"files": files, "notes": ["first"]})
        await joined(here, there)
        pair.part()
        await write(pruner == "released", pair.a.url, here, {"files": {}})
        await write(pruner != "released", pair.b.url, there, {"messages": ["later"]})
        pair.join()
        await joined(here, there)
        for memory in (here, there):
            history = chat_graph(CrdtSaver(memory)).aget_state_history(config_of("a"), limit=1)
            (state,) = [one.values async for one in history]
            assert (state["files"], state["notes"], len(state["messages"])) == (files, ["first"], 1)

    with_regions(tmp_path, scene)


def test_saver_and_store_work_at_a_node_of_the_previous_release(tmp_path: Path, once: bool) -> None:
    async def erase(held: Any) -> None:
        await held.erase("bob", reason="asked", places=await held.mentions("word1x"))

    with node_of(PREVIOUS_RELEASE, tmp_path) as node, ExitStack() as stack:
        owner = stack.enter_context(Shared(node.url))
        made = owner.run(lambda held: make_key(held, "write"))
        memory = stack.enter_context(Shared(node.url, key=made["key"]))
        saver, store = CrdtSaver(memory, store_once=once), CrdtStore(memory)
        graph = chat_graph(saver)
        say(graph, 0, notes=["new"]), say(graph, 1)
        assert ids(graph) == [0, 1]
        read = saver.get_tuple(config_of("a"))
        owner.run(erase)
        with pytest.raises(ConditionFailed, match="erased"):
            saver.put(read.config, {**read.checkpoint, "id": "z"}, read.metadata, {})
        for name in "abc":
            store.put((name,), "key", {})
        assert store.list_namespaces(offset=1, limit=1) == [("b",)]
