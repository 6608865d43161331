"""Counts the requests of a saver at a node, whose answers equal those of an embedded memory."""

from __future__ import annotations

import asyncio

import pytest
from langgraph.graph import START, StateGraph
from langgraph.store.base import PutOp
from langgraph.store.memory import InMemoryStore

from crdtmem import Shared
from crdtmem.integrations.langgraph import CrdtSaver, CrdtStore
from tests.integrations.langgraph.chats import Plain, chat_graph, ids, say, text
from tests.integrations.langgraph.scenes import config_of
from tests.support.inside import run, settings_of, started


@pytest.fixture
def at_node(tmp_path):
    """Call a function with a ``Shared`` of a node, and the node's count of requests by verb."""

    def call(body, requests):
        with Shared(str(tmp_path / "n" / "sock")) as shared:
            body(shared, requests)

    async def scene(body):
        async with started(settings_of(tmp_path, "n")) as node:
            await asyncio.to_thread(call, body, node.service.requests)

    return lambda body: run(lambda: scene(body))


def test_turn_is_one_read_and_its_commits(at_node):
    def body(shared, requests):
        graph = chat_graph(CrdtSaver(shared), Plain)
        for number in range(5):
            requests.clear()
            say(graph, number, user="mira")
        assert requests == {"thread": 1, "commit": 5}

    at_node(body)


def test_new_saver_reads_the_newest_or_a_named_checkpoint_in_one_request(at_node):
    def body(shared, requests):
        graph = chat_graph(CrdtSaver(shared), Plain)
        for number in range(5):
            say(graph, number, user="mira")
        listed = [*graph.checkpointer.list(config_of("a"))]
        assert any(one.pending_writes for one in listed)
        for config, expected in [
            (config_of("a"), listed[0]),
            *[(one.config, one) for one in listed],
        ]:
            requests.clear()
            assert CrdtSaver(shared).get_tuple(config) == expected
            assert requests == {"thread": 1}

    at_node(body)


def test_thread_beyond_one_answer_is_read_whole(at_node):
    def body(shared, _):
        saver = CrdtSaver(shared)
        values = {f"{n}": text(n, 300_000 if n == 3 else 100_000) for n in range(30)}
        versions = dict.fromkeys(values, "1")
        checkpoint = {"id": "1", "channel_values": values, "channel_versions": versions}
        config = saver.put(config_of("a"), checkpoint, {}, versions)
        for task in range(3):
            saver.put_writes(config, [*values.items()][:10], f"{task}")
        read = CrdtSaver(shared).get_tuple(config_of("a"))
        assert read.checkpoint["channel_values"] == values
        assert [one[1:] for one in read.pending_writes] == [*values.items()][:10] * 3

    at_node(body)


def test_run_goes_on_after_the_erasure_of_another_person(at_node):
    def body(shared, _):
        def erase(_state):
            shared.run(lambda memory: memory.erase("bob", reason="asked"))
            return {}

        builder = StateGraph(Plain).add_node("n", erase).add_edge(START, "n")
        graph = builder.compile(CrdtSaver(shared))
        say(graph, 0, user="mira"), say(graph, 1, user="mira")
        assert ids(graph) == [0, 1]

    at_node(body)


def test_pages_of_namespaces_are_those_of_langgraphs_store(at_node):
    def body(shared, _):
        with Shared("memory:") as embedded:
            stores = InMemoryStore(), CrdtStore(shared), CrdtStore(embedded)
            names = [(a, b, *rest) for a in "abc" for b in "xyz" for rest in ((), ("n",))]
            for store in stores:
                store.batch([PutOp(name, "k", {"v": 1}) for name in names])
            for wanted in ({}, {"prefix": ("b",)}, {"prefix": ("*", "z")}, {"suffix": ("n",)}):
                for offset, limit in (0, 1), (2, 3), (4, 2), (17, 5):
                    page = {"offset": offset, "limit": limit, **wanted}
                    expected, *found = [store.list_namespaces(**page) for store in stores]
                    assert found == [expected] * 2

    at_node(body)
