"""Reads what user and agents have said in the events of an ADK session."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

from google.adk.events import Event, get_active_events
from google.genai import types

from crdtmem.agent import Message, time_us, was_blocked

USER: Final = "user"
ASSISTANT: Final = "assistant"

_OPENAI_REFUSAL: Final = "OpenAI refusal: "
_OPENAI_FILTER: Final = '"reason": "content_filter"'


def text_of(content: Any) -> str:
    """Return the text of a content, without thoughts."""
    parts = (content and content.parts) or ()
    return "\n".join([one.text for one in parts if one.text and not one.thought])


def user_content(text: str) -> Any:
    """Return a content that has the user's role."""
    return types.Content(role=USER, parts=[types.Part(text=text)])


def is_block(response: Any) -> bool:
    """Return whether a response or an event tells of a provider's block.

    ADK turns the refusals of OpenAI's Responses API into a text, and its filter into a message.
    """
    is_openais = "openai_response" in (response.custom_metadata or {})
    return (
        was_blocked(response)
        or _OPENAI_FILTER in (response.error_message or "")
        or (is_openais and text_of(response.content).startswith(_OPENAI_REFUSAL))
    )


def turns_in(events: Iterable[Event]) -> Iterator[Message]:
    """Yield what user and agents have said. A node's input has the user as its author too."""
    for event in events:
        if event.partial or not event.content or event.get_function_responses():
            continue
        if event.author == USER and not event.node_info.path:
            yield Message(USER, text_of(event.content), event.id, time_us(event.timestamp))
        elif event.content.role == "model":
            yield Message(ASSISTANT, text_of(event.content), event.id, time_us(event.timestamp))


def transcript_of(events: Iterable[Event]) -> Iterator[Message]:
    """Yield the turns of the runs that no provider has blocked."""
    given = [*events]
    blocked = {one.invocation_id for one in given if is_block(one)}
    return turns_in(one for one in given if one.invocation_id not in blocked)


def own_events(context: Any) -> list[Event]:
    """Return the events of a context's invocation."""
    return [one for one in context.session.events if one.invocation_id == context.invocation_id]


def questions_in(events: Iterable[Event]) -> list[Message]:
    """Return the user's messages."""
    return [one for one in turns_in(events) if one.role == USER]


def question_of(context: Any) -> Message:
    """Return the message that a run answers; after a pause, that from before the pause."""
    text, asked = text_of(context.user_content), questions_in(own_events(context))
    if not (text or asked) and is_resumed(context):
        earlier = questions_in(get_active_events(context.session.events))
        return earlier[-1]._replace(at_us=None) if earlier else Message(USER, "")
    return Message(USER, text, asked[-1].id if asked else "")


def is_resumed(context: Any) -> bool:
    """Return whether a tool has answered in a run that has not called a model yet."""
    return any(one.get_function_responses() for one in own_events(context))


def follows_user(context: Any) -> bool:
    """Return whether an agent's input is the user's message, and not that of a node or agent."""
    last = turns_in([one for one in context.session.events if one.content][-1:])
    return [(one.role, one.text) for one in last] == [(USER, text_of(context.user_content))]


def rewound(events: list[Event]) -> list[str]:
    """Return the ids of the user's messages that a rewind has taken back."""
    active = {one.id for one in get_active_events(events)}
    return [one.id for one in events if one.author == USER and one.content and one.id not in active]
