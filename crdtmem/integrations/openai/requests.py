"""Puts memories into the input of a model, in the form that its API and its cache need."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from agents import OpenAIChatCompletionsModel, OpenAIResponsesModel, RunConfig

from crdtmem import Memories
from crdtmem.agent import mark_in, message_of, openai_mark, with_breakpoints


def with_memories(data: Any, memories: Memories, agent: Any, config: RunConfig) -> Any:
    """Return the ``ModelInputData`` of an agent with the memories at their place."""
    if not memories.text:
        return data
    items = data.input
    if (at := memories.index_in(items)) is not None:
        # An item of its own, since the SDK tracks the user's item by its identity.
        items = [*items[:at], {"role": "user", "content": memories.tagged}, *items[at:]]
        if at and (mark := _mark(agent, config, items[at:])):
            items = with_breakpoints(items, at, {**mark, "type": "input_text"})
        return replace(data, input=items)
    has_system = any(message_of(one).role in ("system", "developer") for one in items)
    # The Responses API keeps instructions apart, and may store the items with their memories.
    if has_system and not data.instructions:
        if not isinstance(_model(agent, config), OpenAIResponsesModel):
            return replace(data, input=memories.added_to(items))
    instructions = "\n\n".join(filter(None, (data.instructions, memories.text)))
    return replace(data, instructions=instructions)


def _model(agent: Any, config: RunConfig) -> Any:
    given = config.model or agent.model
    return config.model_provider.get_model(given) if isinstance(given, str | None) else given


def _mark(agent: Any, config: RunConfig, tail: list[Any]) -> dict[str, Any] | None:
    """Return OpenAI's mark if the run caches at breakpoints; the SDK passes no other mark on."""
    model = _model(agent, config)
    if not isinstance(model, OpenAIResponsesModel | OpenAIChatCompletionsModel):
        return None
    options = getattr(
        agent.model_settings.resolve(config.model_settings), "prompt_cache_options", None
    )
    # The backend of ChatGPT serves the same models, but not the fields of the API's cache.
    is_chatgpt = "chatgpt.com" in str(getattr(getattr(model, "_client", None), "base_url", ""))
    mark = None if is_chatgpt else openai_mark(str(model.model), options)
    return mark or mark_in(tail)
