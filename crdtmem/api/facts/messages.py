"""Reads the messages of a conversation in the forms that model APIs and frameworks have."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

USER: Final = "user"
ASSISTANT: Final = "assistant"

_ROLES: Final = {"human": USER, "ai": ASSISTANT, "model": ASSISTANT}
_THOUGHTS: Final = frozenset({"reasoning", "reasoning_text", "summary_text", "thinking"})


class Message(NamedTuple):
    """The role, the text and perhaps the id of a message."""

    role: str
    text: str
    id: str = ""


def message_of(given: Any) -> Message:
    """Read a text, a pair of role and content, or a dict or an object with these fields.

    A text is the user's. A message of the user that holds the result of a tool has the role
    ``tool``, as have items without a role.
    """
    if isinstance(given, Message):
        return given
    if isinstance(given, str):
        return Message(USER, given)
    if isinstance(given, tuple | list):
        given = dict(zip(("role", "content"), given, strict=False))
    role, content = _field(given, "role") or _field(given, "type"), _field(given, "content")
    parts = content if isinstance(content, list) else ()
    if role is None or any(_field(part, "type") == "tool_result" for part in parts):
        role = "tool"
    return Message(_ROLES.get(role, role), text_of_content(content), str(_field(given, "id") or ""))


def text_of_content(content: Any) -> str:
    """Return the text of a message's content, without pictures, reasoning and calls of tools."""
    if isinstance(content, str):
        return content
    if isinstance(content, list | tuple):
        return "\n".join(filter(None, map(text_of_content, content)))
    text = _field(content, "text")
    return str(text) if text and str(_field(content, "type")) not in _THOUGHTS else ""


def _field(item: Any, name: str) -> Any:
    return item.get(name) if isinstance(item, Mapping) else getattr(item, name, None)
