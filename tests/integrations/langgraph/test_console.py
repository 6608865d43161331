"""A node shows what the real LangGraph wrote as a conversation, in each stored form."""

from __future__ import annotations

import asyncio
import html
import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any, TypedDict
from urllib.parse import urlencode
from urllib.request import Request

import pytest
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage, ToolMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.serde import types
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.graph import START, StateGraph
from langgraph.graph.message import add_messages
from langgraph.types import Command, interrupt

from crdtmem.api.langgraph import threads
from crdtmem.client.client import connect
from crdtmem.integrations.langgraph import CrdtSaver
from tests.integrations.langgraph.chats import Plain, text
from tests.integrations.langgraph.newer_channels import TRANSCRIPT_CHANNELS
from tests.integrations.langgraph.scenes import config_of
from tests.support.linked import linked_nodes
from tests.support.owner import open_as_owner
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually_answered


@dataclass
class Booking:
    hotel: str
    at: datetime


class Reversing:
    """A cipher that hides nothing from anyone who tries."""

    def encrypt(self, plaintext: bytes) -> tuple[str, bytes]:
        return "reversed", plaintext[::-1]

    def decrypt(self, _: str, ciphertext: bytes) -> bytes:
        return ciphertext[::-1]


def _added(state: list[Any], writes: list[Any]) -> Any:
    for write in writes:
        state = add_messages(state, write)
    return state


_CHANNELS = {
    "list": add_messages,
    **TRANSCRIPT_CHANNELS,
    "delta": DeltaChannel(_added),
    "snapshots": DeltaChannel(_added, snapshot_frequency=4),
}


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with NodeProcess(tmp_path_factory.mktemp("node"), "--http", "127.0.0.1:0") as node:
        yield node.ready["http"]


def _graph(saver: CrdtSaver | None, channel: Any) -> Any:
    def answer(chat: Any) -> Any:
        asked = chat["messages"][-1].content[:6]
        if asked == "Cancel":
            interrupt("Really?")
        if asked == "Fail":
            raise ValueError("no rooms")
        call = {"name": "book", "args": {"city": "Oslo"}, "id": asked}
        said = [AIMessage("", tool_calls=[call]), ToolMessage("booked", tool_call_id=asked)]
        booking = Booking("Grand", datetime(2026, 5, 17, tzinfo=UTC))
        return {"messages": [*said, AIMessage(f"Done {asked}")], "booking": booking}

    state = TypedDict("state", {"messages": Annotated[list[Any], channel], "booking": Any})  # noqa: UP013
    return StateGraph(state).add_node("answer", answer).add_edge(START, "answer").compile(saver)


def _shown(url: str, thread: str) -> str:
    with open_as_owner(f"{url}/threads/checkpoints/{thread}", timeout=30) as answer:
        main = answer.read().decode().partition("<main")[2]
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", main)).split())


@pytest.mark.sampled
@pytest.mark.parametrize("once", [False, True], ids=["whole", "once"])
@pytest.mark.parametrize("form", _CHANNELS)
def test_thread_reads_as_the_messages_that_the_graph_has(form: str, once: bool, url: str) -> None:
    thread = f"{form}-{once}"
    config = {"configurable": {"thread_id": thread, "user_id": "ada"}}
    with CrdtSaver(url, store_once=once) as saver:
        graph = _graph(saver, _CHANNELS[form])
        for number, size in enumerate((2_000, 600_000, 2_000, 2_000)):
            graph.invoke({"messages": [HumanMessage(text(number, size), id=f"{number}")]}, config)
        graph.invoke({"messages": [RemoveMessage("2"), ("user", "Cancel it")]}, config)
        held = graph.get_state(config).values["messages"]
    shown, at = _shown(url, thread), 0
    for one in held:
        at = shown.index(one.content[:50] or 'Calls book {"city": "Oslo"}', at) + 1
    assert (len(held), text(2)[:20] in shown) == (16, False)
    for part in ("About ada", "user Cancel it", "The graph asks Really?", "Next: answer"):
        assert part in shown
    assert re.search(r'"Booking", "hotel": "Grand".*2026-05-17', shown)
    assert ("reducer may differ" in shown) == (form in ("delta", "snapshots"))


@pytest.mark.smoke
def test_thread_shows_a_failure_and_says_what_is_encrypted(url: str) -> None:
    for thread, serde in (("plain", None), ("secret", EncryptedSerializer(Reversing()))):
        with CrdtSaver(url, serde=serde) as saver, pytest.raises(ValueError, match="no rooms"):
            _graph(saver, add_messages).invoke({"messages": "Fail"}, config_of(thread))
    assert "user Fail A step failed ValueError('no rooms')" in _shown(url, "plain")
    assert "messages Not shown: it is encrypted (reversed)" in _shown(url, "secret")


def test_names_of_channels_are_those_of_langgraph() -> None:
    for name in ("ERROR", "INTERRUPT", "TASKS"):
        assert getattr(threads, name) == getattr(types, name)


def test_thread_leads_to_its_subgraph(url: str) -> None:
    with CrdtSaver(url) as saver:
        inner = _graph(None, add_messages)
        outer = StateGraph(Plain).add_node("inner", inner).add_edge(START, "inner").compile(saver)
        outer.invoke({"messages": "Cancel it"}, config_of("nested"))
    (name,) = re.findall(r"Other graphs of this thread (inner:\S+)", _shown(url, "nested"))
    assert "user Cancel it The graph asks Really?" in _shown(url, f"nested?namespace={name}")


def _approving(node: NodeProcess, thread: str, given: Any) -> None:
    def approve(_: Any) -> Any:
        answer = interrupt("Book?") if thread == "resumed" else "noted"
        return {"messages": [AIMessage(f"It is {answer}")], "scan": answer * 100_000}

    state = TypedDict("state", {"messages": Annotated[list[Any], add_messages], "scan": str})  # noqa: UP013
    with CrdtSaver(node.ready["http"]) as saver:
        graph = StateGraph(state).add_node(approve).add_edge(START, "approve").compile(saver)
        graph.invoke(given, config_of(thread))


@pytest.mark.slow
def test_thread_that_two_regions_continued_is_one_fork(tmp_path: Path) -> None:
    async def scene() -> None:
        async with linked_nodes(tmp_path, ("eu", "us"), "--http", "127.0.0.1:0") as linked:
            eu, us = [node.ready["http"] for node in (linked.a, linked.b)]

            async def wait_for(url: str, words: str) -> None:
                await eventually_answered(
                    lambda: asyncio.to_thread(lambda: words in _shown(url, "chat")), words
                )

            for thread in ("resumed", "chat"):
                await asyncio.to_thread(_approving, linked.a, thread, {"messages": ["Hello"]})
            await wait_for(us, "Step 1")
            linked.part()
            for node, answer in ((linked.a, "yes"), (linked.b, "no")):
                await asyncio.to_thread(_approving, node, "resumed", Command(resume=answer))
                await asyncio.to_thread(_approving, node, "chat", {"messages": [answer]})
            linked.join()
            await wait_for(eu, "Branch of us newest user no assistant It is noted")
            shown = _shown(eu, "resumed")
            assert "Branch of eu assistant It is yes" in shown
            assert shown.count("us answer to the interrupt no") == 1
            async with await connect(eu) as client:
                assert len(await client.conflicts()) > 3
                assert (await client.call("status", ()))["conflicts"] == 2
                assert "Only the graph can join" in _shown(eu, "chat")
                for thread in ("resumed", "chat"):
                    _accept(eu, thread)
                assert await client.conflicts() == []
            assert "Branch of us newest assistant It is no" in _shown(eu, "resumed")
            with CrdtSaver(eu) as saver:
                read = await saver.aget_tuple(config_of("chat"))
            said = [one.content for one in read.checkpoint["channel_values"]["messages"][::2]]
            assert said == ["Hello", "yes", "no"]
            await asyncio.to_thread(_approving, linked.a, "resumed", {"messages": ["More"]})
            assert "Two branches changed scan" in _shown(eu, "resumed")
            _accept(eu, "resumed")
            assert "Two branches changed" not in _shown(eu, "resumed")

    asyncio.run(scene())


def _accept(url: str, thread: str) -> None:
    path = f"{url}/threads/checkpoints/{thread}"
    with open_as_owner(path, timeout=30) as page:
        fields = re.findall(r'"hidden" name="(\w+)" value="([^"]*)"', page.read().decode())
    open_as_owner(Request(path, urlencode(fields).encode(), {"Origin": url}), timeout=30).close()
