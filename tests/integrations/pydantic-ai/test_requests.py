"""The memories leave a provider's cache useful, and add no system message."""

from __future__ import annotations

from functools import partial

import pytest
from pydantic_ai import Agent, CachePoint
from pydantic_ai.models.anthropic import AnthropicModel
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.providers.anthropic import AnthropicProvider
from pydantic_ai.providers.openai import OpenAIProvider

from crdtmem.integrations.pydantic_ai import CrdtMemory
from tests.integrations.caching_provider import (
    INSTRUCTIONS,
    QUESTIONS,
    assert_history_is_cached,
    billed,
    system_messages,
)


def claude(url):
    provider = AnthropicProvider(api_key="none", base_url=url[:-3])
    return AnthropicModel("claude-sonnet-5-5", provider=provider, settings={"max_tokens": 999})


def gpt(url, name="gpt-5.6", kind=OpenAIChatModel):
    return kind(name, provider=OpenAIProvider(api_key="none", base_url=url))


def chat(model, settings, url, memory, *, ending=(), system=None):
    own = [CrdtMemory(memory, user="alice", tools=False)] if memory else []
    system, history = system or {"instructions": INSTRUCTIONS}, []
    agent = Agent(model(url), capabilities=own, model_settings=settings, **system)
    for question in QUESTIONS:
        prompt = [question, *ending] if ending else question
        history = agent.run_sync(prompt, message_history=history).all_messages()
    assert ending or "CachePoint" not in str(history)


CACHED = {
    "automatic": (claude, {"anthropic_cache": True}),
    "an hour": (claude, {"anthropic_cache": "1h"}),
    "messages": (claude, {"anthropic_cache_messages": True}),
    "unified": (claude, {"cache": True}),
    "completions": (gpt, {}),
    "responses": (partial(gpt, kind=OpenAIResponsesModel), {}),
}


@pytest.mark.sampled
@pytest.mark.parametrize("name", CACHED)
def test_history_is_cached(name):
    assert_history_is_cached(partial(chat, *CACHED[name]), is_claude=CACHED[name][0] is claude)


@pytest.mark.slow
def test_history_is_cached_beside_the_programs_own_cache_points():
    assert_history_is_cached(partial(chat, claude, {}, ending=[CachePoint()]))


UNCACHED = {
    "claude": (claude, {}, 0),
    "instructions only": (claude, {"anthropic_cache_instructions": True}, 1),
    "unified without messages": (claude, {"cache": {"messages": False}}, 1),
    "setting of another provider": (partial(gpt, name="gpt-5.5"), {"anthropic_cache": True}, 0),
    "fallback": (lambda url: FallbackModel(claude(url), gpt(url)), {}, 0),
}


@pytest.mark.sampled
@pytest.mark.parametrize("name", UNCACHED)
def test_history_gets_no_cache_point_unless_it_is_cached(name):
    model, settings, marks = UNCACHED[name]
    assert billed(partial(chat, model, settings)).most_marks == marks


@pytest.mark.sampled
@pytest.mark.parametrize("given", ["instructions", "system_prompt"])
def test_memories_extend_the_system_message(given):
    older = partial(chat, partial(gpt, name="gpt-5.5"), {}, system={given: "Be brief."})
    assert system_messages(billed(older, place="system")) == {1}


@pytest.mark.sampled
@pytest.mark.parametrize("system", [{"instructions": "Be brief."}, {"system_prompt": "Be brief."}])
@pytest.mark.parametrize(
    "settings", [{"openai_previous_response_id": "auto"}, {"openai_conversation_id": "conv_1"}]
)
def test_memories_stay_out_of_the_messages_if_the_provider_stores_them(settings, system):
    model = partial(gpt, kind=OpenAIResponsesModel)
    provider = billed(partial(chat, model, settings, system=system))
    assert not [one for one in provider.asked if "peanuts" in str(one["input"])]
