"""Tells the user's words from those that a guard has removed or a model has written."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from crdtmem.agent.conversation import Conversation
from crdtmem.agent.memories import Memories, without_memories
from crdtmem.api.facts.messages import USER, Message, message_of
from crdtmem.errors import InvalidValue, Unreachable
from crdtmem.recall.model_errors import check_finish

_in_tool: ContextVar[bool] = ContextVar("crdtmem_in_tool", default=False)


@contextmanager
def running_tool() -> Iterator[None]:
    """Mark a block as an agent's tool: a model has written the prompt of a run that it starts."""
    token = _in_tool.set(True)
    try:
        yield
    finally:
        _in_tool.reset(token)


def is_in_tool() -> bool:
    """Return whether the caller runs within ``running_tool``."""
    return _in_tool.get()


async def note_inner_answer(chat: Conversation, memories: Memories) -> None:
    """Record the findings behind a sub-agent's answer, which is no turn and is not stored."""
    if chat._member is not None:
        await chat._member.note_answer("", memories)


def is_broken_off(*finish_reasons: object) -> bool:
    """Return whether a content filter or a failure has ended a response that raised no error."""
    try:
        check_finish(*finish_reasons)
    except (InvalidValue, Unreachable):
        return True
    return False


def user_texts(messages: Iterable[Any]) -> list[str]:
    """Return the texts that have the user's role in a request, without memories."""
    texts = [without_memories(one.text) for one in map(message_of, messages) if one.role == USER]
    return [*filter(None, texts)]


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
