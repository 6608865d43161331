"""Tests the verb ``turn``: the requests of a turn, API keys, lost answers and erasures."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from unittest.mock import patch

import pytest

from crdtmem import connect
from crdtmem.agent.agent_memory import AgentMemory
from crdtmem.api.facts import Facts
from crdtmem.api.facts.messages import Message
from crdtmem.api.facts.turn_step import PromptRequest, Step
from crdtmem.api.wire.steps import MOST_CHARACTERS, MOST_ITEMS, encode_step
from crdtmem.api.wire.values import encode_transaction
from crdtmem.client.connection import NodeConnection
from crdtmem.errors import Forbidden, MalformedFrame, NotCovered
from crdtmem.learning import steps
from crdtmem.learning.edits import replaces_turns
from crdtmem.learning.presence import renew_signs
from crdtmem.replica.facts.views import FactViews
from tests.support.inside import cluster, settings_of, started
from tests.support.relays import Gate
from tests.support.shard_fleet import fleet_of
from tests.support.waiting import Scenario

pytestmark = pytest.mark.slow

SPACE = ("memories",)
ALICE = {"user": "alice"}
QUESTION = {"role": "user", "content": "Where does my sister live?", "id": "m1"}


def run(scenario):
    async def bounded():
        async with asyncio.timeout(Scenario.limit_s):
            await scenario

    asyncio.run(bounded())


def facts_at(memory):
    return memory.space(*SPACE).facts.of(**ALICE)


async def texts_at(node):
    return sorted(map(str, await facts_at(node.memory).get_all()))


@asynccontextmanager
async def served(folder, **rights):
    """Yield a node, a client with an API key if rights are given, and the relay between them."""
    gate = Gate(folder / "gate", folder / "n" / "sock")
    async with started(settings_of(folder, "n")) as node:
        await gate.open()
        try:
            async with connect(gate.url) as owner:
                wanted = {"name": "bot", "author": "bot", **rights}
                key = (await owner.call("create_api_key", (wanted,)))["key"] if rights else None
            async with connect(gate.url, key=key) as client:
                yield node, client, gate
        finally:
            await gate.shut()


@pytest.mark.parametrize("name", ["", "m"])
def test_each_call_of_a_turn_is_one_request(tmp_path, name):
    async def scenario():
        async with served(tmp_path) as (node, client, gate):
            known = await facts_at(client).add("Her sister lives in Rome.")
            await renew_signs(client, [SPACE])
            chat = AgentMemory(client).of("alice", "may")
            await chat.abefore("My sister is ill.")
            gate.verbs.clear()
            said = [{**QUESTION, "id": name}]
            first = await chat.abefore(said)
            assert "Rome" in first.text
            assert first.began <= first.prompt.context <= client.seen
            said.append(("tool", "x" * 2 * MOST_CHARACTERS))
            assert (await chat.abefore(said)).prompt is first.prompt
            await facts_at(node.memory).delete(known.id)
            assert "Rome" not in (await chat.abefore(said)).text
            await chat.aafter({"role": "assistant", "content": "Sorry.", "id": name * 2}, first)
            assert gate.verbs == ["turn"] * 3 + ["turn" if name else "commit"]
            assert await texts_at(node) == ["My sister is ill.", "Sorry.", QUESTION["content"]]

    run(scenario())


def test_prompt_of_one_request_equals_the_embedded_prompt(tmp_path):
    async def scenario():
        async with served(tmp_path) as (node, client, gate):
            facts = facts_at(client)
            old = await facts.add("Her sister lives in Oslo.", tags=["kin"], confidence=0.0)
            new = await facts.add("Her sister lives in Rome.", metadata={"seen": [1, {"a": []}]})
            await facts.relate(new.id, "replaces", old.id)
            await facts.set("sister", "speaks", ["Italian", "Norwegian"])
            await facts_at(client.session(author="bo")).add("Her sister lives in Rome.")
            for budget in (1_000, 20):
                gate.verbs.clear()
                sent, own = [
                    await facts_at(one).prompt("My sister \ud800?", budget_tokens=budget)
                    for one in (client, node.memory)
                ]
                assert sent.facts
                assert replace(sent, context=own.context) == own
                assert gate.verbs == ["turn"]
            assert sent.left_out
            assert "Rome" in (await facts.prompt(["My sister?"] * (MOST_ITEMS + 1))).text

    run(scenario())


def test_turn_is_written_with_the_author_and_trust_of_its_key(tmp_path):
    async def scenario():
        async with served(tmp_path, role="write", spaces=[SPACE], trust=1) as (node, client, _):
            await AgentMemory(client.session(author="", trust=5)).of("alice").abefore([QUESTION])
            (turn,) = await facts_at(node.memory).get_all()
            assert (turn.author, turn.trust) == ("bot", 1)
            with pytest.raises(Forbidden):
                await AgentMemory(client.session(author="ada")).of("alice").abefore("Hello")
            with pytest.raises(Forbidden):
                await client.space("other").facts.of(**ALICE).prompt("Hello")

            async def put(space):
                draft = client.transaction()
                draft.put(space, "city", "Rome")
                draft.transaction.finalize(client.limits)
                commit = ("local", 10_000, None), encode_transaction(draft.transaction)
                await client.call("turn", (SPACE, encode_step(Step(ALICE)), commit))

            await put(SPACE)
            assert await client.space(*SPACE).get("city") == "Rome"
            with pytest.raises(Forbidden):
                await put(("other",))

    run(scenario())


def test_read_only_key_gets_prompts_and_stores_nothing(tmp_path):
    async def scenario():
        async with served(tmp_path, role="read") as (node, client, _):
            await facts_at(node.memory).add("Her sister lives in Rome.")
            chat = AgentMemory(client).of("alice", "may")
            assert "Rome" in (await chat.abefore([QUESTION], store=False)).text
            with pytest.raises(Forbidden):
                await chat.abefore([QUESTION])
            assert await texts_at(node) == ["Her sister lives in Rome."]

    run(scenario())


async def lose_answer(node, gate, chat, name):
    """Return the task of a ``before`` whose message is stored, and whose answer never arrives."""
    await chat.abefore("Hello")
    gate.swallowing = True
    calling = asyncio.create_task(chat.abefore([{**QUESTION, "id": name}]))
    async with await node.memory.changes(after=node.memory.engine.replica.context) as feed:
        while QUESTION["content"] not in await texts_at(node):
            await anext(feed)
    return calling


@pytest.mark.parametrize("name", ["", "m"])
def test_turn_is_stored_once_after_a_failover(tmp_path, name):
    async def scenario():
        gate = Gate(tmp_path / "gate", tmp_path / "n0" / "sock")
        async with cluster(tmp_path, 2) as (first, second):
            await gate.open()
            async with connect(gate.url, tmp_path / "n1" / "sock") as client:
                await renew_signs(client, [SPACE])
                memory = AgentMemory(client, durability="region", timeout_ms=60_000)
                calling = await lose_answer(first, gate, memory.of("alice", "may"), name)
                await second.memory.wait_for(await first.memory.joined())
                await gate.shut()
                assert (await calling).prompt is not None
                assert await texts_at(second) == ["Hello", QUESTION["content"]]
                tasks = await client.space(*SPACE, "learning").tasks.counts()
                assert tasks.waiting == len(memory.parts.work.tasks) == 2

    run(scenario())


@pytest.mark.parametrize("name", ["", "m"])
def test_erasure_before_a_retry_applies_to_the_whole_turn(tmp_path, name):
    async def scenario():
        async with served(tmp_path) as (node, client, gate):
            chat = AgentMemory(client, timeout_ms=60_000).of("alice", "may")
            calling = await lose_answer(node, gate, chat, name)
            await node.memory.erase("alice", reason="asked")
            gate.cut()
            gate.swallowing = False
            await chat.aafter("Your sister lives in Rome.", await calling)
            assert await texts_at(node) == []

    run(scenario())


@pytest.mark.parametrize("passes_memories", [True, False])
@pytest.mark.parametrize("is_erased_later", [True, False])
def test_turn_whose_before_timed_out_obeys_only_a_later_erasure(
    tmp_path, passes_memories, is_erased_later
):
    async def scenario():
        async with served(tmp_path) as (node, client, _):
            await client.erase("alice", reason="asked")
            await client.joined()
            chat = AgentMemory(client, if_unreachable="continue").of("alice", "may")
            with patch.object(type(client), "_send_step", side_effect=TimeoutError):
                memories = await chat.abefore([QUESTION])
            assert memories.prompt is None
            if is_erased_later:
                await node.memory.erase("alice", reason="asked again")
            await chat.acall_tool("remember", "A sister.")
            await chat.aafter("In Rome.", memories if passes_memories else None)
            assert await texts_at(node) == ([] if is_erased_later else ["A sister.", "In Rome."])

    run(scenario())


@pytest.mark.parametrize("team", [None, "desk"])
@pytest.mark.parametrize(
    "last", ["Yes, secret.", f"secret{' a' * 999} secret4{' b' * 999}"], ids=len
)
def test_no_message_reaches_the_node_unfiltered(tmp_path, team, last):
    def hide(_, text):
        return text.replace("secret", "*")

    async def scenario():
        async with served(tmp_path) as (_, client, _):
            chat = AgentMemory(client, store_filter=hide, team=team).of("alice", "may")
            said = ["Book the hotel with secret1.", ("assistant", "With secret2?"), "secret3", last]
            call = NodeConnection.call
            with patch.object(NodeConnection, "call", autospec=True, side_effect=call) as calls:
                await chat.abefore(said)
            sent = repr(calls.call_args_list)
            assert "hotel with *1" in sent
            assert "secret" not in sent

    run(scenario())


def test_erasure_within_a_step_applies_to_the_whole_turn(tmp_path, monkeypatch):
    async def scenario():
        async with served(tmp_path) as (node, client, _):

            async def erase(*_):
                await node.memory.erase("alice", reason="asked")
                return False

            monkeypatch.setattr(steps, "was_stored", erase)
            chat = AgentMemory(client).of("alice", "may")
            await chat.aafter("In Rome.", await chat.abefore([QUESTION]))
            assert await texts_at(node) == []

    run(scenario())


def test_failed_prompt_leaves_its_message_stored_and_seen(tmp_path, monkeypatch):
    async def fail(*_, **__):
        raise NotCovered("the index is behind")

    async def scenario():
        async with served(tmp_path) as (node, client, _):
            monkeypatch.setattr(Facts, "_prompt", fail)
            with pytest.raises(NotCovered):
                await AgentMemory(client).of("alice").abefore("Hello")
            (turn,) = await facts_at(node.memory).get_all()
            assert client.seen.vector.covers_all(turn.observed.dots)

    run(scenario())


def test_malformed_and_oversized_steps_are_refused(tmp_path):
    long = PromptRequest(ALICE, [Message("user", "x" * (MOST_CHARACTERS + 1))], "", 100)
    plain = encode_step(Step(ALICE, begins=True))
    bodies = [(None, None), (encode_step(Step(ALICE, long)), None), (plain, 7), (plain, (1, (2,)))]
    bodies += [((*plain[:at], 7, *plain[at + 1 :]), None) for at in range(len(plain))]

    async def scenario():
        async with served(tmp_path) as (_, client, _):
            for body in bodies:
                with pytest.raises(MalformedFrame):
                    await client.call("turn", (SPACE, *body))

    run(scenario())


def test_turn_needs_only_its_own_shard_and_sees_its_erasure():
    async def scenario():
        async with fleet_of({"": [0], "app": [0, 1]}) as fleet:
            client, space = await fleet.client(), fleet.tenant_on(1)
            facts = client.space(*space).facts.of(**ALICE)
            chat = AgentMemory(client, space=space).of("alice", "may")
            erased = await chat.abefore([QUESTION])
            await client.erase("alice", reason="asked")
            await chat.aafter("In Oslo.", erased)
            await facts.add("Her sister lives in Rome.")
            await fleet.stop(0)
            requests = fleet.nodes[1, "eu"].service.requests
            requests.clear()
            await chat.aafter("In Rome.", await chat.abefore("And my sister?"))
            assert requests == {"turn": 1, "commit": 1}
            assert await facts.count() == 3

    run(scenario())


def test_check_for_an_edit_reads_only_the_turns_of_its_message(tmp_path, monkeypatch):
    viewed, view = set(), FactViews.of

    async def scenario():
        async with served(tmp_path) as (node, client, _):
            said = [Message("user", f"Note {number}", f"m{number}") for number in range(20)]
            await AgentMemory(client).of("alice", "may").astore(said)
            facts = facts_at(node.memory).of(session="may")
            monkeypatch.setattr(
                FactViews, "of", lambda all_, key: viewed.add(key) or view(all_, key)
            )
            assert not await replaces_turns(facts, [Message("user", "Hello", "new")])
            assert await replaces_turns(facts, [Message("user", "Hello", "m3")])
            assert len(viewed) == 1

    run(scenario())
