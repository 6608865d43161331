"""One client over several shards: routing, guards, listings, keys, erasure and residency."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from random import Random
from typing import Any

import aiohttp
import pytest

from crdtmem import (
    ConfigError,
    Forbidden,
    InvalidValue,
    Policy,
    Unauthenticated,
    Unreachable,
    WrongShard,
)
from crdtmem.client.cluster_client import ClusterClient
from crdtmem.crdt.entries import shard_of_replica
from crdtmem.node.health.shards import shard_findings
from crdtmem.runtime.subjects.receipts import faults_of
from tests.support.inside import run
from tests.support.owner import owner_headers
from tests.support.processes import crdtmem
from tests.support.shard_fleet import Fleet, changes_until, fleet_of
from tests.support.waiting import eventually, eventually_answered

THREE = {"": [0], "app": [0, 1, 2]}


def test_each_tenant_is_written_to_its_shard_and_refused_by_the_others() -> None:
    async def play() -> None:
        async with fleet_of(THREE, http__listen="127.0.0.1:0") as fleet:
            memory = await fleet.client(1)
            for shard in range(3):
                space = fleet.tenant_on(shard)
                await memory.space(*space).put("city", shard)
                node = fleet.nodes[shard, "eu"]
                assert await node.memory.spaces() == [space]
                assert shard_of_replica(node.memory.replica_id) == shard
            # A client that knows no shards.
            plain, other = ClusterClient(memory.nodes, retry=True), fleet.tenant_on(2)
            calls = (
                plain.space(*other).put("city", 1), plain.space(*other).counter("n").increment(),
                plain.get_many(other, ["city"]), plain.read(other, "register", "city"),
                plain.space(*other).stream("s").publish(1), plain.changes(other),
            )  # fmt: skip
            for refusal in await asyncio.gather(*calls, return_exceptions=True):
                assert isinstance(refusal, WrongShard)
                assert [*refusal.details["nodes"]] == [fleet.url(2)]
            assert await plain.space(*fleet.tenant_on(1)).get("city", at_least=memory.context) == 1
            url = f"{fleet.nodes[1, 'eu'].faces[0].url}/shard/1/v1/spaces/{','.join(other)}/usage"
            async with aiohttp.request("GET", url, headers=owner_headers()) as answer:
                assert (answer.status, (await answer.json())["code"]) == (421, "wrong_shard")

    run(play)


def test_transaction_of_two_tenants_is_refused_also_on_one_shard() -> None:
    async def play() -> None:
        async with fleet_of({"": [0]}) as fleet:
            for memory in (await fleet.client(), fleet.nodes[0, "eu"].memory):
                async with memory.transaction() as both:
                    both.space("a", "x").put("k", 1)
                    both.space("a", "y").put("k", 1)
                both = memory.transaction()
                both.space("a").put("k", 1)
                both.space("b").put("k", 1)
                with pytest.raises(InvalidValue, match="tenants 'a' and 'b'"):
                    await both.__aexit__(None, None, None)

    run(play)


@pytest.mark.slow
def test_context_of_all_shards_is_awaited_and_read_as_of_in_another_region() -> None:
    async def play() -> None:
        async with fleet_of({"": [0], "app": [0, 1]}, ("eu", "us")) as fleet:
            here = await fleet.client()
            spaces = [fleet.tenant_on(shard) for shard in (0, 1)]
            for space in spaces:
                await here.space(*space).put("city", "Rome")
            before = str(here.context)
            for space in spaces:
                await here.space(*space).put("city", "Oslo")
            there = await fleet.client(1, "us", seen=str(here.seen))
            assert before.startswith("c1.")
            for space in spaces:
                assert await there.space(*space).get("city") == "Oslo"
                assert (await there.read(space, "register", "city", as_of=before)).value == "Rome"
                await there.session(after=here.context).space(*space).put("seen", True)
            assert here.context <= await there.wait_for(here.context)
            assert here.context <= await there.moment(at_us=datetime.now(UTC))

    run(play)


async def _pages(memory: Any, **query: Any) -> list[Any]:
    found, after = [], None
    while True:
        page = await memory.select(after=after, **query)
        values = [None if query.get("datatype") else item.value for item in page]
        found += [(item.space, value, item.score) for item, value in zip(page, values, strict=True)]
        if (after := page.after) is None:
            return found


async def _fill(memory: Any, seed: int) -> None:
    chance = Random(seed)
    await memory.space("app").set_policy(Policy(below=True, facts_per_user=True))
    for number in range(40):
        labels = ("app", f"t{chance.randrange(8)}", "below")[: chance.choice([1, 2, 2, 3])]
        user = chance.choice(["ada", "bob", "cy"])
        space = memory.session(author=f"bot{number % 2}", about=user).space(*labels)
        vector = {"vectors": [[chance.random(), chance.random()]]} if number % 5 else {}
        await space.register(f"k{number % 7}").set({"n": number}, metadata=vector)
        await space.facts.add(f"fact {number}", user=user)
        await space.register("contested").set(number, observed="o1.kA")


async def _answers(memory: Any) -> dict[str, Any]:
    queries: list[dict[str, Any]] = [
        {}, {"newest": True}, {"near": [1.0, 0.2]}, {"where": {"n": {"$gte": 20}}},
        {"datatype": "fact"}, {"prefix": ("app", "t3")},
        {"datatype": "fact", "where": {"OR": [{"user": "ada"}, {"user": {"$in": ["cy"]}}]}},
    ]  # fmt: skip
    exported = [(one["space"], one["type"], one["operation"]) async for one in memory.export()]
    return {
        "spaces": await memory.spaces(),
        "pages": [await _pages(memory, limit=n, **one) for one in queries for n in (3, 100)],
        "count": await memory.count("app"),
        "conflicts": [(one.space, one.key) for one in await memory.conflicts()],
        "mentions": [(one.space, one.datatype) for one in await memory.mentions(about="ada")],
        "export": sorted(exported),
        "policies": [await memory.space("app", f"t{at}").policy() for at in range(8)],
    }


@pytest.mark.slow
def test_three_shards_answer_as_one_cluster_also_after_a_split_and_an_undo() -> None:
    async def play() -> None:
        async with fleet_of(None) as single, fleet_of(THREE) as fleet:
            await single.start(0)
            one, many, since = await single.client(), await fleet.client(2), datetime.now(UTC)
            for memory in (one, many):
                await _fill(memory, 1)
            assert await _answers(many) == await _answers(one)
            await fleet.split(1, 3)
            assert await _answers(many) == await _answers(one)
            undone = [await memory.undo(author="bot1", since=since) for memory in (one, many)]
            assert [each.space for each in undone[0]] == [each.space for each in undone[1]] != []
            assert await many.count(datatype="fact") == await one.count(datatype="fact") == 20

    run(play)


def test_feed_of_all_shards_resumes_at_its_cursor() -> None:
    async def play() -> None:
        async with fleet_of(THREE) as fleet:
            memory = await fleet.client()
            spaces = [fleet.tenant_on(shard) for shard in range(3)]
            async with await memory.changes() as feed:
                for space in spaces:
                    await memory.space(*space).put("first", 1)
                assert sorted(one.space for one in await changes_until(feed, 3)) == sorted(spaces)
            for space in spaces:
                await memory.space(*space).put("second", 1)
            async with await memory.changes(after=str(feed.cursor)) as again:
                assert {one.key for one in await changes_until(again, 3)} == {"second"}
            until = await memory.joined()
            async with await memory.changes(spaces[1], after=feed.cursor) as single:
                while not until <= single.cursor:
                    await single.next()

    run(play)


def test_last_use_of_a_key_is_the_latest_at_any_shard() -> None:
    async def play() -> None:
        async with fleet_of(THREE) as fleet:
            admin = await fleet.client()
            key = await admin.call("create_api_key", ({"name": "a", "author": "a"},))
            uses = [(await admin.call("api_keys", (True,)))[0]["used_us"]]
            for shard in (2, 0, 1):
                holder = await fleet.client(shard, key=key["key"])
                await holder.space(*fleet.tenant_on(shard)).get("city")
                uses.append((await admin.call("api_keys", (True,)))[0]["used_us"])
            assert uses[0] is None
            assert uses[1] < uses[2] < uses[3]

    run(play)


@pytest.mark.slow
def test_shard_that_is_away_is_named_and_the_others_work() -> None:
    async def play() -> None:
        async with fleet_of(THREE) as fleet:
            admin = await fleet.client()
            key = await admin.call("create_api_key", ({"name": "a", "author": "a"},))
            for shard in range(3):
                space = admin.session(about="ada").space(*fleet.tenant_on(shard))
                await space.put("city", "Timbuktu")
            await fleet.stop(2)
            memory = await fleet.client(timeout_ms=1_500)
            calls = (
                memory.spaces(), memory.count(), memory.mentions("x"), anext(memory.export()),
                memory.changes(), memory.erase("ada", reason="asked"),
                memory.call("revoke_api_key", (key["id"],)),
            )  # fmt: skip
            for error in await asyncio.gather(*calls, return_exceptions=True):
                assert isinstance(error, Unreachable)
                assert 2 in error.details["shards"]
                assert "shard 2" in error.message
            living = admin.space(*fleet.tenant_on(1))
            await living.tasks.add("work")
            assert await living.tasks.claim() is not None

            await fleet.start(2)
            (partial,) = await admin.erasures()
            assert (partial["complete"], partial["lacking_shards"]) == (False, [2])
            assert [row["revoked_us"] for row in await admin.call("api_keys", ())] == [None]
            identity = await admin.erase("ada", reason="asked")
            await admin.call("revoke_api_key", (key["id"],))
            with pytest.raises(Unauthenticated):
                await fleet.client(2, key=key["key"])

            async def are_complete() -> bool:
                return all(one["complete"] for one in await admin.erasures())

            await eventually_answered(are_complete, "complete erasures")
            assert not fleet.files_with("Timbuktu")
            receipt = await admin.receipt(identity, subject="ada")
            assert faults_of(receipt) == []
            assert faults_of({**receipt, "by_shard": receipt["by_shard"][:2]})

    run(play)


async def _with_europe(fleet: Fleet, open_to: Any) -> None:
    sites = {0: fleet.site(0, ["eu", "us"]), 1: fleet.site(1, ["eu"], open_to)}
    fleet.write_file({"": [0], "europe": [1]}, sites)
    await fleet.start_all()


@pytest.mark.slow
def test_no_file_outside_europe_has_anything_of_a_european_tenant() -> None:
    async def play() -> None:
        async with fleet_of(None) as fleet:
            await _with_europe(fleet, None)
            admin, tenant = await fleet.client(0, "us"), ("europe", "kunde")
            wanted = {"name": "k", "author": "a", "role": "write", "spaces": [tenant]}
            key = await admin.call("create_api_key", (wanted,))
            for memory in (admin, await fleet.client(1, key=key["key"])):
                space = memory.session(about="jutta").space(*tenant)
                await space.put("wohnort", "Geheimstadt")
                await space.facts.add("Geheimstadt ist schoen", user="jutta")
                await space.stream("anrufe").publish("Geheimstadt")
                await space.tasks.add("Geheimstadt")
                assert await space.facts.of(user="jutta").recall("Geheimstadt")
                assert tenant in await memory.spaces()
                assert [one async for one in memory.export()]
            await admin.space(*tenant).set_policy(Policy(quota_keys=100))
            await admin.session(durability="all").space("world").put("city", "Everywhere")
            assert fleet.files_with("Everywhere", "us-*")
            for text in ("kunde", "Geheimstadt", "wohnort", "jutta", "anrufe"):
                assert fleet.files_with(text, "eu-1")
                assert fleet.files_with(text, "us-*") == []

    run(play)


@pytest.mark.slow
def test_closed_shard_refuses_clients_and_nodes_of_other_regions() -> None:
    async def play() -> None:
        async with fleet_of(None) as fleet:
            await _with_europe(fleet, ())
            await (await fleet.client()).session(about="ada").space("europe", "a").put("k", 1)
            far = await fleet.client(0, "us")
            calls = far.space("europe", "a").get("k"), far.mentions("k"), anext(far.export())
            for error in await asyncio.gather(*calls, return_exceptions=True):
                assert isinstance(error, Forbidden)
                assert "shard 1 is stored in eu" in error.message
            assert await far.spaces() == []
            erase = "erase", "ada", "--reason=asked", "--yes", f"--node={fleet.url(0, 'us')}"
            assert "not counted" in (await asyncio.to_thread(crdtmem, *erase)).stdout
            assert fleet.nodes[1, "eu"].memory.engine.replica.erased.erasures
            with pytest.raises(ConfigError, match="stored in eu only"):
                await fleet.start(1, "us")
            # Without the file, the members refuse it by their record.
            stranger = await fleet.start(1, "us", shards__file="")
            member = fleet.nodes[1, "eu"]

            def is_refused() -> bool:
                rows = [*stranger.peers.status(), *member.peers.status()]
                return any("stored in eu only" in str(row["error"]) for row in rows)

            await eventually(is_refused, "the refusal")
            assert not stranger.memory.engine.state.vector

    run(play)


def test_edited_file_moves_no_tenant() -> None:
    async def play() -> None:
        async with fleet_of({"": [0], "app": [0, 1]}) as fleet:
            space = fleet.tenant_on(0)
            fleet.write_file({"": [0], "app": [1, 0]}, fleet.map.sites)
            for node in fleet.nodes.values():
                node.shards.read_file()
                found = shard_findings(node.shards, node.memory.now_us())
                assert [one.name for one in found] == ["shard"]
            await (await fleet.client(1)).space(*space).put("k", 1)
            assert await fleet.nodes[0, "eu"].memory.spaces() == [space]
            await fleet.stop(1)
            with pytest.raises(ConfigError, match="belongs to shard 1"):
                await fleet.start(1, shards__number=0)

    run(play)
