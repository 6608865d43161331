"""Counts the work of a turn and of a listing in a long thread."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from langchain_core.messages import HumanMessage
from langgraph.checkpoint.base import empty_checkpoint

from crdtmem import Memory, Shared
from crdtmem.api.langgraph import chains
from crdtmem.integrations.langgraph import CrdtSaver, own_types
from crdtmem.integrations.langgraph.serializer import StrictSerializer
from tests.integrations.langgraph.chats import Plain, chat_graph, say
from tests.integrations.langgraph.scenes import config_of

TURNS = 30


@pytest.fixture
def shared():
    with Shared("memory:") as memory:
        yield memory


@pytest.fixture
def graph(shared):
    graph = chat_graph(CrdtSaver(shared, store_once=True), Plain)
    for number in range(TURNS):
        say(graph, number)
    return graph


def spy(monkeypatch, owner, name):
    monkeypatch.setattr(owner, name, calls := Mock(wraps=getattr(owner, name)))
    return calls


def results_of(monkeypatch, name):
    method, results = getattr(Memory, name), []

    async def noting(*args, **options):
        results.extend(found := await method(*args, **options))
        return found

    monkeypatch.setattr(Memory, name, noting)
    return results


def test_last_ten_checkpoints_read_ten_ids_and_their_chain_once(graph, monkeypatch):
    saver, joins = graph.checkpointer, spy(monkeypatch, chains, "restored")
    keys, values = results_of(monkeypatch, "keys"), results_of(monkeypatch, "get_many")
    listed = [*saver.list(config_of("a"), limit=10)]
    assert len(listed) == len(keys) == 10
    assert len(values) <= TURNS + 2 * 10
    assert 0 < sum(len(call.args[1]) for call in joins.call_args_list) <= TURNS
    assert listed == [saver.get_tuple(one.config) for one in listed]


def test_filtered_listing_finds_equal_ids_of_namespaces_across_pages(shared):
    saver = CrdtSaver(shared)
    for number in range(9):
        for name in "abc":
            config = {"configurable": {"thread_id": "t", "checkpoint_ns": name}}
            saver.put(config, {**empty_checkpoint(), "id": f"{number}"}, {"in": name}, {})
    for limit in (1, 2, 8, 20):
        found = saver.list({"configurable": {"thread_id": "t"}}, filter={"in": "a"}, limit=limit)
        assert [one.checkpoint["id"] for one in found] == [*"876543210"][:limit]


def test_turn_joins_no_chain_but_notices_a_deleted_piece(shared, graph, monkeypatch):
    async def delete_last_piece(memory):
        space = memory.space("checkpoints", "channels", "a", "-")
        keys = await space.keys(prefix="messages/")
        for key, piece in zip(keys, await space.get_many(keys), strict=True):
            if f"word{TURNS}x".encode() in piece:
                assert chains.is_difference(piece)
                await space.register(key).delete()

    joins = spy(monkeypatch, chains, "restored")
    say(graph, TURNS)
    assert not joins.called
    shared.run(delete_last_piece)
    newest = graph.checkpointer.get_tuple(config_of("a")).checkpoint
    assert len(newest["channel_values"]["messages"]) == TURNS


def test_only_new_messages_are_searched_for_classes(monkeypatch):
    serde, messages = StrictSerializer(), [HumanMessage(f"{number}") for number in range(TURNS)]
    serde.dumps_typed(messages[:-1])
    unpacked = spy(monkeypatch, own_types.msgpack, "unpackb")
    serde.dumps_typed(messages)
    assert unpacked.call_count == 2  # The list, and its last message.
