"""Tests that a provider's block is recognised in each form of answer, and nothing else is."""

from __future__ import annotations

from enum import Enum
from types import SimpleNamespace

import pytest

from crdtmem.agent import is_blocked, was_blocked

Reason = Enum("Reason", "STOP SAFETY OTHER BLOCKED_REASON_UNSPECIFIED")


class StatusError(Exception):
    def __init__(self, status, code):
        self.status_code, self.body = status, {"error": {"code": code}}


@pytest.mark.parametrize(
    "answer",
    [
        SimpleNamespace(stop_reason="refusal", content=[]),
        {"type": "message_delta", "delta": {"stop_reason": "refusal"}},
        {"stopReason": "guardrail_intervened", "output": {"message": {}}},
        {"messageStop": {"stopReason": "content_filtered"}},
        {"stop_reason": "end_turn", "amazon-bedrock-guardrailAction": "INTERVENED"},
        {"choices": [{"finish_reason": "content_filter"}]},
        {"choices": [{"finish_reason": "stop", "message": {"refusal": "No."}}]},
        {"response": {"incomplete_details": {"reason": "content_filter"}}},
        {"output": [{"content": [{"type": "refusal", "refusal": "No."}]}]},
        SimpleNamespace(candidates=[SimpleNamespace(finish_reason=Reason.SAFETY)]),
        {"candidates": [{"finishReason": "IMAGE_PROHIBITED_CONTENT"}]},
        {"promptFeedback": {"blockReason": "OTHER"}},
        SimpleNamespace(response_metadata={"prompt_feedback": {"block_reason": Reason.OTHER}}),
        SimpleNamespace(response_metadata={"stopReason": "guardrail_intervened"}),
        StatusError(400, "content_filter"),
    ],
)
def test_block_is_recognised(answer):
    assert was_blocked(answer)


@pytest.mark.parametrize(
    "answer",
    [
        "refusal",
        None,
        ("assistant", "content_filter"),
        {"role": "assistant", "content": "I refuse.", "refusal": None},
        {"choices": [{"finish_reason": "length"}]},
        {"stop_reason": "tool_use", "content": [{"input": {"stop_reason": "refusal"}}]},
        {"amazon-bedrock-guardrailAction": "NONE"},
        {"prompt_feedback": {"block_reason": 0}, "candidates": [{"finish_reason": Reason.STOP}]},
        {"prompt_feedback": {"block_reason": Reason.BLOCKED_REASON_UNSPECIFIED}},
        {"incomplete_details": {"reason": "max_output_tokens"}},
        StatusError(400, "context_length_exceeded"),
        StatusError(500, "content_filter"),
        TimeoutError(),
        KeyboardInterrupt(),
    ],
)
def test_other_answer_or_failure_is_no_block(answer):
    assert not was_blocked(answer)


def test_failure_is_no_reason_of_a_block():
    assert is_blocked(None, Reason.SAFETY)
    assert not is_blocked(None, "error", "stop")
