"""A LangGraph graph runs in ``crdtmem.testing``, with and without ``await``."""

from __future__ import annotations

import operator
from typing import Annotated

import pytest
from langgraph.config import get_store
from langgraph.graph import START, StateGraph

from crdtmem.integrations.langgraph import CrdtSaver, CrdtStore
from crdtmem.testing import Regions

CONFIG = {"configurable": {"thread_id": "trip"}}


def answer(said):
    former = get_store().get(("users",), "ada")
    get_store().put(("users",), "ada", {"city": said[-1]})
    return [f"after {former and former.value['city']}"]


def graph(memory):
    builder = StateGraph(Annotated[list, operator.add]).add_node(answer).add_edge(START, "answer")
    return builder.compile(CrdtSaver(memory), store=CrdtStore(memory))


@pytest.mark.parametrize("form", ["blocking", "shared", "memory"])
def test_thread_continues_in_another_region_after_a_crash(form):
    async def ainvoke(name, city):
        memory = regions.shared(name) if form == "shared" else regions[name]
        return await graph(memory).ainvoke([city], CONFIG)

    def invoke(name, city):
        if form == "blocking":
            return graph(regions.shared(name)).invoke([city], CONFIG)
        return regions.run(ainvoke(name, city))

    with Regions() as regions:
        regions.cut("eu")
        invoke("eu", "Oslo")
        regions.heal()
        regions.converge()
        regions.crash("eu")
        assert invoke("us", "Rome") == ["Oslo", "after None", "Rome", "after Oslo"]
