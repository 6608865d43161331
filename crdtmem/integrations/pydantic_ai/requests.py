"""Puts memories into a request of Pydantic AI, with cache points before them if it is cached.

The request loses the thinking that Claude has bound to other memories, and would refuse.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, Final

from pydantic_ai.messages import (
    CachePoint,
    CapabilitySource,
    DataCapabilityPart,
    InstructionPart,
    ModelResponse,
    SystemPromptPart,
    TextPart,
    ThinkingPart,
    ToolReturnPart,
    UserPromptPart,
)
from pydantic_ai.models import ModelRequestContext
from pydantic_ai.models.fallback import FallbackModel

from crdtmem import Memories
from crdtmem.agent import is_binding

_Place = tuple[int, int]
"""The index of a message, and of one of its parts."""

_STORING_SETTINGS: Final = "_previous_response_id", "_previous_message_id", "_conversation_id"


@dataclass(kw_only=True)
class _MemoriesPart(  # type: ignore[call-arg, unused-ignore]
    DataCapabilityPart[str], namespace="crdtmem", name="memories", tag="memories"
):
    """The recalled memories, which the framework shows to the model as data."""


def is_users(message: Any, part: Any, prompt: Any) -> bool:
    """Return whether a part is the user's. Content beside a tool's result is the tool's."""
    has_results = any(getattr(one, "tool_name", None) for one in message.parts)
    return isinstance(part, UserPromptPart) and (part.content == prompt or not has_results)


def thinking_in_turn(messages: list[Any], prompt: Any) -> int:
    """Return the number of answers since the user's last message that have bound thinking."""
    begin = max(_questions(messages, prompt), default=(0, 0))[0]
    return sum(any(_is_bound(one, part) for part in one.parts) for one in messages[begin:])


def _questions(messages: list[Any], prompt: Any) -> list[_Place]:
    """Return the places of the user's messages."""
    places = _places(messages, UserPromptPart)
    own = [(at, n) for at, n in places if is_users(messages[at], messages[at].parts[n], prompt)]
    return own or places[:1]


def _is_bound(message: Any, part: Any) -> bool:
    """Return whether a part is Claude's thinking. OpenAI and Gemini need their signatures back."""
    if not (isinstance(part, ThinkingPart) and is_binding(part.signature)):
        return False
    name = f"{part.provider_name} {message.model_name}".lower()
    return part.provider_name == "bedrock" or "anthropic" in name or "claude" in name


def _without_thinking(messages: list[Any]) -> Iterator[Any]:
    for message in messages:
        parts = [one for one in message.parts if not _is_bound(message, one)]
        if len(parts) == len(message.parts):
            yield message
        elif parts:
            yield replace(message, parts=parts)


def _stores_history(model: Any, given: Mapping[str, Any]) -> bool:
    """Return whether a provider may keep a model's input as the history of later requests."""
    if isinstance(model, FallbackModel):
        return any(_stores_history(one, given) for one in model.models)
    settings = {**(model.settings or {}), **given}
    is_chained = any(one for name, one in settings.items() if name.endswith(_STORING_SETTINGS))
    return is_chained or settings.get("openai_transport") == "websocket"


def with_memories(
    request: ModelRequestContext, memories: Memories, prompt: Any
) -> ModelRequestContext:
    """Return a request with the memories at their place; the history keeps its messages."""
    given = request.messages
    begin = max(_questions(given, prompt), default=(0, 0))[0]
    end = begin if memories.keeps_thinking else len(given)
    request = replace(request, messages=[*_without_thinking(given[:end]), *given[end:]])
    messages = [*request.messages]
    if not (memories.text and (asked := _questions(messages, prompt))):
        return request
    is_stored = _stores_history(request.model, request.model_settings or {})
    if (memories.place or ("system" if is_stored else "message")) == "system":
        return _with_system_text(request, memories.text, None if is_stored else asked[0])
    source = CapabilitySource("crdtmem", authority="none")
    _insert(messages, asked[-1], _MemoriesPart(content=memories.text, source=source))
    point, count = _cache_points(request, asked[-1])
    # Only the first message of a turn follows the history that the next request repeats.
    starts = [one for one in asked if _follows_answer(request.messages, one)]
    for place in reversed(starts[-count:] if count else []):
        _insert(messages, place, UserPromptPart([point]))
    return replace(request, messages=messages)


def _with_system_text(
    request: ModelRequestContext, text: str, first: _Place | None
) -> ModelRequestContext:
    """Extend the instructions or the system prompt, since some models accept only one of them.

    ``first`` is the place of the first message, or ``None`` if the request will omit the history.
    """
    messages, given = [*request.messages], request.model_request_parameters
    if given.instruction_parts:
        *parts, last = given.instruction_parts
        # Each part may become a message. A provider with a cache of instructions takes several.
        if any("cache" in name for name in _settings(request)):
            parts += [last, InstructionPart(content=text, dynamic=True)]
        else:
            parts.append(replace(last, content=f"{last.content}\n\n{text}"))
        return replace(request, model_request_parameters=replace(given, instruction_parts=parts))
    if first is None:
        parts = [InstructionPart(content=text, dynamic=True)]
        return replace(request, model_request_parameters=replace(given, instruction_parts=parts))
    if standing := [one for one in _places(messages, SystemPromptPart) if one < first]:
        at, index = standing[-1]
        parts = [*messages[at].parts]
        parts[index] = replace(parts[index], content=f"{parts[index].content}\n\n{text}")
        messages[at] = replace(messages[at], parts=parts)
    else:
        _insert(messages, first, SystemPromptPart(text))
    return replace(request, messages=messages)


def _settings(request: ModelRequestContext) -> dict[str, Any]:
    return {**(request.model.settings or {}), **(request.model_settings or {})}


def _places(messages: list[Any], kind: type) -> list[_Place]:
    return [
        (at, index)
        for at, message in enumerate(messages)
        for index, part in enumerate(message.parts)
        if isinstance(part, kind)
    ]


def _insert(messages: list[Any], place: _Place, part: Any) -> None:
    at, index = place
    parts = messages[at].parts
    messages[at] = replace(messages[at], parts=[*parts[:index], part, *parts[index:]])


def _follows_answer(messages: list[Any], place: _Place) -> bool:
    """Return whether a part follows one that can end a cached prefix, which a thought cannot."""
    at, index = place
    owner = messages[at] if index else messages[at - 1] if at else None
    last = owner.parts[index - 1] if owner is not None and owner.parts else None
    if isinstance(owner, ModelResponse):
        return isinstance(last, TextPart) and bool(last.content.strip())
    return isinstance(last, ToolReturnPart)


def _cache_points(request: ModelRequestContext, question: _Place) -> tuple[CachePoint, int]:
    """Return the cache point for a request, and the number of turns that need it.

    The framework keeps the provider's limit. OpenAI needs the previous request's point again.
    """
    model = request.model
    if isinstance(model, FallbackModel):
        return CachePoint(), 0  # The request is made before its model is known.
    settings = _settings(request)
    is_openai = bool(model.profile.get("openai_supports_prompt_cache_breakpoints"))
    content = request.messages[question[0]].parts[question[1]].content
    if own := [one for one in content if isinstance(one, CachePoint)]:
        return own[-1], 1 + is_openai
    unified = settings.get("cache")
    has_messages = not isinstance(unified, Mapping) or unified.get("messages", True)
    if is_openai:
        options = settings.get("openai_prompt_cache_options")
        is_on = options.get("mode") != "explicit" if options else has_messages
        return CachePoint(), 2 if is_on else 0
    specific = {name: one for name, one in settings.items() if "_cache" in name}
    is_on = any(one for name, one in specific.items() if name.endswith(("_cache", "_messages")))
    retention = model.resolve_cache_retention(request.model_settings)
    if retention is None or not (is_on or (unified and has_messages and not specific)):
        return CachePoint(), 0
    return CachePoint(ttl="1h" if retention >= timedelta(hours=1) else "5m"), 1
