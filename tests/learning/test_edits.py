"""Tests which messages with a known id delete an earlier message, and which only hide it."""

from __future__ import annotations

import pytest

from crdtmem.api.facts.long_messages import PART_CHARACTERS
from tests.support.talking import fact_text, message, talking

pytestmark = pytest.mark.slow

FIRST = "My allergy is nuts. My home is Oslo."
NUTS, OSLO = fact_text("allergy", "nuts"), fact_text("home", "Oslo")


@pytest.fixture
def talk():
    with talking() as opened:
        yield opened


@pytest.mark.parametrize(("days", "later"), [(0, 1), (7, 1), (7, 0)])
def test_restarted_counter_deletes_nothing_and_keeps_marked_facts(talk, caplog, days, later):
    for number, text in enumerate([FIRST, "Find a hotel."][: 1 + later], 1):
        talk.say([message(text, str(number))], answer=f"Answer {number}.")
    before = talk.ids()
    talk.regions.advance(days=days)
    for number, text in ((1, "Is it raining?"), (1, "Is it snowing?"), (2, "Thanks.")):
        talk.say([message(text, str(number))])
    assert talk.ids().keys() == {*before, "Is it snowing?", "Thanks.", "Noted."}
    prompt = talk.prompt("Where is my home?")
    assert (NUTS in prompt, OSLO in prompt, FIRST in prompt) == (True, days > 0, False)
    assert "not evidently an edit" in caplog.text
    talk.say([message(FIRST)])
    assert OSLO in talk.prompt()


def test_restarted_counter_with_an_equal_greeting_deletes_nothing(talk):
    for text in (FIRST, "Is it raining?"):
        talk.say([message("Hi")])
        talk.say([message("Hi"), ("assistant", "Noted."), message(text, "2")])
    assert {FIRST, NUTS, OSLO} <= talk.ids().keys()


def test_transcript_with_another_answer_before_the_message_is_no_edit(talk):
    talk.chat().store(
        [message("Hi"), ("assistant", "Hello."), message(FIRST, "2"), message("Bye", "3")]
    )
    talk.chat().store([message("Hi"), ("assistant", "Welcome back."), message("Rain?", "2")])
    assert FIRST in talk.ids()


def test_text_in_the_passed_history_is_no_edit(talk):
    talk.say([message(FIRST)])
    assert not talk.say([message(FIRST, "0"), ("assistant", "Noted."), message("Hi")]).withdrawn
    assert not any(one.replaced_by for one in talk.facts.every())


def test_edit_after_the_same_message_deletes_and_revives_the_replaced_fact(talk):
    talk.say("My home is Rome.", "april")
    for number, text in enumerate(["Hi", FIRST, "Thanks."]):
        talk.say([message(text, str(number))], answer=f"Answer {number}.")
    names = talk.ids()
    done = talk.say([message("Hi", "0"), ("assistant", "Answer 0."), message("I visited Oslo.")])
    assert {*done.withdrawn} == {names[one] for one in (FIRST, NUTS, OSLO, "Answer 1.")}
    assert fact_text("home", "Rome") in talk.prompt()


def test_redelivered_messages_keep_their_answers_unless_these_were_deleted(talk):
    def deliver(number):
        asked = message(f"Question {number}?", f"u{number}")
        talk.chat().before([asked])
        talk.chat().store([asked, message(f"Answer {number}.", f"a{number}", "assistant")])

    for number in (1, 1, 2, 1, 2, 2):
        deliver(number)
    assert talk.facts.count() == len(talk.ids()) == 4
    talk.facts.delete(talk.ids()["Answer 2."])
    deliver(2)
    assert "Answer 2." not in talk.ids()


def test_edit_deletes_all_parts_of_a_long_message(talk, caplog):
    talk.say([message(f"{FIRST} {'It rains. ' * (PART_CHARACTERS // 10)}Bye.")])
    assert talk.facts.count(where={"source": "turn:user"}) == 2
    talk.say([message("Hello.")], answer="Hi.")
    assert talk.ids().keys() == {"Hello.", "Hi."}
    # One of the deleted facts was marked for every prompt.
    assert [one.levelname for one in caplog.records if "has deleted" in one.msg] == ["WARNING"]


def test_transcript_with_an_edit_before_the_same_message_deletes_the_old_text(talk):
    talk.chat().store([message(FIRST), message("Bye", "2")])
    talk.chat().store([message("Rain?"), message("Bye", "2"), message("Wait", "3")])
    assert talk.ids().keys() == {"Rain?", "Bye", "Wait"}


def test_message_between_other_neighbours_is_no_edit(talk):
    talk.chat().store([message("Hi", "0"), message(FIRST), message("Bye", "2")])
    talk.chat().store([message("Bye", "2"), message("Rain?"), message("Hi", "0")])
    assert FIRST in talk.ids()


def test_opening_message_after_another_greeting_is_no_edit(talk):
    talk.chat().store([("assistant", "Hello."), message(FIRST), message("Bye", "2")])
    talk.chat().store([("assistant", "Welcome back."), message("Rain?"), message("Bye", "2")])
    assert FIRST in talk.ids()


def test_transcript_with_an_empty_message_changes_nothing(talk):
    talk.chat().store([message(FIRST)])
    talk.chat().store([message(" ")])
    assert FIRST in talk.ids()


def test_withdrawn_answer_stays_out_once_its_question_is_deleted(talk):
    asked, answer = message("Is Marco ill?"), message("Marco is ill.", "a", "assistant")
    talk.chat().store([asked, answer])
    assert talk.chat().before([asked]).withdrawn
    talk.facts.delete(talk.ids()["Is Marco ill?"])
    talk.chat().store([asked, answer])
    assert not talk.ids()


def test_rewind_deletes_a_message_with_its_facts_and_answer_and_no_other(talk):
    talk.say([message("Hi", "0")], answer="Hello.")
    talk.say([message(FIRST)])
    talk.chat().withdraw(["1"])
    assert talk.ids().keys() == {"Hi", "Hello."}


def test_transcript_with_an_edit_of_its_last_message_deletes_the_old_text(talk):
    talk.chat().store([message("Hi", "0"), message(FIRST)])
    assert talk.agent.wait_for_learning()
    talk.chat().store([message("Hi", "0"), message("Rain?")])
    assert talk.ids().keys() == {"Hi", "Rain?"}


def test_earlier_message_that_is_sent_again_alone_keeps_its_answer(talk):
    for number in "12":
        talk.say([message(f"Question {number}?", number)], answer=f"Answer {number}.")
    assert not talk.chat().before([message("Question 1?")]).withdrawn
    assert "Answer 1." in talk.ids()


def test_forgotten_message_neither_returns_nor_replaces_a_newer_one_with_its_id(talk):
    talk.say([message(FIRST)], answer="Beware of nuts.")
    talk.chat().forget(talk.ids()[FIRST])
    talk.say([message("My car is blue.")])
    held = talk.ids()
    assert not talk.say([message(FIRST)], answer="Beware of nuts.").withdrawn
    assert talk.ids() == held
    assert {*held} == {"My car is blue.", fact_text("car", "blue"), "Noted."}


def test_edit_back_to_an_earlier_text_stores_it_again(talk):
    for text in (FIRST, "My car is blue.", FIRST):
        talk.say([message(text)])
    assert {*talk.ids()} == {FIRST, NUTS, OSLO, "Noted."}


def test_redelivery_keeps_the_answer_of_a_message_that_was_deleted_alone(talk):
    talk.say([message(FIRST)], answer="The clinic is in Elm Street.")
    talk.facts.delete(talk.ids()[FIRST], linked=False)
    talk.say([message(FIRST)], answer="Another answer.")
    assert {*talk.ids()} == {NUTS, OSLO, "The clinic is in Elm Street."}


def test_answer_stays_out_once_a_later_part_of_its_message_is_forgotten(talk):
    asked = [message("Hello there. " * (PART_CHARACTERS // 10) + "My allergy is nuts.")]
    talk.say(asked, answer="Beware of nuts.")
    talk.chat().forget(talk.ids()[NUTS])
    talk.say(asked, answer="Beware of nuts.")
    assert not talk.ids()


@pytest.mark.parametrize("name", ["1", ""])
@pytest.mark.parametrize("is_pending", [False, True])
def test_answer_to_a_message_from_before_an_erasure_stays_out(talk, name, is_pending):
    old = [{**message(FIRST, name), "created_at": "2020-01-01T10:00:00Z"}]
    talk.say(old)
    talk.memory.erase("alice", reason="request")
    if is_pending:
        with talk.chat().turn(old) as turn:
            turn.finish("Beware of nuts.")
    else:
        talk.say(old, answer="Beware of nuts.")
    assert not talk.ids()
    talk.say([message("Hello again.", "2")])
    assert {*talk.ids()} == {"Hello again.", "Noted."}


@pytest.mark.parametrize("evidence", ["uuid", "time", "none"])
def test_edit_on_the_next_day_applies_only_with_evidence(talk, evidence):
    at_us = talk.regions["eu"].now_us()
    hello = {**message("Hi", "0"), "created_at": at_us}
    name = "0b1f6c1e-3c7d-4b5a-9a43-5f0e6d2c7b11" if evidence == "uuid" else "1"
    talk.chat().store([hello, message(FIRST, name)])
    assert talk.agent.wait_for_learning()
    talk.regions.advance(days=1)
    talk.say(
        [hello if evidence == "time" else message("Hi", "0"), message("My home is Rome.", name)]
    )
    assert (NUTS in talk.ids()) == (evidence == "none")


@pytest.mark.parametrize("is_accepted", [False, True])
def test_edit_takes_the_facts_that_remember_has_from_its_message_alone(talk, is_accepted):
    pin, cat, dog, tea = "The user's PIN is 4711.", "Tom is a cat.", "Rex is a dog.", "Likes tea."
    chat, said = talk.chat(), [message("PIN 4711. Tom is my cat. Rex is my dog.")]
    with chat.turn(said) as turn:
        if is_accepted:
            turn.accept()
        for text in (pin, cat, dog, tea):
            turn.call_tool("remember", text)
        turn.finish("Noted.")
    chat.remember(dog)
    talk.say([message("Tom is my cat.")])
    assert {pin, cat, dog, tea} & talk.ids().keys() == {cat, dog, tea}
    talk.say([message("Hello.")])
    assert {pin, cat, dog, tea} & talk.ids().keys() == {dog, tea}
