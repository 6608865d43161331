"""Python's clients as programs that print what Kafka's verifiable producer and consumer print.

python -m tests.integrations.bridge.kafka.verifiable librdkafka|aiokafka ADDRESS TOPIC GROUP
python -m tests.integrations.bridge.kafka.verifiable producer ADDRESS TOPIC PREFIX COUNT PER_S
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Iterable
from typing import Any, Final

BATCH: Final = 100
IN_FLIGHT: Final = 5 * BATCH
"""The most events that the producer has sent without an answer."""


def _say(name: str, **fields: Any) -> None:
    print(json.dumps({"name": name, "timestamp": time.time_ns() // 1_000_000, **fields}))


def _say_assigned(partitions: Iterable[Any]) -> None:
    _say("partitions_assigned", partitions=[one.partition for one in partitions])
    sys.stdout.flush()


def produce(address: str, topic: str, prefix: str, count: str, per_s: str) -> None:
    """Send the values ``PREFIX.0``, ``PREFIX.1``… by librdkafka, at a limited rate."""
    from confluent_kafka import Producer

    def answered(error: Any, message: Any) -> None:
        name = "producer_send_error" if error else "producer_send_success"
        _say(name, value=message.value().decode(), message=str(error))

    settings = {"enable.idempotence": True, "batch.num.messages": BATCH, "linger.ms": 100}
    producer = Producer({"bootstrap.servers": address, **settings})
    due_s = time.monotonic()
    for number in range(int(count)):
        producer.produce(topic, f"{prefix}.{number}", key=str(number), on_delivery=answered)
        # It holds back while nothing is answered, so that most events come after an outage.
        due_s = max(due_s + 1 / int(per_s), time.monotonic() - 0.1)
        while due_s > time.monotonic() or len(producer) > 4 * IN_FLIGHT:
            producer.poll(0.01)
            sys.stdout.flush()
    producer.flush()


def read_by_librdkafka(address: str, topic: str, group: str) -> None:
    """Read for ever, and commit after each batch; ``auto.offset.reset`` stays ``latest``."""
    from confluent_kafka import Consumer

    settings = {"enable.auto.commit": False}
    consumer = Consumer({"bootstrap.servers": address, "group.id": group, **settings})
    consumer.subscribe([topic], on_assign=lambda _, partitions: _say_assigned(partitions))
    while True:
        messages = consumer.consume(500, 0.1)
        for one in messages:
            if one.error():
                _say("error", message=str(one.error()))
            else:
                place = {"partition": one.partition(), "offset": one.offset()}
                _say("record_data", value=one.value().decode(), **place)
        sys.stdout.flush()
        if messages:
            consumer.commit()


async def read_by_aiokafka(address: str, topic: str, group: str) -> None:
    """Read for ever, and commit ten times a second."""
    from aiokafka import AIOKafkaConsumer

    settings = {"auto_offset_reset": "earliest", "auto_commit_interval_ms": 100}
    consumer = AIOKafkaConsumer(topic, bootstrap_servers=address, group_id=group, **settings)
    async with consumer:
        async for one in consumer:
            _say(
                "record_data", value=one.value.decode(), partition=one.partition, offset=one.offset
            )
            sys.stdout.flush()


if __name__ == "__main__":
    role, *arguments = sys.argv[1:]
    if role == "aiokafka":
        asyncio.run(read_by_aiokafka(*arguments))
    else:
        {"producer": produce, "librdkafka": read_by_librdkafka}[role](*arguments)
