"""Reads and changes a message, whether that is a dict, a pair or a framework's object."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import is_dataclass, replace
from functools import reduce
from typing import Any

from crdtmem.api.facts.messages import TOOL_RESULT, USER, field_of, message_of


def content_of(message: Any) -> Any:
    """Return the content of a dict, a pair or an object: a text or a list of parts."""
    return (message[1] if type(message) in (tuple, list) else field_of(message, "content")) or ""


def part_field(holder: Any, *path: str) -> Any:
    """Return a field, or a field of a field, of a dict or an object; ``None`` if it is missing."""
    return reduce(field_of, path, holder)


def as_list(given: Iterable[Any] | str) -> list[Any]:
    """Return the items of an argument for which a single text may stand."""
    return [given] if isinstance(given, str) else [*given]


def last_question(messages: Sequence[Any]) -> int | None:
    """Return the index of the user's last message without the result of a tool.

    Providers refuse memories before such a result, and want the thinking that led to it.
    """
    for at in reversed(range(len(messages))):
        parts = content if isinstance(content := content_of(messages[at]), list) else ()
        is_result = any(
            part_field(one, "toolResult") or part_field(one, "type") == TOOL_RESULT for one in parts
        )
        if message_of(messages[at]).role == USER and not is_result:
            return at
    return None


def with_content(message: Any, content: Any) -> Any:
    """Return a copy of a message with another content; a dict if its type cannot be copied."""
    return with_fields(message, {"content": content})


def with_fields(message: Any, fields: dict[str, Any]) -> Any:
    """Return a copy of a message with other fields; a dict if its type cannot be copied."""
    if isinstance(message, Mapping):
        return {**message, **fields}
    if type(message) in (tuple, list):
        return message[0], fields["content"]
    if callable(getattr(message, "model_copy", None)):
        return message.model_copy(update=fields)
    if is_dataclass(message) and not isinstance(message, type):
        return replace(message, **fields)
    return {"role": message_of(message).role, "content": content_of(message), **fields}


def prepended(content: Any, text: str) -> Any:
    """Return a message's content, a text or a list of parts, with a text before it."""
    if isinstance(content, str):
        return f"{text}\n\n{content}"
    return [_part_for(content, text), *content]


def appended(content: Any, text: str) -> Any:
    """Return a message's content, a text or a list of parts, with a text after it."""
    if isinstance(content, str):
        return f"{content}\n\n{text}".lstrip()
    return [*content, _part_for(content, text)]


def _part_for(parts: Iterable[Any], text: str) -> dict[str, str]:
    """Return a text part that suits other parts.

    OpenAI's Responses API has types of its own, and Bedrock's Converse API refuses any type.
    """
    types = [one.get("type") for one in parts if isinstance(one, Mapping)]
    if types and not any(types):
        return {"text": text}
    is_input = any(name in ("input_text", "input_image", "input_file") for name in types)
    return {"type": "input_text" if is_input else "text", "text": text}
