"""The memories leave a provider's cache useful, and add no system message."""

from __future__ import annotations

from functools import partial

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import ModelFallbackMiddleware
from langchain_anthropic import ChatAnthropic
from langchain_anthropic.middleware import AnthropicPromptCachingMiddleware
from langchain_openai import ChatOpenAI

from crdtmem.integrations.langchain import CrdtMemory, model_call
from tests.integrations.caching_provider import (
    INSTRUCTIONS,
    QUESTIONS,
    assert_history_is_cached,
    billed,
    cost_ratio,
    system_messages,
)

CACHED = {"type": "ephemeral"}


def claude(url, **options):
    return ChatAnthropic(
        model="claude-sonnet-5-5", base_url=url[:-3], api_key="none", max_tokens=999, **options
    )


def gpt(url, model="gpt-5.6", **options):
    return ChatOpenAI(model=model, base_url=url, api_key="none", **options)


def weather() -> str:
    """Return the weather."""
    return "Rain."


def chat(model, url, memory, *, others=(), order=1, history=(), system=INSTRUCTIONS):
    own = [CrdtMemory(memory, user="alice", tools=False)] if memory else []
    agent = create_agent(
        model(url), [weather], system_prompt=system, middleware=[*own, *others][::order]
    )
    for question in QUESTIONS:
        history = agent.invoke({"messages": [*history, question]})["messages"]
    return history


@pytest.mark.sampled
@pytest.mark.parametrize("order", [1, -1], ids=["memory first", "memory last"])
def test_history_is_cached_beside_anthropics_middleware(order):
    caching = partial(chat, claude, others=[AnthropicPromptCachingMiddleware()], order=order)
    assert_history_is_cached(caching)


MODELS = {
    "claude": partial(claude, model_kwargs={"cache_control": CACHED}),
    "completions": partial(gpt, use_responses_api=False),
    "responses": partial(gpt, use_responses_api=True),
}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("name", MODELS)
def test_history_is_cached_by_the_models_own_settings(name):
    assert_history_is_cached(partial(chat, MODELS[name]), is_claude=name == "claude")


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("name", MODELS)
def test_memories_triple_the_bill_without_a_breakpoint(name, monkeypatch):
    monkeypatch.setattr(model_call, "with_breakpoints", lambda messages, *_, **__: messages)
    assert cost_ratio(partial(chat, MODELS[name])) > 3


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    "model",
    [
        claude,
        partial(gpt, model="gpt-5.5", use_responses_api=False),
        partial(gpt, use_responses_api=False, prompt_cache_options={"mode": "explicit"}),
    ],
    ids=["claude", "older gpt", "explicit mode"],
)
def test_request_has_no_breakpoint_without_caching(model):
    assert billed(partial(chat, model)).most_marks == 0


@pytest.mark.slow
def test_breakpoints_of_the_program_are_kept_at_the_limit():
    marked = {"role": "user", "content": [{"type": "text", "text": "Hi", "cache_control": CACHED}]}
    history, others = [marked, ("ai", "Hello.")], [AnthropicPromptCachingMiddleware()]
    assert billed(partial(chat, claude, others=others, history=history)).most_marks == 3


@pytest.mark.slow
def test_fallback_gets_no_breakpoint_of_the_failed_provider_and_the_state_gets_none():
    def falling_back(url, memory):
        class Down(ChatAnthropic):
            def _generate(self, *_, **__):
                raise ConnectionError

        down = Down(
            model="claude-sonnet-5-5", api_key="none", model_kwargs={"cache_control": CACHED}
        )
        others = [ModelFallbackMiddleware(MODELS["completions"](url))]
        history = str(chat(lambda _: down, url, memory, others=others))
        assert "cache_control" not in history
        assert "breakpoint" not in history

    assert billed(falling_back).most_marks == 2


@pytest.mark.slow
def test_memories_extend_a_system_message_of_the_history():
    given = partial(chat, MODELS["completions"], history=[("system", "Be brief.")], system=None)
    assert system_messages(billed(given, place="system")) == {1}


@pytest.mark.sampled
@pytest.mark.parametrize(
    "options",
    [{"use_previous_response_id": True}, {"model_kwargs": {"conversation": "conv_1"}}],
    ids=["previous response", "conversation"],
)
def test_memories_stay_out_of_the_messages_if_the_provider_stores_them(options):
    provider = billed(partial(chat, partial(gpt, use_responses_api=True, **options)))
    assert not [one for one in provider.asked if "<memories>" in str(one)]
