"""Tests which of a turn, its learned facts and its reply each verb and door takes."""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager
from urllib.parse import quote

import pytest

from crdtmem import ConditionFailed, ModelExtractor, UnknownName, connect
from crdtmem.agent import memory_tools
from crdtmem.api.facts import deletion
from crdtmem.api.facts.messages import Message
from crdtmem.cli import main
from crdtmem.crdt.datatypes.fact import FactType
from crdtmem.integrations.mcp.graph import KnowledgeGraph
from crdtmem.learning import forgetting
from crdtmem.learning.learner import Learner
from crdtmem.memory.sweeper import Sweeper
from crdtmem.replica.transaction import Operation, Transaction
from crdtmem.testing import Regions
from tests.support import serving
from tests.support.scripted_model import homes_and_pets
from tests.support.turns import store_turn

SPACE = ("mem0",)
TURN, REPLY, FACT = "I have a cat.", "What a fine cat!", "The user has a cat."
OTHERS = {"I live in Oslo.", "Oslo is lovely.", "The user lives in Oslo."}


def facts_of(memory):
    return memory.space(*SPACE).facts.of(user="alice")


async def ids(memory):
    return {str(fact): fact.id async for fact in facts_of(memory).every()}


async def prompt(memory):
    return (await facts_of(memory).prompt("Do I have a pet, and where do I live?")).text


async def say(memory, text, reply=None, author="bot", **said):
    writer, scopes = memory.session(author=author), {"user": "alice", "session": "may"}
    turns = [Message("user", text), *([Message("assistant", reply)] if reply else [])]
    stored = [
        await store_turn(writer, SPACE, scopes, one.text, one, learn=True, **said) for one in turns
    ]
    return stored[0]


@asynccontextmanager
async def learning(memory):
    extractor = ModelExtractor.using(model, "scripted")
    running = asyncio.create_task(Learner(memory, SPACE, extractor).run(stop=asyncio.Event()))
    try:
        yield
    finally:
        running.cancel()
        await asyncio.wait([running])


async def model(_, asked):
    return homes_and_pets(asked)


async def learn(memory, *turns):
    async with learning(memory):
        for turn in turns:
            task = await memory.space(*SPACE, "learning").tasks.wait(turn.task, timeout_ms=50_000)
            assert task.state == "done"


async def talk(memory, **said):
    cat = await say(memory, TURN, REPLY, **said)
    await learn(memory, cat, await say(memory, "I live in Oslo.", "Oslo is lovely.", "clerk"))
    assert set(await ids(memory)) == {TURN, REPLY, FACT, *OTHERS}
    return await ids(memory)


def play(scene, *names):
    with Regions(*names or ["eu"], model="hashed") as regions:
        regions.run(scene(regions, *[regions[name] for name in regions.names]))


async def delete_in_transaction(memory, name):
    async with memory.transaction() as together:
        await facts_of(together).delete(name)


def forget(memory, name):
    return memory_tools.call_forget(facts_of(memory), name)


def forget_by_mcp(memory, name):
    return KnowledgeGraph(memory, [SPACE], {"user": "alice"}, asyncio.Lock()).forget(name)


VERBS = {
    "delete": lambda memory, name: facts_of(memory).delete(name),
    "delete without a scope": lambda memory, name: memory.space(*SPACE).facts.delete(name),
    "delete_all": lambda memory, name: facts_of(memory).delete_all(where={"id": name}, linked=True),
    "transaction": delete_in_transaction,
    "tool": forget,
    "mcp": forget_by_mcp,
    "undo": lambda memory, _: memory.undo(author="bot", since=1),
}


async def command(served, *words):
    def run():
        with pytest.raises(SystemExit) as ended:
            main([*words, "--node", served.node.readiness()["control"]])
        assert ended.value.code == 0

    await asyncio.to_thread(run)


def only(name):
    return json.dumps({"id": name})


DOORS = {
    "http": lambda at, name: at.good("DELETE", f"/v1/spaces/mem0/facts/{name}"),
    "http, all": lambda at, name: at.good(
        "DELETE", f"/v1/spaces/mem0/facts?user=alice&linked=true&where={quote(only(name))}"
    ),
    "mem0": lambda at, name: at.good("DELETE", f"/mem0/v1/memories/{name}/"),
    "mem0, batch": lambda at, name: at.good(
        "DELETE", "/mem0/v1/batch/", {"memories": [{"memory_id": name}]}
    ),
    "command": lambda at, name: command(at, "facts", "delete", "mem0", name),
    "command, all": lambda at, name: command(
        at, "facts", "delete-all", "mem0", "--user=alice", "--linked", f"--where={only(name)}"
    ),
    "command, undo": lambda at, _: command(at, "undo", "--author=bot", "--since=1h", "--as=ops"),
}


@pytest.mark.slow
@pytest.mark.parametrize("named", [TURN, FACT])
@pytest.mark.parametrize("verb", VERBS)
def test_verb_takes_turn_fact_and_reply_and_nothing_else(verb, named):
    async def scene(_, memory):
        await VERBS[verb](memory, (await talk(memory))[named])
        assert set(await ids(memory)) == OTHERS

    play(scene)


@pytest.mark.deep
@pytest.mark.parametrize("named", [TURN, FACT])
@pytest.mark.parametrize("door", DOORS)
def test_door_takes_turn_fact_and_reply_and_nothing_else(tmp_path, capsys, door, named):
    async def scene(served):
        async with await connect(served.node.readiness()["control"]) as memory:
            names = await talk(memory)
            answer = await DOORS[door](served, names[named]), capsys.readouterr()
            if "undo" not in door:
                assert all(names[one] in str(answer) for one in {TURN, REPLY, FACT} - {named})
            assert set(await ids(memory)) == OTHERS

    serving.run(tmp_path, scene, recall__model="hashed")


LIMITED_DOORS = {
    "http": lambda at, name: at.good("DELETE", f"/v1/spaces/mem0/facts/{name}?linked=false"),
    "http, all": lambda at, name: at.good(
        "DELETE", f"/v1/spaces/mem0/facts?user=alice&where={quote(only(name))}"
    ),
    "command": lambda at, name: command(at, "facts", "delete", "mem0", name, "--no-linked"),
    "command, all": lambda at, name: command(
        at, "facts", "delete-all", "mem0", "--user=alice", f"--where={only(name)}", "--json"
    ),
}


@pytest.mark.deep
@pytest.mark.parametrize("named", [TURN, FACT])
@pytest.mark.parametrize("door", LIMITED_DOORS)
def test_door_without_linked_takes_only_the_named_memory(tmp_path, capsys, door, named):
    async def scene(served):
        async with await connect(served.node.readiness()["control"]) as memory:
            names = await talk(memory)
            answer = await LIMITED_DOORS[door](served, names.pop(named))
            assert await ids(memory) == names
            if door.endswith("all"):
                assert (answer or json.loads(capsys.readouterr().out))["linked_left"] == 2

    serving.run(tmp_path, scene, recall__model="hashed")


@pytest.mark.slow
def test_purge_spares_the_fact_that_another_region_learns_meanwhile():
    async def scene(regions, eu, us):
        turn = await say(eu, TURN)
        await regions.converge()
        regions.cut("eu")
        await facts_of(us).delete_all(where={"source": "turn:user"})
        await learn(eu, turn)
        async with learning(us):
            regions.heal()
            await regions.converge()
            await regions.advance(1_000)
        assert set(await ids(us)) == {FACT}
        assert FACT in await prompt(eu)

    play(scene, "eu", "us")


@pytest.mark.sampled
@pytest.mark.parametrize("verb", VERBS)
def test_fact_that_another_region_learns_meanwhile_goes_too(verb):
    async def scene(regions, eu, us):
        await learn(eu, await say(eu, "I live in Oslo.", "Oslo is lovely.", "clerk"))
        turn = await say(eu, "I moved to Lima.")
        await regions.converge()
        regions.cut("eu")
        await VERBS[verb](us, turn.id)
        await learn(eu, turn)
        assert "lives in Lima" in await prompt(eu)
        regions.heal()
        await regions.converge()
        await regions.advance(1_000)
        assert set(await ids(eu)) == set(await ids(us)) == OTHERS
        assert ("lives in Oslo" in await prompt(us)) == (verb == "undo")

    play(scene, "eu", "us")


@pytest.mark.parametrize("is_set_later", [False, True])
def test_fact_inherits_only_the_expiry_that_its_turn_had(is_set_later):
    async def scene(regions, memory):
        names = await talk(memory, **{} if is_set_later else {"ttl_ms": 60_000})
        if is_set_later:
            await facts_of(memory.session(author="bot")).update(names[TURN], ttl_ms=60_000)
        assert FACT in await prompt(memory)
        await regions.advance(61_000)
        assert TURN not in await ids(memory)
        assert (FACT in await prompt(memory)) == is_set_later

    play(scene)


def test_other_fact_of_a_turn_stays_until_the_turn_is_undone():
    async def scene(regions, memory):
        await learn(memory, await say(memory, "I have a cat. I have a dog."))
        async with learning(memory):
            assert (await forget(memory, (await ids(memory))[FACT])).startswith("Forgotten.\n")
            await regions.advance(120_000)
        assert "has a dog" in await prompt(memory)
        await memory.undo(author="bot", since=1)
        assert not await ids(memory)

    play(scene)


def test_fact_stays_if_the_deletion_of_its_turn_has_no_record():
    async def scene(_, memory):
        deletion = Transaction()
        deletion.add(Operation(SPACE, FactType.code, (await talk(memory))[TURN], "delete", ()))
        await memory.commit(deletion)
        assert FACT in await prompt(memory)

    play(scene)


@pytest.mark.parametrize("verb", ["tool", "mcp"])
def test_forget_takes_repetitions_and_lists_other_mentions(verb):
    async def scene(_, memory):
        names = await talk(memory)
        await learn(memory, await say(memory, "As I said, I have a cat.", "Yes, a cat."))
        reworded = await facts_of(memory).add("Alice keeps a feline.")
        await facts_of(memory).relate(reworded.id, "same", names[FACT])
        await memory.space(*SPACE).facts.of(user="bob").add(FACT)
        wish = await say(memory, "Please forget my cat.")
        answer = str(await VERBS[verb](memory, names[FACT]))
        assert wish.id in answer
        assert "Forgotten" not in answer
        assert f"{reworded.id}: Alice keeps a feline." in answer
        assert await forget(memory, reworded.id) == "Forgotten."
        assert await forget(memory, wish.id) == "Forgotten."
        assert set(await ids(memory)) == OTHERS
        assert await memory.space(*SPACE).facts.of(user="bob").count() == 1

    play(scene)


@pytest.mark.parametrize("verb", ["delete", "tool", "mcp", "undo"])
def test_fact_of_higher_trust_stays_and_is_named(verb):
    async def scene(_, memory):
        names = await talk(memory)
        await facts_of(memory.session(author="vet", trust=5)).update(names[FACT], confidence=1.0)
        assert names[FACT] in str(await VERBS[verb](memory, names[TURN]))
        assert TURN not in await ids(memory)
        assert FACT in await prompt(memory)

    play(scene)


def test_loop_that_deletes_each_listed_memory_does_not_fail():
    async def scene(_, memory):
        names, facts = await talk(memory), facts_of(memory)
        with pytest.raises(ConditionFailed):
            await facts.delete(names[FACT], expect=(await facts.get(names[TURN])).observed)
        done = [(await facts.delete(names[text])).action for text in (FACT, REPLY, TURN)]
        assert done == ["delete", "noop", "noop"]
        with pytest.raises(UnknownName):
            await facts.delete(names[FACT])

    play(scene)


@pytest.mark.parametrize("verb", ["delete", "undo"])
def test_undo_of_a_removal_restores_turn_fact_and_reply(verb):
    async def scene(_, memory):
        names = await talk(memory)
        planned = await memory.undo(author="bot", since=1, dry_run=True)
        assert names[FACT] in [one.key for one in planned if one.undone]
        await VERBS[verb](memory.session(author="ops"), names[FACT])
        await memory.undo(author="ops", since=1)
        assert await ids(memory) == names
        assert FACT in await prompt(memory)

    play(scene)


@pytest.mark.parametrize("rewrite", ["undo", "update"])
def test_rewritten_turn_takes_only_its_own_reply(rewrite):
    async def scene(regions, memory):
        scopes, turns = {"user": "alice", "session": "may"}, []
        for at, text in enumerate([TURN, REPLY, *[f"Remark {number}." for number in range(12)]]):
            message = Message("assistant" if at % 2 else "user", text)
            turns.append(await store_turn(memory, SPACE, scopes, text, message, learn=at == 0))
            await regions.advance(10)
        await learn(memory, turns[0])
        names, facts = await ids(memory), facts_of(memory.session(author="ops"))
        if rewrite == "undo":
            await facts.delete_all()
            await memory.undo(author="ops", since=1)
        else:
            await facts.update(names[TURN], confidence=0.5)
        await facts.delete(names[FACT])
        assert set(names) - set(await ids(memory)) == {TURN, REPLY, FACT}

    play(scene)


def test_prolonged_fact_outlives_its_turn_after_both_are_restored():
    async def scene(regions, memory):
        names = await talk(memory, ttl_ms=60_000)
        await facts_of(memory.session(author="vet")).update(names[FACT], ttl_ms=600_000)
        await facts_of(memory.session(author="ops")).delete(names[FACT])
        await memory.undo(author="ops", since=1)
        await regions.advance(61_000)
        assert FACT in await prompt(memory)

    play(scene)


def test_undo_of_a_correction_of_a_deleted_turn_keeps_the_spared_fact():
    async def scene(_, memory):
        await learn(memory, turn := await say(memory, "I have a cat. I have a dog."))
        await facts_of(memory.session(author="editor")).update(turn.id, confidence=0.5)
        await facts_of(memory).delete((await ids(memory))[FACT])
        await memory.undo(author="editor", since=1)
        assert "has a dog" in await prompt(memory)

    play(scene)


def test_delete_all_takes_an_expired_fact_that_is_still_stored():
    async def scene(regions, eu, us):
        await facts_of(eu).add(FACT, ttl_ms=5_000)
        await regions.converge()
        regions.cut("eu")
        await regions.advance(5_001)
        facts = facts_of(us)
        assert (await facts.count(), len(await facts.get_all(ended=True))) == (0, 1)
        await facts.delete_all()
        assert not await facts.get_all(ended=True)

    play(scene, "eu", "us")


def test_delete_all_names_the_linked_memories_of_all_pages(monkeypatch):
    monkeypatch.setattr(deletion, "_PER_PAGE", 1)

    async def scene(_, memory):
        names = await talk(memory)
        done = await facts_of(memory).delete_all(where={"source": "turn:user"}, linked=True)
        turns = {names[TURN], names["I live in Oslo."]}
        assert (done.deleted, done.kept, {*done.linked}) == (6, 0, {*names.values()} - turns)
        assert done.as_value() == {"deleted": 6, "kept": 0, "linked": [*done.linked]}

    play(scene)


def test_forget_takes_a_fact_with_an_equal_text_only_if_a_learner_has_stored_it():
    async def scene(_, memory):
        names = await talk(memory)
        learned = await facts_of(memory).get(names[FACT])
        noted = await facts_of(memory).of(session="june").add(FACT, evidence=["the vet"])
        cites = await facts_of(memory).add(FACT, key="pet", evidence=learned.evidence)
        answer = await forget(memory, names[FACT])
        assert all(f"{one.id}: " in answer for one in (noted, cites))
        left = {one.id async for one in facts_of(memory).every()}
        assert left == {noted.id, cites.id, *[names[text] for text in OTHERS]}

    play(scene)


@pytest.mark.parametrize("verb", [forget, forget_by_mcp])
def test_forget_of_a_programs_copy_takes_the_fact_that_was_learned_beside_it(verb):
    async def scene(_, memory):
        copy = await facts_of(memory).of(session="may").add(FACT)
        await learn(memory, await say(memory, TURN, REPLY))
        await verb(memory, copy.id)
        assert not await ids(memory)

    play(scene)


@pytest.mark.parametrize("verb", [forget, forget_by_mcp])
def test_forget_lists_an_equal_text_that_no_verdict_links_and_leaves_it(verb):
    async def scene(_, memory):
        await learn(memory, await say(memory, TURN, REPLY))
        before = await ids(memory)
        copy = await facts_of(memory).of(session="may").add(FACT)
        assert before[FACT] in str(await verb(memory, copy.id))
        assert await ids(memory) == before

    play(scene)


def test_forget_says_that_a_more_trusted_claim_of_the_named_fact_stays():
    async def scene(regions, eu, us):
        made = await facts_of(eu.session(author="vet", trust=5)).add(FACT, key="pet")
        await facts_of(us).add("The user has a dog.", key="pet")
        await regions.converge()
        answer = await forget(us, made.id)
        assert answer.startswith("Not all of it is gone. A more trusted author")
        assert f"{made.id}: " in answer

    play(scene, "eu", "us")


@pytest.fixture
def no_sweeper(monkeypatch):
    """Keeps the state that a prompt sees between the arrival of an orphan and its deletion."""
    monkeypatch.setattr(Sweeper, "note", lambda *_: None)


def test_prompt_leaves_out_the_orphan_of_a_turn_with_a_long_history(no_sweeper):
    async def scene(regions, eu, us):
        turn = await say(eu, TURN)
        await facts_of(eu).update(turn.id, tags=[f"tag{number}" for number in range(60)])
        await facts_of(eu).update(turn.id, tags=[])
        await regions.converge()
        regions.cut("eu")
        await facts_of(us).delete(turn.id)
        await learn(eu, turn)
        regions.heal()
        await regions.converge()
        assert FACT in await ids(eu)
        assert FACT not in await prompt(eu)

    play(scene, "eu", "us")


def test_forget_lists_memories_with_the_words_that_the_user_said_and_the_fact_has():
    async def scene(_, memory):
        await learn(memory, await say(memory, "I live in Oslo.", "Noted."))
        names = await ids(memory)
        opera = await say(memory, "Book the opera in Oslo.")
        assert f"{opera.id}: " in await forget(memory, names["The user lives in Oslo."])

    play(scene)


def test_forget_lists_a_mention_without_the_words_that_most_facts_have():
    async def scene(_, memory):
        fact, food = await facts_of(memory).add(FACT), await say(memory, "Buy food for my cat.")
        assert f"{food.id}: " in await forget(memory, fact.id)

    play(scene)


def test_forget_without_a_scope_takes_the_repetitions_of_the_facts_user_only():
    async def scene(_, memory):
        everyone = memory.space(*SPACE).facts
        named = await facts_of(memory).of(session="may").add(FACT)
        copy = await facts_of(memory).of(session="june").add(FACT)
        await facts_of(memory).relate(copy.id, "same", named.id)
        await everyone.of(user="bob").add(FACT)
        await forgetting.forget(everyone, await everyone.get(named.id))
        assert [one.user async for one in everyone.every(everybody=True)] == ["bob"]

    play(scene)


def test_prompt_revives_no_fact_that_the_orphan_of_a_deleted_turn_has_replaced(no_sweeper):
    async def scene(regions, eu, us):
        await learn(eu, await say(eu, "I live in Oslo."))
        turn = await say(eu, "I moved to Lima.")
        await regions.converge()
        regions.cut("eu")
        await facts_of(us).delete(turn.id)
        await learn(eu, turn)
        regions.heal()
        await regions.converge()
        assert "The user lives in Lima." in await ids(eu)
        shown = await prompt(eu)
        assert not any(text in shown for text in ("Lima", "lives in Oslo"))

    play(scene, "eu", "us")
