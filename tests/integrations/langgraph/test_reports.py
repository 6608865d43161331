"""The report of ``crdtmem.testing`` has the calls of a store and a saver in LangGraph's words."""

from __future__ import annotations

import operator
from typing import Annotated

import pytest
from langgraph.graph import START, StateGraph

from crdtmem import connect_sync
from crdtmem.integrations.langgraph import CrdtSaver, CrdtStore
from crdtmem.testing import Regions
from tests.support.reports import events_of

ADA = ("users", "ada")
CONFIG = {"configurable": {"thread_id": "trip"}}

pytestmark = pytest.mark.parametrize("prefix", ["a", ""], ids=["async", "blocking"])


@pytest.fixture
def regions():
    with Regions("eu", "us") as running:
        yield running


@pytest.fixture
def call(regions, prefix):
    async def wait(method, given):
        return await method(*given)

    def call(adapter, name, *given):
        method = getattr(adapter, prefix + name)
        return regions.run(wait(method, given)) if prefix else method(*given)

    return call


def test_store_names_its_keys_and_the_erasure_that_it_missed(regions, call, prefix):
    eu, us = (CrdtStore(regions.url(name), about=("users", "{user_id}")) for name in regions)
    call(eu, "put", ADA, "drink", {"name": "tea"})
    regions.converge()
    regions.cut("eu")
    connect_sync(regions.url("eu")).erase("ada", reason="asked")
    call(us, "get", ADA, "drink")
    call(us, "get", ("users", "bob"), "drink")
    assert events_of(regions) == [
        f"eu called CrdtStore.{prefix}put(('users', 'ada'), 'drink', {{'name': 'tea'}})",
        "cut('eu')",
        "eu called Client.erase('ada', reason='asked')",
        (
            f"us called CrdtStore.{prefix}get(('users', 'ada'), 'drink') and got "
            "Item(('users', 'ada'), 'drink', {'name': 'tea'})"
        ),
        "without seeing that eu called Client.erase('ada', reason='asked')",
        f"us called CrdtStore.{prefix}get(('users', 'bob'), 'drink') and got None",
    ]


def test_search_of_a_derived_store_names_the_deletion_that_it_missed(regions, call, prefix):
    class Notes(CrdtStore):
        """A store of the application."""

    eu, us = (Notes(regions.url(name)) for name in regions)
    call(eu, "put", ADA, "drink", {})
    regions.converge()
    regions.cut("eu")
    call(eu, "delete", ADA, "drink")
    call(us, "search", ("users",))
    assert events_of(regions)[-2:] == [
        (
            f"us called Notes.{prefix}search(('users',)) and got "
            "[SearchItem(('users', 'ada'), 'drink', {})]"
        ),
        f"without seeing that eu called Notes.{prefix}delete(('users', 'ada'), 'drink')",
    ]


def test_saver_names_its_thread_and_the_state(regions, call, prefix):
    eu, us = (CrdtSaver(regions.url(name)) for name in regions)
    builder = StateGraph(Annotated[list, operator.add]).add_node("answer", lambda _: ["ok"])
    call(builder.add_edge(START, "answer").compile(eu), "invoke", ["Oslo"], CONFIG)
    regions.converge()
    regions.cut("eu")
    call(eu, "delete_thread", "trip")
    call(us, "get", CONFIG)
    events = events_of(regions)
    assert events[0] == f"eu called CrdtSaver.{prefix}get_tuple(thread 'trip') and got None"
    last_put = f"eu called CrdtSaver.{prefix}put(thread 'trip', {{'__root__': ['Oslo', 'ok']}}, "
    assert sum(one.startswith(last_put) for one in events) == 1
    assert events[-2:] == [
        f"us called CrdtSaver.{prefix}get(thread 'trip') and got {{'__root__': ['Oslo', 'ok']}}",
        f"without seeing that eu called CrdtSaver.{prefix}delete_thread('trip')",
    ]
