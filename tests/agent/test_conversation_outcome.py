"""Tests edits, regenerations, the program's filter, and the limit of a message."""

from __future__ import annotations

import pytest

from crdtmem import AgentMemory, LimitExceeded, Shared, Unreachable
from crdtmem.api.facts import Facts
from crdtmem.learning.turns import MESSAGE_CHARACTERS
from tests.integrations.remembered import stored
from tests.support.learner_sign import with_absent_learner


@pytest.fixture
def shared():
    with Shared("memory:") as opened:
        yield opened


@pytest.fixture
def memory(shared):
    with with_absent_learner(AgentMemory(shared, timeout_ms=120_000)) as opened:
        yield opened


def message(text, name="1", role="user"):
    return {"role": role, "content": text, "id": name}


def test_edit_replaces_only_the_turn_of_its_own_conversation(memory, shared):
    for name, text in (("may", "pears"), ("june", "figs"), ("may", "nuts"), ("", "a"), ("", "b")):
        chat = memory.of("alice", name)
        chat.before([message(text)])
        chat.after(text.upper())
    assert stored(shared) == ["A", "B", "FIGS", "NUTS", "a", "b", "figs", "nuts"]


def test_recall_without_storing_and_an_ambiguous_id_withdraw_nothing(memory, shared):
    chat = memory.of("alice", "may")
    chat.before([message("pears")])
    chat.before([message("figs")], store=False)
    chat.before([message("pears"), ("assistant", "And?"), message("nuts")])
    assert stored(shared) == ["nuts", "pears"]


def test_outdated_transcript_does_not_undo_an_edit(memory, shared):
    for text in ("pears", "nuts", "pears"):
        said = [message("Hi", "0"), message(text), message(text.upper(), "2", "assistant")]
        memory.of("alice", "may").store(said)
    assert stored(shared) == ["Hi", "NUTS", "nuts"]


def test_filter_sees_every_text_that_is_stored(shared):
    def keep(role, text):
        return None if text == "secret" else f"{role} {text}"

    with AgentMemory(shared, store_filter=keep) as memory:
        chat = memory.of("alice", "may")
        for text in ("secret", "a"):
            chat.after(text, chat.before(text))
            chat.store([text])
            chat.remember(text)
        assert "not stored" in chat.call_tool("remember", "secret")
    assert stored(shared) == ["assistant a", "fact a", "user a", "user a"]


@pytest.mark.parametrize("method", ["before", "store"])
def test_message_above_the_limit_is_refused_before_any_write(memory, shared, method):
    with pytest.raises(LimitExceeded, match="1,000,000"):
        getattr(memory.of("alice"), method)(["Hi", "a" * (MESSAGE_CHARACTERS + 1)])
    assert stored(shared) == []


@pytest.mark.slow
def test_message_at_the_limit_is_stored_whole(memory, shared):
    memory.of("alice").store(["\N{CAT}" * MESSAGE_CHARACTERS])
    turns = shared.run(lambda held: held.space("memories").facts.of(user="alice").count())
    assert turns == 250


def test_failure_at_a_later_part_leaves_no_part(memory, shared, monkeypatch):
    add = Facts._add_absent

    async def failing(facts, key, **said):
        if "b" in said["text"]:
            raise Unreachable("the node has gone", hint="try again")
        return await add(facts, key, **said)

    monkeypatch.setattr(Facts, "_add_absent", failing)
    with pytest.raises(Unreachable):
        memory.of("alice").store(["a" * 9_000 + "b"])
    assert stored(shared) == []


def test_deleted_conversation_takes_its_remembered_facts_along(memory, shared):
    memory.of("alice", "may").call_tool("remember", "[always] Has diabetes.")
    for name in ("may", "june"):
        memory.of("alice", name).remember("Likes tea.")
    shared.run(
        lambda held: held.space("memories").facts.of(user="alice", session="may").delete_all()
    )
    assert stored(shared) == ["Likes tea."]
