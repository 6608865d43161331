"""Tests the starts and ends of partitions whose records are erased, cut or deleted."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import patch

import pytest

from crdtmem import Policy
from crdtmem.crdt.streams.topic import STRIPES, stripe_of
from crdtmem.errors import Unreachable
from crdtmem.memory import topic_cuts
from crdtmem.node.kafka import in_sync
from crdtmem.node.kafka.wire.codes import Code
from crdtmem.runtime.subjects import scrub
from tests.node.kafka.broker import TOPIC, Brokers, apply_retention, play, record
from tests.support.waiting import eventually, eventually_answered

BUSY = [b"busy"] * 30


async def _keep(brokers: Brokers, **limits: object) -> None:
    await brokers.node().memory.space("team").set_policy(Policy(**limits))
    await apply_retention(brokers.node())


def test_end_stays_after_an_erasure_also_at_a_node_that_never_had_the_record() -> None:
    async def scene(brokers: Brokers) -> None:
        marked = record(b"alice's order", headers=[("crdtmem-about", b"alice")])
        end = await (await brokers.client()).put(b"order", marked) + 2
        await brokers.node().memory.erase("alice", reason="asked")
        await eventually(lambda: not brokers.fleet.files_with("alice's order"), "clean files")
        await brokers.start("us")
        await brokers.converge()
        for region in ("eu", "us"):
            client, offsets = await brokers.client(region), {0: 0}

            async def has_order(client=client) -> bool:
                return await client.values(offsets={0: 0}) == [b"order"]

            await eventually_answered(has_order, "older events")
            await client.read(offsets=offsets)
            assert offsets[0] == await client.offset() == end

    play(scene)


def test_end_stays_after_the_erasure_of_a_native_event_once_a_client_has_produced() -> None:
    async def scene(brokers: Brokers) -> None:
        memory, client = brokers.node().memory, await brokers.client()
        stream = memory.session(about="alice").space("team").stream("calls")
        await stream.publish("alice's order", key="k")
        (event,) = (await stream.read()).events
        await client.put(b"order", partition=(stripe_of(event) + 1) % STRIPES)
        await memory.erase("alice", reason="asked")
        await eventually(lambda: not brokers.fleet.files_with("alice's order"), "clean files")
        await brokers.start("us")
        await brokers.converge()
        far = await brokers.client("us")

        async def has_end() -> bool:
            return await far.offset(stripe_of(event)) > 0

        await eventually_answered(has_end, "the end after the erased event")

    play(scene)


@pytest.mark.parametrize("before", [(), (b"order",)])
def test_end_stays_between_an_erasure_and_the_deletion_of_its_rows(
    before: tuple[bytes, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrub.SubjectScrub, "_keep_ends", lambda *_: None)
    monkeypatch.setattr(scrub, "_change_rows", lambda *_: None)

    async def scene(brokers: Brokers) -> None:
        client, marked = await brokers.client(), record(b"x", headers=[("crdtmem-about", b"alice")])
        end = await client.put(*before, marked) + len(before) + 1
        await brokers.node().memory.erase("alice", reason="asked")
        assert await client.offset() == end
        assert await client.values(offsets={0: 0}) == [*before]

    play(scene)


def test_erased_last_record_keeps_no_group_from_releasing_the_topic() -> None:
    async def scene(brokers: Brokers) -> None:
        client, marked = await brokers.client(), record(b"x", headers=[("crdtmem-about", b"alice")])
        quiet = await client.put(b"order", marked, partition=1) + 1
        await client.offset(1)
        await brokers.node().memory.erase("alice", reason="asked")
        await client.commit({1: quiet, 0: await client.put(*BUSY) + len(BUSY)})
        await _keep(brokers, events_count=5)
        assert await client.values() == BUSY[:5]

    play(scene)


def test_end_stays_when_a_later_record_of_the_key_replaces_the_last_one() -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        end = await client.put(record(b"old", b"key"), partition=1) + 1
        await client.put(record(b"new", b"key"), record(b"other", b"else"))
        await _keep(brokers, events_count=1, events_keep="latest")
        await apply_retention(brokers.node())
        assert await client.values() == [b"new", b"other"]
        assert await client.offset(1) == end

    play(scene)


def test_own_offset_in_a_quiet_partition_outlasts_retention_of_the_others() -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        stored = await client.put(b"read", partition=1) + 1
        unread = await client.put(b"unread", partition=2)
        for _ in range(2):
            first = await client.put(*BUSY)
            await _keep(brokers, events_count=5)
        await client.put(b"new", partition=1)
        client = await brokers.client()
        starts = [await client.offset(partition, -2) for partition in range(4)]
        assert starts == [first + len(BUSY) - 5, stored, unread + 1, 0]
        assert await client.values(offsets={1: stored, 3: 0}) == [b"new"]
        answers = await (await brokers.client()).fetch({1: stored, 2: unread})
        assert answers[2]["error_code"] == Code.OFFSET_OUT_OF_RANGE
        assert answers[1]["error_code"] == Code.NONE

    play(scene)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["embedded", "client", "other region", "archived"])
def test_own_offset_in_a_quiet_partition_outlasts_cuts(
    way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topic_cuts, "_PAGE_EVENTS", 7)

    async def scene(brokers: Brokers) -> None:
        client, memory = await brokers.client(), brokers.node().memory
        if way == "client":
            memory = await brokers.fleet.client()
        elif way == "other region":
            await brokers.start("us")
            memory = brokers.node("us").memory
        stream = memory.space("team").stream("calls")
        stored = await client.put(b"read", partition=1) + 1
        unread = await client.put(b"unread", partition=2)
        for _ in range(2):
            end = await client.put(*BUSY) + len(BUSY)
            if way == "archived":
                await _keep(brokers, events_count=5)
                await apply_retention(brokers.node())
            await brokers.converge()
            await stream.cut(await stream.end())
            await brokers.converge()
            await apply_retention(brokers.node())
        await client.put(b"new", partition=1)
        assert [await client.offset(at, -2) for at in range(4)] == [end, stored, unread + 1, 0]
        assert await client.values(offsets={1: stored, 3: 0}) == [b"new"]
        assert (await client.fetch({2: unread}))[2]["error_code"] == Code.OFFSET_OUT_OF_RANGE

    play(scene, **({"archive": f"file://{tmp_path}"} if way == "archived" else {}))


def test_own_offsets_outlast_the_cut_of_a_stream_that_only_agents_write() -> None:
    async def scene(brokers: Brokers) -> None:
        stream, offsets = brokers.stream(), dict.fromkeys(range(STRIPES), 0)
        for key in "abcdefgh":
            await stream.publish("early", key=key)
        assert len(await (await brokers.client()).values(offsets=offsets)) == 8
        before = await stream.end()
        await stream.publish("late", key="a")
        await stream.cut(before)
        assert await (await brokers.client()).values(offsets=offsets) == [b"late"]

    play(scene)


def test_cut_of_unreadable_events_hides_no_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    async def failing(*_: object) -> None:
        raise Unreachable("the archive fails", hint="retry")

    monkeypatch.setattr(topic_cuts, "_lasts_between", failing)

    async def scene(brokers: Brokers) -> None:
        client, stream = await brokers.client(), brokers.stream()
        unread = await client.put(b"unread", partition=2)
        await stream.cut(await stream.end())
        assert (await client.fetch({2: unread}))[2]["error_code"] == Code.OFFSET_OUT_OF_RANGE

    play(scene)


@pytest.mark.parametrize("has_unread", [False, True])
def test_partition_without_a_commit_holds_only_records_younger_than_the_group(
    has_unread: bool,
) -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        await client.put(b"old", partition=3)
        await client.commit({0: await client.put(*BUSY) + len(BUSY)})
        if has_unread:
            await client.put(b"unread", partition=3)
        await client.commit({0: await client.put(*BUSY) + len(BUSY)})
        async with await brokers.stream().subscribe("g") as native:
            assert [one.value for one in await native.take(1)] == ["old"]
        await _keep(brokers, events_count=5)
        assert await client.values() == ([*BUSY, b"unread"] if has_unread else BUSY[:5])

    play(scene)


def test_deleted_records_leave_one_partition_and_are_cut_once_no_partition_needs_them() -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        other = await client.put(b"other", partition=1)
        first = await client.put(b"a", b"b", b"c")
        assert (await client.delete_records(0, first + 2))["low_watermark"] == first + 2
        assert (await client.delete_records(0, first))["low_watermark"] == first + 2
        assert (await client.delete_records(0, first + 4))["error_code"] == Code.OFFSET_OUT_OF_RANGE
        assert await client.values() == [b"c", b"other"]
        assert await client.offset(0, 0) == first + 2
        assert (await client.fetch({0: first}))[0]["error_code"] == Code.OFFSET_OUT_OF_RANGE
        assert (await client.delete_records(1, -1))["low_watermark"] == other + 1
        assert [one.value for one in (await brokers.stream().read()).events] == ["c"]
        await client.put(b"later", partition=2)
        client = await brokers.client()
        assert await client.values(offsets={1: other + 1, 2: 0}) == [b"later"]

    play(scene)


def test_log_dirs_have_the_bytes_of_each_partition() -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        await client.put(record(b"value", b"key"), b"more", partition=1)
        await client.put(*[b"x" * 10] * 1_000, topic="team.large")
        (folder,) = (await client.ask("DescribeLogDirs", topics=None))["results"]
        sizes = {
            topic["name"]: [one["partition_size"] for one in topic["partitions"]]
            for topic in folder["topics"]
        }
        assert sizes == {TOPIC: [0, 12, 0, 0], "team.large": [10_000, 0, 0, 0]}

    play(scene)


def test_commit_of_offset_zero_outlasts_the_deletion_of_the_other_offsets() -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        await client.put(b"unread", partition=1)
        await client.commit({0: await client.put(b"read") + 1, 1: 0})
        for index, left in enumerate([0, -1]):
            topics = [{"name": TOPIC, "partitions": [{"partition_index": index}]}]
            await client.ask("OffsetDelete", group_id="g", topics=topics)
            assert await client.committed(2) == {0: -1, 1: left}
        assert not (await client.ask("ListGroups"))["groups"]

    play(scene)


def test_deletions_of_several_partitions_at_once_all_hold() -> None:
    async def scene(brokers: Brokers) -> None:
        clients = [await brokers.client() for _ in range(3)]
        for partition in range(4):
            await clients[0].put(b"%d" % partition, partition=3 - partition)
        await asyncio.gather(*[one.delete_records(at, -1) for at, one in enumerate(clients)])
        assert await clients[0].values() == [b"0"]

    play(scene)


@pytest.mark.slow
@patch.object(in_sync, "LAG_US", 100_000)
def test_deletion_of_a_hidden_copy_leaves_its_original() -> None:
    async def scene(brokers: Brokers) -> None:
        eu, us = await brokers.client("eu"), await brokers.client("us")
        brokers.node("us").peers.pause()
        for client in (eu, us):
            await client.put(b"retried", producer=(7, 0, 0))
        brokers.node("us").peers.resume()
        await brokers.converge()
        await us.put(b"deleted", partition=4)
        assert not (await us.delete_records(4, -1))["error_code"]
        await brokers.converge()
        await apply_retention(brokers.node("us"))
        assert await us.values() == [b"retried"]

    play(scene, "eu", "us")


def test_note_of_a_program_hides_no_later_record_and_makes_no_topic() -> None:
    async def scene(brokers: Brokers) -> None:
        client, own = await brokers.client(), brokers.node().memory.replica_id
        await brokers.stream().set("kafka-gone", [["deleted", own, 0, 1 << 50], "odd"])
        assert await client.topics() == []
        await client.put(b"later")
        assert await client.values() == [b"later"]

    play(scene)
