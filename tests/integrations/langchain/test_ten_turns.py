"""Plays the chat of ten turns with LangChain's model for Claude."""

from __future__ import annotations

from functools import partial

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_anthropic import ChatAnthropic
from langchain_anthropic.middleware import AnthropicPromptCachingMiddleware
from langchain_core.messages import HumanMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command

from crdtmem.integrations.langchain import CrdtMemory
from tests.integrations.ten_turns import check_resumption_elsewhere, check_ten_turns, weather

MAY = {"configurable": {"thread_id": "may"}}


def claude(url, **options):
    return ChatAnthropic(
        model="claude-sonnet-5-5", base_url=url[:-3], api_key="none", max_tokens=999, **options
    )


def chat(options, url, memory, steps):
    middleware = [CrdtMemory(memory, user="alice"), AnthropicPromptCachingMiddleware()]
    agent, history = create_agent(claude(url, **options), [weather], middleware=middleware), []
    for step in steps:
        given = [*(history[:-2] if step.is_edit else history), HumanMessage(step.text, id=step.id)]
        result = agent.invoke({"messages": given}, MAY)
        history = history if step.is_edit else result["messages"]
    assert all("signature" in str(one.content) for one in history if one.type == "ai")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("place", "options"),
    [(None, {}), ("system", {"streaming": True}), (None, {"output_version": "v1"})],
    ids=["default", "system prompt and streams", "standard blocks"],
)
def test_no_request_is_refused_and_only_what_has_passed_is_stored(place, options):
    check_ten_turns(partial(chat, options), place=place)


def pause(url, memory, text):
    def run(memory, given):
        middleware = [
            CrdtMemory(memory, user="alice"),
            HumanInTheLoopMiddleware({"remember": True}),
        ]
        create_agent(claude(url), middleware=middleware, checkpointer=saver).invoke(given, MAY)

    saver = InMemorySaver()
    run(memory, {"messages": text})
    return partial(run, given=Command(resume={"decisions": [{"type": "approve"}]}))


@pytest.mark.parametrize("is_erased", [False, True])
def test_turn_resumes_in_another_process(is_erased):
    check_resumption_elsewhere(pause, is_erased=is_erased)
