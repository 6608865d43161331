"""A learner stores nothing that its model has read before an erasure, a deletion or a hold."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from crdtmem import AgentMemory, NewFact, Shared, attach_sync
from tests.integrations.remembered import stored

NAME, NEWS = "Nora Quillfeather", "She is in hospital."


class Resolving:
    """Replaces "she" by a name that it was shown, and erases a person during its first call."""

    name, version = "rule", ""

    def __init__(self, shared, erased):
        self.calls, self._shared, self._erased = 0, shared, erased

    async def extract(self, turn, before, known):
        if turn.text != NEWS:
            return []
        self.calls += 1
        if self.calls == 1:
            await self._shared.ask(self._erase)
        is_named = NAME in str([*map(str, (*before, *known))])
        return [NewFact(f"{NAME if is_named else 'A friend'} is in hospital.")]

    async def _erase(self, memory):
        places = await memory.mentions(self._erased)
        await memory.erase("p-9", reason="asked", places=places, derived=True)


@pytest.mark.parametrize("read_in", ["an earlier turn", "a known fact"])
@pytest.mark.parametrize(
    ("erased", "calls", "person"), [(NAME, 2, "A friend"), ("Somebody Else", 1, NAME)]
)
def test_model_is_asked_again_only_if_it_has_read_erased_text(read_in, erased, calls, person):
    with Shared("memory:") as shared:
        with AgentMemory(
            shared, extractor := Resolving(shared, erased), timeout_ms=60_000
        ) as memory:
            chat = memory.of("alice", "may")
            (chat.before if read_in == "an earlier turn" else chat.remember)(f"I know {NAME}.")
            assert memory.wait_for_learning()
            chat.before(NEWS)
            assert memory.wait_for_learning()
        assert extractor.calls == calls
        assert [one for one in stored(shared) if "know" not in one] == sorted(
            [f"{person} is in hospital.", NEWS]
        )


BOTH, NEWS_OF_SKIN = "The user has asthma and eczema.", "My eczema has gone."


class Restating:
    """States the asthma again if it is shown, and runs ``during`` in its first call on the news."""

    name, version = "rule", ""

    def __init__(self):
        self.shown, self.during, self.finds_facts = [], lambda: None, True

    def extract(self, turn, before, known):
        return asyncio.to_thread(self._answer, turn, str([*map(str, (*before, *known))]))

    def _answer(self, turn, shown):
        if turn.text != NEWS_OF_SKIN:
            return []
        self.shown.append("asthma" in shown)
        if len(self.shown) == 1:
            self.during()
        texts = ["The eczema is over.", *["The user has asthma."] * self.shown[-1]]
        return [*map(NewFact, texts)] if self.finds_facts else []


@pytest.fixture(params=["host", "socket"])
def place(request, tmp_path):
    """Yield an agent's memory with its extractor, and Alice's facts."""
    bounded = {"timeout_ms": 60_000} if request.param == "socket" else {}
    with (
        attach_sync(tmp_path / "a.db", **bounded) as attached,
        AgentMemory(attached, extractor := Restating(), timeout_ms=60_000) as memory,
    ):
        yield memory, extractor, attached.space("memories").facts.of(user="alice")


def tell_news(memory, conversation="may"):
    memory.of("alice", conversation).before(NEWS_OF_SKIN)
    assert memory.wait_for_learning()


def with_asthma(facts):
    return [one.text for one in facts.get_all() if "asthma" in one.text]


@pytest.mark.sampled
@pytest.mark.parametrize("read_in", ["an earlier turn", "a known fact"])
def test_memory_that_is_deleted_during_the_call_is_not_stated_again(place, read_in):
    memory, extractor, facts = place
    chat = memory.of("alice", "may")
    (chat.before if read_in == "an earlier turn" else chat.remember)(BOTH)
    assert memory.wait_for_learning()
    (old,) = facts.get_all()
    extractor.during = lambda: facts.delete(old.id)
    tell_news(memory)
    assert (extractor.shown, with_asthma(facts)) == ([True, False], [])
    assert len(facts.search("eczema is over")) == 1


@pytest.mark.sampled
def test_answer_that_is_cut_during_the_call_is_not_stated_again(place):
    memory, extractor, facts = place
    chat = memory.of("alice", "april")
    chat.before("I have severe asthma.")
    assert memory.wait_for_learning()
    (old,) = facts.get_all()
    chat = memory.of("alice", "may")
    memories = chat.before("May I run with severe lung trouble like mine?")
    chat.after("You have severe asthma. Start slowly.", memories)
    assert memory.wait_for_learning()
    extractor.during = lambda: chat.forget(old.id)
    tell_news(memory)
    assert (extractor.shown, with_asthma(facts)) == ([True, False], [])


@pytest.mark.sampled
@pytest.mark.parametrize("finds_facts", [True, False])
def test_deletion_that_the_answer_cannot_repeat_costs_no_further_call(place, finds_facts):
    memory, extractor, facts = place
    old, extractor.finds_facts = facts.add(BOTH), finds_facts
    unshown = facts.of(session="april").add("Hello.", source="turn:user")
    extractor.during = lambda: facts.delete(unshown.id if finds_facts else old.id)
    tell_news(memory)
    assert (extractor.shown, len(with_asthma(facts))) == ([True], 2 * finds_facts)


@pytest.mark.sampled
@pytest.mark.parametrize(("held", "shown"), [("before", [False]), ("during", [True, False])])
def test_memory_on_hold_is_hidden_from_the_extractor(place, held, shown):
    memory, extractor, facts = place
    old, request = facts.add(BOTH), "Forget my illnesses."
    with memory.of("alice", "april").turn(request) as turn:
        forget = partial(turn.call_tool, "forget", {"memory_id": old.id, "request": request})
        if held == "before":
            forget()
        else:
            extractor.during = forget
        tell_news(memory)
        turn.finish("Forgotten.")
    assert (extractor.shown, with_asthma(facts)) == (shown, [])
    assert len(facts.search("eczema is over")) == 1
