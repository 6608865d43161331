"""Tests that a remembered sentence is one fact, which goes only when it is named."""

from __future__ import annotations

import pytest

from crdtmem.crdt.facts.turns import USER_TURN
from crdtmem.learning.remembering import with_text
from crdtmem.replica.facts.rows import SENTENCE
from tests.support.memories import fresh_url, with_memory
from tests.support.talking import fact_text, talking

pytestmark = pytest.mark.slow

TEN = fact_text("dose", "ten")


def test_sentence_of_several_conversations_keeps_its_mark_until_the_last_is_deleted():
    with talking() as talk:
        talk.chat("may").remember(TEN, kind="always")
        for name in ("june", "july"):
            talk.chat(name).remember(TEN)
        for name in ("may", "june", "july"):
            assert {(fact.text, fact.kind) for fact in talk.facts.every()} == {(TEN, "always")}
            assert talk.prompt("Hello").count(TEN) == 1
            talk.facts.of(session=name).delete_all()
        assert not [*talk.facts.every()]


@pytest.mark.parametrize("kind", [None, "always"])
def test_remembered_fact_outlasts_its_learned_copy(kind):
    with talking() as talk:
        talk.say("My dose is ten.")
        talk.chat().remember(TEN, kind=kind)
        talk.facts.delete(talk.ids()["My dose is ten."])
        assert TEN in talk.prompt()


def test_equal_sentences_are_found_after_later_writes():
    async def body(memory):
        facts, other = (memory.space("memories").facts.of(user=one) for one in ("ann", "bo"))

        async def found(text):
            return sorted(one.id for one in await with_text(facts, text))

        assert await found("Ann is vegan.") == []
        first = (await facts.add("Ann is vegan.", key="diet")).id
        await facts.add("Ann is vegan and tall.")
        await facts.add("Ann is vegan.", key="said", source=USER_TURN)
        await other.add("Ann is vegan.")
        assert await found("ann is VEGAN") == [first]
        second = (await facts.add("ANN IS VEGAN!", key="again")).id
        assert await found("Ann is vegan.") == sorted([first, second])
        await facts.update(first, text="Ann eats fish.")
        await facts.delete(second)
        assert (await found("Ann is vegan."), await found("Ann eats fish")) == ([], [first])
        assert await facts.count(where={SENTENCE: "Ann eats"}) == 0

    with_memory(fresh_url(), body)
