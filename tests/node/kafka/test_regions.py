"""Kafka's clients at several nodes: equal offsets, stand-ins, claims of groups, and shards."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any
from unittest.mock import patch

import pytest

from crdtmem.membership.membership import StateWait
from crdtmem.node.access.audit import ELSEWHERE
from crdtmem.node.kafka import caller, commits, in_sync
from crdtmem.node.kafka.directory import Directory
from crdtmem.node.kafka.wire.codes import Code
from crdtmem.node.kafka.writer_log import WriterLog
from crdtmem.node.node import Node
from tests.node.kafka.broker import (
    NOTHING_ASSIGNED,
    TOPIC,
    Brokers,
    KafkaClient,
    address_of,
    brokers_of,
    play,
    service_of,
)
from tests.support.keyed import make_key
from tests.support.waiting import PATIENCE_S, eventually, eventually_answered


async def _until_leader(client: KafkaClient, address: str) -> None:
    async def leads() -> bool:
        return await client.leader() == address

    await eventually_answered(leads, f"leader at {address}")


@pytest.mark.slow
def test_regions_show_the_same_records_at_the_same_offsets() -> None:
    async def scene(brokers: Brokers) -> None:
        eu, us = await brokers.client("eu"), await brokers.client("us")
        await eu.put(b"eu", partition=1)
        assert await us.put(b"us for eu", partition=1) == -1
        offset = await us.put(b"us", partition=5)
        await brokers.converge()
        assert await eu.read() == await us.read()
        assert await eu.values(offsets={5: 0}) == [b"us for eu", b"us"]
        assert await eu.offset(5) == offset + 1
        ahead = (await eu.fetch({5: offset + 1_000}))[5]
        assert (ahead["error_code"], ahead["high_watermark"]) == (Code.NONE, offset + 1_000)

    play(scene, "eu", "us")


@pytest.mark.slow
def test_stand_in_leads_only_while_the_client_region_is_away() -> None:
    async def scene(brokers: Brokers) -> None:
        eu, stand_in = await brokers.client("eu"), await brokers.client("us", client_region="eu")
        member = await eu.join()
        await eu.commit({0: await eu.put(b"read", b"unread") + 1}, member_id=member["member_id"],
                        generation_id_or_member_epoch=member["generation_id"])  # fmt: skip
        await brokers.converge()
        assert await stand_in.leader() == address_of(brokers.node("eu"))
        assert (await stand_in.produce([b"x"]))["error_code"] == Code.NOT_LEADER_OR_FOLLOWER
        await brokers.fleet.stop(0, "eu")
        await _until_leader(stand_in, address_of(brokers.node("us"), "eu"))
        member = await stand_in.join()
        assert stand_in.assigned == b"all"
        assert await stand_in.values(offsets={0: (await stand_in.committed())[0]}) == [b"unread"]
        await brokers.start("eu")
        await stand_in.until_told(member, Code.NOT_COORDINATOR)
        assert await stand_in.leader() == address_of(brokers.node("eu"))

    play(scene, "eu", "us")


@pytest.mark.slow
def test_node_that_restarts_without_listener_is_no_broker() -> None:
    async def scene(brokers: Brokers) -> None:
        await brokers.fleet.stop(0, "eu")
        eu = await brokers.fleet.start(0, "eu")
        await eu.memory.space("team").stream("calls").publish("native")
        await brokers.converge()
        stand_in = await brokers.client("us", client_region="eu")
        await _until_leader(stand_in, address_of(brokers.node("us"), "eu"))
        assert await stand_in.values() == [b"native"]

    play(scene, "eu", "us")


@pytest.mark.slow
def test_member_in_another_region_stands_by_until_the_group_is_free() -> None:
    async def scene(brokers: Brokers) -> None:
        eu, us = await brokers.client("eu"), await brokers.client("us")
        await us.topic()
        first, second = await eu.join(), await us.join()
        assert (eu.assigned, us.assigned) == (b"all", NOTHING_ASSIGNED)
        await eu.ask("LeaveGroup", 1, group_id="g", member_id=first["member_id"])
        await us.until_told(second, Code.REBALANCE_IN_PROGRESS)
        await us.join(member_id=second["member_id"])
        assert us.assigned == b"all"
        assert await eu.commit({0: 1}) == {Code.UNKNOWN_MEMBER_ID}
        deleted = await eu.ask("DeleteGroups", groups_names=["g"])
        assert deleted["results"][0]["error_code"] == Code.NON_EMPTY_GROUP

    play(scene, "eu", "us")


def test_group_that_begins_in_two_regions_at_once_works_in_one() -> None:
    async def scene(brokers: Brokers) -> None:
        clients = [await brokers.client("eu"), await brokers.client("us")]
        await asyncio.gather(*[client.join() for client in clients])
        assert {client.assigned for client in clients} == {b"all", NOTHING_ASSIGNED}

    play(scene, "eu", "us")


def test_member_outlasts_its_session_while_an_unacknowledged_claim_holds_its_join() -> None:
    async def scene(brokers: Brokers) -> None:
        client, node = await brokers.client("eu"), brokers.node("eu")
        service = service_of(node)

        def is_join_held() -> bool:
            groups = map(service.coordinator.summary, service.coordinator.groups())
            return [one["group_state"] for one in groups] == ["CompletingRebalance"]

        with patch.object(service.directory, "acknowledged_claims", return_value=()):
            joining = asyncio.create_task(client.join())
            await eventually(is_join_held, "join that waits for its claim")
            in_an_hour_us = node.runtime.elapsed_us() + 3_600_000_000
            with patch.object(node.runtime, "elapsed_us", return_value=in_an_hour_us):
                service.advance()
            await joining
        assert client.assigned == b"all"

    play(scene, "eu")


@pytest.mark.slow
@patch.object(in_sync, "LAG_US", 100_000)
def test_retry_and_commits_on_both_sides_of_a_cut_are_joined() -> None:
    async def scene(brokers: Brokers) -> None:
        eu, us = await brokers.client("eu"), await brokers.client("us")
        first = await eu.put(b"a", b"b", b"c")
        await brokers.converge()
        brokers.node("us").peers.pause()
        await eu.commit({0: first + 2, 1: 1})
        await us.commit({0: first + 1, 1: 2})
        for client in (eu, us):
            await client.put(b"retried", producer=(7, 0, 0))
        assert [len(await client.values()) for client in (eu, us)] == [4, 4]
        brokers.node("us").peers.resume()
        await brokers.converge()
        assert await eu.read() == await us.read()
        assert await eu.values() == [b"a", b"b", b"c", b"retried"]
        assert await eu.committed() == await us.committed() == {0: first + 2, 1: 2, 2: 0, 3: 0}

    play(scene, "eu", "us")


@pytest.mark.slow
def test_each_broker_builds_on_a_topic_change_that_another_has_acknowledged() -> None:
    """Sarama and Java's AdminClient send each change of settings to any broker."""

    async def scene(brokers: Brokers) -> None:
        eu, stand_in = await brokers.client("eu"), await brokers.client("us", client_region="eu")
        peers, step, delete = brokers.node("us").peers, "IncrementalAlterConfigs", 1

        async def with_slow_link(request: Awaitable[Any]) -> Any:
            peers.pause()
            asyncio.get_running_loop().call_later(0.2, peers.resume)
            return await request

        assert not (await with_slow_link(eu.create(retention_ms=1_000)))["error_code"]
        assert not await with_slow_link(stand_in.alter(step, retention_ms=86_400_000))
        assert not await with_slow_link(eu.alter(step, retention_bytes=5_000))
        assert not await with_slow_link(stand_in.alter(step, delete, retention_ms=""))
        settings = await eu.configs()
        assert (settings["retention.ms"], settings["retention.bytes"]) == ("-1", "5000")
        await with_slow_link(eu.ask("DeleteTopics", topic_names=[TOPIC]))
        assert await stand_in.topics() == []

    with (
        patch.object(caller, "_spreading_s", return_value=PATIENCE_S),
        patch.object(Directory, "_is_alive", return_value=True),
    ):
        play(scene, "eu", "us")


@pytest.mark.slow
def test_topic_change_succeeds_although_a_live_broker_never_acknowledges_it() -> None:
    async def scene(brokers: Brokers) -> None:
        eu = await brokers.client("eu")
        brokers.node("us").peers.pause()
        with patch.object(Directory, "_is_alive", return_value=True):
            assert not (await eu.create(retention_ms=1_000))["error_code"]
        assert (await eu.configs())["retention.ms"] == "1000"
        assert await (await brokers.client("us")).topics() == []

    with patch.object(caller, "_SPREADING_MS", 100):
        play(scene, "eu", "us")


@pytest.mark.slow
@patch.object(in_sync, "LAG_US", 100_000)
def test_group_that_has_passed_a_hidden_copy_still_gets_the_original_natively() -> None:
    async def scene(brokers: Brokers) -> None:
        eu, us = await brokers.client("eu"), await brokers.client("us")
        brokers.node("us").peers.pause()
        for client in (eu, us):
            await client.put(b"retried", producer=(7, 0, 0))
        assert (end := await us.offset(4)) > 0
        brokers.node("us").peers.resume()
        await brokers.converge()
        assert await us.values(offsets={4: 0}) == []
        assert await us.offset(4) == end
        await brokers.converge()
        assert await eu.offset(4) == end
        await us.commit({4: await us.put(b"end", partition=4) + 1})
        async with await brokers.stream("us").subscribe("g") as native:
            assert "retried" in [event.value for event in await native.take(10)]

    play(scene, "eu", "us")


@pytest.mark.slow
def test_partitions_that_a_failover_fills_are_read_from_their_start() -> None:
    async def scene(brokers: Brokers) -> None:
        eu, us = await brokers.client("eu"), await brokers.client("us")
        await eu.commit({0: await eu.put(b"read") + 1})
        await us.put(b"new")
        await brokers.converge()
        assert await us.values(offsets=await us.committed(8)) == [b"new"]

    play(scene, "eu", "us")


def test_first_commit_at_a_busy_node_still_notes_the_empty_partitions() -> None:
    ends = WriterLog.ends

    async def slow_ends(log: WriterLog, last: int) -> list[int]:
        await asyncio.sleep(0)
        return await ends(log, last)

    async def scene(brokers: Brokers) -> None:
        eu = await brokers.client("eu")
        offset = await eu.put(b"read")
        with patch.object(WriterLog, "ends", slow_ends), patch.object(commits, "_ENDS_S", 0):
            await eu.commit({0: offset + 1})
        await eu.put(b"new", partition=1)
        assert await eu.values(offsets=await eu.committed()) == [b"new"]

    play(scene, "eu")


@pytest.mark.slow
def test_member_steps_back_only_from_an_offset_that_it_knows() -> None:
    async def scene(brokers: Brokers) -> None:
        eu, us = await brokers.client("eu"), await brokers.client("us")
        await eu.put(*[b"read"] * 30)
        await us.topic()
        await eu.commit({0: 30})
        await brokers.converge()
        joined = await us.join()
        member = {"member_id": joined["member_id"], "generation_id_or_member_epoch": 1}
        for expected in (30, 20):
            assert await us.commit({0: 20}, **member) == {Code.NONE}
            assert (await us.committed())[0] == expected

    play(scene, "eu", "us")


def test_group_reads_a_new_writer_from_its_start() -> None:
    async def scene(brokers: Brokers) -> None:
        eu = await brokers.client()
        await eu.commit({0: await eu.put(b"old") + 1})
        us = await brokers.fleet.start(0, "us")
        await us.memory.space("team").stream("calls").publish("new")
        directory = service_of(brokers.node()).directory
        await eventually(lambda: directory.has_numbers([us.memory.replica_id]), "number")
        offsets = await eu.committed(8)
        assert await eu.values(offsets={at: offsets[at] for at in range(4, 8)}) == [b"new"]

    play(scene)


def test_joined_node_serves_what_was_produced_and_committed_before() -> None:
    async def scene(brokers: Brokers) -> None:
        eu = await brokers.client()
        await eu.commit({0: await eu.put(b"a", b"b") + 1})
        await brokers.start("us")
        us = await brokers.client("us")

        async def has_all() -> bool:
            return await us.values(offsets={0: (await us.committed())[0]}) == [b"b"]

        await eventually_answered(has_all, "older events")

    play(scene)


@pytest.mark.slow
def test_topic_with_two_regions_in_sync_waits_for_the_second() -> None:
    async def scene(brokers: Brokers) -> None:
        eu, config = await brokers.client(), [{"name": "min.insync.replicas", "value": "2"}]
        topic = {"name": TOPIC, "num_partitions": -1, "replication_factor": -1, "configs": config}
        assert (await eu.ask("CreateTopics", topics=[topic]))["topics"][0]["error_code"] == 0
        await brokers.fleet.stop(0, "us")
        for _ in range(2):
            answer = await eu.produce([b"a"], producer=(7, 0, 0))
            assert answer["error_code"] == Code.NOT_ENOUGH_REPLICAS_AFTER_APPEND
        await brokers.start("us")

        async def is_acknowledged() -> bool:
            return not (await eu.produce([b"a"], producer=(7, 0, 0)))["error_code"]

        await eventually_answered(is_acknowledged, "acknowledgement")
        assert await eu.values() == [b"a"]

    play(scene, "eu", "us")


def test_nodes_of_one_region_share_the_stripes() -> None:
    async def scene(brokers: Brokers) -> None:
        await brokers.start("eu-2", region="eu")
        clients = [await brokers.client(name) for name in ("eu", "eu-2")]
        named = [[await client.leader(partition=at) for at in range(8)] for client in clients]
        assert named[0] == named[1] == 2 * named[0][:4]
        assert len(set(named[0])) == 2

    play(scene)


def test_node_that_awaits_its_state_answers_members_only_with_codes_that_clients_survive() -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        await client.put(b"a")
        member = await client.join()
        topics = [{"name": TOPIC, "partition_indexes": [0]}]
        with patch.object(StateWait, "is_waiting", True):
            answers = [
                await client.ask("Heartbeat", **member),
                await client.ask("SyncGroup", 3, **member),
                await client.ask("LeaveGroup", 1, group_id="g", member_id=member["member_id"]),
            ]
            for version in (1, 3, 7):
                fetched = await client.ask("OffsetFetch", version, group_id="g", topics=topics)
                answers += fetched["topics"][0]["partitions"]
        assert [one["error_code"] for one in answers] == [
            Code.NONE, Code.REBALANCE_IN_PROGRESS, Code.UNKNOWN_MEMBER_ID,
            *[Code.COORDINATOR_LOAD_IN_PROGRESS] * 3,
        ]  # fmt: skip

    play(scene)


def test_silent_node_counts_as_dead_but_not_right_after_a_pause_of_the_observer() -> None:
    async def scene(brokers: Brokers) -> None:
        node, counts = brokers.node(), []
        directory, resumed_us = service_of(node).directory, node.runtime.steady_us() + 8_000_000
        for step in range(3):
            with patch.object(
                type(node.runtime), "steady_us", return_value=resumed_us + step * 600_000
            ):
                directory.refresh()
            counts.append(len(directory.others))
        assert counts == [1, 1, 0]

    play(scene, "eu", "us")


async def _shards(brokers: Brokers, *numbers: int) -> None:
    """Tell the running nodes of each other's listeners, whose ports were not known at the start."""
    listed = tuple(f"{one}={address_of(brokers.node(shard=one))}" for one in numbers)
    for node in brokers.fleet.nodes.values():
        kafka = node.settings.kafka.model_copy(update={"shards": listed})
        node.settings = node.settings.model_copy(update={"kafka": kafka})


async def _assert_refused_at_other_shard(brokers: Brokers, address: str, offset: int) -> None:
    """Keys with other rights can neither use nor delete the offsets of ``g`` in ``far.calls``."""
    operator, refused = await brokers.fleet.client(), Code.GROUP_AUTHORIZATION_FAILED
    rival, reader = [
        await brokers.connect(address, await make_key(operator, role, "far", "team", "more"))
        for role in ("write", "read")
    ]
    assert await rival.commit({0: 0}, topic="far.calls") == {refused}
    deleted = await rival.ask("DeleteGroups", groups_names=["g"])
    assert deleted["results"][0]["error_code"] == refused
    assert (await reader.committed(topic="far.calls"))[0] == offset
    await reader.join()
    asked = {"group_id": "g", "topics": [{"name": "far.calls", "partition_indexes": [0]}]}
    for client in (rival, reader):
        assert (await client.ask("OffsetFetch", 7, **asked))["error_code"] == refused


@pytest.mark.slow
def test_client_of_one_shard_reaches_topics_and_commits_of_all() -> None:
    async def scene() -> None:
        async with brokers_of() as brokers:
            fleet = brokers.fleet
            fleet.write_file({"": [0], "far": 1}, {one: fleet.site(one, ["eu"]) for one in (0, 1)})
            for shard in (0, 1):
                await fleet.start(shard, kafka__listen="127.0.0.1:0")
            await fleet.until_recorded()
            await _shards(brokers, 0, 1)
            key = await make_key(await fleet.client(), "write", "far", "team")
            addresses = [address_of(brokers.node(shard=one)) for one in (0, 1)]
            near, far = [await brokers.connect(one, key) for one in addresses]
            assert [await near.leader("far.calls"), await far.leader()] == addresses[::-1]
            refused = await near.produce([b"x"], topic="far.calls")
            assert refused["error_code"] == Code.NOT_LEADER_OR_FOLLOWER
            offset = await far.put(b"x", topic="far.calls") + 1
            assert await near.topics() == await far.topics() == ["far.calls", TOPIC]
            found = await far.ask("FindCoordinator", 3, key="g")
            assert f"{found['host']}:{found['port']}" == addresses[0]
            assert await far.commit({0: offset}, topic="far.calls") == {Code.NOT_COORDINATOR}
            assert await near.commit({0: offset}, topic="far.calls") == {Code.NONE}
            assert (await near.committed(topic="far.calls"))[0] == offset
            assert await brokers.node(shard=1).memory.space("far").stream("calls").lag("g") == 0
            listed = [(await one.ask("ListGroups"))["groups"] for one in (near, far)]
            assert [[one["group_id"] for one in groups] for groups in listed] == [["g"], []]
            stranger = await brokers.connect(
                addresses[0], await make_key(await fleet.client(), "write", "team")
            )
            assert await stranger.topics() == [TOPIC]
            assert (await stranger.topic("far.calls"))["error_code"] != Code.NONE
            await _assert_refused_at_other_shard(brokers, addresses[0], offset)
            deleted = await near.ask("DeleteGroups", groups_names=["g"])
            assert deleted["results"][0]["error_code"] == Code.NONE
            assert (await near.committed(topic="far.calls"))[0] == -1
            await fleet.stop(1)
            assert (await near.topic("far.calls"))["error_code"] == Code.LEADER_NOT_AVAILABLE
            assert await near.commit({0: 1}, topic="far.calls") == {
                Code.COORDINATOR_LOAD_IN_PROGRESS
            }

    asyncio.run(scene())


@pytest.mark.slow
def test_group_goes_on_at_the_same_offsets_after_a_split() -> None:
    async def scene() -> None:
        async with brokers_of() as brokers:
            fleet = brokers.fleet
            fleet.write_file({"": [0]}, {0: fleet.site(0, ["eu"])})
            await brokers.start("eu")
            await fleet.until_recorded()
            old = await brokers.client()
            await old.commit({0: await old.put(b"a", b"b") + 1})
            split = await fleet.begin_split(0, 1, ("team",), whole=True)
            await fleet.start(1, kafka__listen="127.0.0.1:0")
            await fleet.finish_split(split)
            await _shards(brokers, 0, 1)
            old, heir = await brokers.client(), brokers.node(shard=1)
            assert await old.leader() == address_of(heir)
            directory = service_of(heir).directory
            await eventually(lambda: directory.has_numbers([heir.memory.replica_id]), "number")
            new = await brokers.connect(address_of(heir))
            await new.put(b"c")
            offsets = {at: max(one, 0) for at, one in (await old.committed()).items()}
            assert await new.values(offsets=offsets) == [b"b", b"c"]

    asyncio.run(scene())


async def _resident_shard(brokers: Brokers, open_to: tuple[str, ...] | None) -> list[Node]:
    """Start shard 0 in us, and shard 1 with the tenant ``team`` in eu."""
    fleet = brokers.fleet
    fleet.write_file(
        {"": [0], "team": 1}, {0: fleet.site(0, ["us"]), 1: fleet.site(1, ["eu"], open_to)}
    )
    nodes = [await fleet.start(*at, kafka__listen="127.0.0.1:0") for at in ((0, "us"), (1, "eu"))]
    await fleet.until_recorded()
    listed = tuple(f"{at}={address_of(node)}" for at, node in enumerate(nodes))
    for node in nodes:
        kafka = node.settings.kafka.model_copy(update={"shards": listed})
        node.settings = node.settings.model_copy(update={"kafka": kafka})
    return nodes


async def _coordinator(client: KafkaClient) -> str:
    found = await client.ask("FindCoordinator", 3, key="g")
    return f"{found['host']}:{found['port']}"


def test_group_of_a_resident_key_is_coordinated_in_its_own_shard() -> None:
    async def scene() -> None:
        async with brokers_of() as brokers:
            us, eu = await _resident_shard(brokers, None)
            key = await make_key(await brokers.fleet.client(1), "write", "team")
            client = await brokers.connect(address_of(eu), key)
            offset = await client.put(b"x") + 1
            assert await _coordinator(client) == address_of(eu)
            member = await client.join()
            generation = {"generation_id_or_member_epoch": member["generation_id"]}
            codes = await client.commit({0: offset}, member_id=member["member_id"], **generation)
            assert (codes, (await client.committed())[0]) == ({Code.NONE}, offset)
            assert [one["group_id"] for one in (await client.ask("ListGroups"))["groups"]] == ["g"]
            assert not service_of(us).requests

    asyncio.run(scene())


def test_coordinator_abroad_passes_on_the_commits_of_a_closed_shard_for_its_region_only() -> None:
    async def scene() -> None:
        async with brokers_of() as brokers:
            us, eu = await _resident_shard(brokers, ())
            await eventually(lambda: "eu" in service_of(us).listeners, "listener for eu")
            key = await make_key(await brokers.fleet.client(1))
            client = await brokers.connect(address_of(eu), key)
            offset = await client.put(b"x") + 1
            coordinator = await brokers.connect(await _coordinator(client), key)
            assert await coordinator.commit({0: offset}) == {Code.NONE}
            assert (await coordinator.committed())[0] == offset
            assert await coordinator.leader() == address_of(eu)
            american = await brokers.connect(address_of(us), key)
            assert Code.NONE not in await american.commit({0: offset})
            assert "us" not in service_of(eu).listeners
            await eventually(lambda: us.audit.latest(9, "read"), "audit record")
            assert [one["details"] for one in us.audit.latest(9, "read")] == [ELSEWHERE]

    asyncio.run(scene())
