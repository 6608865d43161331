"""A remembered fact is linked to the message that tells it, and to nothing else."""

from __future__ import annotations

import pytest

from crdtmem.crdt.facts.turns import TURNS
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
