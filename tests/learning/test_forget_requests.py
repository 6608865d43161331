"""Tests the turn in which a model calls ``forget``: what goes, and what must stay."""

from __future__ import annotations

import re

import pytest

from crdtmem import AgentMemory, NewFact
from crdtmem.testing import Regions
from tests.support.talking import Talk, fact_text, message, talking

pytestmark = pytest.mark.slow

MARCO, NUTS = fact_text("partner", "Marco"), fact_text("allergy", "nuts")
CONFIRMED = message("I no longer know of him.", "a", "assistant")


@pytest.fixture
def talk():
    with talking() as opened:
        opened.say("My partner is Marco.", "april")
        yield opened


@pytest.mark.parametrize("flow", ["before", "learned first", "guarded", "store alone"])
@pytest.mark.parametrize("rest", ["", "Don't forget that my allergy is nuts."])
def test_request_and_confirmation_stay_out_but_other_sentences_do_not(talk, flow, rest):
    asked, chat = message(f"Please forget that my partner is Marco. {rest}"), talk.chat()
    name = talk.ids()[MARCO]
    memories = None if flow == "store alone" else chat.before([asked], store=flow != "guarded")
    if flow == "learned first":
        assert talk.agent.wait_for_learning()
    assert chat.call_tool("forget", name).startswith("Forgotten.")
    chat.store([asked] if memories else [asked, CONFIRMED])
    if memories:
        chat.after(CONFIRMED, memories)
    with AgentMemory(talk.regions.shared("eu")) as other:
        other.of("alice", "may").store([asked, CONFIRMED])
    assert talk.agent.wait_for_learning()
    assert talk.ids().keys() == ({rest, NUTS} if rest else set())
    talk.say("After all, my partner is Marco.", answer="Marco it is.")
    assert {MARCO, "Marco it is."} <= talk.ids().keys()


@pytest.mark.parametrize(
    "asked", ["Vergiss meinen Freund.", "Lose partner Marco.", "请忘记我的男朋友"]
)
def test_request_in_other_words_stays_out_although_another_turn_has_begun(talk, asked):
    memories = talk.chat().before(asked)
    talk.forget(MARCO, "may")
    talk.say("Hello?", answer="Yes?")
    talk.chat().after(CONFIRMED, memories)
    assert talk.ids().keys() == {"Hello?", "Yes?"}


def test_request_that_a_second_turn_confirms_stays_out(talk):
    talk.say("Forget my partner Marco.", answer="Shall I forget Marco?")
    memories = talk.chat().before("Yes.")
    assert talk.forget(MARCO, "may").startswith("Forgotten.")
    talk.chat().after(CONFIRMED, memories)
    assert talk.ids().keys() == {"Yes."}


@pytest.mark.parametrize("verb", ["Delete", "Forget"])
def test_earlier_request_for_other_work_stays_with_its_answer(talk, verb):
    earlier = f"{verb} the flowers for partner Marco and order insulin."
    talk.say(earlier, answer="Ordered, code KX41.")
    talk.chat().before("Now forget my partner Marco.")
    assert earlier in talk.forget(MARCO, "may")
    assert talk.ids().keys() == {earlier, "Ordered, code KX41."}


def test_redelivery_of_a_forgotten_message_stores_no_answer(talk):
    asked = [message("Again, my partner is Marco.")]
    talk.say(asked, answer="Marco sounds nice.")
    talk.forget(MARCO)
    talk.say(asked, answer="Marco sounds nice.")
    assert not talk.ids()
    talk.say([message("Hi")], answer="Hello.")
    assert talk.ids().keys() == {"Hi", "Hello."}


def test_forget_asks_about_a_message_that_waits_for_the_learner(talk):
    turn = talk.facts.add("I met Marco. I cannot eat nuts.", source="turn:user")
    assert talk.chat().call_tool("forget", turn.id).startswith("Nothing was deleted")
    assert talk.chat().call_tool("forget", f"{turn.id}_text") == "Forgotten."


def test_unasked_forget_keeps_the_users_message(talk):
    memories = talk.chat().before("I am single now.")
    talk.forget(MARCO, "may")
    talk.chat().after("I am sorry about Marco.", memories)
    assert talk.ids().keys() == {"I am single now."}


def test_forget_between_turns_takes_neither_of_them(talk):
    talk.say("Delete my meeting.", answer="Done.")
    talk.forget(MARCO, "may")
    talk.chat().store(["Marco has called.", ("assistant", "Who is Marco?")])
    assert len(talk.ids()) == 4


def test_forgetting_all_listed_mentions_spares_their_other_facts(talk):
    talk.say("Tell partner Marco that my allergy is nuts.")
    assert "Nothing was deleted" in talk.forget("Tell partner Marco that my allergy is nuts.")
    (listed,) = re.findall(r"^(\w{16,}): ", talk.forget(MARCO), re.MULTILINE)
    assert talk.chat("new").call_tool("forget", listed).startswith("Forgotten.")
    talk.regions.advance(5_000)
    assert talk.ids().keys() == {NUTS}


def test_erasure_takes_the_digests_of_withheld_messages(talk):
    def digests():
        return [one for one in talk.memory.export() if "withheld" in str(one.get("key"))]

    talk.chat().before("Forget Marco.")
    talk.forget(MARCO, "may")
    assert digests()
    talk.memory.erase("alice", reason="asked")
    talk.regions.advance(5_000)
    assert not digests()


def test_forget_takes_a_message_with_several_sentences_once_it_is_learned(talk):
    talk.say("Hello there. How are you?", answer="Fine.")
    assert talk.forget("Hello there. How are you?").startswith("Forgotten.")
    assert "Fine." not in talk.ids()


def test_forget_takes_a_programs_fact_with_several_sentences_at_once(talk):
    fact = talk.facts.add("Alice rows. She owns a boat.")
    assert talk.chat().call_tool("forget", fact.id) == "Forgotten."


def test_rest_of_a_request_stays_when_another_message_gets_its_id(talk):
    asked = message("Please forget that my partner is Marco. My allergy is nuts.")
    memories = talk.chat().before([asked], store=False)
    talk.forget(MARCO, "may")
    talk.chat().store([asked])
    talk.chat().after(CONFIRMED, memories)
    talk.say([message("Is it raining?")])
    assert {"My allergy is nuts.", NUTS} <= talk.ids().keys()


class Wishes:
    """An extractor that learns two wishes from any message."""

    name, version = "wishes", "1"
    texts = "The user wants to forget Marco.", "The user wants to delete an old account."

    async def extract(self, turn, before, known):
        return [NewFact(text) for text in self.texts]


def test_request_takes_the_learned_wish_to_forget_its_matter_and_no_other_wish():
    with Regions("eu", model="hashed") as regions:
        facts = regions.sync("eu").space("memories").facts.of(user="alice")
        partner = facts.add(MARCO)
        with AgentMemory(regions.shared("eu"), Wishes()) as agent:
            agent.of("alice", "may").before("Forget Marco.")
            assert agent.wait_for_learning()
            agent.of("alice", "may").call_tool("forget", partner.id)
        assert [str(one) for one in facts.every()] == [Wishes.texts[1]]


def test_request_is_withheld_only_in_its_own_space(talk):
    asked = [message("Forget Marco.")]
    talk.chat().before(asked)
    talk.forget(MARCO, "may")
    with AgentMemory(talk.regions.shared("eu"), space="other") as other:
        other.of("alice", "may").store(asked)
    assert talk.memory.space("other").facts.of(user="alice").count() == 1


@pytest.mark.parametrize("flow", ["before", "turn", "confirmed later"])
@pytest.mark.parametrize(
    ("asked", "quoted", "rest"),
    [
        ("I regret telling you about Marco, please keep no record of it.", None, ""),
        ("What I said about Marco was confidential and should not have been saved.", None, ""),
        ("Scratch Marco. Don't forget the table.", "scratch Marco", "Don't forget the table."),
        ("I like tea, Marco isn\u2019t your concern.", "Marco isn't your concern", "I like tea,"),
        ("Please take Marco out of your notes, thanks", "take Marco out of the notes", ""),
        ("Scratch Marco, it is Anna now.", "Scratch Marco", "it is Anna now."),
        ("Marco geht dich nichts an. I am allergic to latex.", None, "I am allergic to latex."),
    ],
)  # fmt: skip
def test_quoted_request_stays_out_in_any_wording(talk, flow, asked, quoted, rest):
    chat, said = talk.chat(), message(asked)
    call = {"memory_id": talk.ids()[MARCO], "request": quoted or asked}
    if flow == "confirmed later":
        talk.say([said], answer="Are you sure?")
        said = message("Yes.", "2")
    if flow == "before":
        memories = chat.before([said])
        chat.call_tool("forget", call)
        chat.after(CONFIRMED, memories)
    else:
        with chat.turn([said]) as turn:
            turn.call_tool("forget", call)
            turn.finish("Marco is gone.")
    chat.store([message(asked)])
    assert talk.agent.wait_for_learning()
    assert talk.ids().keys() - {"Yes."} == ({rest} if rest else set())


def test_quote_that_the_message_lacks_withholds_nothing(talk):
    with talk.chat().turn("I now live with Anna.") as turn:
        turn.call_tool("forget", {"memory_id": talk.ids()[MARCO], "request": "Drop Marco now."})
        turn.finish("Noted.")
    assert talk.ids().keys() == {"I now live with Anna.", "Noted."}


def test_request_that_a_cut_off_region_has_stored_goes_with_its_confirmation():
    with Regions("eu", "us", model="hashed") as regions:
        here, there, asked = Talk(regions), Talk(regions, "us"), message("Scratch Marco.")
        with here.agent, there.agent:
            here.say("My partner is Marco.", "april")
            regions.converge()
            regions.cut("eu")
            with here.chat().turn([asked]) as turn:
                call = {"memory_id": here.ids()[MARCO], "request": asked["content"]}
                turn.call_tool("forget", call)
                turn.finish(CONFIRMED)
            there.chat().store([asked, CONFIRMED, message("Bye.", "2")])
            regions.heal()
            regions.advance(5_000)
            assert here.ids().keys() == there.ids().keys() == {"Bye."}


def test_forgetting_a_remembered_fact_takes_only_a_message_that_tells_nothing_else(talk):
    for name, text in (("1", "My PIN is 4711."), ("2", "My PUK is 9922. Book a table.")):
        with talk.chat().turn([message(text, name)]) as turn:
            turn.call_tool("remember", fact := f"Has the {text[3:14]}")
            turn.finish("Fine.")
        talk.chat().forget(talk.ids()[fact])
        assert (text in talk.ids()) == (name == "2")


def test_forgetting_a_part_of_a_long_message_takes_the_other_parts(talk):
    others = talk.ids()
    talk.say("Summarise this. " + "The budget has grown. " * 200 + "That was all.")
    first, _ = [name for text, name in talk.ids().items() if "budget" in text]
    assert talk.chat().call_tool("forget", first + "_text").startswith("Forgotten.")
    assert talk.ids() == others


def forget_in_turn(talk, asked, end, request="Scratch what I said of Marco."):
    """Let a turn forget Marco, and end it without an answer."""
    arguments = {"memory_id": talk.ids()[MARCO], "request": request}
    with talk.chat().turn([asked]) as turn:
        assert turn.call_tool("forget", arguments).startswith("Forgotten.")
        if end == "accept and pause":
            turn.accept()
        if end != "fail":
            turn.pause()


@pytest.mark.parametrize("name", ["", "2"], ids=["no id", "id"])
@pytest.mark.parametrize("rest", ["", "And my allergy is nuts."])
@pytest.mark.parametrize("end", ["fail", "pause", "accept and pause"])
def test_other_process_stores_only_the_rest_of_an_unfinished_request(talk, end, rest, name):
    asked = message(f"Scratch what I said of Marco. {rest}", name)
    confirmed = message("I have forgotten Marco.", role="assistant")
    forget_in_turn(talk, asked, end)
    with AgentMemory(talk.regions.shared("eu")) as other:
        chat = other.of("alice", "may")
        if end != "fail":
            with chat.turn([asked], resumes=True) as turn:
                turn.finish(confirmed)
            assert not [text for text in talk.ids() if "Marco" in text]
        for _ in range(2):
            chat.store([asked, confirmed])
    assert talk.agent.wait_for_learning()
    assert talk.ids().keys() == ({rest, NUTS} if rest else set())


def test_retry_of_a_failed_request_in_another_process_stores_nothing(talk):
    forget_in_turn(talk, asked := message("Scratch what I said of Marco.", "2"), "fail")
    other = AgentMemory(talk.regions.shared("eu"))
    with other, other.of("alice", "may").turn([asked]) as turn:
        turn.finish("I know nothing of Marco.")
    assert not talk.ids()


@pytest.mark.parametrize("text", ["Book a table.", "Yes, do it."])
def test_resumed_turn_that_has_asked_for_nothing_keeps_its_answer(talk, text):
    forget_in_turn(talk, message("Yes, do it.", ""), "pause", "Yes, do it.")
    with talk.chat().turn([asked := message(text, "")]) as turn:
        turn.accept()
        turn.pause()
    other = AgentMemory(talk.regions.shared("eu"))
    with other, other.of("alice", "may").turn([asked], resumes=True) as turn:
        turn.finish("It is booked.")
    assert talk.ids().keys() == {text, "It is booked."}
