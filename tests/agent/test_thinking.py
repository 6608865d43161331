"""Tests which thinking a request with memories keeps, in the forms of SDKs and gateways."""

from __future__ import annotations

import copy
from types import SimpleNamespace

import pytest

from crdtmem import Memories
from crdtmem.agent import thinking_in_turn

ASKED = {"role": "user", "content": "Hi."}
TEXT = {"type": "text", "text": "Hello."}
SIGNED = {"type": "thinking", "thinking": "Hm.", "signature": "EqQBCkYI"}
CALL = {"type": "tool_use", "id": "1", "name": "recall", "input": {}}
RESULT = {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "1"}]}


def answer(*parts, **fields):
    return {"role": "assistant", "content": [*parts], **fields}


@pytest.mark.parametrize(
    "part",
    [
        SIGNED,
        SimpleNamespace(**SIGNED),
        {"type": "redacted_thinking", "data": "EmwKAhgB"},
        {"type": "reasoning", "reasoning": "Hm.", "extras": {"signature": "EqQBCkYI"}},
        {"type": "non_standard", "value": {"type": "redacted_thinking", "data": "EmwKAhgB"}},
        {"reasoningContent": {"reasoningText": {"text": "Hm.", "signature": "EqQBCkYI"}}},
        {"reasoningContent": {"redactedContent": b"EmwKAhgB"}},
        {"type": "reasoning_content", "reasoning_content": {"text": "", "signature": "EqQBCkYI"}},
    ],
)
def test_bound_thinking_of_earlier_turns_is_left_out_even_without_memories(part):
    history = [ASKED, answer(part, TEXT), ASKED, ("ai", [part, TEXT]), ASKED, answer(part), ASKED]
    before = copy.deepcopy(history)
    sent = Memories(keeps_thinking=True).added_to(history)
    assert sent == [ASKED, answer(TEXT), ASKED, ("ai", [TEXT]), ASKED, ASKED]
    assert history == before
    assert [thinking_in_turn(history[:end]) for end in (2, 3, 4)] == [1, 0, 1]


@pytest.mark.parametrize(
    ("name", "part"),
    [("thinking_blocks", SIGNED), ("reasoning_details", {"format": "anthropic-claude-v1"})],
)
def test_thinking_that_a_gateway_puts_beside_the_content_is_left_out(name, part):
    calling = {"role": "assistant", "content": None, "tool_calls": [{"id": "1"}]}
    history = [{**calling, name: [part]}, answer(TEXT, additional_kwargs={name: [part]}), ASKED]
    sent = Memories().added_to(history)
    assert sent == [{**calling, name: []}, answer(TEXT, additional_kwargs={name: []}), ASKED]


def test_reasoning_item_is_left_out_only_if_claude_has_made_it():
    item = {"type": "reasoning", "id": "rs_1", "encrypted_content": "gAAA", "summary": []}
    claudes = {**item, "provider_data": {"model": "anthropic/claude-sonnet-5-5"}}
    assert Memories().added_to([item, claudes, ASKED]) == [item, ASKED]


@pytest.mark.parametrize(
    "message",
    [
        answer(TEXT, reasoning_content="Hm."),
        answer({**SIGNED, "signature": ""}, CALL),
        answer({**SIGNED, "signature": "0b7a2f6e-3c1d-4e5f-8a9b-0c1d2e3f4a5b"}, CALL),
        answer({"type": "reasoning", "id": "rs_1", "extras": {"encrypted_content": "gAAA"}}, TEXT),
        answer({"reasoningContent": {"reasoningText": {"text": "Hm."}}}, TEXT),
        answer(TEXT, reasoning_details=[{"format": "google-gemini-v1", "data": "CiQB"}]),
        answer(tool_calls=[{"extra_content": {"google": {"thought_signature": "CiQB"}}}]),
    ],
)
def test_reasoning_that_other_providers_need_back_stays(message):
    assert Memories().added_to([ASKED, message, ASKED])[1] is message
    assert thinking_in_turn([ASKED, message]) == 0


@pytest.mark.parametrize(
    "result", [RESULT, {"role": "user", "content": [{"toolResult": {"toolUseId": "1"}}]}]
)
def test_thinking_of_the_present_turn_stays_only_under_the_same_memories(result):
    turn = [ASKED, answer(SIGNED, CALL), result, answer(CALL), result, answer(SIGNED, CALL), result]
    assert thinking_in_turn([answer(SIGNED, TEXT), *turn]) == 2
    assert Memories(keeps_thinking=True).added_to(turn) == turn
    assert Memories().added_to(turn) == [ASKED, *[answer(CALL), result] * 3]


def test_memories_have_no_type_beside_parts_of_bedrocks_converse_api():
    (sent,) = Memories("Tea.", place="message").added_to([("user", [{"text": "Hi."}])])
    assert sent[1] == [{"text": "<memories>\nTea.\n</memories>"}, {"text": "Hi."}]
