"""No way out of a cluster drops the only copy of writes, history or events, unless forced."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from crdtmem import Memory
from crdtmem.cli import _root
from crdtmem.errors import ConditionFailed, NotCovered
from crdtmem.history.announcements import announcement_of
from crdtmem.memory.only_copies import Inquiry
from crdtmem.node.gap_record import OwnHistory
from crdtmem.node.handlers.cluster import members_of, reachable_members
from crdtmem.node.health.findings import not_ready
from crdtmem.node.node import Node
from crdtmem.replication.stream_gaps import EventGaps
from tests.support.inside import alarms, cluster, run, settings_of, start, started
from tests.support.shard_fleet import PATIENCE_MS
from tests.support.snapshot_joins import announced, call, erased, until_gap_is_known
from tests.support.waiting import eventually, every

pytestmark = pytest.mark.slow


def test_only_holder_of_events_leaves_once_they_are_fetched(tmp_path: Path, monkeypatch) -> None:
    async def play() -> None:
        async with erased(tmp_path) as nodes:
            first = nodes.first
            for number in range(5):
                await first.memory.space("s").stream("orders").publish(number)
            with monkeypatch.context() as stalled:
                stalled.setattr(EventGaps, "_peer_for", lambda *_: None)
                new = await nodes.join("new")
                with pytest.raises(NotCovered, match=r"cannot leave yet|not yet acknowledged"):
                    await call(first, "leave", False, 100)
                record = first.memory.engine, new.memory.replica_id
                await eventually(lambda: announcement_of(*record).record, "announcement")
                with pytest.raises(ConditionFailed, match="only copy of the older events"):
                    await call(new, "evict", first.memory.replica_id, False)
            left = await call(first, "leave", False, PATIENCE_MS)
            assert not {"events_lost", "history_lost"} & left.keys()
            await first.stop()
            assert len((await new.memory.space("s").stream("orders").read()).events) == 5

    run(play)


def test_region_with_the_only_history_is_evicted_only_by_force(tmp_path: Path) -> None:
    async def play() -> None:
        async with erased(tmp_path) as nodes:
            first = nodes.first
            laptop = await nodes.join("laptop", region="far", history__fetch=False)
            await until_gap_is_known(laptop, first)
            await first.stop()
            await eventually(lambda: members_of(laptop)[1]["state"] != "alive", "departure")
            with pytest.raises(ConditionFailed, match="only copy of the history"):
                await call(laptop, "evict", first.memory.replica_id, False, True)
            assert await call(laptop, "evict", first.memory.replica_id, True, True)

    run(play)


def test_dead_member_needs_force_only_for_writes_that_it_has_announced(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 3) as (one, two, dead):
            victim, engine = dead.memory.replica_id, one.memory.engine
            await dead.memory.session(durability="all").space("s").put("k", 1)
            await dead.stop()
            await eventually(lambda: victim not in reachable_members(one), "departure")
            last = dead.memory.engine.state.vector[victim]
            engine.epoch.acknowledged(victim)[victim] = last + 1_000
            with pytest.raises(ConditionFailed, match=r"only copy of 1,0\d\d writes"):
                await call(one, "evict", victim, False)
            assert await call(two, "evict", victim, False)

    run(play)


def test_former_id_needs_force_only_for_writes_that_its_successor_lacks(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 3) as (one, two, dead):
            victim, epoch = dead.memory.replica_id, one.memory.engine.epoch
            await dead.memory.session(durability="all").space("s").put("k", 1)
            await dead.stop()
            await eventually(lambda: victim not in reachable_members(one), "departure")
            last, heir = dead.memory.engine.state.vector[victim] + 1_000, two.memory.replica_id
            epoch.acknowledged(victim)[victim] = last

            def inherit(through: int) -> None:
                record = epoch.records[heir]
                epoch.records[heir] = replace(record, predecessor=victim, predecessor_last=through)

            inherit(last - 1)
            with pytest.raises(ConditionFailed, match=r"only copy of 1 write\b"):
                await call(one, "evict", victim, False)
            inherit(last)
            assert await call(one, "evict", victim, False)

    run(play)


def test_node_that_has_just_started_waits_for_a_member_before_it_leaves(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as (one, two):
            address = one.peers.address
            await one.stop()
            await two.memory.space("s").put("k", "only here")
            await two.stop()
            async with started(two.settings) as back:
                leaving = asyncio.ensure_future(call(back, "leave", False, PATIENCE_MS))
                with pytest.raises(ConditionFailed, match="no other member can be reached"):
                    await call(back, "leave", False, 200)
                assert not leaving.done()
                async with started(settings_of(tmp_path, "n0", listen=address)) as heir:
                    assert (await leaving)["holders"] == (f"{heir.memory.replica_id:016x}",)
                    assert await heir.memory.space("s").get("k") == "only here"

    run(play)


def test_lone_node_is_refused_to_leave_without_a_wait(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 1) as (lone,):
            with pytest.raises(ConditionFailed, match="no other member can be reached"):
                await call(lone, "leave", False, 3_600_000)

    run(play)


def test_quarantined_writes_keep_a_node_from_leaving(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as (one, two):
            await two.stop()
            async with started(settings_of(tmp_path, "n1", isolated=True)) as alone:
                await alone.memory.space("s").put("k", "only here")
            await one.memory.evict(two.memory.replica_id, forced=True)
            await eventually(lambda: len(one.memory.engine.epoch.members) == 1, "eviction")
            async with started(two.settings) as back:
                await eventually(lambda: len(one.memory.engine.epoch.members) == 2, "admission")
                await eventually(lambda: not not_ready(back), "readiness")
                with pytest.raises(ConditionFailed, match=r"cannot leave.*quarantined writes"):
                    await call(back, "leave", False, PATIENCE_MS)
                assert not back.stopping.is_set()

    run(play)


@pytest.mark.parametrize("door", ["Memory.evict", "embedded", "exclude"])
def test_only_holder_of_history_is_given_up_only_by_force(tmp_path: Path, door: str) -> None:
    async def play() -> None:
        async with erased(tmp_path) as nodes, AsyncExitStack() as stack:
            victim = nodes.first.memory.replica_id
            laptop = await nodes.join("laptop", history__fetch=False)
            await until_gap_is_known(laptop, nodes.first)
            memory = laptop.memory
            if door == "embedded":
                await laptop.stop()
                opening = Memory.open(laptop.settings.store, region="here", tune_gc=False)
                memory = await stack.enter_async_context(opening)

            async def give_up(*, forced: bool) -> None:
                if door == "exclude":
                    await call(laptop, "exclude", victim, PATIENCE_MS, *[True][:forced])
                else:
                    await memory.evict(victim, forced=forced)

            with pytest.raises(ConditionFailed, match=r"only copy of the history.*--force"):
                await give_up(forced=False)
            epoch = memory.engine.epoch
            assert not {*epoch.excluded, *epoch.leaving}
            await give_up(forced=True)
            await eventually(
                lambda: victim in {*epoch.excluded, *epoch.leaving, *epoch.settled}, "the end"
            )

    run(play)


def test_command_excludes_the_only_holder_only_by_force(tmp_path: Path) -> None:
    async def play() -> None:
        async with erased(tmp_path) as nodes:
            laptop = await nodes.join("laptop", history__fetch=False)
            await until_gap_is_known(laptop, nodes.first)
            words = [
                "evict",
                "first",
                "--exclude",
                "--yes",
                "--node",
                laptop.settings.control_socket,
            ]
            for more, is_done in (([], False), (["--force"], True)):
                assert not laptop.memory.engine.epoch.excluded
                done = await asyncio.to_thread(CliRunner().invoke, _root, [*words, *more])
                assert (done.exit_code == 0) == is_done, done.output
            assert laptop.memory.engine.epoch.excluded

    run(play)


async def _until_whole(node: Node, at: Node) -> None:
    """Wait until another node knows by an announcement that a node has all of the history."""
    Inquiry(at.memory)
    await eventually(lambda: announced(at, node).record, "an announcement")
    await eventually(lambda: not announced(at, node).gaps, "the history")


def _silence(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep all nodes but one from announcing their history."""
    announce = OwnHistory._announce

    async def announce_at_node(history: OwnHistory) -> None:
        if history is node.history:
            await announce(history)

    monkeypatch.setattr(OwnHistory, "_announce", announce_at_node)


@pytest.mark.deep
def test_node_does_not_leave_while_a_member_is_silent_about_its_gap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def play() -> None:
        async with erased(tmp_path) as nodes:
            _silence(nodes.first, monkeypatch)
            await nodes.join("laptop", history__fetch=False)
            with pytest.raises(NotCovered, match="cannot leave yet"):
                await call(nodes.first, "leave", False, 3_000)
            assert not nodes.first.stopping.is_set()

    run(play)


@pytest.mark.deep
@pytest.mark.parametrize("verb", ["leave", "retire"])
def test_member_vouches_only_by_a_new_announcement(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, verb: str
) -> None:
    async def play() -> None:
        async with erased(tmp_path) as nodes:
            first, new = nodes.first, await nodes.join("new")
            await _until_whole(new, first)
            with monkeypatch.context() as patch:
                _silence(first, patch)
                with pytest.raises(NotCovered, match="to confirm"):
                    await call(first, verb, False, 700)
            assert "history_lost" not in await call(first, verb, False, PATIENCE_MS)

    run(play)


@pytest.mark.deep
def test_eviction_at_a_node_with_a_gap_needs_the_word_of_a_holder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def play() -> None:
        async with erased(tmp_path) as nodes:
            first, holder = nodes.first, await nodes.join("holder")
            laptop = await nodes.join("laptop", history__fetch=False)
            await until_gap_is_known(laptop, first, holder)
            await _until_whole(holder, laptop)
            with monkeypatch.context() as patch:
                _silence(laptop, patch)
                with pytest.raises(ConditionFailed, match=r"only copy.*here/holder has not"):
                    await laptop.memory.evict(first.memory.replica_id)
            await laptop.memory.evict(first.memory.replica_id)

    run(play)


@pytest.mark.deep
@pytest.mark.parametrize("held", ["events", "history"])
def test_automatic_eviction_loses_nothing_that_only_an_away_member_holds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, held: str
) -> None:
    async def play() -> None:
        hasty = {"evict_after_ms": 1_000, "remove_after_ms": 0, "history__fetch": False}
        first = await start(settings_of(tmp_path, "first"))
        ring = {"mesh__keyring": f"{tmp_path}/first/store.db.keys"}
        pod = settings_of(tmp_path, "pod", short_lived=True, join=first.peers.address, **ring)
        async with started(pod) as node:
            await node.memory.space("s").put("k", 1)
            await first.memory.wait_for(await node.memory.joined())
            await first.stop()
            early = (await node.memory.space("s").put("k", 2)).context
            await node.memory.space("s").put("k", 3)
            for number in range(5 * (held == "events")):
                await node.memory.space("s").stream("orders").publish(number)
            await node.memory.session(about="vera").space("s").put("ticket", "of vera")
            erasure = await node.memory.erase("vera", reason="asked")
            async for _ in every(0.02):
                if (await node.memory.receipt(erasure))["acknowledgements"]:
                    break
            with monkeypatch.context() as stalled:
                stalled.setattr(EventGaps, "_peer_for", lambda *_: None)
                again = settings_of(tmp_path, "first", listen=first.peers.address, **hasty)
                first = await start(again)
                await first.memory.wait_for(await node.memory.joined())
                await node.stop()
        try:
            assert await first.memory.histories.gaps()
            await eventually(lambda: alarms(first, "silent"), "the verdict")
            if held == "events":
                assert "only it may hold" in alarms(first, "silent")[0]
                assert not first.memory.engine.epoch.leaving
            else:
                await eventually(lambda: len(first.memory.engine.epoch.members) == 1, "eviction")
            async with started(pod):
                first.history_fetch.start()
                async for _ in every(0.05):
                    if not (first.memory.engine.sync.events or await first.memory.histories.gaps()):
                        break
            assert await first.memory.space("s").register("k").get(as_of=early) == 2
            events = (await first.memory.space("s").stream("orders").read()).events
            assert len(events) == 5 * (held == "events")
            await eventually(lambda: len(first.memory.engine.epoch.members) == 1, "eviction")
        finally:
            await first.stop()

    run(play)
