"""A remembered fact is linked to the message that tells it, and to nothing else."""

from __future__ import annotations

from contextlib import suppress

import pytest

from crdtmem.crdt.facts.turns import NO_TURNS, TURNS
from crdtmem.testing import Regions
from tests.support.talking import Talk, message, talking

CAT, NUTS = "The user has a cat named Tom.", "The user is allergic to peanuts."
BOTH = "I have a cat named Tom. I am allergic to peanuts."


def remembering(talk, said, *facts, chat="may"):
    with talk.chat(chat).turn(said) as turn:
        for fact in facts:
            turn.call_tool("remember", fact)
        turn.finish("Noted.")


def swept(talk):
    talk.regions.advance(5_000)
    talk.regions.converge()
    return talk.ids().keys()


@pytest.mark.parametrize("said", [BOTH, [message(BOTH)]], ids=["without an id", "with an id"])
def test_message_takes_its_remembered_facts(said):
    with talking() as talk:
        remembering(talk, said, CAT, NUTS)
        talk.facts.delete(talk.ids()[BOTH])
        assert not swept(talk)


def test_remembered_fact_spares_a_message_that_tells_more_and_its_other_fact():
    with talking() as talk:
        remembering(talk, BOTH, CAT, NUTS)
        talk.facts.delete(talk.ids()[CAT])
        assert swept(talk) == {BOTH, NUTS, "Noted."}


def test_remembered_fact_takes_its_message_but_not_the_other_fact_of_that():
    with talking() as talk:
        remembering(talk, "I have a cat named Tom.", CAT, named := "The user's cat is named Tom.")
        talk.facts.delete(talk.ids()[CAT])
        assert swept(talk) == {named}


@pytest.mark.parametrize("way", ["purge", "expiry", "unlinked"])
def test_remembered_facts_outlast_a_message_that_takes_nothing(way):
    with talking() as talk:
        remembering(talk, BOTH, CAT, NUTS)
        if way == "purge":
            talk.facts.delete_all(where=TURNS)
        elif way == "expiry":
            talk.facts.update(talk.ids()[BOTH], ttl_ms=500)
        else:
            talk.facts.delete(talk.ids()[BOTH], linked=False)
        assert swept(talk) - {"Noted."} == {CAT, NUTS}


def test_sentence_is_known_until_the_last_message_that_tells_it_is_deleted():
    with talking() as talk:
        told = "I am allergic to peanuts.", "As you know, I am allergic to peanuts."
        for text in told:
            remembering(talk, text, NUTS)
        for text in told:
            assert talk.prompt("Am I allergic?").count(NUTS) == 1
            talk.facts.delete(talk.ids()[text])
        assert not swept(talk)


def test_deletion_takes_the_fact_that_a_cut_off_region_remembers_from_the_message():
    with Regions("eu", "us", model="hashed") as regions:
        east, west = Talk(regions, "eu"), Talk(regions, "us")
        with east.agent, west.agent:
            with east.chat().turn([message(BOTH)]) as turn:
                turn.accept()
                regions.converge()
                regions.cut("eu")
                west.facts.delete(west.ids()[BOTH])
                turn.call_tool("remember", CAT)
                turn.finish("Noted.")
            assert CAT in east.ids()
            regions.heal()
            assert not swept(east)
            assert not swept(west)


def test_search_omits_a_held_memory_until_its_turn_is_rejected():
    with talking() as talk:
        remembering(talk, BOTH, CAT, NUTS)
        turn = talk.chat("june").turn("Forget my cat.")
        turn.recall()
        turn.call_tool("forget", talk.ids()[CAT])
        assert CAT not in [str(hit.fact) for hit in talk.facts.recall("cat Tom")]
        turn.reject()
        assert CAT in [str(hit.fact) for hit in talk.facts.recall("cat Tom")]


REWORDED = {
    "I have a dog and a peanut allergy.": "The user has a dog.",
    "I am allergic to peanuts and penicillin.": "The user is allergic to peanuts.",
    "I have MS and a dog.": "The user has a dog.",
    "I just moved to Oslo.": "The user lives in Oslo.",
    "My wife's name is Maria.": "The user is married to Maria.",
    "I take 10mg warfarin.": "The user takes 10 mg of warfarin daily.",
    "I can't eat peanuts, I'm allergic.": "The user has a peanut allergy.",
}


@pytest.mark.parametrize("said", REWORDED)
def test_message_with_further_words_is_listed_and_stays_but_takes_its_fact(said):
    with talking() as talk:
        remembering(talk, said, REWORDED[said])
        answer = talk.forget(REWORDED[said])
        assert answer.startswith("Not all of it is gone")
        assert talk.ids()[said] in answer
        talk.facts.delete_all()
        remembering(talk, said, REWORDED[said], chat="june")
        talk.facts.delete(talk.ids()[said])
        assert not swept(talk)


@pytest.mark.parametrize(
    ("said", "fact"),
    [
        ("Yes, keep that in mind.", NUTS),
        ("I need a dinner idea.", NUTS),
        ("Check order 482913.", NUTS),
        ("That works for me today.", NUTS),
        ("Ja, merk dir das.", NUTS),
        ("Ich brauche ein Rezept.", "Alice verträgt keine Erdnüsse."),
    ],
)
def test_fact_without_a_word_of_the_message_outlasts_it(said, fact):
    with talking() as talk:
        remembering(talk, said, fact)
        talk.facts.delete(talk.ids()[said])
        assert swept(talk) == {fact}


@pytest.mark.parametrize("said", ["Ich bin schwanger.", "我怀孕了"])
def test_message_takes_the_fact_that_translates_it(said):
    with talking() as talk:
        remembering(talk, said, "The user is pregnant.")
        talk.facts.delete(talk.ids()[said])
        assert not swept(talk)


IDS = pytest.mark.parametrize("has_ids", [False, True], ids=["without ids", "with ids"])
EARLY = pytest.mark.parametrize("is_early", [False, True], ids=["pending", "stored at once"])


def asking(has_ids, *texts):
    return [message(text, str(at) if has_ids else "") for at, text in enumerate(texts, 1)]


@IDS
@EARLY
def test_each_message_of_one_input_takes_its_own_fact(has_ids, is_early):
    with talking() as talk:
        first, second = "I have a cat named Tom.", "I am allergic to peanuts."
        with talk.chat().turn(asking(has_ids, first, second)) as turn:
            if is_early:
                turn.accept()
            for fact in (CAT, NUTS):
                turn.call_tool("remember", fact)
            turn.finish("Noted.")
        talk.facts.delete(talk.ids()[first])
        assert swept(talk) == {second, NUTS}


def test_equal_messages_of_one_input_are_both_stored_beside_their_fact():
    with talking() as talk:
        remembering(talk, asking(False, BOTH, BOTH), NUTS)
        assert [str(fact) for fact in talk.facts.every()].count(BOTH) == 2


@IDS
def test_message_that_a_guard_redacts_after_the_tool_takes_its_fact(has_ids):
    with talking() as talk:
        with talk.chat().turn(asking(has_ids, "I am allergic to peanuts; PIN 4711.")) as turn:
            turn.call_tool("remember", NUTS)
            turn.pending = asking(has_ids, redacted := "I am allergic to peanuts; PIN [x].")
            turn.finish("Noted.")
        assert talk.prompt("Am I allergic?").count(NUTS) == 1
        talk.facts.delete(talk.ids()[redacted])
        assert not swept(talk)


@IDS
@EARLY
@pytest.mark.parametrize("order", [1, -1], ids=["forgets first", "remembers first"])
def test_rest_of_a_request_to_forget_takes_its_fact(has_ids, is_early, order):
    with talking() as talk:
        talk.chat().remember(CAT)
        request = {"memory_id": talk.ids()[CAT], "request": "Forget my cat."}
        with talk.chat().turn(asking(has_ids, "Forget my cat. I am allergic to peanuts.")) as turn:
            if is_early:
                turn.accept()
            for tool, argument in [("forget", request), ("remember", NUTS)][::order]:
                turn.call_tool(tool, argument)
            turn.finish("Done.")
        rest = "I am allergic to peanuts."
        assert swept(talk) == {NUTS, rest}
        talk.facts.delete(talk.ids()[rest])
        assert not swept(talk)


def test_correction_of_a_message_names_the_facts_that_keep_their_words():
    with talking() as talk:
        remembering(talk, BOTH, CAT)
        assert talk.ids()[CAT] in talk.facts.update(talk.ids()[BOTH], text="I have a dog.").reason


OLD, NEW = "The user takes 50 mg of warfarin.", "The user takes 5 mg of warfarin."
DAYS = [f"day {number}" for number in range(9)]


def copies(talk):
    for day in DAYS:
        remembering(talk, "I take 50 mg of warfarin.", OLD, chat=day)
    return {fact.session or DAYS[-1]: fact.id for fact in talk.facts.every() if str(fact) == OLD}


def current(talk):
    prompt = talk.chat("new").before("How much warfarin do I take?", store=False).prompt
    return {str(fact) for fact in prompt.facts if not (fact.replaced_by or fact.source)}


@pytest.mark.parametrize("day", [DAYS[0], DAYS[4], DAYS[-2]])
@pytest.mark.parametrize("is_scoped", [False, True])
def test_correction_of_one_copy_outdates_the_others(day, is_scoped):
    with talking() as talk:
        facts = talk.facts.of(session=day) if is_scoped else talk.facts
        facts.update(copies(talk)[day], text=NEW)
        assert current(talk) == {NEW}


@pytest.mark.parametrize("by_id", [False, True])
@pytest.mark.parametrize("order", [1, -1])
def test_copies_stay_outdated_while_their_conversations_are_deleted(by_id, order):
    with talking() as talk:
        ids = copies(talk)
        talk.facts.relate(talk.facts.add(NEW).id, "replaces", ids[DAYS[0]])
        for day in [*DAYS[1:-2][::order], DAYS[0]][::order]:
            if by_id:
                talk.facts.delete(ids[day])
            else:
                talk.facts.of(session=day).delete_all()
            assert current(talk) == {NEW}, day


@pytest.mark.parametrize(("chats", "left"), [(1, 0), (20, 1)])
def test_sentence_that_is_told_often_has_at_most_nine_facts(chats, left):
    with talking() as talk:
        for number in range(20):
            remembering(talk, "I am allergic to peanuts.", NUTS, chat=f"talk {number % chats}")
        assert talk.facts.count(where=NO_TURNS) == 9
        for number in range(chats):
            talk.facts.of(session=f"talk {number}").delete_all()
        assert talk.facts.count() == left


@pytest.mark.parametrize("named", [DAYS[0], DAYS[-1]])
def test_forget_takes_all_copies_and_the_fact_of_the_ninth_telling(named):
    with talking() as talk:
        talk.chat("new").forget(copies(talk)[named])
        assert OLD not in swept(talk)


def test_search_lists_each_sentence_once_however_many_conversations_have_it():
    with talking() as talk:
        talk.chat().remember(shrimp := "The user is allergic to shrimp.")
        for number in range(12):
            for sentence in (NUTS, cats := "The user is allergic to cats."):
                talk.chat(f"talk {number}").remember(sentence)
        listed = talk.chat().find("Is the user allergic to peanuts or anything else?")
        assert sorted(map(str, listed)) == [cats, NUTS, shrimp]


def test_guard_that_raises_takes_back_a_remembered_fact_but_no_forgetting():
    with talking() as talk:
        talk.chat().remember(CAT)
        with suppress(PermissionError), talk.chat().turn("My card is 4111111111111111.") as turn:
            turn.call_tool("forget", talk.ids()[CAT])
            turn.call_tool("remember", "The user's card is 4111111111111111.")
            raise PermissionError
        assert not swept(talk)


def test_deleted_conversation_is_cut_from_an_answer_that_arrives_later():
    with talking() as talk:
        remembering(talk, "I am allergic to peanuts.", NUTS)
        memories = talk.chat("june").before("Am I allergic to anything?")
        talk.facts.of(session="may").delete_all()
        talk.chat("june").after("You are allergic to peanuts. Take care.", memories)
        assert swept(talk) == {"Am I allergic to anything?", "Take care."}
