"""Tests latency, loss, cuts and limits of a datagram relay."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from crdtmem.cli.demo.tcp_link import LinkShape
from crdtmem.cli.demo.udp_link import DatagramRelay
from crdtmem.errors import Closed, ConfigError
from tests.cli.demo.datagram_target import Target
from tests.support.waiting import eventually

Send = Callable[[bytes], None]


@asynccontextmanager
async def link(
    shape: LinkShape, loss_percent: float = 0.0
) -> AsyncIterator[tuple[DatagramRelay, Target, Send]]:
    loop = asyncio.get_running_loop()
    listening, target = await loop.create_datagram_endpoint(Target, local_addr=("127.0.0.1", 0))
    port = listening.get_extra_info("sockname")[1]
    relay = DatagramRelay("127.0.0.1", port, shape, seed=7, loss_percent=loss_percent)
    address = ("127.0.0.1", await relay.start())
    sending, _ = await loop.create_datagram_endpoint(
        asyncio.DatagramProtocol, local_addr=("127.0.0.1", 0)
    )
    try:
        yield relay, target, lambda data: sending.sendto(data, address)
    finally:
        await relay.close()
        sending.abort()
        listening.abort()


def test_datagrams_arrive_once_unchanged_and_after_their_latency() -> None:
    async def play() -> None:
        async with link(LinkShape(latency_ms=30)) as (relay, target, send):
            began = time.monotonic()
            for number in range(20):
                send(b"%d" % number)
            await eventually(lambda: len(target.received) == 20, "all that was sent")
            assert time.monotonic() - began >= 0.03
            assert sorted(target.received, key=int) == [b"%d" % number for number in range(20)]
            assert relay.totals.carried == 20

    asyncio.run(play())


def test_cut_link_loses_datagrams_sent_before_and_during_the_cut() -> None:
    async def play() -> None:
        async with link(LinkShape(latency_ms=400)) as (relay, target, send):
            # Not through the socket: a pause of this process could outlast the latency.
            relay.carry(b"under way")
            assert relay._held_bytes > 0
            relay.cut()
            send(b"into the void")
            await eventually(lambda: relay.totals.cut == 2, "two losses")
            relay.heal()
            send(b"after")
            await eventually(lambda: target.received == [b"after"], "what was sent after healing")

    asyncio.run(play())


def test_link_loses_its_share_of_datagrams() -> None:
    async def play() -> None:
        async with link(LinkShape(), loss_percent=30) as (relay, target, send):
            for number in range(100):
                send(b"%d" % number)
                totals = relay.totals
                # One at a time, so that no socket's buffer loses any of them besides.
                await eventually(
                    lambda n=number, t=totals: t.lost + t.carried == n + 1,  # type: ignore[misc]
                    "the relay's turn",
                )
            lost = relay.totals.lost
            assert 20 <= lost <= 40
            await eventually(lambda: len(target.received) == 100 - lost, "the rest")

    asyncio.run(play())


def test_link_drops_datagrams_beyond_its_buffer() -> None:
    async def play() -> None:
        shape = LinkShape(latency_ms=400, buffer_bytes=1_000)
        async with link(shape) as (relay, target, _):
            for data in [bytes(400)] * 5:
                relay.carry(data)
            assert relay.totals.overflowed == 3
            await eventually(lambda: len(target.received) == 2, "what fits")
            assert relay._held_bytes == 0

    asyncio.run(play())


def test_closed_link_delivers_no_datagram() -> None:
    async def play() -> None:
        async with link(LinkShape(latency_ms=400)) as (relay, target, _):
            relay.carry(b"late")
            assert relay._held_bytes > 0
            await relay.close()
            await eventually(lambda: relay._held_bytes == 0, "its time")
            assert target.received == []
            with pytest.raises(Closed):
                _ = relay.listening_port

    asyncio.run(play())


def test_loss_above_100_percent_is_refused() -> None:
    with pytest.raises(ConfigError):
        DatagramRelay("127.0.0.1", 1, loss_percent=101)
