"""Tells whether a provider's guardrail or content filter has blocked a call of its model.

Most providers block with status 200 and a fixed text, and say so only in the reason for the end of
the answer. Answers and errors are read by the names of their fields, so no SDK is imported.
"""

from __future__ import annotations

from typing import Any, Final

from crdtmem.agent.message_content import part_field
from crdtmem.models.model_errors import is_blocked, is_filter_error

_REASONS: Final = ("finish_reason", "finishReason", "stop_reason", "stopReason", "error_code")
_BLOCK_REASONS: Final = ("block_reason", "blockReason")
_NO_BLOCK: Final = ("none", "0", "", "block_reason_unspecified", "blocked_reason_unspecified")
_HOLDERS: Final = (
    "additional_kwargs", "candidates", "choices", "content", "delta", "message", "messageStop",
    "output", "promptFeedback", "prompt_feedback", "response", "response_metadata",
)  # fmt: skip
"""The fields in which an answer, or an event of a stream, has further fields."""
_DEEPEST: Final = 4


def was_blocked(answer: Any) -> bool:
    """Return whether a provider has blocked a call, or its model has refused it as a policy.

    ``answer`` is what the call has returned or raised: a response, a message or the last event of a
    stream, as a dict or an SDK's object. The words of a text never count.
    """
    return (
        is_filter_error(answer) if isinstance(answer, BaseException) else _tells(answer, _DEEPEST)
    )


def _tells(holder: Any, depth: int) -> bool:
    if holder is None or isinstance(holder, str | bytes) or depth < 0:
        return False
    if isinstance(holder, list | tuple):
        return any(_tells(one, depth) for one in holder)
    reasons = [part_field(holder, name) for name in _REASONS]
    blocks = [part_field(holder, name) for name in _BLOCK_REASONS]
    return (
        is_blocked(*reasons, part_field(holder, "incomplete_details", "reason"))
        or any(str(getattr(one, "name", one)).lower() not in _NO_BLOCK for one in blocks)
        or bool(part_field(holder, "refusal"))
        or part_field(holder, "amazon-bedrock-guardrailAction") == "INTERVENED"
        or any(_tells(part_field(holder, name), depth - 1) for name in _HOLDERS)
    )
