"""Learns from thousands of real turns while the learner is killed, and then recalls and erases.

The conversations are those of LoCoMo, which come without facts. So the scripted model answers a
turn with each question that this turn is evidence for, followed by its answer. It does so for every
second question only: those facts repeat their question, so only the others measure recall fairly.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter, defaultdict
from statistics import mean

import pytest

from crdtmem import AgentMemory, connect_sync
from crdtmem.crdt.facts.turns import USER_TURN
from tests.recall.conversations import conversations
from tests.support.learner_sign import with_absent_learner
from tests.support.processes import NodeProcess
from tests.support.scripted_model import ScriptedModel
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.needs_data, pytest.mark.deep]

KILLS = 8


def spoken(text):
    return " ".join(text.split())


def script_of(folder, told):
    """Return the facts that the model finds, by the text of a turn."""
    script = defaultdict(set)
    for talk in told:
        lines = (folder / f"{talk.name}.questions.jsonl").read_text("utf-8").splitlines()
        answers = {
            one["question"]: one["answer"] for one in map(json.loads, lines) if "answer" in one
        }
        for question, evidence in talk.questions[::2]:
            for number in evidence:
                script[spoken(talk.turns[number - 1].text)].add(
                    spoken(f"{question} {answers[question]}")
                )
    return dict(script)


def facts_of(memory, talk):
    return memory.space("memories").facts.of(user=talk.name)


def recall_at_ten(memory, told, half):
    """Return the share of answering turns that are among ten hits, or whose facts are."""
    shares = []
    for talk in told:
        facts = facts_of(memory, talk)
        texts = {f"fact:{fact.id}": spoken(fact.text) for fact in facts.every()}
        for question, evidence in talk.questions[half::2]:
            hits = facts.recall(question, count=10, at_least=memory.joined()).hits
            own = {f"fact:{hit.fact.id}" for hit in hits}
            sources = {name for hit in hits for name in hit.fact.evidence}
            assert (len(hits), own & sources) == (10, set()), "a fact and its turn are one hit"
            found = {texts[name] for name in own | sources}
            shares.append(mean(spoken(talk.turns[at - 1].text) in found for at in evidence))
    return mean(shares)


def learn_with_kills(node, model, tasks, turns):
    """Run ``crdtmem learn`` until all tasks are done, and kill it at even intervals."""
    learn = "learn", "--url", model.url, "--model", "scripted", "--calls", "1000000"
    command = [sys.executable, "-m", "crdtmem", *learn, "--node", node.url]
    for part in range(1, KILLS + 2):
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as learner:
            try:
                calls = turns * part // (KILLS + 1)
                wait_until(lambda calls=calls: len(model.asked) >= calls, "calls", timeout_s=300)
                if part > KILLS:
                    wait_until(lambda: tasks.counts().done == turns, "all tasks", timeout_s=300)
            finally:
                learner.kill()


@pytest.mark.timeout(1_800)
def test_killed_learner_loses_no_turn_and_doubles_no_fact(shared_data, tmp_path):
    told = list(conversations(shared_data / "locomo"))
    script, turns = script_of(shared_data / "locomo", told), sum(len(one.turns) for one in told)

    def reply(asked):
        said = spoken(json.loads(asked["messages"][-1]["content"])["user"])
        # The order differs between calls, as that of a real model does.
        texts = sorted(script.get(said, ()), reverse=len(model.asked) % 2 == 0)
        return json.dumps({"facts": [{"quote": said, "text": text} for text in texts]})

    with (
        ScriptedModel(reply) as model,
        NodeProcess(tmp_path) as node,
        connect_sync(node.url, timeout_ms=60_000) as memory,
    ):
        with with_absent_learner(AgentMemory(node.url, timeout_ms=60_000)) as agent:
            for talk in told:
                for turn in talk.turns:
                    said = {"role": "user", "content": turn.text, "id": turn.key}
                    agent.of(talk.name, turn.thread).store([said])
        alone = [recall_at_ten(memory, told, half) for half in (0, 1)]
        learn_with_kills(node, model, memory.space("memories", "learning").tasks, turns)

        counts = {}
        for talk in told:
            held = list(facts_of(memory, talk).every())
            said = {f"fact:{one.id}": spoken(one.text) for one in held if one.source == USER_TURN}
            assert Counter(said.values()) == Counter(spoken(turn.text) for turn in talk.turns)
            learned = [(*one.evidence, one.text) for one in held if one.source != USER_TURN]
            wanted = [(name, fact) for name, text in said.items() for fact in script.get(text, ())]
            assert sorted(learned) == sorted(wanted) != []
            counts[talk.name] = len(held)
        beside = [recall_at_ten(memory, told, half) for half in (0, 1)]
        print(f"{turns} turns, {sum(counts.values()) - turns} facts, {len(model.asked)} calls")
        for name, before, after in zip(("with", "without"), alone, beside, strict=True):
            print(f"recall among ten, questions {name} a fact: {before:.3f} -> {after:.3f}")
        assert beside[0] > alone[0]
        assert beside[1] > alone[1] - 0.03

        gone = told[0]
        name = gone.turns[0].text.partition(":")[0]
        assert memory.mentions(name)
        memory.erase(gone.name, reason="asked")
        assert memory.mentions(name) == memory.mentions(gone.name) == []
        assert {one.name: facts_of(memory, one).count() for one in told} == counts | {gone.name: 0}
