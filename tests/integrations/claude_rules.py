"""The documented rules by which Anthropic's Messages API refuses a history, for mocks of it.

A thinking block is valid only behind the system prompt, the tools and the messages with which it
was made. Blocks may be left out from the beginning or the end, but not from the middle. No message
may be empty. Cache marks do not count, and a text equals a list of one text part.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from typing import Any

_COUNTED = "type", "text", "id", "name", "input", "tool_use_id"
_DELTAS = {
    "thinking": [("thinking_delta", "thinking"), ("signature_delta", "signature")],
    "text": [("text_delta", "text")],
}


def parts_of(content: Any) -> list[dict[str, Any]]:
    """Return the content of a message, or a system prompt, as a list of parts."""
    return [{"type": "text", "text": content}] if isinstance(content, str) else content or []


def _plain(content: Any) -> list[Any]:
    return [
        [*map(part.get, _COUNTED), _plain(part.get("content"))]
        for part in parts_of(content)
        if part["type"] != "thinking"
    ]


def _prefix_digest(body: dict[str, Any], end: int) -> str:
    tools = [{**one, "cache_control": None} for one in body.get("tools", ())]
    said = [
        [one["role"], part] for one in body["messages"][:end] for part in _plain(one["content"])
    ]
    prefix = json.dumps([_plain(body.get("system")), tools, said], sort_keys=True)
    return hashlib.sha256(prefix.encode()).hexdigest()


def signatures_in(body: dict[str, Any]) -> list[tuple[int, str]]:
    """Return the signature of each thinking block of a request, with the index of its message."""
    return [
        (at, part["signature"])
        for at, message in enumerate(body["messages"])
        for part in parts_of(message["content"])
        if part["type"] == "thinking"
    ]


def thinking_for(body: dict[str, Any]) -> dict[str, Any]:
    """Return a thinking block that is bound to a request, and names the block before it."""
    previous = "".join([signature[:64] for _, signature in signatures_in(body)[-1:]])
    signature = _prefix_digest(body, len(body["messages"])) + previous
    return {"type": "thinking", "thinking": "Let me think.", "signature": signature}


def reason_to_refuse(body: dict[str, Any]) -> str:
    """Return why a request gets status 400, or an empty text."""
    if not all(one["content"] for one in body["messages"]):
        return "a message is empty"
    previous = None
    for at, signature in signatures_in(body):
        if signature[:64] != _prefix_digest(body, at) or previous not in (None, signature[64:]):
            return f"the thinking of message {at} has another prefix"
        previous = signature[:64]
    return ""


def as_stream(message: dict[str, Any]) -> bytes:
    """Return an answer as server-sent events."""
    events = [f"event: {one['type']}\ndata: {json.dumps(one)}\n\n" for one in _events(message)]
    return "".join(events).encode()


def _events(message: dict[str, Any]) -> Iterator[dict[str, Any]]:
    yield {"type": "message_start", "message": {**message, "content": [], "stop_reason": None}}
    for index, part in enumerate(message["content"]):
        if part["type"] == "tool_use":
            empty = {"input": {}}
            deltas = [{"type": "input_json_delta", "partial_json": json.dumps(part["input"])}]
        else:
            empty = {name: "" for _, name in _DELTAS[part["type"]]}
            deltas = [{"type": kind, name: part[name]} for kind, name in _DELTAS[part["type"]]]
        yield {"type": "content_block_start", "index": index, "content_block": {**part, **empty}}
        for delta in deltas:
            yield {"type": "content_block_delta", "index": index, "delta": delta}
        yield {"type": "content_block_stop", "index": index}
    ending = {"stop_reason": message["stop_reason"]}
    yield {"type": "message_delta", "delta": ending, "usage": message["usage"]}
    yield {"type": "message_stop"}
