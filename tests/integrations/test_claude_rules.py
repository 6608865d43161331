"""The mock of Claude refuses the histories that its provider's documentation says it does."""

from __future__ import annotations

import pytest

from tests.integrations.claude_rules import reason_to_refuse, thinking_for


def chat():
    body = {"system": "Be brief.", "messages": []}
    for text in ("One.", "Two.", "Three."):
        body["messages"].append({"role": "user", "content": text})
        parts = [thinking_for(body), {"type": "text", "text": "Yes."}]
        body["messages"].append({"role": "assistant", "content": parts})
    return body


@pytest.mark.parametrize("answers", [(), (1,), (5,), (1, 3), (1, 3, 5), (3,)])
def test_thinking_may_be_left_out_except_from_the_middle(answers):
    body = chat()
    for at in answers:
        del body["messages"][at]["content"][0]
    assert bool(reason_to_refuse(body)) == (answers == (3,))


def test_changed_prefix_and_empty_message_are_refused():
    changed, emptied = chat(), chat()
    changed["messages"][0]["content"] = "<memories>Tea.</memories> One."
    emptied["messages"][-1]["content"] = []
    others = {**chat(), "system": "Be kind."}, {**chat(), "tools": [{"name": "recall"}]}
    assert all(map(reason_to_refuse, [changed, emptied, *others]))
