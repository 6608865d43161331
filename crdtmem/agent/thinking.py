"""Leaves out of a request the thinking that is bound to other memories.

Claude accepts a signed thinking block only if all that precedes it is as it was when the block was
made, and memories change with each turn. Blocks may be left out from the beginning, but not from
the middle. All other reasoning stays: DeepSeek refuses a request that lacks its unsigned
``reasoning_content``, OpenAI one that lacks the reasoning item of an answer, and Gemini one that
lacks the signature on a call of a tool. None of these is bound to the earlier messages.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from crdtmem.agent.message_content import (
    as_list,
    content_of,
    last_question,
    part_field,
    with_fields,
)

_LISTS: Final = ("thinking_blocks", "reasoning_details")
"""The fields in which LiteLLM and OpenRouter put Claude's thinking beside the content."""
_EXTRAS: Final = "additional_kwargs"
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def thinking_in_turn(messages: Iterable[Any] | str) -> int:
    """Return the number of answers since the user's last message that have bound thinking."""
    given = as_list(messages)
    return sum(_without_thinking(one) is not one for one in given[last_question(given) or 0 :])


def without_stale_thinking(messages: Sequence[Any], *, keeps_thinking: bool) -> list[Any]:
    """Return the messages without the bound thinking of earlier turns.

    That of the present turn stays if ``Memories.keeps_thinking`` says so. An answer that has
    nothing else is left out, since providers refuse an empty one. No given message is changed.
    """
    end = (last_question(messages) or 0) if keeps_thinking else len(messages)
    earlier = map(_without_thinking, messages[:end])
    return [*(one for one in earlier if one is not None), *messages[end:]]


def is_binding(signature: object) -> bool:
    """Return whether a signature may bind its thinking to the messages before it.

    Providers that imitate Anthropic's API and need their thinking back send none, or a mere UUID.
    """
    text = signature.decode("latin-1") if isinstance(signature, bytes) else str(signature or "")
    return bool(text) and not _UUID.fullmatch(text)


def _without_thinking(message: Any) -> Any:
    """Return a copy without bound thinking, ``None`` if nothing is left, or else the message."""
    if part_field(message, "type") == "reasoning":
        # An item of OpenAI's format, into which its Agents SDK also converts Claude's thinking.
        model = str(part_field(message, "provider_data", "model")).lower()
        return None if "claude" in model or "anthropic" in model else message
    changes: dict[str, Any] = _unbound_lists(message, _LISTS)
    changes |= _unbound_lists({"content": content_of(message)}, ["content"])
    if (extras := part_field(message, _EXTRAS)) and (lists := _unbound_lists(extras, _LISTS)):
        changes[_EXTRAS] = {**extras, **lists}
    if not changes:
        return message
    copy = with_fields(message, changes)
    return copy if content_of(copy) or part_field(copy, "tool_calls") else None


def _unbound_lists(holder: Any, names: Iterable[str]) -> dict[str, list[Any]]:
    """Return those of the named lists that have bound thinking, each without it."""
    lists = {name: part_field(holder, name) for name in names}
    return {
        name: [one for one in parts if not _is_bound(one)]
        for name, parts in lists.items()
        if isinstance(parts, list | tuple) and any(map(_is_bound, parts))
    }


def _is_bound(part: Any) -> bool:
    """Return whether a part is Claude's thinking, in the form of any SDK or gateway."""
    match part_field(part, "type"):
        case "thinking":
            return is_binding(part_field(part, "signature"))
        case "redacted_thinking":
            return True
        case "reasoning":  # LangChain's standard block.
            return is_binding(part_field(part, "extras", "signature"))
        case "non_standard":
            return _is_bound(part_field(part, "value"))
    # Bedrock's Converse API, as boto3 and LangChain spell it.
    converse = part_field(part, "reasoningContent") or part_field(part, "reasoning_content")
    if isinstance(converse, Mapping):
        signed = converse.get("reasoningText", converse)
        is_redacted = bool(converse.keys() & {"redactedContent", "redacted_content"})
        return is_redacted or is_binding(signed.get("signature"))
    return str(part_field(part, "format")).startswith("anthropic")
