"""The report of ``crdtmem.testing`` has the user and the memories of the middleware's calls."""

from __future__ import annotations

import pytest
from langchain.agents import create_agent
from langchain_core.language_models.fake_chat_models import GenericFakeChatModel

from crdtmem import AgentMemory
from crdtmem.integrations.langchain import CrdtMemory
from crdtmem.testing import Regions
from tests.support.reports import events_of


class Model(GenericFakeChatModel):
    def bind_tools(self, *_, **__):
        return self


@pytest.mark.sampled
@pytest.mark.parametrize("prefix", ["a", ""], ids=["async", "blocking"])
def test_middleware_names_its_user_and_what_it_recalled(prefix):
    with Regions("eu") as regions, AgentMemory(regions.url("eu")) as memory:
        memory.of("ada").remember("I like tea")
        agent = create_agent(Model(messages=iter(["Yes."])), middleware=[CrdtMemory(memory)])
        given = {"messages": "Tea?"}, {"configurable": {"thread_id": "may", "user_id": "ada"}}
        if prefix:
            regions.run(agent.ainvoke(*given))
        else:
            agent.invoke(*given)
        assert events_of(regions)[1] == (
            f"eu called Turn.{prefix}recall([HumanMessage('Tea?')]) for user 'ada' in "
            f"CrdtMemory.{prefix}wrap_model_call and got [Fact('I like tea')]"
        )
