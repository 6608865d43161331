"""``store`` writes a transcript in few commits, with the result of one commit for each message."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from crdtmem import AgentMemory, Policy, QuotaExceeded
from crdtmem.api.facts.replies import place_of
from crdtmem.crdt.facts.turns import ASKED, PART
from crdtmem.testing import Regions
from tests.support.talking import DAY_MS, fact_text, message, talking

pytestmark = pytest.mark.slow

IDS = pytest.mark.parametrize("has_ids", [False, True], ids=["no ids", "ids"])


@pytest.fixture
def talk():
    with talking() as opened:
        yield opened


def transcript(count, *, has_ids=True):
    roles = "user", "assistant"
    return [message(f"Line {at}", str(at) * has_ids, roles[at % 2]) for at in range(count)]


def turns(talk):
    return sorted([one for one in talk.facts.every() if one.source], key=place_of)


def texts(said):
    return [one["content"] if isinstance(one, dict) else str(one) for one in said]


@IDS
@pytest.mark.parametrize("is_remote", [False, True], ids=["embedded", "client"])
def test_each_turn_of_a_batch_has_its_place_and_its_question(has_ids, is_remote):
    with Regions("eu", model="hashed") as regions:
        with AgentMemory(regions.url("eu") if is_remote else regions.shared("eu")) as agent:
            agent.of("alice", "may").store(said := transcript(200, has_ids=has_ids))
        stored = [*regions.sync("eu").space("memories").facts.of(user="alice").every()][::-1]
    assert texts(stored) == texts(said)
    assert len({one.recorded_at_us for one in stored}) == 2
    times = [one.created_at_us for one in stored]
    assert times == sorted({*times})
    assert [one.metadata[ASKED] for one in stored[1::2]] == [one.id for one in stored[::2]]


def test_parts_and_times_of_one_message_do_not_pass_to_the_next(talk):
    dated = {**message("It rains. " * 500), "created_at": "2020-03-01"}
    talk.chat().store([dated, "Short.", ("assistant", "It pours. " * 500)])
    stored = turns(talk)
    assert [one.metadata.get(PART) for one in stored] == [
        *[stored[0].id] * 2, None, *[stored[3].id] * 2
    ]  # fmt: skip
    assert [one.valid_at_us is None for one in stored] == [False, False, True, True, True]


def test_learner_reads_a_batch_in_its_order(talk):
    talk.chat().store([f"My dose is {one}." for one in ("ten", "five", "two")])
    assert talk.agent.wait_for_learning()
    learned = sorted([one for one in talk.facts.every() if not one.source], key=place_of)
    assert texts(learned) == [fact_text("dose", one) for one in ("ten", "five", "two")]
    assert [bool(one.replaced_by) for one in learned] == [True, True, False]


def test_deleted_message_keeps_no_other_message_of_its_batch_out(talk):
    said = transcript(6)
    talk.chat().store(said[2:4])
    talk.facts.delete(talk.ids()["Line 2"])
    talk.chat().store(said)
    assert texts(stored := turns(talk)) == texts(said[:2] + said[4:])
    assert [one.metadata[ASKED] for one in stored[1::2]] == [one.id for one in stored[::2]]


def test_only_the_messages_from_before_an_erasure_stay_out(talk):
    said, before_us = transcript(4), talk.regions["eu"].now_us()
    talk.chat().store(["Hello."])
    talk.memory.erase("alice", reason="asked")
    talk.regions.advance(DAY_MS)
    talk.chat("june").store([*({**one, "created_at": before_us} for one in said[:2]), *said[2:]])
    assert texts(turns(talk)) == texts(said[2:])


def test_full_space_stores_the_messages_that_fit(talk):
    talk.memory.space("memories").set_policy(Policy(quota_keys=3))
    with AgentMemory(talk.regions.shared("eu")) as agent, pytest.raises(QuotaExceeded):
        agent.of("alice", "may").store(said := transcript(6))
    assert texts(turns(talk)) == texts(said[:3])


def test_named_agent_is_the_author_of_its_answers_only(talk):
    with AgentMemory(talk.regions.shared("eu"), agent_authors=True) as agent:
        agent.of("alice", "may", author="clerk").store(transcript(4))
    assert [one.author == "clerk" for one in turns(talk)] == [False, True] * 2


def test_concurrent_calls_store_each_message_with_an_id_once(talk):
    async def both():
        agents = [AgentMemory(talk.regions["eu"]) for _ in range(2)]
        await asyncio.gather(*[one.of("alice", "may").astore(transcript(30)) for one in agents])

    talk.regions.run(both())
    assert texts(turns(talk)) == texts(transcript(30))
    assert not [one for one in turns(talk) if one.claims]


@pytest.mark.parametrize("conversation", ["may", ""])
@pytest.mark.parametrize("name", ["1", ""], ids=["id", "no id"])
def test_answer_that_after_has_stored_is_not_stored_under_its_id(talk, name, conversation):
    history, chat = [message("Book it.", name)], talk.chat(conversation)
    chat.after("Wait.", chat.before(history))
    history += [message("Wait.", "a1", "assistant")]
    chat.store([*history, message("Thanks.", name * 2)])
    assert texts(turns(talk)) == ["Book it.", "Wait.", "Thanks."]


def test_equal_answers_with_their_own_ids_are_all_stored(talk):
    history = [message("Book it.")]
    for name in ("a1", "a2"):
        talk.chat().store(history := [*history, message("Wait.", name, "assistant")])
    talk.chat().store([*history, message("Again.", "2"), message("Wait.", "a3", "assistant")])
    assert texts(turns(talk)) == ["Book it.", "Wait.", "Wait.", "Again.", "Wait."]


def test_edited_message_gets_an_answer_that_equals_its_former_one(talk):
    for text, name in (("Pears.", "a1"), ("Figs.", "a2")):
        talk.chat().store([message(text), message("Fine.", name, "assistant")])
    assert texts(turns(talk)) == ["Figs.", "Fine."]


def test_words_beside_a_tools_result_are_the_users_and_get_no_memories_before_them(talk):
    talk.say("My allergy is nuts.", "april")
    result = {"type": "tool_result", "content": "A table is free.", "text": "A table is free."}
    remark = {"role": "user", "content": [result, {"type": "text", "text": "By the window."}]}
    history = ["Book a table.", {"role": "assistant", "content": [{"type": "tool_use"}]}, remark]
    sent = replace(talk.chat().before(history), place="message").added_to(history)
    assert "nuts" in sent[0]["content"]
    assert [str(one) for one in turns(talk) if one.session == "may"] == ["By the window."]
    assert sent[-1] == remark
