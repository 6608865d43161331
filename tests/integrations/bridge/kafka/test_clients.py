"""confluent-kafka, aiokafka and kcat work against a node, unchanged."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, errors
from aiokafka import TopicPartition as Partition
from aiokafka import admin as aio_admin
from aiokafka.helpers import create_ssl_context
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from crdtmem.client.client import connect
from crdtmem.node.access.tokens import draw_token, write_key_file
from tests.integrations.bridge.kafka.programs import output_of
from tests.support.certificates import write_certificate
from tests.support.keyed import make_key
from tests.support.processes import NodeProcess
from tests.support.servers import program
from tests.support.waiting import PATIENCE_S, wait_until

COMPRESSIONS = ("gzip", "snappy", "lz4", "zstd")
START_MS = time.time_ns() // 1_000_000
VALUES = [b'{"b": 1.0,  "a": "\\u00e9"}', b"[1, 2]", b"text " * 200, b"\xff\x00", b"", None] * 10
SENT = [
    (b"run-%d" % (number % 7), value, [("n", b"%d" % number), ("n", b"\xff")], START_MS + number)
    for number, value in enumerate(VALUES)
]
"""Key, value, headers and time of each record."""


def assert_all_in_order(read: list[Any]) -> None:
    """Assert that these are the records of ``SENT``, those of each key in their order."""
    assert sorted(read, key=lambda one: one[0]) == sorted(SENT, key=lambda one: one[0])


# ------------------------------------------------------------------ confluent-kafka


def send(settings: dict[str, Any], topic: str) -> None:
    producer, answers = Producer({"enable.idempotence": True, "linger.ms": 50, **settings}), []
    for key, value, headers, at_ms in SENT:
        more = {"headers": headers, "timestamp": at_ms}
        producer.produce(topic, value, key, on_delivery=lambda e, _: answers.append(e), **more)
    producer.flush(PATIENCE_S)
    assert answers == [None] * len(SENT)


def take(settings: dict[str, Any], topic: str, count: int) -> list[Any]:
    """Join the group that is named like the topic, read records, commit and leave."""
    group = {"group.id": topic, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    with closing(Consumer({**group, **settings})) as consumer:
        consumer.subscribe([topic])
        read = consumer.consume(count, PATIENCE_S)
        assert [one.error() for one in read] == [None] * count
        consumer.commit(asynchronous=False)
    return [(one.key(), one.value(), one.headers(), one.timestamp()[1]) for one in read]


@pytest.mark.smoke
@pytest.mark.parametrize("compression", COMPRESSIONS)
def test_librdkafka_group_resumes_at_its_commit(address: str, compression: str) -> None:
    settings, topic = {"bootstrap.servers": address}, f"team.librdkafka.{compression}"
    send({**settings, "compression.type": compression}, topic)
    assert_all_in_order(take(settings, topic, 25) + take(settings, topic, len(SENT) - 25))


def test_librdkafka_finds_offsets_by_time(address: str) -> None:
    settings, topic = {"bootstrap.servers": address}, "team.librdkafka.times"
    send(settings, topic)
    with closing(Consumer({**settings, "group.id": topic})) as consumer:
        wanted = [TopicPartition(topic, number, START_MS + 40) for number in range(4)]
        consumer.assign(consumer.offsets_for_times(wanted, PATIENCE_S))
        read = consumer.consume(20, PATIENCE_S)
    assert sorted(one.timestamp()[1] - START_MS for one in read) == [*range(40, 60)]


@pytest.mark.parametrize("strategy", ["range", "cooperative-sticky"])
def test_librdkafka_members_share_the_partitions(address: str, strategy: str) -> None:
    settings, topic = {"bootstrap.servers": address}, f"team.librdkafka.{strategy}"
    send(settings, topic)
    group = {"group.id": topic, "partition.assignment.strategy": strategy}

    def shares(*members: Consumer) -> list[int]:
        for member in members:
            member.poll(0.01)
        return [len(member.assignment()) for member in members]

    settings |= {**group, "heartbeat.interval.ms": 100}
    with closing(Consumer(settings)) as first:
        first.subscribe([topic])
        wait_until(lambda: shares(first) == [4], "assignment")
        with closing(Consumer(settings)) as second:
            second.subscribe([topic])
            wait_until(lambda: shares(first, second) == [2, 2], "halves")
        wait_until(lambda: shares(first) == [4], "return of the partitions")


def test_librdkafka_administers_topics_and_groups(address: str) -> None:
    settings, topic = {"bootstrap.servers": address}, "team.librdkafka.admin"
    admin = AdminClient(settings)

    def result(futures: dict[Any, Any]) -> Any:
        (future,) = futures.values()
        return future.result(PATIENCE_S)

    result(admin.create_topics([NewTopic(topic, 4, config={"min.insync.replicas": "2"})]))
    with pytest.raises(KafkaException, match="TOPIC_ALREADY_EXISTS"):
        result(admin.create_topics([NewTopic(topic, 4)]))
    with pytest.raises(KafkaException, match="INVALID_CONFIG"):
        result(admin.create_topics([NewTopic("table", 4, config={"cleanup.policy": "shred"})]))
    result(admin.create_topics([NewTopic("table", 4, config={"cleanup.policy": "compact"})]))
    compacted = result(admin.describe_configs([ConfigResource("topic", "table")]))
    assert compacted["cleanup.policy"].value == "compact"
    assert len(admin.list_topics(timeout=PATIENCE_S).topics[topic].partitions) == 4
    described = result(admin.describe_configs([ConfigResource("topic", topic)]))
    assert described["min.insync.replicas"].value == "2"

    def groups() -> list[str]:
        return [one.group_id for one in admin.list_consumer_groups().result(PATIENCE_S).valid]

    send({**settings, "acks": 1, "enable.idempotence": False}, topic)
    take(settings, topic, 1)
    assert topic in groups()
    assert result(admin.describe_consumer_groups([topic])).state.name == "EMPTY"
    result(admin.delete_consumer_groups([topic]))
    assert topic not in groups()
    result(admin.delete_topics([topic]))
    assert topic not in admin.list_topics(timeout=PATIENCE_S).topics


def test_librdkafka_transaction_is_refused_without_retries(address: str) -> None:
    producer = Producer({"bootstrap.servers": address, "transactional.id": "once"})
    with pytest.raises(KafkaException) as refused:
        producer.init_transactions(PATIENCE_S)
    assert refused.value.args[0].code() == KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED


# ------------------------------------------------------------------ aiokafka


async def aio_send(topic: str, **settings: Any) -> None:
    async with AIOKafkaProducer(enable_idempotence=True, linger_ms=50, **settings) as producer:
        sent = [
            await producer.send(topic, value, key, headers=headers, timestamp_ms=at_ms)
            for key, value, headers, at_ms in SENT
        ]
        await asyncio.gather(*sent)


async def aio_take(topic: str, count: int, **settings: Any) -> list[Any]:
    group = {"group_id": topic, "auto_offset_reset": "earliest", "enable_auto_commit": False}
    async with AIOKafkaConsumer(topic, **group, **settings) as consumer:
        read = [await consumer.getone() for _ in range(count)]
        await consumer.commit()
    return [(one.key, one.value, [*one.headers], one.timestamp) for one in read]


@pytest.mark.parametrize("compression", COMPRESSIONS)
def test_aiokafka_group_resumes_at_its_commit(address: str, compression: str) -> None:
    topic = f"team.aiokafka.{compression}"
    asyncio.run(aio_send(topic, bootstrap_servers=address, compression_type=compression))
    first, rest = (asyncio.run(aio_take(topic, n, bootstrap_servers=address)) for n in (25, 35))
    assert_all_in_order(first + rest)


def test_aiokafka_administers_and_finds_offsets_by_time(address: str) -> None:
    topic = "team.aiokafka.admin"

    async def run() -> None:
        admin = aio_admin.AIOKafkaAdminClient(bootstrap_servers=address)
        await admin.start()
        try:
            made = await admin.create_topics([aio_admin.NewTopic(topic, 4, 1)])
            assert made.topic_errors[0][:2] == (topic, 0)
            await aio_send(topic, bootstrap_servers=address)
            assert topic in await admin.list_topics()
            await aio_take(topic, len(SENT), bootstrap_servers=address)
            assert (topic, "consumer") in await admin.list_consumer_groups()
            committed = await admin.list_consumer_group_offsets(topic)
        finally:
            await admin.close()
        async with AIOKafkaConsumer(bootstrap_servers=address) as consumer:
            consumer.assign(partitions := [Partition(topic, number) for number in range(4)])
            ends = await consumer.end_offsets(partitions)
            assert {partition: one.offset for partition, one in committed.items()} == ends
            found = await consumer.offsets_for_times(dict.fromkeys(partitions, START_MS + 40))
            for partition, one in found.items():
                consumer.seek(partition, one.offset if one else ends[partition])
            times = [(await consumer.getone()).timestamp - START_MS for _ in range(20)]
            assert sorted(times) == [*range(40, 60)]

    asyncio.run(run())


def test_aiokafka_transaction_is_refused_without_retries(address: str) -> None:
    async def run() -> None:
        producer = AIOKafkaProducer(bootstrap_servers=address, transactional_id="once")
        try:
            with pytest.raises(errors.TransactionalIdAuthorizationFailed):
                await producer.start()
        finally:
            await producer.stop()

    asyncio.run(run())


# ------------------------------------------------------------------ kcat


def test_kcat_writes_lists_and_reads_in_a_group(address: str) -> None:
    kcat, topic = (program("kcat"), "-b", address), "team.kcat.calls"
    options = "-K:", "-H", "tool=search", "-z", "gzip", "-X", "enable.idempotence=true"
    output_of([*kcat, "-P", "-t", topic, *options], "run-7:first\nrun-7:second\n")
    assert f'topic "{topic}" with 4 partitions' in output_of([*kcat, "-L"])
    lines = "run-7 tool=search first\nrun-7 tool=search second\n"
    shown = "-f", r"%k %h %s\n"
    assert output_of([*kcat, "-C", "-t", topic, "-e", "-o", f"s@{START_MS}", *shown]) == lines
    group = "-X", "auto.offset.reset=earliest", "-G", "kcat", topic
    assert output_of([*kcat, "-c", "2", *shown, *group]) == lines


# ------------------------------------------------------------------ keys and TLS


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str, Path]]:
    """Yield the address of a node with TLS, a key that writes below ``team``, and the CA."""
    folder = tmp_path_factory.mktemp("guarded")
    certificate, private = write_certificate(folder, "node")
    settings = "require_key=true", f"tls.certificate={certificate}", f"tls.key={private}"

    async def key_of(node: NodeProcess) -> str:
        async with await connect(node.url) as client:
            return (await make_key(client, "write", "team"))["key"]

    write_key_file(folder / "admin.key", draw_token())
    options = [f"--set=kafka.{one}" for one in settings]
    options.append(f"--set=http.admin_key_file={folder / 'admin.key'}")
    with NodeProcess(folder, "--kafka=127.0.0.1:0", *options) as node:
        yield node.ready["kafka"], asyncio.run(key_of(node)), certificate


def test_librdkafka_signs_in_over_tls(guarded: tuple[str, str, Path]) -> None:
    address, key, certificate = guarded
    settings = {
        "bootstrap.servers": address,
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(certificate),
        "sasl.mechanism": "PLAIN",
        "sasl.username": "anyone",
        "sasl.password": key,
    }
    send(settings, "team.sealed")
    assert_all_in_order(take(settings, "team.sealed", len(SENT)))

    told: list[KafkaError] = []
    stranger = Producer({**settings, "sasl.password": draw_token(), "error_cb": told.append})
    wait_until(lambda: stranger.poll(0) or told, "refusal")
    assert told[0].code() == KafkaError._AUTHENTICATION


def test_consumers_report_that_their_group_belongs_to_another_key(tmp_path: Path) -> None:
    async def keys_of(node: NodeProcess) -> list[str]:
        async with await connect(node.url) as client:
            return [(await make_key(client, "write", "team", one))["key"] for one in "ab"]

    with NodeProcess(tmp_path, "--kafka=127.0.0.1:0") as node:
        first, second = [
            {
                "bootstrap.servers": node.ready["kafka"],
                "security.protocol": "SASL_PLAINTEXT",
                "sasl.mechanism": "PLAIN",
                "sasl.username": "anyone",
                "sasl.password": key,
            }
            for key in asyncio.run(keys_of(node))
        ]
        send(first, "team.shared")
        take(first, "team.shared", 10)
        with closing(Consumer({"group.id": "team.shared", **second})) as consumer:
            consumer.subscribe(["team.shared"])
            assert consumer.poll(PATIENCE_S).error().code() == KafkaError.GROUP_AUTHORIZATION_FAILED

        async def read() -> None:
            async with AIOKafkaConsumer(
                "team.shared",
                group_id="team.shared",
                bootstrap_servers=node.ready["kafka"],
                security_protocol="SASL_PLAINTEXT",
                sasl_plain_username="anyone",
                sasl_plain_password=second["sasl.password"],
            ) as consumer:
                await asyncio.wait_for(consumer.getone(), PATIENCE_S)

        with pytest.raises(errors.GroupAuthorizationFailedError):
            asyncio.run(read())
        assert len(take(first, "team.shared", len(SENT) - 10)) == len(SENT) - 10


def test_aiokafka_signs_in_over_tls(guarded: tuple[str, str, Path]) -> None:
    address, key, certificate = guarded
    settings = {
        "bootstrap_servers": address,
        "security_protocol": "SASL_SSL",
        "ssl_context": create_ssl_context(cafile=certificate),
        "sasl_plain_username": "anyone",
        "sasl_plain_password": key,
    }
    asyncio.run(aio_send("team.signed", **settings))
    assert_all_in_order(asyncio.run(aio_take("team.signed", len(SENT), **settings)))
    with pytest.raises(errors.TopicAuthorizationFailedError):
        asyncio.run(aio_send("billing.signed", **settings))
