"""Tests that the settings of a topic have their effect, or are refused with the reason."""

from __future__ import annotations

from typing import Any

import pytest

from crdtmem import Policy
from crdtmem.crdt.entries import unpack_dot
from crdtmem.node.kafka.wire.codes import Code
from crdtmem.runtime.streams.retention import Retention
from tests.node.kafka.broker import TOPIC, Brokers, apply_retention, play, record

CHANGELOG, REPARTITION = "counter-counts-changelog", "counter-words-repartition"


def test_settings_are_described_changed_one_by_one_and_replaced() -> None:
    async def scene(brokers: Brokers) -> None:
        client, step = await brokers.client(), "IncrementalAlterConfigs"
        assert not (await client.create(segment_bytes=52_428_800, retention_ms=5_000))["error_code"]
        assert not await client.alter(step, 2, cleanup_policy="compact")
        told = {"cleanup.policy": "delete,compact", "segment.bytes": "52428800"}
        assert (told | {"retention.ms": "5000"}).items() <= (await client.configs()).items()
        assert not await client.alter(step, 3, cleanup_policy="delete")
        assert (await client.configs())["cleanup.policy"] == "compact"
        assert not await client.alter(retention_bytes=1_000)
        told = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "1000"}
        assert told.items() <= (await client.configs()).items()
        assert "segment.bytes" not in await client.configs()
        created = await client.create("spaced", cleanup_policy="delete, compact")
        assert created["configs"][0]["value"] == "delete, compact"

    play(scene)


def test_malformed_change_of_settings_is_refused_as_a_whole() -> None:
    hour = {"name": "retention.ms", "value": "3600000"}
    requests: list[list[list[dict[str, Any]]]] = [
        [[hour, hour]], [[hour], [hour]], [[hour, {"name": "segment.ms", "value": None}]],
        [[hour | {"config_operation": 9}]],
    ]  # fmt: skip

    async def scene(brokers: Brokers) -> None:
        client, named = await brokers.client(), {"resource_type": 2, "resource_name": TOPIC}
        await client.create()
        for changes in requests:
            resources = [named | {"configs": configs} for configs in changes]
            answer = await client.ask("IncrementalAlterConfigs", resources=resources)
            assert {one["error_code"] for one in answer["responses"]} == {Code.INVALID_REQUEST}
        assert (await client.configs())["retention.ms"] == "-1"

    play(scene)


def test_topic_without_a_cleanup_policy_keeps_all_records() -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        await client.create(retention_ms=0)
        assert not await client.alter("IncrementalAlterConfigs", 3, cleanup_policy="delete")
        await client.put(record(b"old", b"key"), record(b"new", b"key"))
        await apply_retention(brokers.node())
        assert await client.values() == [b"old", b"new"]

    play(scene)


def test_setting_that_a_node_would_not_keep_to_is_refused() -> None:
    refused: list[dict[str, Any]] = [
        {"message_timestamp_type": "LogAppendTime"}, {"max_compaction_lag_ms": 1},
        {"retention_ms": "soon"}, {"retention_ms": "9" * 19}, {"min_insync_replicas": 0},
        {"max_message_bytes": 1 << 30}, {"segment_bytes": 100},
        # The policy of the space would delete what these keep.
        {"retention_ms": -1}, {"retention_ms": 2 * 86_400_000}, {"cleanup_policy": ""},
        {"cleanup_policy": "compact"},
    ]  # fmt: skip

    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        await brokers.node().memory.space("team").set_policy(Policy(events_days=1))
        for configs in refused:
            answer = await client.create(**configs)
            assert answer["error_code"] == Code.INVALID_CONFIG, configs
        assert "crdtmem policy" in answer["error_message"]
        assert await client.topics() == []
        assert not (await client.create(retention_ms=1_000))["error_code"]

    play(scene)


@pytest.mark.parametrize("limit", [{"retention_ms": 0}, {"retention_bytes": 300}])
def test_retention_of_a_topic_cuts_only_that_topic(limit: dict[str, int]) -> None:
    async def scene(brokers: Brokers) -> None:
        client, sent = await brokers.client(), [b"%d" % at * 1_000 for at in range(3)]
        await client.create(**limit)
        for topic in (TOPIC, "team.other"):
            await client.put(*sent, topic=topic)
        await apply_retention(brokers.node())
        assert await client.values() == ([] if "retention_ms" in limit else sent[-1:])
        assert await client.values("team.other") == sent

    play(scene)


def test_compacted_topic_keeps_the_latest_record_of_each_key_in_each_partition() -> None:
    keys = [b"a", b"", b"\xff", b"ff"]

    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        await client.create(cleanup_policy="compact", retention_ms=0)
        await client.put(record(b"elsewhere", b"a"), partition=1)
        for value in (b"old", b"new"):
            await client.put(*[record(value, key) for key in keys], record(value, b"gone"))
        await client.put(record(None, b"gone"))
        assert (await client.produce([b"no key"]))["error_code"] == Code.INVALID_RECORD
        assert (await client.delete_records(0, -1))["error_code"] == Code.POLICY_VIOLATION
        for _ in range(2):
            await apply_retention(brokers.node())
        kept = [*[(key, b"new") for key in keys], (b"gone", None), (b"a", b"elsewhere")]
        assert [one[2:4] for one in await client.read()] == kept

    play(scene)


def test_batch_beyond_the_limit_of_its_topic_is_refused() -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        await client.create(max_message_bytes=200)
        assert (await client.produce([bytes(200)]))["error_code"] == Code.MESSAGE_TOO_LARGE
        await client.put(b"small")
        assert await client.values() == [b"small"]

    play(scene)


@pytest.mark.slow
def test_state_of_a_framework_is_refused_with_the_reason_once_there_are_two_writers(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scene(brokers: Brokers) -> None:
        eu = await brokers.client()
        wrong = await eu.create(REPARTITION, 2, retention_ms=-1)
        assert wrong["error_code"] == Code.INVALID_PARTITIONS
        assert not (await eu.create(REPARTITION, 4, retention_ms=-1))["error_code"]
        for topic in (CHANGELOG, TOPIC):
            assert not (await eu.create(topic, 4, cleanup_policy="compact"))["error_code"]
        await brokers.start("us")
        await brokers.converge()
        us = await brokers.client("us")
        assert await eu.topics() == [TOPIC]
        for topic in (CHANGELOG, REPARTITION, CHANGELOG):
            unknown = await eu.topic(topic, create=False)
            assert unknown["error_code"] == Code.UNKNOWN_TOPIC_OR_PARTITION
            assert caplog.text.count(f"the topic {topic} is withheld") == 1
        answers = [await eu.create(name, 8, cleanup_policy="compact") for name in (CHANGELOG, "b")]
        answers.append(await eu.create(REPARTITION, 4, retention_ms=-1))
        for answer in (*answers, await us.produce([record(b"us", b"key")])):
            assert "needs a cluster with one writer, and this one has 2" in answer["error_message"]
        await eu.put(record(b"eu", b"key"))
        assert await eu.values() == [b"eu"]

    play(scene)


def test_plain_topic_with_the_name_of_a_frameworks_topic_is_served() -> None:
    async def scene(brokers: Brokers) -> None:
        client, names = await brokers.client(), ["db-changelog", "db-repartition"]
        for name in names:
            assert not (await client.create(name, 3))["error_code"]
        assert await client.topics() == names

    play(scene, "eu", "us")


def test_compacted_records_do_not_count_towards_the_size_of_a_topic() -> None:
    async def scene(brokers: Brokers) -> None:
        client, runtime = await brokers.client(), brokers.node().runtime
        await client.create(cleanup_policy="compact,delete", retention_bytes=1_000)
        await client.put(record(b"once", b"quiet"))
        retention = Retention(runtime)
        for _ in range(8):
            await client.put(record(bytes(1_000), b"busy"))
            for _ in range(2):
                retention._compaction_due_us = 0
                await runtime.perform(retention.run())
                await brokers.stream(name="other").publish("after the cuts")
        assert await client.values() == [b"once", bytes(1_000)]

    play(scene)


def test_compaction_keeps_its_keys_apart_after_the_setting_has_gone() -> None:
    async def scene(brokers: Brokers) -> None:
        client, stream = await brokers.client(), brokers.stream()
        await client.create(cleanup_policy="compact")
        for partition in range(2):
            await client.put(record(b"%d" % partition, b"key"), partition=partition)
        for number in range(6):
            call = unpack_dot((await stream.publish("call", key=f"{number}")).first)
            await stream.publish("answer", answers=str(call))
        await apply_retention(brokers.node())
        assert not await client.alter()
        await apply_retention(brokers.node())
        assert sorted(await client.values()) == [b"0", b"1", *[b"answer"] * 6, *[b"call"] * 6]

    play(scene)


def test_settings_that_were_described_can_be_sent_back() -> None:
    async def scene(brokers: Brokers) -> None:
        client, limits = await brokers.client(), {"events_days": 1, "events_mib": 5}
        await brokers.node().memory.space("team").set_policy(Policy(**limits))
        await client.create()
        shown = await client.configs()
        assert not await client.alter(**shown)
        assert await client.configs() == shown
        await brokers.node().memory.space("team").set_policy(Policy())
        assert (await client.configs())["retention.ms"] == "-1"

    play(scene)
