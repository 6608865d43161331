"""Puts memories into a request of LangChain, and leaves out thinking that Claude would refuse."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from langchain.agents.middleware import ModelRequest
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import BaseMessage, HumanMessage, SystemMessage, convert_to_messages
from langchain_core.runnables import RunnableBinding
from langgraph.types import Command

from crdtmem import Memories
from crdtmem.agent import Place, message_of, without_stale_thinking
from crdtmem.integrations.langchain.model_call import ModelCall

_SOURCE: Final = "lc_source"
"""LangChain's mark on a message that was written in the user's name, such as a summary."""
_STORING_ARGUMENTS: Final = "previous_response_id", "conversation", "previous_interaction_id"


def spoken(messages: list[Any]) -> list[BaseMessage]:
    """Return the messages without those that middleware or a tool adds in the user's name."""
    return [one for one in messages if _SOURCE not in one.additional_kwargs]


def marked_as_tools(result: Any, state: list[BaseMessage]) -> Any:
    """Return a tool's result in which its messages with the user's role name their source."""
    if isinstance(result, list):
        return [marked_as_tools(one, state) for one in result]
    update = result.update if isinstance(result, Command) else None
    if not (isinstance(update, Mapping) and isinstance(update.get("messages"), list)):
        return result
    known = {one.id for one in state}

    def marked(given: Any) -> Any:
        if (read := message_of(given)).role != "user" or read.id in known:
            return given
        (message,) = convert_to_messages([given])
        fields = {_SOURCE: "tool", **message.additional_kwargs}
        return message.model_copy(update={"additional_kwargs": fields})

    return replace(result, update={**update, "messages": [*map(marked, update["messages"])]})


def default_place(request: ModelRequest) -> Place:
    """Return ``"message"``, unless the provider may keep the request as part of the history."""
    model, given = request.model, {**request.model_settings}
    while isinstance(model, RunnableBinding):
        model, given = model.bound, {**model.kwargs, **given}
    if not isinstance(model, BaseChatModel) or getattr(model, "use_previous_response_id", False):
        return "system"
    for name in ("model_kwargs", "extra_body"):
        given |= getattr(model, name, None) or {}
    return "system" if any(map(given.get, _STORING_ARGUMENTS)) else "message"


def with_memories(request: ModelRequest, memories: Memories, call: ModelCall) -> ModelRequest:
    """Return a request with the memories at their place; the agent's state keeps its messages."""
    at = _question_in(request.messages)
    earlier = without_stale_thinking(request.messages[: at or 0], keeps_thinking=False)
    turn = request.messages[at or 0 :]
    turn = turn if memories.keeps_thinking else without_stale_thinking(turn, keeps_thinking=False)
    if memories.text and memories.place == "message" and at is not None:
        (beside,) = memories.added_to([{"role": "user", "content": turn[0].content}])
        turn = [turn[0].model_copy(update={"content": beside["content"]}), *turn[1:]]
        return request.override(messages=[*call.markable(earlier, memories.tagged), *turn])
    messages = [*earlier, *turn]
    own = next((at for at, one in enumerate(messages) if one.type == "system"), None)
    if memories.text and request.system_message is None and own is not None:
        (messages[own],) = memories.added_to([messages[own]])
    elif memories.text:
        (system,) = memories.added_to([request.system_message or SystemMessage("")])
        request = request.override(system_message=system)
    return request.override(messages=messages)


def _question_in(messages: list[Any]) -> int | None:
    """Return the index of the user's last message, or else that of a summary which replaces it."""
    asked = [
        at
        for at, one in enumerate(messages)
        if isinstance(one, HumanMessage) and message_of(one).role == "user"
    ]
    own = [at for at in asked if _SOURCE not in messages[at].additional_kwargs]
    return max(own, default=min(asked, default=None))
