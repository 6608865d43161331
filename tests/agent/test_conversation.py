"""Tests the memories throughout a turn, and the times of messages."""

from __future__ import annotations

from datetime import UTC, date, datetime

import pytest

from crdtmem import AgentMemory, Shared
from tests.integrations.remembered import erase, stored


@pytest.fixture
def shared():
    with Shared("memory:") as opened:
        yield opened


@pytest.fixture
def chat(shared):
    with AgentMemory(shared, place="message") as memory:
        yield memory.of("alice", "may")


def alice(memory):
    return memory.space("memories").facts.of(user="alice")


AFTER_TOOL = ["A drink?", ("tool", "done")]
REMOVALS = {
    "deleted": lambda memory, name: alice(memory).delete(name),
    "rewritten": lambda memory, name: alice(memory).update(name, text="The user drinks milk."),
    "erased": lambda memory, _: memory.erase("alice", reason="asked"),
}


@pytest.mark.slow
def test_new_fact_waits_for_the_next_turn(chat):
    chat.remember("The user drinks tea.")
    first = chat.before("A drink?")
    chat.remember("The user drinks juice.", kind="always")
    assert chat.before(AFTER_TOOL) == first
    assert "juice" in chat.before("A drink?").text


@pytest.mark.parametrize("remove", REMOVALS.values(), ids=REMOVALS)
def test_removed_statement_leaves_the_memories_within_a_turn(chat, shared, remove):
    chat.remember("The user drinks tea.")
    (fact,) = chat.before("A drink?").prompt.facts
    shared.run(lambda memory: remove(memory, fact.id))
    assert "drinks tea" not in chat.before(AFTER_TOOL).text


@pytest.mark.parametrize("method", ["before", "store"])
def test_memories_of_a_request_are_not_stored_as_the_users_words(chat, shared, method):
    chat.remember("The user drinks tea.")
    getattr(chat, method)(chat.before("A drink?", store=False).added_to("A drink?"))
    assert stored(shared) == ["A drink?", "The user drinks tea."]


def test_memories_count_marked_facts_that_do_not_fit_and_warn_once(shared, caplog):
    with AgentMemory(shared, budget_tokens=40) as memory:
        chat = memory.of("alice")
        for food in ("nuts", "fish", "eggs", "milk", "soy"):
            chat.remember(f"The user cannot eat {food}.", kind="always")
        for _ in range(2):
            memories = chat.before("Hello.", store=False)
            assert memories.standing_left_out == 5 - len(memories.prompt.facts) > 0
    assert caplog.text.count("raise budget_tokens") == 1


@pytest.mark.parametrize(
    "fields",
    [
        {"created_at": "2023-04-03T02:00:00+02:00"},
        {"created_at": date(2023, 4, 3)},
        {"timestamp": datetime(2023, 4, 3, tzinfo=UTC)},
        {"timestamp": "1680480000.0"},
        {"createdAt": 1_680_480_000_000},
        {"additional_kwargs": {"created_at": 1_680_480_000}},
    ],
)
def test_message_keeps_its_time(chat, fields):
    chat.store([{"role": "user", "content": "I live in Leeds.", **fields}])
    assert chat.find("Leeds")[0].valid_at_us == 1_680_480_000_000_000


@pytest.mark.parametrize("given", ["10:32", "a-b", 12.5, float("nan"), {}, "2999-01-01"])
def test_message_with_an_unusable_time_is_stored_without_it(chat, given):
    chat.store([{"role": "user", "content": "I live in Leeds.", "timestamp": given}])
    assert chat.find("Leeds")[0].valid_at_us is None


@pytest.mark.parametrize("method", ["before", "store"])
def test_messages_dated_before_the_last_erasure_are_not_stored_again(chat, shared, method):
    said = []
    for text in ("I have asthma.", "I have epilepsy.", "I am back."):
        erase(shared)
        said.append({"role": "user", "content": text, "created_at": datetime.now(UTC)})
        getattr(chat, method)(said)
        assert stored(shared) == [text]
