"""Rights of budgets when a replica id ends: on nodes, by commands, and through an export."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from crdtmem import InsufficientRights, InvalidValue, NotCovered, SyncMemory, UnknownName, connect
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.node.node import Node
from crdtmem.replica.transaction import Operation, Transaction
from crdtmem.store.restore import restore
from tests.support.inside import cluster, run, settings_of, started
from tests.support.store_commands import command, figures
from tests.support.waiting import eventually, eventually_answered


def tokens(node: Node) -> Any:
    return node.memory.space("shop").bounded_counter("tokens")


async def call(node: Node, verb: str, *body: Any) -> Any:
    async with await connect(f"unix://{node.settings.control_socket}") as client:
        return await client.call(verb, body, wait_ms=30_000)


async def reclaim(node: Node, spent: int | None, timeout_ms: int = 20_000) -> Any:
    return await call(node, "reclaim", spent, None, "", None, timeout_ms)


async def lose(lost: Node, *staying: Node) -> None:
    """Stop a node once the others have its writes, and evict it."""
    replica, context = lost.memory.replica_id, await lost.memory.joined()
    for node in staying:
        await node.memory.wait_for(context)
    await lost.stop()
    await staying[0].memory.evict(replica, forced=True)
    await eventually(lambda: all(replica in n.memory.engine.epoch.settled for n in staying), "cut")


def alarms(node: Node) -> list[dict[str, Any]]:
    node.health.check()
    return [one for one in node.health.board.as_value() if one["name"] == "budget_stranded"]


def test_leaving_node_hands_its_rights_over_while_its_clients_spend(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as (one, two):
            await tokens(two).mint(100)
            await two.memory.space("shop").map("plans").apply("a", "bounded_counter", "mint", 7)
            await tokens(two).consume(30)
            left = asyncio.ensure_future(call(two, "leave", False, 20_000))
            await eventually(lambda: two.memory.engine.rights.is_leaving, "hand-over")
            with pytest.raises(InsufficientRights):
                await tokens(two).consume(1)
            await left
            await lose(two, one)
            kept = f"{one.memory.replica_id:016x}"
            assert await tokens(one).get() == {
                "available": 70,
                "consumed": 30,
                "rights": {kept: 70},
            }
            assert (await one.memory.space("shop").map("plans").get())["a"]["rights"] == {kept: 7}
            assert not alarms(one)

    run(play)


@pytest.mark.slow
def test_evicted_node_returns_its_rights_under_its_new_id(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 3) as (one, _, three):
            await tokens(three).mint(100)
            await one.memory.wait_for((await tokens(three).consume(30)).context)
            former = three.memory.replica_id
            await one.memory.evict(former, forced=True)

            async def is_back() -> bool:
                rights = {f"{three.memory.replica_id:016x}": 70}
                back = {"available": 70, "consumed": 30, "rights": rights}
                return three.memory.replica_id != former and await tokens(one).get() == back

            await eventually_answered(is_back, "return of the rights")
            assert not alarms(one)

    run(play)


def test_rights_come_back_once_when_two_nodes_reclaim_at_once(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 3) as (one, two, three):
            await tokens(three).mint(100)
            await three.memory.space("shop").map("plans").apply("a", "bounded_counter", "mint", 7)
            await lose(three, one, two)
            (alarm,) = alarms(one)
            assert "here/n2" in alarm["message"]
            assert "107 rights of 2 budgets" in alarm["message"]
            assert "crdtmem budgets reclaim" in alarm["remedy"]
            assert "tokens" not in str(alarm), "probes show alarms without an API key"
            with pytest.raises(InsufficientRights, match="100 stranded"):
                await tokens(one).consume(1)
            with pytest.raises(InvalidValue, match="which of 2 budgets"):
                await reclaim(one, 5)

            answers = await asyncio.gather(reclaim(one, 0), reclaim(two, 0), reclaim(one, 0))
            assert sorted(answer["returned"] for answer in answers) == [0, 0, 107]
            await one.memory.wait_for(await two.memory.joined())
            assert (await tokens(one).get())["available"] == 100
            assert (await one.memory.space("shop").map("plans").get())["a"]["available"] == 7
            assert not alarms(one)
            await tokens(one).consume(100, timeout_ms=20_000)
            with pytest.raises(InsufficientRights):
                await tokens(one).consume(1)

    run(play)


@pytest.mark.slow
def test_reclaim_names_the_member_that_is_away_and_changes_nothing(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 3) as (one, two, three):
            await tokens(three).mint(100)
            await lose(three, one, two)
            await two.stop()
            with pytest.raises(NotCovered, match="waits for here/n1"):
                await reclaim(one, 0, timeout_ms=200)
            assert (await call(one, "stranded"))["stranded"] == 100
            await one.memory.evict(two.memory.replica_id, forced=True)
            assert (await reclaim(one, None))["spent"] == 100
            assert await tokens(one).get() == {"available": 0, "consumed": 100, "rights": {}}

    run(play)


# ------------------------------------------------------------------ a copied store


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    """The copy of a store that has consumed 30 of 100 rights."""
    (tmp_path / "first").mkdir()
    with SyncMemory.open(f"sqlite:///{tmp_path}/first/a.db") as memory:
        memory.space("shop").bounded_counter("tokens").mint(100)
        memory.space("shop").bounded_counter("tokens").consume(30)
    shutil.copytree(tmp_path / "first", tmp_path / "copy")
    return tmp_path / "copy" / "a.db"


def test_command_takes_back_the_rights_of_a_copied_store(copy: Path) -> None:
    assert "stranded: 70 rights" in command(copy, "budgets")
    (row,) = json.loads(command(copy, "budgets", "--json"))["budgets"]
    assert (row["space"], row["key"], row["stranded"]) == (["shop"], "tokens", 70)

    chosen = ("budgets", "reclaim", "shop", "tokens")
    assert "needs --spent" in command(copy, *chosen, code=2)
    assert "give --all" in command(copy, "budgets", "write-off", code=2)
    assert "expected a replica id" in command(copy, *chosen, "--spent=0", "--replica=eu", code=2)
    assert "of the 70 that are stranded" in command(copy, *chosen, "--spent=71", code=4)
    assert "no such rights" in command(copy, "budgets", "write-off", "shop", "calls")
    assert "no such rights" in command(copy, *chosen, "--spent=0", "--replica=7")
    assert figures(copy) == (0, 30, 70)

    answer = json.loads(command(copy, *chosen, "--spent=5", "--replica", row["replica"], "--json"))
    assert (answer["returned"], answer["spent"]) == (65, 5)
    assert "no such rights" in command(copy, *chosen, "--spent=5")
    assert figures(copy) == (65, 35, 0)


def test_counter_is_spent_and_deleted_after_a_settlement(copy: Path) -> None:
    command(copy, "budgets", "reclaim", "--all", "--spent=0")
    with SyncMemory.open(f"sqlite:///{copy}") as memory:
        budget = memory.space("shop").bounded_counter("tokens")
        budget.consume(60)
        budget.mint(5)
        assert (budget.held(), budget.get()["consumed"]) == (15, 90)
        budget.delete()
        budget.mint(1)
    assert figures(copy) == (1, 0, 0)


@pytest.mark.parametrize("name", ["settle", "_rights"])
def test_client_cannot_settle_rights_without_the_lock(tmp_path: Path, name: str) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 1) as (node,):
            transaction, code = Transaction(), DATATYPES["bounded_counter"].code
            transaction.add(Operation(("shop",), code, "tokens", name, (7, 1, 0, 0)))
            with pytest.raises(UnknownName):
                await node.memory.commit(transaction)

    run(play)


def test_import_keeps_stranded_rights_stranded_and_counts_them_once(copy: Path) -> None:
    target, exported = copy.parent.parent / "target.db", str(copy.parent / "all.jsonl")
    SyncMemory.open(f"sqlite:///{target}").close()
    assert "stranded: 70 rights" in command(copy, "budgets")
    command(copy, "export", exported)
    for _ in range(2):
        command(target, "import", exported)
        assert figures(target) == (0, 30, 70)
    assert "an import" in command(target, "budgets")

    # Both sides take the rights back; the next import must not bring them a second time.
    for store in (target, copy):
        command(store, "budgets", "reclaim", "--all", "--spent=0")
    command(copy, "export", f"{exported}.later.jsonl")
    for file in (exported, f"{exported}.later.jsonl"):
        command(target, "import", file)
        assert figures(target) == (70, 30, 0)


def test_node_on_the_backup_of_a_sound_member_awaits_no_eviction(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 1) as (source,):
            await tokens(source).mint(100)
            given = {"join": source.peers.address, "mesh__keyring": f"{tmp_path}/n0/store.db.keys"}
            settings = settings_of(tmp_path, "copy", **given)
            await call(source, "backup", f"{tmp_path}/backup")
            restore(tmp_path / "backup", tmp_path / "copy" / "store.db")
            async with started(settings) as restored:
                await eventually(lambda: restored.memory.engine.epoch.is_member, "admission")
                assert (await call(restored, "stranded"))["not_evicted"] == ()

    run(play)


def test_rights_go_to_no_stranger_and_those_that_went_are_stranded(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as (one, two):
            state, mistyped = one.memory.engine.state, two.memory.replica_id ^ 1
            await tokens(one).mint(100)
            await tokens(one).transfer(10, two.memory.replica_id)
            with pytest.raises(InvalidValue, match="is no member"):
                await tokens(one).transfer(60, mistyped)
            # The previous release has not checked the id.
            outsiders, state.outsiders = state.outsiders, frozenset()
            await tokens(one).transfer(60, mistyped)
            state.outsiders = outsiders
            assert (await tokens(one).get())["available"] == 40
            assert (await reclaim(one, 0))["returned"] == 60
            await one.memory.wait_for(await two.memory.joined())
            assert (await tokens(one).get())["available"] == 100

    run(play)
