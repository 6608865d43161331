"""Kafka's listener counts silence, and asks for the least rate."""

from __future__ import annotations

import asyncio
import os
import socket

import pytest

from tests.node.kafka.broker import Brokers, address_of, play
from tests.support.thin_link import thin_link

pytestmark = pytest.mark.slow

_RATE = 200_000
_LARGE = os.urandom(450_000).hex().encode()


async def _produce_and_fetch(brokers: Brokers) -> list[object]:
    """Return the outcomes of a Produce and a Fetch that each take twice the time-out."""
    node = brokers.node()
    await (await brokers.client()).put(_LARGE)
    for face in node.faces:
        for server in getattr(face, "_servers", ()):
            # Otherwise the node's kernel takes a whole answer at once.
            server.sockets[0].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32 * 1024)
    async with thin_link(address_of(node), _RATE) as link:
        producer, consumer = [await brokers.connect(link.url) for _ in range(2)]
        calls = producer.put(_LARGE, partition=1), consumer.fetch({0: await consumer.offset(0, -2)})
        return await asyncio.gather(*calls, return_exceptions=True)


def test_large_batch_and_large_fetch_cross_a_thin_link() -> None:
    async def scene(brokers: Brokers) -> None:
        _, fetched = await _produce_and_fetch(brokers)
        assert [one[3] for one in fetched[0]["records"]] == [_LARGE]
        assert await (await brokers.client()).values() == [_LARGE, _LARGE]

    play(scene, admission__receive_ms=2_000)


def test_clients_below_the_least_rate_are_cut_off() -> None:
    async def scene(brokers: Brokers) -> None:
        for outcome in await _produce_and_fetch(brokers):
            assert isinstance(outcome, EOFError | ConnectionError)
        assert await (await brokers.client()).values() == [_LARGE]
        assert not brokers.node().admission.slow_bytes

    play(scene, admission__receive_ms=2_000, admission__least_bytes_per_s=20 * _RATE)
