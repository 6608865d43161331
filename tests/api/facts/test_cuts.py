"""Forgetting cuts the repeating sentences of later answers, and a correction marks them."""

from __future__ import annotations

import time

import pytest

from crdtmem import AgentMemory, Shared
from crdtmem.api.facts import Fact
from crdtmem.api.facts.cuts import Cut
from crdtmem.replica.facts.views import FactViews
from crdtmem.testing import Regions
from tests.integrations.remembered import stored

ILL, BOOKED = "The user has epilepsy.", "Your code is KX41."
TOLD = f"{BOOKED} I told them of your epilepsy."


@pytest.fixture
def shared():
    with Shared("memory:") as opened:
        yield opened


@pytest.fixture
def agent(shared):
    with AgentMemory(shared, timeout_ms=60_000) as opened:
        yield opened


def on_facts(shared, call, **options):
    def work(memory):
        return call(memory.session(**options).space("memories").facts.of(user="alice"))

    return shared.run(work)


def named(shared, text):
    return on_facts(shared, lambda facts: facts.get_all(where={"text": {"eq": text}}))[0]


def say(agent, conversation, message, answer):
    chat = agent.of("alice", conversation)
    chat.after(answer, chat.before(message))


@pytest.fixture
def illness(shared, agent):
    agent.of("alice").remember(ILL, kind="always")
    say(agent, "may", "Book the hotel.", TOLD)
    return named(shared, ILL).id


def test_cut_keeps_the_lines_and_paragraphs_of_the_rest():
    text = "Plan:\n\n1. Swim.\n2. Mind your epilepsy.\n3. Run. Not with epilepsy.\n\nHave fun."
    cut = Cut(Fact(id="a", text=text), ["2. Mind your epilepsy.", "Not with epilepsy."])
    assert cut.rest == "Plan:\n\n1. Swim.\n3. Run.\n\nHave fun."


def test_deletion_of_higher_trust_cuts_the_answer_and_leaves_its_trust(shared, illness):
    on_facts(shared, lambda facts: facts.delete(illness), trust=5)
    answer = named(shared, BOOKED)
    assert (answer.trust, illness in str(answer.as_value())) == (0, False)


def test_deletion_without_links_and_purge_cut_nothing(shared, agent, illness):
    on_facts(shared, lambda facts: facts.delete(illness, linked=False))
    agent.of("alice").remember(ILL)
    on_facts(shared, lambda facts: facts.delete_all(where={"text": {"eq": ILL}}))
    assert stored(shared) == ["Book the hotel.", TOLD]


def test_undo_of_the_deletion_restores_the_sentences(shared, illness):
    since = time.time_ns() // 1_000
    on_facts(shared, lambda facts: facts.delete(illness), author="rash")
    assert stored(shared) == ["Book the hotel.", BOOKED]
    shared.run(lambda memory: memory.undo(author="rash", since=since))
    assert stored(shared) == ["Book the hotel.", ILL, TOLD]


def test_pending_forget_hides_the_sentences_and_its_rejection_keeps_them(shared, agent, illness):
    with agent.of("alice", "june").turn("Forget my illness.") as turn:
        assert "cut from 1 later answer" in turn.call_tool("forget", illness)
        shown = agent.of("alice", "july").before("What is my code?", store=False).text
        assert (BOOKED in shown, "epilepsy" in shown) == (True, False)
        turn.reject()
    assert TOLD in stored(shared)


def test_transcript_without_ids_does_not_store_the_whole_answer_again(shared, agent, illness):
    chat = agent.of("alice", "may")
    chat.forget(illness)
    said = ["Book the hotel.", TOLD, "Thanks.", "Bye."]
    chat.store(
        [{"role": ("user", "assistant")[at % 2], "content": one} for at, one in enumerate(said)]
    )
    assert stored(shared) == ["Book the hotel.", "Bye.", "Thanks.", BOOKED]


def test_forget_cuts_the_answers_that_had_the_message_in_their_history(shared, agent):
    said = ["I have epilepsy.", "I see.", "Book the hotel.", TOLD]
    history = [
        {"role": ("user", "assistant")[at % 2], "content": one} for at, one in enumerate(said)
    ]
    agent.of("alice", "april").store([history[2], {**history[3], "content": "Epilepsy is common."}])
    agent.of("alice", "may").store(history)
    answer = agent.of("alice").call_tool("forget", named(shared, said[0]).id)
    assert stored(shared) == ["Book the hotel.", "Book the hotel.", "Epilepsy is common.", BOOKED]
    assert "Epilepsy is common." in answer.partition("Deleted with it")[0]


def test_answer_that_repeats_a_hit_of_the_tool_recall_is_cut(shared):
    with AgentMemory(shared, budget_tokens=1, timeout_ms=60_000) as agent:
        agent.of("alice").remember(ILL)
        with agent.of("alice", "may").turn("Book the hotel.") as turn:
            assert "epilepsy" not in turn.memories.text
            turn.call_tool("recall", "epilepsy")
            turn.finish(TOLD)
    name = named(shared, ILL).id
    on_facts(shared, lambda facts: facts.delete(name))
    assert stored(shared) == ["Book the hotel.", BOOKED]


def test_answer_that_repeats_a_corrected_fact_is_outdated_and_whole(shared, agent, illness):
    say(agent, "june", "Book the train.", "Your code is ZZ99.")
    on_facts(shared, lambda facts: facts.update(illness, text="The user has migraine."))
    shown = agent.of("alice", "july").before("What is my code?", store=False).text
    marked = {
        code: "outdated" in line
        for line in shown.splitlines()
        for code in ("KX41", "ZZ99")
        if code in line
    }
    assert marked == {"KX41": True, "ZZ99": False}
    assert TOLD in stored(shared)


def test_deletion_takes_the_answer_that_names_its_message_and_no_other(shared, agent):
    slow, quick = agent.of("alice", "may"), agent.of("alice", "may")
    asked = slow.before("Research the flights.")
    quick.after("Noted.", quick.before("I take Zoloft."))
    slow.after("SK 812 is best.", asked)
    say(
        agent,
        "may",
        [{"role": "user", "content": one} for one in ("My PIN is 1.", "Pay.")],
        "Paid.",
    )
    for text in ("Research the flights.", "My PIN is 1."):
        name = named(shared, text).id
        on_facts(shared, lambda facts, name=name: facts.delete(name))
    assert stored(shared) == ["I take Zoloft.", "Noted.", "Pay."]


@pytest.mark.slow
def test_forget_reads_no_more_facts_for_a_user_with_more_turns(shared, agent, monkeypatch):
    views, of = [], FactViews.of
    monkeypatch.setattr(FactViews, "of", lambda self, key: views.append(key) or of(self, key))
    counts = []
    for turns in (100, 900):
        said = [{"role": "user", "content": f"I have bought item {at}."} for at in range(turns)]
        agent.of("alice").store(said)
        agent.of("alice").remember(ILL, kind="always")
        say(agent, "may", "Book the hotel.", TOLD)
        name = named(shared, ILL).id
        views.clear()
        agent.of("alice").forget(name)
        counts.append(len(views))
    assert 0 < counts[1] < 1.5 * counts[0]


HISTORY = [
    {"role": ("user", "assistant")[at % 2], "content": text, "id": f"m{at}"}
    for at, text in enumerate(["I have epilepsy.", "I see.", "Book the hotel.", TOLD])
]


def test_deletion_cuts_an_answer_of_a_transcript(shared, agent):
    agent.of("alice", "may").store(HISTORY)
    name = named(shared, "I have epilepsy.").id
    on_facts(shared, lambda facts: facts.delete(name))
    assert stored(shared) == ["Book the hotel.", BOOKED]


def test_transcript_does_not_restore_a_cut_answer_under_a_new_id(shared, agent):
    chat = agent.of("alice", "may")
    chat.remember(ILL, kind="always")
    chat.after(TOLD, chat.before(HISTORY[2:3]))
    chat.forget(named(shared, ILL).id)
    chat.store(HISTORY[2:])
    assert stored(shared) == ["Book the hotel.", BOOKED]


@pytest.mark.parametrize("is_told_again", [False, True])
def test_answer_from_a_forgotten_message_in_the_history_is_cut_as_it_arrives(is_told_again):
    with Regions("eu", model="hashed") as regions, AgentMemory(regions.shared("eu")) as agent:
        chat = agent.of("alice", "may")
        chat.store(HISTORY[:2])
        chat.forget(named(regions.shared("eu"), "I have epilepsy.").id)
        asked = "Book the hotel." + " I have epilepsy." * is_told_again
        chat.after(TOLD, chat.before([*HISTORY[:2], {**HISTORY[2], "content": asked}]))
        regions.advance(1_000)
        assert stored(regions.shared("eu")) == [asked, TOLD if is_told_again else BOOKED]


@pytest.mark.parametrize("edited", ["I have migraine.", "Sadly, I have epilepsy."])
def test_edit_outdates_the_later_answers_that_its_new_text_does_not_support(shared, agent, edited):
    chat = agent.of("alice", "april")
    chat.store(HISTORY[:2])
    say(agent, "may", "Book the hotel, and mention epilepsy.", TOLD)
    chat.before([{**HISTORY[0], "content": edited}])
    assert bool(named(shared, TOLD).replaced_by) == ("migraine" in edited)
