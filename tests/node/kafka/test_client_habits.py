"""Tests clients that check a commit against the end, as Sarama, or keep metadata, as franz-go."""

from __future__ import annotations

import pytest

from crdtmem.node.kafka import directory
from crdtmem.node.kafka.wire.codes import Code
from tests.node.kafka.broker import Brokers, play, service_of


def test_native_position_is_told_as_the_end_of_each_stripe_also_after_a_commit() -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        ends = {at: await client.put(b"old", partition=at) + 1 for at in range(3)} | {3: 0}
        async with await brokers.stream().subscribe("g") as native:
            assert len(await native.take(3)) == 3
            await native.commit()
        assert await client.committed() == ends
        ends[2] = await client.put(b"new", partition=2) + 1
        await client.commit({2: ends[2]})
        assert await client.committed() == ends
        await client.put(b"unread", partition=0)
        async with await brokers.stream().subscribe("g") as native:
            assert [one.value for one in await native.take(9)] == ["unread"]

    play(scene)


@pytest.mark.slow
def test_commit_for_records_of_another_region_is_told_as_the_end_until_they_arrive() -> None:
    async def scene(brokers: Brokers) -> None:
        eu, us = await brokers.client("eu"), await brokers.client("us")
        end = await eu.put(b"arrived") + 1
        await brokers.converge()
        assert await us.commit({0: end + 50}) == {Code.NONE}
        assert (await us.committed())[0] == await us.offset() == end
        await eu.put(*[b"later"] * 100)
        await brokers.converge()
        assert (await us.committed())[0] == end + 50

    play(scene, "eu", "us")


@pytest.mark.slow
def test_waiting_consumer_is_sent_for_metadata_when_a_writer_adds_partitions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(directory, "_SPREADING_US", 0)
    monkeypatch.setattr(directory, "REMINDERS_MS", (1 << 40, 1 << 40))

    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        await client.put(b"first")

        async def code(client=client) -> int:
            return (await client.fetch({0: 0}, max_wait_ms=1))[0]["error_code"]

        assert await code() == Code.NONE
        await brokers.start("us")
        assert await code(await brokers.client()) == Code.NONE
        assert [await code(), await code()] == [Code.NOT_LEADER_OR_FOLLOWER, Code.NONE]
        # The consumer may have asked a node that did not know of the partitions yet.
        monkeypatch.setattr(directory, "REMINDERS_MS", (0, 1 << 40))
        service_of(brokers.node()).advance()
        assert [await code(), await code()] == [Code.NOT_LEADER_OR_FOLLOWER, Code.NONE]

    play(scene)
