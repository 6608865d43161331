"""A model that fires no callback is told from a guard that answers in its place."""

from __future__ import annotations

import asyncio

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import AgentMiddleware
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver

from crdtmem import Shared
from crdtmem.integrations.langchain import CrdtMemory
from tests.integrations.remembered import stored

SAID = "My card is 4111."
REDACTED = "My card is XXXX."
MAY = {"configurable": {"thread_id": "may"}}


class Direct(BaseChatModel):
    """Calls its service in ``invoke``, as a wrapper around a company's own client may."""

    outages: int = 0
    _llm_type = "direct"

    def bind_tools(self, tools, **_):
        return self.bind(tools=[])

    def _generate(self, *_, **__):
        pytest.fail("the model is called by invoke")

    def invoke(self, *_, **__):
        if self.outages:
            self.outages -= 1
            raise ConnectionError
        return AIMessage("Fine.")

    async def ainvoke(self, *_, **__):
        return self.invoke()


class Guard(AgentMiddleware):
    def __init__(self, verdict):
        self.verdict = verdict

    def passed(self, request):
        assert isinstance(request.model, Direct)
        if self.verdict == "redact":
            *earlier, last = request.messages
            last = last.model_copy(update={"content": REDACTED})
            return request.override(messages=[*earlier, last])
        return request

    def wrap_model_call(self, request, handler):
        return AIMessage("No.") if self.verdict == "block" else handler(self.passed(request))

    async def awrap_model_call(self, request, handler):
        return AIMessage("No.") if self.verdict == "block" else await handler(self.passed(request))


@pytest.mark.sampled
@pytest.mark.parametrize("is_async", [False, True], ids=["invoke", "ainvoke"])
@pytest.mark.parametrize("has_tools", [False, True])
@pytest.mark.parametrize(
    ("verdict", "kept"),
    [(None, [SAID]), ("pass", [SAID]), ("redact", [REDACTED]), ("block", None)],
)
def test_message_is_stored_as_a_model_without_callbacks_got_it(verdict, kept, has_tools, is_async):
    with Shared("memory:") as shared:
        memory = CrdtMemory(shared, user="alice", tools=has_tools)
        agent = create_agent(Direct(), middleware=[memory, *[Guard(verdict)] * bool(verdict)])
        given = {"messages": SAID}
        asyncio.run(agent.ainvoke(given)) if is_async else agent.invoke(given)
        assert stored(shared) == (["Fine.", *kept] if kept else [])


def test_outage_of_a_model_without_callbacks_is_no_rejection():
    with Shared("memory:") as shared:
        middleware = [CrdtMemory(shared, user="alice")]
        agent = create_agent(Direct(outages=1), middleware=middleware, checkpointer=InMemorySaver())
        with pytest.raises(ConnectionError):
            agent.invoke({"messages": SAID}, MAY)
        agent.invoke({"messages": "Hello?"}, MAY)
        assert stored(shared) == ["Fine.", "Hello?", SAID]
