"""Tests what an agent gets from ``AgentMemory``: prompts, turns, tools, audits and failures."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading

import pytest

from crdtmem import (
    AgentMemory,
    InvalidValue,
    LimitExceeded,
    ModelExtractor,
    Policy,
    Shared,
    Unreachable,
)
from tests.support.cluster import free_ports
from tests.support.learner_sign import with_absent_learner
from tests.support.scripted_model import homes_and_pets

EXTRACTOR = ModelExtractor.using(lambda _, question: homes_and_pets(question), "scripted")


@pytest.fixture
def shared():
    with Shared("memory:") as opened:
        yield opened


@pytest.fixture
def agent(shared):
    with AgentMemory(shared, EXTRACTOR) as memory:
        yield memory


def tell(agent, text, talk="may", answer="Noted."):
    chat = agent.of("alice", talk)
    memories = chat.before(text)
    chat.after(answer, memories)
    assert agent.wait_for_learning()
    return memories


def alice(memory):
    return memory.space("memories").facts.of(user="alice")


def texts(shared):
    return sorted(fact.text for fact in shared.run(lambda memory: alice(memory).get_all()))


@pytest.mark.slow
def test_later_conversation_gets_the_fact_without_a_turn_that_says_no_more(agent):
    assert tell(agent, "I moved to Oslo.").text == ""
    memories = agent.of("alice", "june").before("Where do I live?")
    (line,) = [line for line in memories.text.splitlines() if "Oslo" in line]
    assert line.startswith("- The user lives in Oslo. (20")
    assert "I moved to Oslo." in [one.text for one in memories.prompt.left_out]
    assert agent.of("bob").before("Where do I live?").text == ""


def test_fact_and_its_turn_are_one_hit_and_leave_room_for_another(agent, shared):
    for pet in ("cat", "dog", "fish"):
        tell(agent, f"I have a {pet}.", pet, answer="")
    hits = shared.run(lambda memory: alice(memory).recall("cat, dog or fish?", count=3)).hits
    assert sorted((hit.fact.text, *map(str, hit.turns)) for hit in hits) == [
        (f"The user has a {pet}.", f"I have a {pet}.") for pet in ("cat", "dog", "fish")
    ]
    assert all(hit.score == pytest.approx(sum(hit.parts.values())) for hit in hits)


@pytest.mark.sampled
@pytest.mark.parametrize("budget", [15, 25, 60, 1_000])
def test_prompt_accounts_for_every_fact_and_turn(agent, shared, budget):
    tell(agent, "I live in Rome.")
    tell(agent, "I moved to Oslo, and I have a cat.", "june")
    prompt = shared.run(lambda memory: alice(memory).assemble("Oslo?", budget_tokens=budget))
    listed = [one.text for one in (*prompt.facts, *prompt.quoted, *prompt.left_out)]
    assert (sorted(listed), prompt.tokens <= budget) == (texts(shared), True)


def test_audit_of_an_answer_names_the_fact_and_its_turn(agent, shared):
    tell(agent, "I moved to Oslo.")
    tell(agent, "Where do I live?", "june", answer="In Oslo.")
    (event,) = shared.run(lambda memory: memory.space("memories").audit("june"))
    assert event["said"] == "answer by agent@local: In Oslo."
    (known,) = [line for line in event["known"] if line.startswith("The user lives in Oslo.")]
    assert "learned from: I moved to Oslo." in known


def test_only_new_messages_of_user_and_assistant_are_stored(agent, shared):
    chat = agent.of("alice", "may")
    messages = [("system", "I have a secret."), {"role": "user", "content": "Book it.", "id": "1"}]
    for _ in range(2):
        memories = chat.before(messages)
    chat.after({"role": "assistant", "content": None, "tool_calls": [{}]}, memories)
    chat.after("Booked.", chat.before([*messages, ("tool", "I have a virus.")]))
    assert agent.wait_for_learning()
    assert (texts(shared), memories.text) == (["Book it.", "Booked."], "")


@pytest.mark.sampled
@pytest.mark.parametrize("per_user", [False, True])
@pytest.mark.parametrize("method", ["before", "store"])
def test_messages_passed_again_add_no_task_and_bring_back_nothing_forgotten(
    agent, shared, method, per_user
):
    shared.run(lambda memory: memory.space("memories").set_policy(Policy(facts_per_user=per_user)))
    chat = agent.of("alice", "may")
    said = [{"role": "user", "content": f"I have a {pet}.", "id": pet} for pet in ("cat", "dog")]
    getattr(chat, method)(said)
    assert agent.wait_for_learning()
    chat.call_tool("forget", chat.find("cat")[0].id)
    tasks = shared.run(lambda memory: memory.space("memories", "learning").tasks.list())
    with AgentMemory(shared) as restarted:
        getattr(restarted.of("alice", "may"), method)(said)
    assert shared.run(lambda memory: memory.space("memories", "learning").tasks.list()) == tasks
    assert texts(shared) == ["I have a dog.", "The user has a dog."]


def test_conversation_with_an_agent_recalls_only_from_that_agent(agent):
    agent.of("alice", "may", agent="shop").before("I have a cat.")
    agent.of("alice", agent="bank").remember("The user has a dog.")
    assert agent.wait_for_learning()
    shop, bank = (agent.of("alice", "june", agent=name) for name in ("shop", "bank"))
    assert [fact.text for fact in bank.find("cat or dog")] == ["The user has a dog."]
    known = shop.before("A cat or a dog?", store=False).text
    assert ("The user has a cat." in known, "dog" in known) == (True, False)


def test_agent_does_not_wait_for_the_extractor(shared):
    release = threading.Event()
    slow = ModelExtractor.using(lambda _, asked: release.wait(50) and homes_and_pets(asked), "slow")
    with AgentMemory(shared, slow) as agent:
        agent.of("alice").before("I have a cat.")
        assert "cat" in agent.of("alice").before("Any pets?", store=False).text
        assert not agent.wait_for_learning(timeout_ms=1)
        release.set()
        assert agent.wait_for_learning()


def test_turn_of_a_closed_program_is_learned_by_the_next(shared):
    with with_absent_learner(AgentMemory(shared)) as first:
        first.of("alice").before("I have a cat.")
    with AgentMemory(shared, EXTRACTOR) as second:
        tell(second, "Hello.")
    assert "The user has a cat." in texts(shared)


def test_wait_covers_the_turns_that_an_earlier_program_has_left(shared):
    with with_absent_learner(AgentMemory(shared)) as first:
        first.of("alice").before("I have a cat.")
    with AgentMemory(shared) as without_extractor:
        assert not without_extractor.wait_for_learning(timeout_ms=20)
    with AgentMemory(shared, EXTRACTOR) as second:
        assert second.wait_for_learning()
    assert "The user has a cat." in texts(shared)


_SCRIPT = """
import json, sys, time
from crdtmem import AgentMemory, ModelExtractor

def model(instructions, question):
    time.sleep(0.3)
    return json.dumps({"facts": [{"quote": "a cat", "text": "The user has a cat."}]})

AgentMemory(sys.argv[1], ModelExtractor.using(model, "m")).of("alice").before("I have a cat.")
"""


@pytest.mark.slow
def test_script_that_ends_without_close_learns_its_turn_and_warns_of_nothing(tmp_path):
    url = f"sqlite:///{tmp_path}/agents.db"
    ended = subprocess.run([sys.executable, "-c", _SCRIPT, url], capture_output=True, check=True)
    assert not ended.stderr
    with Shared(url) as shared:
        assert "The user has a cat." in texts(shared)


def test_prompt_has_a_repeated_reply_once(shared):
    with AgentMemory(shared) as memory:
        for number in range(3):
            memory.of("alice", f"day {number}").after("Done.")
        assert memory.of("alice").before("Is it done?").text.count("Done.") == 1


def test_tools_reach_only_the_users_memories_and_forget_takes_the_turn(agent, shared):
    tell(agent, "I have a cat.", answer="")
    mine, other = agent.of("alice", "june"), agent.of("bob")
    assert mine.call_tool("remember", "The user likes tea.").startswith("Remembered")
    name = mine.call_tool("recall", "cat").partition(":")[0]
    assert "Nothing" in other.call_tool("recall", "cat")
    assert "no memory" in other.call_tool("forget", name)
    assert "failed" in mine.call_tool("forget", None)
    assert mine.call_tool("forget", name).startswith(
        "Forgotten.\nDeleted with it:\n- I have a cat."
    )
    assert texts(shared) == ["The user likes tea."]
    assert [[*one["function"]["parameters"]["properties"]] for one in mine.tools] == [
        ["text"], ["question"], ["memory_id", "request"],
    ]  # fmt: skip


def test_forget_says_that_a_trusted_fact_stays(agent, shared):
    added = shared.run(lambda memory: alice(memory.session(trust=2)).add("Alice owes 5 euros."))
    assert "stays" in agent.of("alice").call_tool("forget", added.id)


def test_erasure_leaves_nothing_of_turns_facts_tasks_and_answers(agent, shared):
    tell(agent, "I have a zebra.", answer="A zebra!")
    shared.run(lambda memory: memory.erase("alice", reason="asked"))
    for words in ("zebra", "alice"):
        assert shared.run(lambda memory, words=words: memory.mentions(words)) == []
    assert shared.run(lambda memory: memory.space("memories").audit("may")) == []


def test_unreachable_memory_raises_or_is_passed_over(caplog):
    url = f"ws://127.0.0.1:{free_ports(1)[0]}"
    with AgentMemory(url, timeout_ms=50) as agent, pytest.raises(Unreachable):
        agent.of("alice").before("Hello.")
    with AgentMemory(url, timeout_ms=50, if_unreachable="continue") as agent:
        chat = agent.of("alice")
        chat.after("Hi.", memories := asyncio.run(chat.abefore("Hello.")))
        assert (memories.text, memories.prompt) == ("", None)
        assert "cannot be reached" in chat.call_tool("remember", "Tea.")
    assert "without its memory" in caplog.text


@pytest.mark.parametrize("user", [None, "", 17])
def test_conversation_without_a_user_is_refused(agent, user):
    with pytest.raises(InvalidValue, match="user"):
        agent.of(user)


def test_user_with_the_longest_name_is_learned_about_and_erased(agent, shared):
    user = "\N{HONEYBEE}" * 4_096
    agent.of(user).before("I have a cat.")
    assert agent.wait_for_learning()
    assert "The user has a cat." in map(str, agent.of(user).find("cat"))
    shared.run(lambda memory: memory.erase(user, reason="asked"))
    assert not agent.of(user).find("cat")
    with pytest.raises(LimitExceeded, match="person has 4,097 characters"):
        shared.run(lambda memory: memory.erase(f"{user}s", reason="asked"))
