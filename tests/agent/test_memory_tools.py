"""Tests the marks of the tool ``remember``, and the size of the answer of ``recall``."""

from __future__ import annotations

import pytest

from crdtmem import AgentMemory, Shared
from crdtmem.api.facts.tokens import about_tokens
from tests.integrations.remembered import stored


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


NUTS = "The user cannot eat nuts."


def kinds(chat):
    return [(fact.text, fact.kind) for fact in chat.find("nuts")]


def test_remember_stores_a_marked_fact_and_a_repetition_keeps_the_mark(chat):
    chat.call_tool("remember", f"[always] {NUTS}")
    chat.call_tool("remember", NUTS)
    chat.remember(NUTS)
    assert kinds(chat) == [(NUTS, "always")]
    assert f": [always] {NUTS}" in chat.call_tool("recall", "nuts")


@pytest.mark.parametrize("way", ["id", "text", "method"])
def test_remember_marks_and_unmarks_a_fact_of_another_conversation(chat, shared, way):
    added = shared.run(lambda memory: alice(memory).of(session="april").add(NUTS, key="learned"))
    for kind in ("always", "wish", ""):
        if way == "method":
            chat.remember(NUTS, kind=kind)
        else:
            chat.call_tool("remember", f"[{kind or 'unmark'}] {added.id if way == 'id' else NUTS}")
        assert kinds(chat) == [(NUTS, kind)]


def test_remember_neither_stores_nor_marks_what_the_user_lacks(chat, shared):
    bobs = shared.run(lambda memory: memory.space("memories").facts.of(user="bob").add(NUTS))
    for argument in (f"[always] {bobs.id}", f"[unmark] {NUTS}"):
        assert "no memory" in chat.call_tool("remember", argument)
    assert "failed" in chat.call_tool("remember", "[always]")
    assert stored(shared) == []


def test_remember_says_that_a_trusted_mark_stays(chat, shared):
    shared.run(lambda memory: alice(memory.session(trust=2)).add(NUTS, kind="always"))
    assert "trust" in chat.call_tool("remember", f"[unmark] {NUTS}")
    assert kinds(chat) == [(NUTS, "always")]


@pytest.mark.sampled
@pytest.mark.parametrize("words", ["hotel rooms ", "hotel 旅館の部屋"])
def test_recall_shortens_long_turns_to_the_budget(chat, words):
    chat.store([f"{number} {words * 300}" for number in range(6)])
    answer = chat.call_tool("recall", "hotel")
    assert about_tokens(answer) <= 1_000
    assert answer.count("user said") >= 3
    assert answer.endswith("ask a narrower question.")
