"""No answer of a single shard, and no store or backup of one, passes for the whole memory."""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from crdtmem import Memory, Policy, SyncMemory, attach, attach_sync
from crdtmem.crdt.facts.user_groups import group_of
from crdtmem.errors import ConditionFailed, WrongShard
from crdtmem.memory.one_shard import READS
from crdtmem.node.http.console_server import serving_console
from crdtmem.runtime.subjects.receipts import faults_of, fingerprint, keys_in
from tests.api.erasures import is_erasure_complete
from tests.support.inside import run
from tests.support.shard_fleet import Fleet, fleet_of
from tests.support.store_commands import command
from tests.support.waiting import eventually_answered

pytestmark = pytest.mark.slow

TWO = {"": [0], "shop": 1}


async def _fill(fleet: Fleet) -> None:
    memory = await fleet.client()
    for space in ("crm", "shop"):
        await memory.session(about="mira").space(space).put("k", "her-diagnosis")
    await memory.close()


async def _stopped_store(fleet: Fleet) -> Path:
    """Write about mira on both shards, stop the first, and return its store."""
    await _fill(fleet)
    await fleet.stop(0)
    return fleet.folder / "eu-0" / "store.db"


async def _command(store: Path, *words: str, code: int = 0) -> str:
    return await asyncio.to_thread(command, store, *words, code=code)


def test_store_of_one_shard_refuses_erasures_and_policies() -> None:
    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            store = await _stopped_store(fleet)
            for opening in (Memory.open, attach):
                async with opening(store) as memory:
                    with pytest.raises(ConditionFailed, match=r"only shard 0.*refuses erasures"):
                        await memory.erase("mira", reason="asked")
                    with pytest.raises(ConditionFailed, match=r"only shard 0.*refuses policies"):
                        await memory.space("crm").set_policy(Policy(quota_keys=5))
                    assert await memory.space("crm").get("k") == "her-diagnosis"
                    await memory.space("crm").put("other", 1)
                    assert not await memory.erasures()

    run(play)


@pytest.mark.parametrize("opening", [SyncMemory.open, attach_sync])
def test_store_of_one_shard_refuses_reads_and_writes_of_another_shard(opening: Any) -> None:
    def read(store: Path) -> None:
        with opening(store) as memory:
            shop = memory.space("shop")
            for call in (
                lambda: shop.get("k"),
                shop.keys,
                shop.facts.of(user="mira").get_all,
                shop.stream("orders").read,
                lambda: list(memory.export("shop")),
                lambda: list(memory.export("shop", about="mira")),
                lambda: shop.facts.of(user="mira").recall("diagnosis"),
                lambda: shop.facts.of(user="mira").add("Mira is ill."),
                lambda: shop.put("k", 1),
                lambda: shop.counter("n").get(),
                lambda: shop.set("tags").get(),
                shop.tasks.counts,
                shop.tasks.list,
                shop.policy,
                lambda: memory.get_many("shop", ["k"]),
                lambda: memory.history("shop", "register", "k"),
                lambda: memory.read(space="shop", datatype="register", key="k"),
                lambda: memory.select("shop"),
                lambda: memory.count("shop"),
                lambda: memory.usage("shop"),
                lambda: memory.conflicts("shop"),
                lambda: memory.changes("shop"),
                lambda: memory.mentions(about="mira", space="shop"),
                lambda: memory.undo(author="ada", since=1, space="shop"),
            ):
                with pytest.raises(WrongShard, match="'shop' is on shard 1"):
                    call()
            assert memory.space("crm").get("k") == "her-diagnosis"
            assert memory.space("crm").policy() is not None
            assert (memory.spaces(), memory.count(), memory.count("crm")) == ([("crm",)], 1, 1)
            assert [record["space"] for record in memory.export()] == [["crm"]]

    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            store = await _stopped_store(fleet)
            await asyncio.to_thread(read, store)
            assert "is on shard 1" in await _command(store, "get", "shop", "k", code=4)

    run(play)


def test_each_method_that_reads_a_space_is_guarded() -> None:
    named = {
        name
        for name, method in inspect.getmembers(Memory, inspect.isfunction)
        if "space" in inspect.signature(method).parameters
    }
    check_themselves = {"export", "mentions"}
    use_others = {"undo", "_register_value"}
    write = {"_commit_put", "_commit_puts", "_commit_register_values"}
    tell_of_the_replica = {"_catch_up", "_founding", "_lacks_groups", "_member_ids", "_node_time"}
    are_for_nodes = {
        "_read_thread", "_send_briefing", "_send_review", "_send_step", "_shard_clients",
    }  # fmt: skip
    assert named - {*READS} == (
        check_themselves | use_others | write | tell_of_the_replica | are_for_nodes
    )


def test_store_of_one_shard_exports_a_person_only_from_a_named_space(tmp_path: Path) -> None:
    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            store, file = await _stopped_store(fleet), tmp_path / "mira.jsonl"
            for opening in (Memory.open, attach):
                async with opening(store) as memory:
                    with pytest.raises(ConditionFailed, match=r"only shard 0.*export a person"):
                        await anext(memory.export(about="mira"))
                    part = [one async for one in memory.export("crm", about="mira")]
                    assert "her-diagnosis" in str(part)
            refusal = await _command(store, "export", str(file), "--about", "mira", code=4)
            assert "running node" in refusal
            assert not file.exists()
            assert "not searched: shard 1" in await _command(store, "subject", "mira")
            assert "her-diagnosis" in await _command(store, "export")

            await fleet.start(0)
            whole = (await fleet.client()).export(about="mira")
            assert sorted([one["space"] async for one in whole]) == [["crm"], ["shop"]]

    run(play)


@pytest.mark.parametrize("opening", [Memory.open, attach])
def test_user_of_another_shard_does_not_seem_unknown_in_a_spread_space(opening: Any) -> None:
    async def play() -> None:
        async with fleet_of({"": [0], "app": [0, 1]}) as fleet:
            owner = fleet.map.placement.owner
            users = {owner(group_of(("app",), f"user{at}")): f"user{at}" for at in range(20)}
            for user in users.values():
                spread = (await fleet.client()).space("app").spread_facts
                await spread.of(user=user).add("I cannot eat nuts.")
            await fleet.stop(0)
            async with opening(fleet.folder / "eu-0" / "store.db") as memory:
                facts = memory.space("app").facts
                assert await memory.space("app").spread_facts.of(user=users[0]).count() == 1
                assert await facts.of(user=users[0]).count() == 1
                with pytest.raises(WrongShard):
                    await facts.of(user=users[1]).count()
                with pytest.raises(WrongShard):
                    await memory.space("app").spread_facts.count(everybody=True)
                with pytest.raises(ConditionFailed, match="lies on several shards"):
                    await memory.count("app", datatype="fact")

    run(play)


@pytest.mark.parametrize("opening", [Memory.open, attach])
def test_store_without_groups_does_not_deny_those_of_another_shard(opening: Any) -> None:
    async def play() -> None:
        async with fleet_of({"": [0], "app": [0, 1]}) as fleet:
            owner, names = fleet.map.placement.owner, [f"user{at}" for at in range(20)]
            user = next(one for one in names if owner(group_of(("app",), one)) == 1)
            await (await fleet.client()).space("app").spread_facts.of(user=user).add("No nuts.")
            await fleet.stop(0)
            async with opening(fleet.folder / "eu-0" / "store.db") as memory:
                with pytest.raises(WrongShard):
                    await memory.space("app").facts.of(user=user).count()

    run(play)


@pytest.mark.deep
def test_erasure_on_one_shard_is_incomplete_until_it_is_repeated_for_all() -> None:
    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            await _fill(fleet)
            alone = fleet.nodes[0, "eu"].memory
            await fleet.stop(1)
            # This requester is also that of the erasures which concern one shard.
            await alone.erase("mira", reason="asked", requested_by="crdtmem")

            async def is_done_here() -> bool:
                return bool((await alone.erasures())[0]["complete_in_shard"])

            await eventually_answered(is_done_here, "the erasure in its shard")
            await fleet.stop(0)
            store = fleet.folder / "eu-0" / "store.db"
            (row,) = json.loads(await _command(store, "receipt", "--json"))["erasures"]
            assert (row["complete"], row["complete_in_shard"]) == (False, True)
            assert row["unchecked_shards"] == [1]
            assert "not asked: shard 1" in await _command(store, "receipt")
            assert (await _command(store, "receipt", row["id"])).endswith("pending\n")
            assert "about mira on shard 0" in await _command(store, "subject", "mira")
            part = json.loads(await _command(store, "receipt", row["id"], "--json"))
            assert faults_of(part, None, fingerprint(keys_in(part))) == [part["waits"]["shards"]]

            async with (
                attach(store) as attached,
                serving_console(attached, 0) as address,
                aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as browser,
            ):
                assert "holds only shard 0" in await (await browser.get(address)).text()
                page = await (await browser.get(address.partition("?")[0] + "persons")).text()
                assert "erased on this shard only" in page
                assert "erased everywhere" not in page

            await fleet.start(0)
            await fleet.start(1)
            memory = await fleet.client()
            await memory.erase("mira", reason="asked")
            await eventually_answered(lambda: is_erasure_complete(memory), "complete erasures")
            assert faults_of(await memory.receipt(row["id"])) == []
            assert not fleet.files_with("her-diagnosis")

    run(play)


def test_part_of_a_receipt_is_valid_only_with_all_others() -> None:
    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            owner = await fleet.client()
            key = await owner.call(
                "create_api_key", ({"name": "a", "author": "a", "role": "admin"},)
            )
            memory = await fleet.client(key=key["key"])
            identity = await memory.erase("mira", reason="asked", requested_by="crdtmem")
            await eventually_answered(lambda: is_erasure_complete(memory), "complete erasure")
            receipt = await memory.receipt(identity)
            assert faults_of(receipt) == []
            for number, part in enumerate(receipt["by_shard"]):
                # A router merges these, so they do not wait for the other shards.
                shard = (await memory._shard_clients(None))[number]
                assert (part["waits"], (await shard.erasures())[0]["complete"]) == ({}, True)
                (fault,) = faults_of(part)
                assert f"lacks shard {1 - number}" in fault
                assert faults_of({**part, "shards": [number]})
                assert faults_of({**receipt, "by_shard": [part, part]})
                embedded = fleet.nodes[number, "eu"].memory
                assert not (await embedded.erasures())[0]["complete"]
                assert (await embedded.receipt(identity))["waits"] == {"shards": fault}

    run(play)


def test_store_and_backup_of_a_shard_say_so(tmp_path: Path, caplog: Any) -> None:
    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            store = await _stopped_store(fleet)
            for opening in (Memory.open, attach):
                caplog.clear()
                async with opening(store):
                    (warning,) = [one for one in caplog.records if one.name == "crdtmem.shards"]
                assert warning.levelno == logging.WARNING
                assert "only shard 0 of its memory, and nothing of shard 1" in warning.getMessage()
            printed = await _command(store, "backup", str(tmp_path / "backup.db"))
            assert "this backup holds only shard 0" in printed

    run(play)


def test_only_shard_is_the_whole_memory() -> None:
    async def play() -> None:
        async with fleet_of({"": [0]}) as fleet:
            memory = fleet.nodes[0, "eu"].memory
            identity = await memory.erase("mira", reason="asked")
            await eventually_answered(lambda: is_erasure_complete(memory), "complete erasure")
            assert faults_of(await memory.receipt(identity)) == []

    run(play)


@pytest.mark.parametrize("opening", [Memory.open, attach])
def test_store_of_one_shard_undoes_and_lists_conflicts_only_of_its_own_spaces(opening: Any) -> None:
    async def play() -> None:
        async with fleet_of({"": [0], "app": [0, 1]}) as fleet:
            owner, writer = fleet.map.placement.owner, (await fleet.client()).session(author="ada")
            users = {owner(group_of(("app",), f"user{at}")): f"user{at}" for at in range(20)}
            for user in users.values():
                await writer.space("app").spread_facts.of(user=user).add("No nuts.")
            await writer.space("crm").put("k", 1)
            await fleet.stop(0)
            store = fleet.folder / "eu-0" / "store.db"
            async with opening(store) as memory:
                with pytest.raises(ConditionFailed, match=r"only shard 0.*several shards"):
                    await memory.conflicts("app")
                for space in "app", None:
                    with pytest.raises(ConditionFailed, match=r"only shard 0.*an undo") as refused:
                        await memory.undo(author="ada", since=1, space=space)
                    assert "running node" in refused.value.hint
                    assert "name a space" in refused.value.hint
                assert await memory.space("app").spread_facts.of(user=users[0]).count() == 1
                assert await memory.conflicts("crm") == []
                undone = await memory.undo(author="ada", since=1, space="crm")
                assert [one.key for one in undone] == ["k"]
                assert await memory.space("crm").get("k") is None
            undo = "undo", "--author", "ada", "--since", "1h"
            for words in undo, (*undo, "--space", "app"), ("conflicts", "app"):
                assert "running node" in await _command(store, *words, code=4)

    run(play)
