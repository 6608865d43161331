"""Users whose facts are spread over groups, and so over shards."""

from __future__ import annotations

import asyncio
import json
import re
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import pytest

from crdtmem import (
    AgentMemory,
    InvalidValue,
    Memory,
    ModelExtractor,
    Policy,
    Shared,
    SyncMemory,
    Unreachable,
)
from crdtmem.api.covered_spaces import IS_DIVIDED
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events, require_one_space
from crdtmem.crdt.facts.user_groups import group_of, groups_of
from crdtmem.crdt.placement import Placement
from tests.support.inside import run
from tests.support.memories import fresh_url, with_memory
from tests.support.relays import hurried
from tests.support.scripted_model import homes_and_pets
from tests.support.shard_fleet import fleet_of

USERS = [f"user{number}" for number in range(12)]
PINNED = ["users-17", "users-81", "users-13", "users-7"]


def test_groups_never_change_and_ignore_the_unicode_form() -> None:
    assert [group_of(("app",), user)[1] for user in ("alice", "bruno", "Zo\u00eb", None)] == PINNED
    assert group_of(("app",), "Zoe\u0308") == group_of(("app",), "Zo\u00eb")


@pytest.mark.parametrize("shards", [2, 3, 10, 16, 64])
def test_shards_get_even_shares_of_the_groups(shards: int) -> None:
    placement = Placement.from_value({"": [0], "app": list(range(shards))})
    shares = Counter(map(placement.owner, groups_of(("app",))))
    assert len(shares) == shards
    assert max(abs(share - 64 / shards) for share in shares.values()) < 1.5


@pytest.mark.slow
def test_calls_across_users_answer_as_one_space_does() -> None:
    async def body(memory: Memory) -> None:
        plain, spread = memory.space("plain").facts, memory.space("app").spread_facts
        for turn in range(2):
            for user in USERS:
                for facts in (plain, spread):
                    await facts.of(user=user, agent=f"a{turn}").add(f"{user} has {turn} owls.")
        for where in (None, {"agent": "a1"}, {"user": {"in": USERS[:3]}}, {"user": 5}):
            wanted = [fact.id async for fact in plain.every(where=where, everybody=True)]
            found, after = [], None
            while True:
                page = await spread.get_all(where=where, after=after, limit=7, everybody=True)
                found += [fact.id for fact in page]
                if (after := page.after) is None:
                    break
            assert found == wanted
            assert await spread.count(where=where, everybody=True) == len(wanted)
        assert (await spread.delete_all(where={"agent": "a0"}, everybody=True)).deleted == 12
        assert await spread.count(everybody=True) == 12
        for call in (spread.count, spread.get_all, spread.delete_all):
            with pytest.raises(InvalidValue):
                await call()
        with pytest.raises(InvalidValue):
            await spread.count(where="alice", everybody=True)

    with_memory(fresh_url(), body)


@pytest.mark.slow
def test_recall_across_users_returns_the_best_hits_of_all_groups() -> None:
    with SyncMemory.open("memory:") as memory:
        spread = memory.space("app").spread_facts
        for user in USERS:
            spread.of(user=user).add("Keeps bees." if user in USERS[:2] else "Rides a bicycle.")
        hits = spread.recall("Who keeps bees?", count=2, everybody=True, at_least=memory.joined())
        assert sorted(hit.fact.user for hit in hits) == USERS[:2]


@pytest.mark.parametrize("user", ["", None, 5])
def test_user_must_be_a_name(user: object) -> None:
    with SyncMemory.open("memory:") as memory, pytest.raises(InvalidValue):
        memory.space("app").spread_facts.of(user=user)


@pytest.mark.slow
def test_users_lie_on_all_shards_follow_a_split_and_are_exported_and_erased() -> None:
    async def scene() -> None:
        async with fleet_of({"": [0], "app": [0, 1]}) as fleet:
            client = await fleet.client()
            await client.space("app").set_policy(Policy(facts_per_user=True))
            spread = client.space("app").spread_facts
            for user in USERS:
                await spread.of(user=user).add(f"{user} likes tea.")
            assert (await fleet.split(1, 2))["moved_keys"]
            owners = {fleet.map.placement.owner(spread.group_of(user)): user for user in USERS}
            assert owners.keys() == {0, 1, 2}
            assert await spread.count(everybody=True) == len(USERS)
            records = [record async for record in client.export(about=owners[2])]
            assert f"{owners[2]} likes tea." in repr(records)
            with pytest.raises(InvalidValue, match="several shards") as refusal:
                await client.mentions(about=owners[2], space="app")
            assert refusal.value.details[IS_DIVIDED]
            for about in ("", owners[2]):
                with pytest.raises(InvalidValue, match="several shards"):
                    await anext(client.export("app", about=about))
            assert await client.mentions(about=owners[2], space=spread.group_of(owners[2]))
            await client.erase(owners[2], reason="asked")
            assert await spread.count(everybody=True) == len(USERS) - 1

            await fleet.stop(2)
            assert await spread.of(user=owners[1]).count() == 1
            assert await spread.count(where={"user": owners[1]}, everybody=True) == 1
            with hurried(client._shards.client(2), 50), pytest.raises(Unreachable):
                await spread.count(everybody=True)

    run(scene)


@pytest.mark.slow
def test_agent_learns_from_the_users_of_all_shards() -> None:
    extractor = ModelExtractor.using(lambda _, question: homes_and_pets(question), "scripted")

    def chat(url: str) -> None:
        with Shared(url) as shared, AgentMemory(shared, extractor, spread=True) as agent:
            for user in USERS[:6]:
                agent.of(user).store([("user", f"I moved to Town{user}.")])
            assert agent.wait_for_learning()
            for user in USERS[:6]:
                found = {str(fact) for fact in agent.of(user).find("Where does the user live?")}
                assert found == {f"I moved to Town{user}.", f"The user lives in Town{user}."}

    async def scene() -> None:
        async with fleet_of({"": [0], "memories": [0, 1]}) as fleet:
            await asyncio.to_thread(chat, fleet.url(0))
            for node in fleet.nodes.values():
                assert await node.memory.count("memories", datatype="fact")

    run(scene)


@pytest.mark.slow
def test_default_agent_finds_and_learns_the_users_of_all_shards() -> None:
    extractor = ModelExtractor.using(lambda _, question: homes_and_pets(question), "scripted")

    def chat(url: str) -> None:
        with Shared(url) as shared, AgentMemory(shared, extractor, timeout_ms=60_000) as agent:
            with AgentMemory(shared, spread=True, timeout_ms=60_000) as first:
                for user in USERS[:3]:
                    first.of(user).remember("The user keeps bees.")
            for user in USERS[:6]:
                prompt = agent.of(user).before(f"I moved to Town{user}.").text
                assert ("bees" in prompt) == (user in USERS[:3])
            assert agent.wait_for_learning()
            assert agent.learned.facts == 6
            assert not shared.run(lambda one: one.space("memories").facts.count(everybody=True))

    async def scene() -> None:
        async with fleet_of({"": [0], "memories": [0, 1]}) as fleet:
            await asyncio.to_thread(chat, fleet.url(0))

    run(scene)


def test_export_and_search_of_a_spread_space_cover_its_groups() -> None:
    with SyncMemory.open("memory:") as memory:
        spread = memory.space("app").spread_facts
        for drink in ("tea", "coffee"):
            spread.of(user="alice").add(f"Alice likes {drink}.", key="drink")
        spread.of(user="bruno").add("Bruno likes rain.")
        memory.space("app", "other").facts.of(user="alice").add("Alice likes snow.")

        def liked(found: Iterable[object]) -> set[str]:
            return {*re.findall(r"likes (\w+)", repr([*found]))}

        assert liked(memory.export("app")) == {"coffee", "rain"}
        assert liked(memory.export("app", about="alice", history=True)) == {"tea", "coffee"}
        for found in (
            memory.mentions(about="alice", space="app"),
            memory.mentions("alice", space="app"),
        ):
            assert {one.space for one in found} == {spread.group_of("alice")}


def test_export_of_a_spread_space_is_imported_into_the_groups_of_another(tmp_path: Path) -> None:
    async def body(memory: Memory) -> None:
        await memory.space("app").put("plan", "free")
        for user in USERS:
            await memory.space("app").spread_facts.of(user=user).add(f"{user} likes tea.")
        path = tmp_path / "app.jsonl"
        path.write_text("".join([json.dumps(one) + "\n" async for one in memory.export("app")]))
        require_one_space(read_events(path))
        await import_events(memory, read_events(path), ("copy",), redirect=True)
        assert await memory.space("copy").get("plan") == "free"
        for user in USERS:
            assert await memory.space("copy").spread_facts.of(user=user).count() == 1

    with_memory(fresh_url(), body)


def test_import_spreads_an_export_and_the_memories_of_mem0(tmp_path: Path) -> None:
    async def body(memory: Memory) -> None:
        old = memory.space("old").facts
        for user in USERS[:4]:
            await old.of(user=user).add(f"{user} likes tea.", tags=["drink"], metadata={"n": 1})
        exported, theirs = tmp_path / "old.jsonl", tmp_path / "mem0.json"
        exported.write_text("".join([json.dumps(one) + "\n" async for one in memory.export("old")]))
        rows = [{"id": user, "memory": "Likes rain.", "user_id": user} for user in USERS[:4]]
        theirs.write_text(json.dumps({"results": rows}))
        for path in (exported, theirs):
            for is_again in (False, True):
                events = read_events(path)
                done = await import_events(memory, events, ("app",), redirect=True, spread=True)
                assert done.repeated == done.events * is_again
        for user in USERS[:4]:
            rain, tea = await memory.space("app").spread_facts.of(user=user).get_all()
            assert (rain.text, tea.text) == ("Likes rain.", f"{user} likes tea.")
            assert (tea.tags, tea.metadata) == (("drink",), {"n": 1})
        assert ("app",) not in await memory.spaces()

    with_memory(fresh_url(), body)


def test_spread_import_keeps_two_files_of_one_name_apart(tmp_path: Path) -> None:
    async def body(memory: Memory) -> None:
        for text in ("Likes tea.", "Lives in Berlin."):
            path = tmp_path / text[:5] / "notes.jsonl"
            path.parent.mkdir()
            path.write_text(json.dumps({"id": 1, "user": "alice", "text": text}) + "\n")
            await import_events(memory, read_events(path), ("app",), spread=True)
        facts = await memory.space("app").spread_facts.of(user="alice").get_all()
        assert sorted(fact.text for fact in facts) == ["Likes tea.", "Lives in Berlin."]

    with_memory(fresh_url(), body)
