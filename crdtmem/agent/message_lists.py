"""Reads the messages of a request: the user's new words, as guards have left them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import Any, Final

from crdtmem.agent.blocked_answers import was_blocked
from crdtmem.agent.memories import SYSTEM_ROLES, without_memories
from crdtmem.agent.message_content import as_list, last_question
from crdtmem.api.facts.messages import USER, Message, message_of, questions_in

TURN_GOES_ON: Final = Message("tool", "")
"""Ends messages that repeat the user's question for a later call of the model."""


def said_in(messages: Iterable[Any] | str) -> list[Message]:
    """Return the messages without system prompts and without memories."""
    said = map(message_of, as_list(messages))
    spoken = [one for one in said if one.role not in SYSTEM_ROLES]
    return [one._replace(text=without_memories(one.text)) for one in spoken]


def without_blocked(messages: Iterable[Any] | str) -> list[Any]:
    """Return a transcript without the exchanges whose answers tell of a provider's block."""
    kept: list[Any] = []
    for one in as_list(messages):
        if not was_blocked(one):
            kept.append(one)
        elif (asked := last_question(kept)) is not None:
            del kept[asked:]
    return kept


def unanswered(messages: Iterable[Any] | str) -> list[Message]:
    """Return the user's messages that end a list."""
    return [*takewhile(lambda one: one.role == USER, reversed(said_in(messages)))][::-1]


def ending_with(messages: Iterable[Any], questions: Sequence[Message]) -> list[Message]:
    """Return the messages with the user's questions moved to the end, or added there."""
    said = [one for one in said_in(messages) if one.text]
    for question in questions:
        same = [at for at, one in enumerate(said) if (one.role, one.text) == (USER, question.text)]
        if same:
            del said[same[-1]]
    return [*said, *questions]


def user_texts(messages: Iterable[Any]) -> list[str]:
    """Return the texts that have the user's role in a request, without memories."""
    return [one.text for one in questions_in(said_in(messages)) if one.text]


def as_sent(
    questions: Iterable[Message], given: Sequence[str], sent: Sequence[str]
) -> list[Message]:
    """Return the questions as guards have left them, which turned ``given`` texts into ``sent``.

    Text that was put around a question, such as retrieved documents, is not the user's. A question
    is left out if it was removed, or if added messages hide which text has replaced it.
    """
    replaced = dict(zip(given[::-1], sent[::-1], strict=False)) if len(sent) <= len(given) else {}
    changed = [text for text in sent if text not in given]
    kept = []
    for one in questions:
        if one.text not in given or one.text in sent or any(one.text in new for new in changed):
            kept.append(one)
        elif replaced.get(one.text) in changed:
            kept.append(one._replace(text=replaced[one.text]))
    return kept
