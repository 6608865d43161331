"""Puts memories into the input of a model, in the form that its API and its cache need."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import dropwhile
from typing import Any, Final

from agents import OpenAIChatCompletionsModel, OpenAIResponsesModel, RunConfig

from crdtmem import Memories
from crdtmem.agent import (
    Place,
    mark_in,
    message_of,
    openai_mark,
    with_breakpoints,
    without_stale_thinking,
)

_CHAINS: Final = frozenset({"conversation", "previous_response_id"})
"""The fields by which a request continues what OpenAI has stored."""


def place_in(
    items: list[Any], agent: Any, config: RunConfig, runner: Mapping[str, Any], wish: Place | None
) -> Place:
    """Return the place of the memories, given the runner's variables and the program's wish.

    The Responses API stores the items of a request, but not its instructions. The next run may name
    that response, so a request without ``previous_response_id`` may still begin such a chain.
    """
    settings = agent.model_settings.resolve(config.model_settings)
    extras = [one for one in (settings.extra_args, settings.extra_body) if isinstance(one, Mapping)]
    is_chained = any(one.get(name) for one in extras for name in _CHAINS)
    if is_chained or runner.get("server_conversation_tracker") is not None:
        return "system"
    if wish or not runner:
        return wish or "system"
    model, session = runner.get("model") or _model(agent, config), runner["session"]
    if (
        settings.store is False
        or isinstance(model, OpenAIChatCompletionsModel)
        or is_litellm(model)
    ):
        return "message"
    if session is not None:
        # A compaction of the session summarises the stored response.
        return "system" if hasattr(session, "run_compaction") else "message"
    return "message" if _replays_answers(items) else "system"


def _replays_answers(items: list[Any]) -> bool:
    """Return whether the program passes the model's earlier output back, as ``to_input_list``."""
    earlier = dropwhile(lambda one: one.role != "user", map(message_of, reversed(items)))
    return any(one.role == "assistant" and one.id for one in earlier)


def is_litellm(model: Any) -> bool:
    """Return whether a model is the SDK's for LiteLLM, whose class needs LiteLLM to be imported."""
    return any(one.__name__ == "LitellmModel" for one in type(model).__mro__)


def with_memories(data: Any, memories: Memories, agent: Any, config: RunConfig) -> Any:
    """Return an agent's ``ModelInputData`` with the memories, and without stale thinking."""
    items = without_stale_thinking(data.input, keeps_thinking=memories.keeps_thinking)
    data = replace(data, input=items)
    if not memories.text:
        return data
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
