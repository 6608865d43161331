"""A node retires by a command or by SIGTERM: its clients, tasks, history and later starts."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from crdtmem import connect
from crdtmem.cli import _root
from crdtmem.errors import ConditionFailed, NotCovered
from crdtmem.node.handlers.departure import retire
from crdtmem.node.health.findings import not_ready
from crdtmem.node.node import Node
from crdtmem.node.settings import Settings
from crdtmem.replication.stream_gaps import EventGaps
from tests.support.inside import cluster, run, settings_of, started
from tests.support.shard_fleet import PATIENCE_MS, fleet_of
from tests.support.waiting import eventually, every

pytestmark = pytest.mark.slow


def url(node: Node) -> str:
    return f"unix://{node.settings.control_socket}"


async def command(node: Node, *flags: str) -> Result:
    words = ["retire", f"--node={url(node)}", f"--timeout-ms={PATIENCE_MS}", *flags]
    return await asyncio.to_thread(CliRunner().invoke, _root, words)


def joining(folder: Path, first: Node, **given: Any) -> Settings:
    ring = str(folder / "n0" / "store.db.keys")
    return settings_of(folder, "n1", mesh__keyring=ring, join=first.peers.address, **given)


async def until_alone(node: Node) -> None:
    await eventually(lambda: len(node.memory.engine.epoch.members) == 1, "eviction")


async def force_joins_by_snapshot(node: Node) -> None:
    """Erase a person, since the log then cannot serve a new node."""
    await node.memory.session(about="vera").space("s").put("ticket", "of vera")
    erasure = await node.memory.erase("vera", reason="asked")
    async for _ in every(0.02):
        if (await node.memory.receipt(erasure))["acknowledgements"]:
            break


async def until_refused(node: Node, words: str) -> None:
    async for _ in every(0.02):
        with pytest.raises(NotCovered) as refusal:
            await retire(node, False, 500)
        if words in refusal.value.message:
            break


def test_client_and_tasks_move_on_and_the_store_later_joins_as_a_new_member(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as (one, two):
            former = two.memory.replica_id
            async with await connect([url(two), url(one)], timeout_ms=PATIENCE_MS) as client:
                tasks = client.space("s").tasks
                await tasks.add("running")
                running = await tasks.claim(for_ms=600_000)
                await tasks.add("waiting")
                assert (await command(two)).stdout.splitlines() == [
                    "here/n1 has retired; here/n0 holds its writes and rights",
                    "the members have agreed on its eviction",
                ]
                assert running is not None
                await tasks.done(running, "finished elsewhere")
                waiting = await tasks.claim(timeout_ms=PATIENCE_MS)
                assert waiting is not None
                assert waiting.value == "waiting"
            assert (two.stopping.is_set(), two.memory.replica_id) == (True, former)
            await two.stop()
            await until_alone(one)
            assert [record["node"] for record in one.audit.latest(9, "retire")] == ["here/n1"]
            async with started(two.settings) as again:
                await eventually(lambda: not not_ready(again), "new admission")
                assert again.memory.replica_id != former
                assert await again.memory.set_aside() == []

    run(play)


@pytest.mark.parametrize("by_signal", [False, True])
def test_retirement_is_audited_as_done_and_logs_no_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, by_signal: bool
) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as first:
            async with started(joining(tmp_path, first, retire_on_stop=True)) as second:
                await second.memory.space("s").put("k", 1)
                if by_signal:
                    second.stop_for("SIGTERM")
                else:
                    await command(second)
                await second.stopping.wait()
            await until_alone(first)
            assert [record["result"] for record in first.audit.latest(9, "retire")] == ["done"]

    caplog.set_level("WARNING")
    run(play)
    assert "halted" not in caplog.text
    assert "audit log was not written" not in caplog.text


def test_node_of_a_shard_retires_from_that_shard_alone() -> None:
    async def play() -> None:
        async with fleet_of({"": [0]}, ("us",)) as fleet:
            await (await fleet.client(0, "us")).space("europe", "a").put("city", "Bonn")
            await fleet.split(0, 1, ("europe",), whole=True, regions=("us", "eu"))
            assert (await command(fleet.nodes[1, "us"])).exit_code == 0
            await fleet.stop(1, "us")
            await until_alone(fleet.nodes[1, "eu"])
            assert await fleet.nodes[1, "eu"].memory.space("europe", "a").get("city") == "Bonn"
            assert not fleet.nodes[0, "us"].stopping.is_set()

    run(play)


def test_node_stops_although_the_caller_has_gone(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as (one, two):
            call = asyncio.ensure_future(retire(two, False, PATIENCE_MS))
            await eventually(lambda: two.memory.engine.departure.refuses_writes, "departure")
            call.cancel()
            await two.stopping.wait()
            await until_alone(one)

    run(play)


@pytest.mark.parametrize("fetches", [True, False])
def test_only_holder_of_history_retires_once_it_is_fetched_or_given_up(
    tmp_path: Path, fetches: bool
) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as first:
            space = first.memory.space("s")
            early = (await space.put("k", "early")).context
            await space.put("k", "late")
            await force_joins_by_snapshot(first)
            async with started(joining(tmp_path, first, history__fetch=fetches)) as second:
                await eventually(lambda: second.memory.engine.epoch.is_member, "admission")
                if fetches:
                    assert "history_lost" not in await retire(first, False, PATIENCE_MS)
                    await first.stop()
                    assert await second.memory.space("s").register("k").get(as_of=early) == "early"
                    return
                await until_refused(first, "to fetch the history")
                assert "only its store holds the hist" in (await command(first, "--force")).stdout

    run(play)


def test_only_holder_of_events_retires_once_they_are_fetched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as first:
            for number in range(5):
                await first.memory.space("s").stream("orders").publish(number)
            await force_joins_by_snapshot(first)
            monkeypatch.setattr(EventGaps, "_peer_for", lambda *_: None)
            async with started(joining(tmp_path, first)) as second:
                await eventually(lambda: len(second.memory.engine.sync.events), "gap of events")
                await until_refused(first, "to fetch the older events")
                monkeypatch.undo()
                assert "events_lost" not in await retire(first, False, PATIENCE_MS)
                await first.stop()
                assert len((await second.memory.space("s").stream("orders").read()).events) == 5

    run(play)


def test_quarantined_writes_keep_a_node_from_retiring(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as (one, two):
            await two.memory.space("s").put("k", "first")
            await two.stop()
            async with started(settings_of(tmp_path, "n1", isolated=True)) as alone:
                await alone.memory.space("s").put("k", "only here")
            await one.memory.evict(two.memory.replica_id, forced=True)
            await until_alone(one)
            async with started(two.settings) as back:
                await eventually(lambda: len(one.memory.engine.epoch.members) == 2, "admission")
                await eventually(lambda: not not_ready(back), "readiness")
                with pytest.raises(ConditionFailed, match="quarantined writes"):
                    await retire(back, False, PATIENCE_MS)
                assert (await retire(back, True, PATIENCE_MS))["writes_lost"]

    run(play)


def test_sigterm_stops_a_node_that_cannot_retire_and_logs_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as first:
            settings = joining(tmp_path, first, retire_on_stop=True, retire_timeout_ms=200)
            async with started(settings) as second:
                await second.memory.space("s").put("k", 1)
                await first.stop()
                second.stop_for("SIGTERM")
                await second.stopping.wait()

    run(play)
    assert "stops without having retired" in caplog.text
    assert "here/n0 to acknowledge its writes" in caplog.text
