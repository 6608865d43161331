"""Bounds the Python calls of a turn and of a store's calls: see ``python_calls``."""

from __future__ import annotations

import pytest
from langgraph.store.base import PutOp

from crdtmem import Shared
from crdtmem.integrations.langgraph import CrdtSaver, CrdtStore
from tests.integrations.langgraph.chats import Plain, chat_graph, say
from tests.integrations.python_calls import python_calls

ITEM = {"city": "Rome", "days": 3}


@pytest.fixture
def shared():
    with Shared("memory:") as memory:
        yield memory


@pytest.fixture
def store(shared):
    store = CrdtStore(shared)
    store.batch([PutOp(("teams", f"{n // 2:03}"), f"{n % 2}", ITEM) for n in range(600)])
    return store


def test_turn_stays_within_its_calls(shared):
    graph = chat_graph(CrdtSaver(shared), Plain)
    assert 1_000 < python_calls(lambda number: say(graph, number)) < 5_400


def test_get_stays_within_its_calls(store):
    assert 10 < python_calls(lambda _: store.get(("teams", "007"), "0")) < 140


def test_put_stays_within_its_calls(store):
    assert 100 < python_calls(lambda days: store.put(("teams", "007"), "0", {"days": days})) < 580


def test_search_costs_its_page_among_many_items(store):
    assert 100 < python_calls(lambda _: store.search(("teams",))) < 980


def test_listing_costs_its_page_among_many_namespaces(store):
    assert 10 < python_calls(lambda _: store.list_namespaces(limit=10)) < 780
