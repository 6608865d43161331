"""The memories of a turn stay fixed while the model's thinking may be bound to them."""

from __future__ import annotations

import pytest

from crdtmem import AgentMemory, Shared
from tests.integrations.remembered import erase, tea_drinker

ASKED = [{"role": "user", "content": "A drink?"}]
THOUGHT = {"type": "thinking", "thinking": "Hm.", "signature": "c2lnbmVk"}


def call(*parts):
    """Return a model's call of a tool, and the result."""
    called = {"role": "assistant", "content": [*parts, {"type": "tool_use"}]}
    return [called, {"role": "user", "content": [{"type": "tool_result"}]}]


@pytest.fixture
def shared():
    with Shared("memory:") as opened:
        yield opened


@pytest.mark.sampled
@pytest.mark.parametrize("door", ["turn", "before"])
@pytest.mark.parametrize(
    ("change", "thinks", "is_fixed"),
    [
        ("tool", False, True),
        ("elsewhere", True, True),
        ("elsewhere", False, False),
        ("erasure", True, False),
        ("tool and erasure", False, False),
    ],
)
def test_later_call_keeps_its_memories(shared, door, change, thinks, is_fixed):
    with AgentMemory(shared) as memory:
        name, chat = tea_drinker(memory), memory.of("alice", "may")
        turn = chat.turn(ASKED)
        recall = turn.recall if door == "turn" else chat.before
        first = recall(ASKED)
        if "tool" in change:
            chat.call_tool("forget", name)
        if "erasure" in change:
            erase(shared)
        if change == "elsewhere":
            memory.of("alice").forget(name)
        later = recall([*ASKED, *(call(THOUGHT) if thinks else call())])
        assert later.text == (first.text if is_fixed else "")
        assert later.keeps_thinking == (is_fixed or not thinks)
        turn.abandon()


def test_teams_findings_change_only_between_calls_without_thinking(shared):
    with AgentMemory(shared, team="ops") as memory, memory.of().turn(ASKED) as turn:
        memory.of(author="scout").share("The drink of the day is tea.")
        assert turn.recall([*ASKED, *call(THOUGHT)]).text == ""
        assert "tea" in memory.of().turn(ASKED).recall([*ASKED, *call()]).text


def test_thinking_stays_out_once_another_worker_has_called_the_model(shared):
    with AgentMemory(shared) as one, AgentMemory(shared) as other:
        kept, history = [], [*ASKED]
        for worker in (one, one, other, one, one):
            kept.append(worker.of("alice", "may").before(history).keeps_thinking)
            history += call(THOUGHT)
    assert kept == [True, True, False, False, False]
