"""Tests that a remembered sentence is one fact, which goes only when it is named."""

from __future__ import annotations

import pytest

from tests.support.talking import fact_text, talking

pytestmark = pytest.mark.slow

TEN = fact_text("dose", "ten")


def test_sentence_of_several_conversations_is_one_fact_with_its_mark():
    with talking() as talk:
        talk.chat("may").remember(TEN, kind="always")
        for name in ("june", "july", "may"):
            talk.chat(name).remember(TEN)
            talk.facts.of(session=name).delete_all()
        (fact,) = talk.facts.every()
        assert (fact.text, fact.kind) == (TEN, "always")


@pytest.mark.parametrize("kind", [None, "always"])
def test_remembered_fact_outlasts_its_learned_copy(kind):
    with talking() as talk:
        talk.say("My dose is ten.")
        talk.chat().remember(TEN, kind=kind)
        talk.facts.delete(talk.ids()["My dose is ten."])
        assert TEN in talk.prompt()
