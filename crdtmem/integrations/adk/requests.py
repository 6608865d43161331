"""Puts memories into a request of ADK, and leaves out the thinking that Claude would refuse."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from google.genai import types

from crdtmem import Memories
from crdtmem.agent import Message, is_binding
from crdtmem.integrations.adk.events import ASSISTANT, USER, text_of, user_content

_STORING_ARGUMENTS: Final = "previous_response_id", "conversation"


def said_in(request: Any) -> list[Message]:
    """Return the messages of a request. Tools and other agents have the user's role too."""
    return [
        Message(USER if one.role == USER else ASSISTANT, text_of(one)) for one in request.contents
    ]


class Request:
    """The request of an agent that answers a question."""

    def __init__(self, context: Any, request: Any, question: str) -> None:
        self._request = request
        agent = context.get_invocation_context().agent
        self._models = [*_with_fallbacks(getattr(agent, "canonical_model", None))]
        contents = request.contents
        asked = [
            at
            for at, one in enumerate(contents)
            if one.role == USER and one.parts and not any(p.function_response for p in one.parts)
        ]
        same = [at for at in asked if text_of(contents[at]) == question]
        self._question = max(same or asked, default=None)
        # Gemini and OpenAI sign their thoughts too, but do not bind them, and need them back.
        names = [f"{type(one).__name__} {getattr(one, 'model', '')}" for one in self._models]
        named = " ".join([*names, request.model or ""]).lower()
        self._is_for_claude = "claude" in named or "anthropic" in named

    @property
    def thinking_in_turn(self) -> int:
        """The number of answers since the question that have bound thinking."""
        return sum(map(self._is_bound, self._request.contents[self._question or 0 :]))

    def _is_bound(self, content: Any) -> bool:
        signatures = [one.thought_signature for one in content.parts or () if one.thought]
        return self._is_for_claude and any(map(is_binding, signatures))

    def _without_thinking(self, contents: list[Any]) -> Iterator[Any]:
        for content in contents:
            if not self._is_bound(content):
                yield content
            elif parts := [one for one in content.parts if not one.thought]:
                yield content.model_copy(update={"parts": parts})

    def add(self, memories: Memories) -> None:
        """Put the memories at their place. The contents of the session are not changed."""
        request, at = self._request, self._question
        earlier = [*self._without_thinking(request.contents[: at or 0])]
        turn = request.contents[at or 0 :]
        turn = turn if memories.keeps_thinking else [*self._without_thinking(turn)]
        is_stored = request.previous_interaction_id or any(map(_stores_history, self._models))
        place = memories.place or ("system" if is_stored else "message")
        if memories.text and (place == "system" or at is None):
            request.append_instructions([memories.text])
        elif memories.text:
            turn[:1] = self._with_text(turn[0], memories.tagged)
        request.contents[:] = [*earlier, *turn]

    def _with_text(self, question: Any, text: str) -> list[Any]:
        # ADK sets its breakpoint before the contents of this list, and cannot be given another.
        transient = getattr(self._request, "_transient_user_contents", None)
        if self._request.cache_config is not None and isinstance(transient, list):
            transient.append(user_content(text))
            return [transient[-1], question]
        return [question.model_copy(update={"parts": [types.Part(text=text), *question.parts]})]


def _with_fallbacks(model: Any) -> Iterator[Any]:
    yield model
    for one in inner if isinstance(inner := getattr(model, "models", None), list) else ():
        yield from _with_fallbacks(one)


def _stores_history(model: Any) -> bool:
    """Return whether a provider may keep a model's input as the history of later requests."""
    given = getattr(model, "extra_request_args", None) or getattr(model, "_additional_args", {})
    is_chained = getattr(model, "use_interactions_api", False)
    return model is None or is_chained or any(map(given.get, _STORING_ARGUMENTS))
