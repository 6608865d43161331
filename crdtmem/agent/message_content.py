"""Changes the content of a message, whether that is a dict, a pair or a framework's object."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import is_dataclass, replace
from typing import Any

from crdtmem.api.facts.messages import message_of


def content_of(message: Any) -> Any:
    """Return the content of a dict, a pair or an object: a text or a list of parts."""
    if isinstance(message, Mapping):
        content = message.get("content")
    else:
        content = message[1] if type(message) in (tuple, list) else getattr(message, "content", "")
    return content or ""


def with_content(message: Any, content: Any) -> Any:
    """Return a copy of a message with another content; a dict if its type cannot be copied."""
    if isinstance(message, Mapping):
        return {**message, "content": content}
    if type(message) in (tuple, list):
        return message[0], content
    if callable(getattr(message, "model_copy", None)):
        return message.model_copy(update={"content": content})
    if is_dataclass(message) and not isinstance(message, type):
        return replace(message, content=content)
    return {"role": message_of(message).role, "content": content}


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
    """Return a text part that suits other parts: OpenAI's Responses API has types of its own."""
    types = [str(one.get("type")) for one in parts if isinstance(one, Mapping)]
    is_input = any(name in ("input_text", "input_image", "input_file") for name in types)
    return {"type": "input_text" if is_input else "text", "text": text}
