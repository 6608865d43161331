"""Agents, teams and recall work across the previous release and this version."""

from __future__ import annotations

import asyncio
import json

import pytest

from crdtmem import AgentMemory, ModelExtractor, Team, connect_sync
from crdtmem.learning.own_turns import FreeSlot
from crdtmem.version import PREVIOUS_RELEASE
from tests.compatibility.released_node import (
    BOTH_WAYS,
    ReleasedNode,
    folder,
    joining,
    node_of,
    run_python,
)
from tests.support.cluster import clients_of, converge
from tests.support.learner_sign import with_absent_learner
from tests.support.processes import NodeProcess
from tests.support.scripted_model import homes_and_pets
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("releases")]

EXTRACTOR = ModelExtractor.using(lambda _, question: homes_and_pets(question), "scripted")

_READER = """
import json, sys, crdtmem
with crdtmem.connect_sync(sys.argv[1]) as memory:
    facts = memory.space("memories").facts.of(user="alice")
    held = sorted((fact.text, bool(fact.replaced_by)) for fact in facts.get_all())
    prompt = facts.assemble("Where does the user live?", budget_tokens=500).text
    print(json.dumps([crdtmem.__version__, held, prompt]))
"""


async def agree(*nodes):
    async with clients_of(nodes) as clients:
        await converge(clients)


def test_previous_member_serves_reads_and_erases_what_an_agent_learns(tmp_path):
    with (
        ReleasedNode(folder(tmp_path, "old"), "--region=old") as old,
        NodeProcess(folder(tmp_path, "new"), joining(old)) as new,
        connect_sync(old.url, timeout_ms=60_000) as there,
        connect_sync(new.url, timeout_ms=60_000) as here,
    ):
        # The agent of this version works through either member.
        for node, talk, text in (
            (old, "may", "I live in Rome."),
            (new, "june", "I moved to Oslo."),
        ):
            with AgentMemory(node.url, EXTRACTOR, timeout_ms=60_000) as agent:
                chat = agent.of("alice", talk)
                messages = [{"role": "user", "content": text, "id": "1"}]
                memories = chat.before(messages)
                chat.before(messages)  # The prompt of this retry may have the new fact already.
                chat.after(f"Noted in {talk}.", memories)
                assert agent.wait_for_learning()
            asyncio.run(agree(old, new))
        assert "The user lives in Rome. (20" in memories.text
        assert {one.state for one in there.space("memories", "learning").tasks.list()} <= {"done"}

        version, held, prompt = json.loads(
            run_python(PREVIOUS_RELEASE, tmp_path, "-c", _READER, new.url)
        )
        assert (version, "The user lives in Oslo." in prompt) == (PREVIOUS_RELEASE, True)
        assert dict(held) == {
            "I live in Rome.": False,
            "Noted in may.": False,
            "The user lives in Rome.": True,
            "I moved to Oslo.": False,
            "Noted in june.": False,
            "The user lives in Oslo.": False,
        }
        for memory in (here, there):
            (hit, *_) = memory.space("memories").facts.of(user="alice").recall("Oslo").hits
            assert (str(hit.fact), *map(str, hit.turns)) == (
                "The user lives in Oslo.", "I moved to Oslo.",
            )  # fmt: skip

        there.erase("alice", reason="asked")
        asyncio.run(agree(old, new))
        for memory in (here, there):
            assert memory.mentions("Oslo") == memory.mentions("alice") == []


def test_previous_node_takes_a_claimed_turn_and_ends_its_lease(tmp_path, monkeypatch):
    with (
        ReleasedNode(folder(tmp_path, "old")) as old,
        connect_sync(old.url, timeout_ms=60_000) as owner,
    ):
        wanted = {"name": "bot", "author": "bot", "role": "write"}
        key = owner.call("create_api_key", (wanted,))["key"]
        tasks = owner.space("memories", "learning").tasks
        with AgentMemory(old.url, EXTRACTOR, key=key, timeout_ms=60_000) as agent:
            assert agent.wait_for_learning()
            workers = agent._work._learner._workers
            wait_until(lambda: any(one._is_keeping_up for one in workers.values()), "the learner")
            agent.of("alice").before("I live in Rome.")
            assert agent.wait_for_learning()
            assert (agent.learned.facts, tasks.list()) == (1, [])

            # No slot gets this task, as after a crash.
            monkeypatch.setattr(FreeSlot, "add_task", _add_abandoned_task)
            agent.of("alice").before("I moved to Oslo.")
            assert agent.wait_for_learning()
            assert [(one.state, one.number) for one in tasks.list()] == [("done", 2)]
            assert agent.learned.facts == 2


async def _add_abandoned_task(_, tasks, value):
    return await tasks._add_claimed(value, 9, "bot", 500)


_SCOUT = """
import sys, crdtmem
with crdtmem.AgentMemory(sys.argv[1], team="scouts", timeout_ms=60_000) as memory:
    memory.of(author="old").share("D9", topic="gate")
    print(memory.of().before("Which gate?").findings)
"""


def test_team_reads_the_same_findings_at_both_nodes(tmp_path):
    options = {"team": Team("scouts", by_record=True), "timeout_ms": 60_000}
    with (
        ReleasedNode(folder(tmp_path, "old"), "--region=old") as old,
        NodeProcess(folder(tmp_path, "new"), "--region=new", joining(old)) as new,
        connect_sync(new.url) as here,
        connect_sync(old.url) as there,
        AgentMemory(here, **options) as at_new,
        AgentMemory(there.session(author="app"), **options) as at_old,
    ):
        there.space("teams", "scouts").facts.of(agent="scouts").add("Be brief.", kind="always")
        for agent, text in [("a", "B12"), ("b", "B12"), ("c", "A7"), ("d", "E4")]:
            at_old.of(author=agent).share(text, topic="gate")
        at_old.undo_agent("d")
        here.wait_for(there.joined())
        read = run_python(PREVIOUS_RELEASE, tmp_path, "-c", _SCOUT, new.url)
        assert [one in read for one in ("B12", "A7", "D9", "E4")] == [True, True, True, False]
        there.wait_for(here.joined())
        first, second = (one.of().before("Which gate?").findings for one in (at_new, at_old))
        assert (first.text, first.degraded, second.degraded) == (second.text, "", "")
        assert [*map(str, first.facts)] == ["Be brief.", "B12"]


def test_turns_are_stored_once_and_edited_at_the_previous_node(tmp_path):
    with (
        ReleasedNode(tmp_path) as old,
        with_absent_learner(AgentMemory(old.url, timeout_ms=60_000)) as memory,
    ):
        chat = memory.of("alice", "may")
        for town in ("Oslo", "Rome", "Rome"):
            known = chat.before([{"role": "user", "content": f"I live in {town}.", "id": "m1"}])
            chat.after(f"You live in {town}.", known)
        found = memory.of("alice", "june").before("Where do I live?")
        assert found.text.count("I live in Rome.") == 1
        assert "Oslo" not in found.text


def test_sentence_of_two_conversations_is_shown_once_at_the_previous_node(tmp_path):
    with ReleasedNode(tmp_path) as old, connect_sync(old.url, timeout_ms=60_000) as client:
        with AgentMemory(client, timeout_ms=60_000) as memory:
            memory.of("alice", "may").remember("Alice is vegan.")
            memory.of("alice", "june").remember("alice is vegan")
            assert memory.of("alice").before("Vegan?", store=False).text.count("is vegan") == 1
        first, second = client.space("memories").facts.of(user="alice").get_all()
        assert [(one.relation, one.fact_id) for one in first.verdicts] == [("same", second.id)]


OLD, NEW = "My budget is 3,000 euros.", "My budget is now 4,200 euros."
_RECALLING = """
import json, sys, crdtmem
with crdtmem.connect_sync(sys.argv[1]) as memory:
    hits = memory.space("s").facts.of(user="alice").recall("What is my budget?").hits
    print(json.dumps([hits[0].fact.text, hits[0].instead_of, str(memory.seen)]))
"""


@pytest.mark.parametrize(("client", "server"), BOTH_WAYS)
def test_client_learns_which_fact_is_replaced_and_has_seen_both(tmp_path, client, server):
    with node_of(server, tmp_path) as node, connect_sync(node.url) as writer:
        alice = writer.space("s").facts.of(user="alice")
        said = OLD, "I like tea.", "The dog is called Bruno.", "We travel in June.", NEW
        ids = [alice.add(text).id for text in said]
        found = json.loads(run_python(client, tmp_path, "-c", _RECALLING, node.url))
        assert found == [NEW, ids[0], str(writer.seen)]
