"""A deleted or corrected text stays out of a history that is sent again; the rest is there once."""

from __future__ import annotations

from collections import Counter

import pytest

from crdtmem.testing import Regions
from tests.support.scripted_chat import Chat
from tests.support.talking import message

IDS = pytest.mark.parametrize("has_ids", [False, True], ids=["without ids", "with ids"])


@pytest.fixture
def chat():
    with Regions("eu", model="hashed") as regions:
        yield Chat(regions)


def history(script, has_ids):
    return [message(text, text if has_ids else "", role) for role, text in Chat.said(script)]


def id_of(chat, text):
    return next(fact.id for fact in chat.facts.every() if fact.text == text)


def play(chat, said):
    """Store a history turn by turn, whose answers have no ids."""
    for at in range(0, len(said), 2):
        chat.own.after(said[at + 1]["content"], chat.own.before(said[: at + 1]))


@IDS
@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
def test_sliding_window_after_each_turn_adds_no_copy(chat, has_ids, size):
    said = history(script := "a A b B c C d D", has_ids)
    for end in range(2, len(said) + 1, 2):
        chat.own.after(said[end - 1]["content"], chat.own.before(said[: end - 1][-size:]))
        chat.own.store(said[:end][-size - 1 :])
    chat.holds(script)


@IDS
@pytest.mark.parametrize("later", ["", "c C"])
def test_window_that_begins_with_a_deleted_reply_leaves_it_out(chat, has_ids, later):
    play(chat, history("secret REPLY b B", has_ids))
    chat.forget("secret")
    chat.own.store(history(f"REPLY b B {later}", has_ids))
    chat.holds(f"b B {later}")


def test_window_that_begins_with_a_new_answer_stores_it_although_an_old_one_is_equal(chat):
    chat.store("a OK b")
    chat.store("OK c C")
    chat.holds("a OK b OK c C")


@IDS
def test_window_that_begins_with_the_confirmation_of_a_request_leaves_it_out(chat, has_ids):
    chat.own.remember("The user has epilepsy.")
    call = {"memory_id": id_of(chat, "The user has epilepsy."), "request": "Forget my epilepsy."}
    with chat.own.turn([message(call["request"], "1" if has_ids else "")]) as turn:
        turn.call_tool("forget", call)
        turn.finish(confirmation := "I have forgotten that you have epilepsy.")
    opening = message(confirmation, "2" if has_ids else "", "assistant")
    chat.own.store([opening, *history("b B", has_ids)])
    chat.holds("b B")


@pytest.mark.parametrize(
    ("old", "new"), [("pin4711", "pin"), ("pin4711", "pinxxxx"), ("CODE12", "CODEXX")]
)
@pytest.mark.parametrize("later", ["", "c C"])
def test_transcript_does_not_undo_the_correction_of_a_message(chat, old, new, later):
    chat.store(script := "a A pin4711 CODE12")
    chat.facts.update(id_of(chat, old), text=new)
    chat.store(f"{script} {later}")
    chat.holds(f"{script} {later}".replace(old, new))


def test_next_turn_leaves_out_a_forgotten_message_that_had_no_answer(chat):
    chat.store("a A")
    chat.own.before(chat.said("a A secret"))
    chat.forget("secret")
    chat.own.after("B", chat.own.before(chat.said("a A secret public b")))
    chat.holds("a A public b B")


def test_forgotten_words_are_stored_when_a_later_input_begins_with_them(chat):
    chat.store("yes A b B")
    chat.forget("yes")
    chat.own.after("C", chat.own.before(chat.said("b B yes c")))
    chat.holds("b B yes c C")


@pytest.mark.parametrize(("has_ids", "answer"), [(False, "OTHER"), (True, "REPLY")])
def test_forgotten_message_stays_out_with_another_answer_or_a_new_id(chat, has_ids, answer):
    play(chat, history("a A secret REPLY", has_ids=False))
    chat.forget("secret")
    chat.own.store(history(f"a A secret {answer} c C", has_ids))
    chat.holds("a A c C")


def test_only_exchange_does_not_bring_back_the_sentence_that_its_answer_has_lost(chat):
    chat.own.remember(fact := "The user has epilepsy.")
    said = [("user", "Can I swim?"), ("assistant", "You have epilepsy. Take a friend.")]
    chat.own.after(said[1][1], chat.own.before(said[:1]))
    chat.forget(fact)
    chat.regions.advance(days=1)
    chat.own.store(said)
    assert Counter(map(str, chat.facts.every())) == Counter(["Can I swim?", "Take a friend."])


@pytest.mark.parametrize(
    ("arguments", "left"),
    [({}, ""), ({"where": {"text": "secret"}, "linked": True}, "a A")],
    ids=["conversation", "linked matches"],
)
def test_messages_that_delete_all_takes_stay_out_and_leave_nothing_for_good(chat, arguments, left):
    chat.store("a A secret REPLY")
    chat.facts.delete_all(**arguments)
    chat.store("a A secret REPLY c C")
    chat.holds(f"{left} c C")
    chat.regions.advance(days=31)
    assert "holes" not in str([*chat.regions.sync("eu").export()])


def test_deleted_conversation_takes_new_messages_under_its_name(chat):
    chat.store("a A b B")
    chat.facts.delete_all()
    chat.store("x X y Y")
    chat.holds("x X y Y")


def test_input_after_a_deleted_conversation_keeps_words_that_it_had_long_ago(chat):
    chat.store("yes A b B c C d D")
    chat.facts.delete_all()
    chat.own.after("X", chat.own.before(chat.said("yes x")))
    assert sorted(map(str, chat.facts.every())) == ["X", "x", "yes"]
