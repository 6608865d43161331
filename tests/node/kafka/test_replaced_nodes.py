"""Tests that a node which replaces an evicted one continues its partitions."""

from __future__ import annotations

from functools import partial

import pytest

from crdtmem.crdt.entries import unpack_dot
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.node.handlers.departure import retire
from crdtmem.node.kafka.wire.codes import Code
from tests.node.kafka.broker import Brokers, apply_retention, play, record, service_of
from tests.support.shard_fleet import PATIENCE_MS
from tests.support.waiting import eventually


async def _replace(brokers: Brokers, backup: object = None) -> None:
    """Restore the only node from a backup, by default from a new one, and evict its former id."""
    former = brokers.node().memory.replica_id
    backup = backup or await brokers.fleet.back_up(0)
    node = await brokers.fleet.restore(0, backup, kafka__listen="127.0.0.1:0")
    await eventually(lambda: node.memory.replica_id != former, "new replica id")
    if former in node.memory.engine.epoch.members:
        node.runtime.attempt(
            lambda: node.memory.engine.evict(former, node.runtime.steady_us(), forced=True)
        )
    await eventually(brokers.are_acquainted, "number for the new writer")


@pytest.mark.slow
def test_replaced_node_adds_no_partition_and_keeps_offsets_order_and_commits() -> None:
    async def scene(brokers: Brokers) -> None:
        client, offsets = await brokers.client(), []
        quiet = await client.put(b"quiet", partition=1) + 1
        for turn in range(3):
            offsets.append(await client.put(record(b"%d" % turn, b"key", time_ms=turn)))
            if not turn:
                await client.commit({0: offsets[0] + 1, 1: quiet})
            await _replace(brokers)
            client = await brokers.client()
        assert len(service_of(brokers.node()).directory.lines[0]) == 4
        assert len((await client.topic("team.new"))["partitions"]) == 4
        assert [one[0] for one in await client.read(offsets={0: 0})] == offsets
        assert [await client.offset(at) for at in range(3)] == [offsets[-1] + 1, quiet, 0]
        assert await client.offset(0, 1) == offsets[1]
        assert await client.values(offsets=await client.committed()) == [b"1", b"2"]

        # A native consumer takes the group over, and hands it back.
        await client.commit({0: offsets[1] + 1})
        async with await brokers.stream().subscribe("g") as native:
            assert [one.value for one in await native.take(9)] == ["2"]
            await native.commit()
        dot = unpack_dot((await brokers.stream().publish("native")).first)
        ((offset, *_, headers),) = await client.read(offsets=await client.committed())
        assert dict(headers)["crdtmem-dot"].decode() == str(dot)
        assert offset % (1 << 32) == dot.sequence

        assert not await client.alter(retention_ms=0)
        await apply_retention(brokers.node())
        assert await client.values() == [b"native"]
        assert [await client.offset(at, -2) for at in range(2)] == [offsets[-1] + 1, quiet]

    play(scene)


def test_consumer_that_has_read_lost_records_gets_all_of_the_next_writer() -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        await client.put(b"kept")
        backup = await brokers.fleet.back_up(0)
        position = await client.put(*[b"lost"] * 100) + 100
        await _replace(brokers, backup)
        client = await brokers.client()
        assert await client.put(b"new") > position
        assert await client.commit({0: position}) == {Code.NONE}
        assert await client.values(offsets=await client.committed()) == [b"new"]
        assert await client.values() == [b"kept", b"new"]

    play(scene)


def test_cut_of_the_later_writer_hides_no_record_of_the_former() -> None:
    async def scene(brokers: Brokers) -> None:
        await (await brokers.client()).put(b"former")
        await _replace(brokers)
        client, own = await brokers.client(), brokers.node().memory.replica_id
        cut = await client.put(b"cut", b"later") % (1 << 32)
        await brokers.stream().cut(Context(VersionVector({own: cut})))
        assert await client.values() == [b"former", b"later"]

    play(scene)


@pytest.mark.deep
def test_short_lived_writers_share_one_line_and_their_groups_move_on() -> None:
    async def scene(brokers: Brokers) -> None:
        client, epoch = await brokers.client(), brokers.node().memory.engine.epoch
        directory = service_of(brokers.node()).directory
        await client.topic()
        for turn in range(6):
            name = f"pod{turn}"
            pod = await brokers.fleet.start(0, name, region="eu", short_lived=True)
            await brokers.fleet.until_ready()
            await brokers.stream(name).publish(name)
            async with await brokers.stream(name).subscribe("native", shared=True) as consumer:
                assert [one.value for one in await consumer.take(9, timeout_ms=PATIENCE_MS)] == [
                    name
                ]
                await consumer.commit()
            await brokers.converge()
            if turn % 3:
                await retire(pod, False, PATIENCE_MS)
            await brokers.fleet.stop(0, name)
            await eventually(lambda: len(epoch.members) == 1, "eviction")
            await client.topic()
            await eventually(partial(directory.has_numbers, [pod.memory.replica_id]), "number")
            offsets = {at: max(0, one) for at, one in (await client.committed(8)).items()}
            assert await client.values(offsets=offsets) == [name.encode()]
            assert await client.commit(offsets) == {Code.NONE}
        assert len((await client.topic())["partitions"]) == 8

    play(scene, evict_after_ms=1_000, remove_after_ms=0)


@pytest.mark.deep
def test_writers_that_left_before_the_first_listener_share_one_line() -> None:
    async def scene(brokers: Brokers) -> None:
        await brokers.fleet.stop(0)
        await brokers.fleet.start(0)
        names, epoch = ["pod0", "pod1", "pod2"], brokers.node().memory.engine.epoch
        for name in names:
            pod = await brokers.fleet.start(0, name, region="eu", short_lived=True)
            await brokers.fleet.until_ready()
            await brokers.stream(name).publish(name, key="same")
            await retire(pod, False, PATIENCE_MS)
            await brokers.fleet.stop(0, name)
        await eventually(lambda: len(epoch.members) == 1, "evictions")
        await brokers.fleet.stop(0)
        await brokers.start("eu")
        client, directory = await brokers.client(), service_of(brokers.node()).directory
        await client.topic()
        await eventually(partial(directory.has_numbers, epoch.settled), "numbers")
        assert len((await client.topic())["partitions"]) == 8
        assert await client.values() == [name.encode() for name in names]

    play(scene)
