"""Runs kafka-python with default settings. ``default_clients`` describes the protocol."""

from __future__ import annotations

import json
import logging
import select
import sys
from typing import Any

from kafka import KafkaConsumer, KafkaProducer, __version__


def _say(name: str, **fields: Any) -> None:
    print(json.dumps({"name": name, **fields}), flush=True)


def produce(brokers: str, topic: str) -> None:
    """Send the values of each line of the input."""
    producer = KafkaProducer(bootstrap_servers=brokers.split(","))
    for line in sys.stdin:
        sent = {
            value: producer.send(topic, value.encode(), value.partition(".")[0].encode())
            for value in line.split()
        }
        producer.flush()
        for value, answer in sent.items():
            if answer.succeeded():
                _say("stored", value=value)
            else:
                _say("failed", value=value, error=repr(answer.exception))
    producer.close()


def consume(brokers: str, topic: str, group: str) -> None:
    """Read as a member of a group until the input ends."""
    consumer = KafkaConsumer(
        topic, bootstrap_servers=brokers.split(","), group_id=group, auto_offset_reset="earliest"
    )
    while not select.select([sys.stdin], [], [], 0)[0]:
        for records in consumer.poll(1_000).values():
            for one in records:
                _say("read", partition=one.partition, offset=one.offset, value=one.value.decode())
    consumer.close()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    role, *arguments = sys.argv[1:]
    _say("version", version=__version__)
    {"produce": produce, "consume": consume}[role](*arguments)
