"""What one API key can take of a Kafka listener: bytes, requests, places and connections."""

from __future__ import annotations

import asyncio
import struct
from collections import Counter
from typing import Any

import google_crc32c
import pytest
import zstandard

from crdtmem.node.access.rates import Rate
from crdtmem.node.kafka import fetch, produce, service
from crdtmem.node.kafka.caller import Caller
from crdtmem.node.kafka.wire.codes import Code
from crdtmem.node.kafka.wire.records import write_batches
from tests.node.kafka.broker import TOPIC, Brokers, KafkaClient, play, service_of
from tests.support.keyed import make_key
from tests.support.waiting import eventually

_CLOSED = (asyncio.IncompleteReadError, ConnectionError)
USUAL, LARGE = b"u" * 200_000, b"l" * 400_000
BLANKS = b"[" + b" " * 200_000 + b"]"


def _packed(*values: bytes, **batch: Any) -> bytes:
    plain = write_batches([(at, 1, None, one, ()) for at, one in enumerate(values)], **batch)
    rest = struct.pack(">h", 4) + plain[23:61] + zstandard.compress(plain[61:])
    return struct.pack(">qiibI", 0, 9 + len(rest), -1, 2, google_crc32c.value(rest)) + rest


async def _send(client: KafkaClient, *batches: bytes, topic: str = TOPIC) -> set[int]:
    """Produce batches in one request; return the codes."""
    parts = [{"index": 0, "records": one} for one in batches]
    sent = [{"name": topic, "partition_data": parts}]
    answer = await client.ask("Produce", acks=1, timeout_ms=1_000, topic_data=sent)
    return {one["error_code"] for one in answer["responses"][0]["partition_responses"]}


async def _key(brokers: Brokers, **more: Any) -> Any:
    return await make_key(await brokers.fleet.client(), **more)


class _Stall:
    """Keeps the calls of a method waiting, if ``applies`` to their object, until ``end`` is set."""

    def __init__(self, monkeypatch: Any, owner: type, name: str, applies: Any) -> None:
        self.count, self.end, method = 0, asyncio.Event(), getattr(owner, name)

        async def stalled(one: Any, *given: Any, **named: Any) -> Any:
            if applies(one):
                self.count += 1
                await self.end.wait()
            return await method(one, *given, **named)

        monkeypatch.setattr(owner, name, stalled)


def _counted(monkeypatch: Any) -> Counter[str]:
    """Return the requests and bytes that rates count from now on."""
    counts, request, write = Counter[str](), Rate.count_request, Rate.count_write

    def count_request(rate: Rate, now_us: int) -> None:
        request(rate, now_us)
        counts["requests"] += 1

    def count_write(rate: Rate, size_bytes: int, now_us: int) -> None:
        write(rate, size_bytes, now_us)
        counts["bytes"] += size_bytes

    monkeypatch.setattr(Rate, "count_request", count_request)
    monkeypatch.setattr(Rate, "count_write", count_write)
    return counts


def test_compressed_batches_beyond_admission_wait_to_be_unpacked(monkeypatch: Any) -> None:
    async def scene(brokers: Brokers) -> None:
        key, node = await _key(brokers), brokers.node()
        monkeypatch.setattr(node.admission, "_set_budgets", lambda *_: None)
        node.admission.bytes_budget = 256 << 10
        clients, other = [await brokers.client(key=key) for _ in range(8)], await brokers.client()
        await other.topic()
        stall = _Stall(monkeypatch, Caller, "commit", lambda caller: caller.key_id)
        sending, places = [], service_of(node).large_batches
        for client in clients:
            sending.append(asyncio.create_task(_send(client, _packed(USUAL))))
            await eventually(lambda: stall.count + places.waiting == len(sending), "batch")
        # One within the budget, one that exceeds it, and one in the key's place.
        assert stall.count == 3
        assert 3 * len(USUAL) < node.admission.size_bytes < 4 * len(USUAL)
        assert await _send(other, _packed(b"small")) == {Code.NONE}
        stall.end.set()
        assert await asyncio.gather(*sending) == 8 * [{Code.NONE}]
        assert await other.values() == [b"small", *8 * [USUAL]]
        assert (node.admission.size_bytes, node.admission.slow_bytes) == (0, 0)

    play(scene)


def test_key_with_stalled_large_batches_leaves_room_to_another(monkeypatch: Any) -> None:
    async def scene(brokers: Brokers) -> None:
        key, other = await _key(brokers), await brokers.client(key=await _key(brokers))
        await other.topic()
        stall = _Stall(monkeypatch, Caller, "commit", lambda caller: caller.key_id == key["id"])
        clients, node = [await brokers.client(key=key) for _ in range(3)], brokers.node()
        for client in clients:
            parts = [{"name": TOPIC, "partition_data": [{"records": _packed(LARGE)}]}]
            await client.send("Produce", acks=1, topic_data=parts)
        places = service_of(node).large_batches
        await eventually(lambda: stall.count + places.waiting == 3, "batches")
        assert stall.count == 1
        assert node.admission.size_bytes > len(LARGE)
        assert await _send(other, _packed(LARGE)) == {Code.NONE}
        await other.put(LARGE)
        await (await brokers.fleet.client()).call("revoke_api_key", (key["id"],))
        await eventually(lambda: places.free == service._LARGE_AT_ONCE, "free places")
        await eventually(lambda: not node.admission.size_bytes, "release")
        assert (places.waiting, node.admission.slow_bytes) == (0, 0)

    play(scene)


def test_key_with_stalled_fetches_leaves_a_place_to_another(monkeypatch: Any) -> None:
    async def scene(brokers: Brokers) -> None:
        key, other = await _key(brokers), await brokers.client(key=await _key(brokers))
        await other.put(b"x")
        stall = _Stall(monkeypatch, fetch._Fetch, "read", lambda f: f._caller.key_id == key["id"])
        clients = [await brokers.client(key=key) for _ in range(service._READS_AT_ONCE + 1)]
        reads = [asyncio.create_task(client.values()) for client in clients]
        places = service_of(brokers.node()).reading
        await eventually(lambda: stall.count + places.waiting == len(clients), "fetches")
        assert stall.count == service._READS_AT_ONCE - 1
        assert await other.values() == [b"x"]
        stall.end.set()
        assert await asyncio.gather(*reads) == len(clients) * [[b"x"]]

    play(scene)


@pytest.mark.parametrize(
    ("value", "topic"),
    [(USUAL, TOPIC), (BLANKS, TOPIC), (USUAL, "no.such")],
    ids=["stored", "blanks", "refused"],
)
def test_compressed_batch_counts_once_by_its_unpacked_bytes(
    monkeypatch: Any, value: bytes, topic: str
) -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client(key=await _key(brokers, rate_bytes=10**9))
        await client.topic()
        counts = _counted(monkeypatch)
        code = Code.NONE if topic == TOPIC else Code.UNKNOWN_TOPIC_OR_PARTITION
        assert await _send(client, _packed(value), topic=topic) == {code}
        assert len(value) < counts["bytes"] < len(value) + 200

    play(scene)


@pytest.mark.slow
@pytest.mark.parametrize("is_compressed", [True, False])
def test_batch_beyond_batch_bytes_is_stored_once(is_compressed: bool, monkeypatch: Any) -> None:
    values = [b"%d " % at + USUAL for at in range(30)]
    plain = [(at, 1, None, one, ()) for at, one in enumerate(values)]
    first = {"producer": (7, 0, 0)}
    batch = _packed(*values, **first) if is_compressed else write_batches(plain, **first)

    async def scene(brokers: Brokers) -> None:
        client, node = await brokers.client(), brokers.node()
        await client.topic()
        stall = _Stall(monkeypatch, Caller, "commit", lambda _: True)
        sending = asyncio.create_task(_send(client, batch))
        await eventually(lambda: stall.count or sending.done(), "first transaction")
        assert node.admission.size_bytes < max(len(batch), node.memory.limits.batch_bytes) + 1_000
        stall.end.set()
        assert await sending == await _send(client, batch) == {Code.NONE}
        assert await client.values() == values

    play(scene)


@pytest.mark.slow
def test_batch_of_a_key_far_beyond_its_rate_is_not_unpacked_and_keeps_its_order(
    monkeypatch: Any,
) -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client(key=await _key(brokers, rate_bytes=1_000))
        await client.topic()
        too_large = _packed(bytes(produce.MOST_UNPACKED_BYTES))
        assert await _send(client, too_large) == {Code.MESSAGE_TOO_LARGE}
        first, second = [_packed(b"%d" % at, producer=(7, 0, at)) for at in range(2)]
        with monkeypatch.context() as patch:
            patch.delattr(produce, "read_batches")
            assert await _send(client, first) == {Code.NOT_LEADER_OR_FOLLOWER}
        monkeypatch.setattr(Rate, "admit_write", lambda *_: None)
        assert await _send(client, second) == {Code.NOT_LEADER_OR_FOLLOWER}
        for batch in (first, second):
            assert await _send(client, batch) == {Code.NONE}
        assert await client.values() == [b"0", b"1"]

    play(scene)


@pytest.mark.slow
def test_topics_of_one_request_count_against_the_rate(monkeypatch: Any) -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client(key=await _key(brokers, rate=100_000))
        for partition in range(3):
            await client.put(b"x", partition=partition)
        counts = _counted(monkeypatch)

        async def cost(work: Any) -> int:
            await work
            return counts.pop("requests")

        def named(prefix: str, count: int, **more: Any) -> list[dict[str, Any]]:
            return [{"name": f"{prefix}.t{at}", **more} for at in range(count)]

        ask, sizes = client.ask, {"num_partitions": -1, "replication_factor": -1}
        assert await cost(client.topic("one.new")) == 1
        assert await cost(client.fetch(dict.fromkeys(range(4), 0))) == 1
        made = ask("Metadata", topics=named("a", 5), allow_auto_topic_creation=True)
        assert await cost(made) == 5
        assert await cost(ask("CreateTopics", topics=named("b", 5, **sizes))) == 5
        ends = [{"partition_index": at, "offset": -1} for at in range(3)]
        assert await cost(ask("DeleteRecords", topics=[{"name": TOPIC, "partitions": ends}])) == 3
        dirs = [{"topic": one["name"], "partitions": [0]} for one in named("c", 400)]
        assert await cost(ask("DescribeLogDirs", topics=dirs)) == 3
        assert await cost(client.fetch(dict.fromkeys(range(600), 0))) == 4
        assert await cost(_send(client, *400 * [b""])) == 3

    play(scene)


def test_request_beyond_the_rate_is_slowed_midway_and_completed(monkeypatch: Any) -> None:
    async def scene(brokers: Brokers) -> None:
        client, clock = await brokers.client(key=await _key(brokers, rate=10)), [0]
        monkeypatch.setattr("crdtmem.node.access.gate.elapsed_us", lambda: clock[0])
        names, owner = [{"name": f"a.t{at}"} for at in range(15)], await brokers.client()
        await client.send("Metadata", topics=names, allow_auto_topic_creation=True)
        await eventually(lambda: brokers.node().admission.slow_bytes, "wait for the rate")
        assert len(await owner.topics()) == 11
        clock[0] += 1_000_000
        assert [one["error_code"] for one in (await client.receive())["topics"]] == 15 * [0]

    play(scene)


def test_key_with_all_connections_yields_idle_ones_to_another() -> None:
    async def scene(brokers: Brokers) -> None:
        greedy, late = await _key(brokers), await _key(brokers)
        await brokers.fleet.stop(0)
        await brokers.start("eu", kafka__require_key=True, kafka__connections=4)
        held = [await brokers.client(key=greedy) for _ in range(4)]
        await held[0].topic()
        waiting = asyncio.create_task(held[3].fetch({0: 0}, max_wait_ms=30_000, min_bytes=1))
        await eventually(lambda: service_of(brokers.node()).requests["Fetch"], "fetch")
        with pytest.raises(_CLOSED):
            await (await brokers.client(key=greedy)).topics()
        others = [await brokers.client(key=late) for _ in range(2)]
        for key in (late, greedy):
            with pytest.raises(_CLOSED):
                await (await brokers.client(key=key)).topics()
        for client in held[1:3]:
            with pytest.raises(_CLOSED):
                await client.topics()
        for client in (held[0], *others):
            await client.put(b"x")
        assert (await waiting)[0]["records"]

    play(scene)


def test_strangers_beyond_the_limit_replace_each_other_and_no_key() -> None:
    async def scene(brokers: Brokers) -> None:
        key = await _key(brokers)
        await brokers.fleet.stop(0)
        await brokers.start("eu", kafka__require_key=True, kafka__connections=1)
        known, first = await brokers.client(key=key), await brokers.client(as_owner=False)
        await first.ask("ApiVersions")
        await (await brokers.client(as_owner=False)).ask("ApiVersions")
        with pytest.raises(_CLOSED):
            await first.ask("ApiVersions")
        assert await known.topics() == []

    play(scene)
