"""An agent learns beside a member of 0.4.0, which reads and erases its turns and facts."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys

import pytest

from crdtmem import AgentMemory, ModelExtractor, connect_sync
from crdtmem.learning.own_turns import FreeSlot
from tests.compatibility.released_node import ReleasedNode, folder, unpacked
from tests.support.capabilities import needs
from tests.support.cluster import clients_of, converge
from tests.support.processes import NodeProcess
from tests.support.scripted_model import homes_and_pets
from tests.support.waiting import wait_until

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


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_released_member_serves_reads_and_erases_what_an_agent_learns(tmp_path):
    needs("releases")
    with (
        ReleasedNode(folder(tmp_path, "old"), "--region=old", version="0.4.0") as old,
        NodeProcess(folder(tmp_path, "new"), f"--join={old.ready['listen']}") as new,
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
            subprocess.check_output(
                [sys.executable, "-c", _READER, old.url],
                env=unpacked("0.4.0", old.folder / "program"),
                cwd=old.folder,
            )
        )
        assert (version, "The user lives in Oslo." in prompt) == ("0.4.0", True)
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


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.parametrize("version", ["0.3.0", "0.4.0", "0.5.0", "0.6.0"])
def test_released_node_takes_a_claimed_turn_and_ends_its_lease(tmp_path, version, monkeypatch):
    needs("releases")
    with (
        ReleasedNode(folder(tmp_path, "old"), version=version) as old,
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


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_ending_is_read_but_not_written_beside_a_released_member(tmp_path, caplog):
    needs("releases")
    with (
        ReleasedNode(folder(tmp_path, "old"), "--region=old", version="0.6.0") as old,
        NodeProcess(folder(tmp_path, "new"), f"--join={old.ready['listen']}") as new,
        connect_sync(new.url, timeout_ms=60_000) as here,
    ):
        for node, talk, text in (
            (old, "may", "I live in Rome."),
            (new, "june", "I moved to Oslo."),
        ):
            asyncio.run(agree(old, new))
            with AgentMemory(node.url, EXTRACTOR, timeout_ms=60_000) as agent:
                for name, said in (("1", text), ("2", "Thanks."), ("1", "Is it raining?")):
                    agent.of("alice", talk).before([{"role": "user", "content": said, "id": name}])
                assert agent.wait_for_learning()
        assert caplog.text.count("the earlier text stays in prompts") == 2
        facts = here.space("memories").facts.of(user="alice")
        asyncio.run(agree(old, new))
        with connect_sync(old.url, timeout_ms=60_000) as there:
            june = there.space("memories").facts.of(user="alice", session="june")
            reply = june.add("Noted.", source="turn:assistant")
            assert reply.id in june.delete(june.search("lives in Oslo")[0].id).linked
        asyncio.run(agree(old, new))
        assert [one.text for one in facts.every() if one.replaced_by] == ["The user lives in Rome."]
