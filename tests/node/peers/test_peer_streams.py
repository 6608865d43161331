"""Streams between peers end when they are broken, and deliver what was sent before they end."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from pathlib import Path

import pytest

from crdtmem.replica.transaction import Transaction
from crdtmem.testing.world.network import Stream
from simulations.node import Machine
from simulations.world import World
from tests.support.homes import homes, member
from tests.support.waiting import eventually


def _two_machines() -> World:
    world = World(1)
    for region in ("eu-west", "us-east"):
        world.add(region)
    world.mesh()
    world.start()
    world.run(5)
    assert all(machine.replica.writable for machine in world.up())
    return world


def _put(machine: Machine, number: int) -> None:
    transaction = Transaction()
    transaction.put(("s",), 1, f"key {number}", number)
    machine.commit(transaction, lambda result, error: None)


def test_stream_with_corrupt_frame_length_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    """One flipped bit in a frame's length made the reader swallow everything after it for hours."""
    world = _two_machines()
    reader, writer = world.machines["eu-west"], world.machines["us-east"]
    received: Callable[..., None] = reader.received
    harmed: list[int] = []

    def harm(stream: Stream, data: bytes) -> None:
        if not harmed:
            harmed.append(len(data))
            # Half a megabyte more than there is, and less than a frame may have.
            data = data[:1] + bytes((data[1] | 0x08,)) + data[2:]
        received(stream, data)

    monkeypatch.setattr(reader, "received", harm)
    _put(writer, 1)
    world.run(3)
    assert harmed
    assert not world.converged()
    for number in range(2, 40):
        _put(writer, number)
        world.run(1)
    world.run_until(world.converged, "convergence", within_s=30)


def test_slow_stream_with_large_frame_stays_open() -> None:
    world = _two_machines()
    link = world.network.link("us-east", "eu-west")
    link.bytes_per_s = 20_000
    writer = world.machines["us-east"]
    transaction = Transaction()
    for number in range(4):
        # Of one transaction is made one frame, which takes three seconds.
        transaction.put(("s",), 1, f"key {number}", "x" * 15_000)
    writer.commit(transaction, lambda result, error: None)
    opened = world.reached.copy()
    world.run_until(world.converged, "convergence", within_s=60)
    assert world.reached == opened


_VALUE_BYTES = 500_000
_VALUES = 12


@pytest.mark.slow
def test_stopping_node_sends_its_last_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A stopping node dropped what was left in the buffers of its streams."""
    # The peer's reading ends the wait, however slow the machine is.
    monkeypatch.setattr("crdtmem.node.peers.connections._FLUSH_S", 3_600.0)

    async def play() -> None:
        async with homes(tmp_path, "ab") as (a, b):
            await a.start()
            await b.start()
            await member(b)
            one, two = a.node, b.node
            assert one is not None
            assert two is not None
            await eventually(lambda: two.peers._connections, "stream")
            transports = [stream._transport for stream in two.peers._connections.values()]
            for transport in transports:
                transport.pause_reading()
            space = one.memory.space("team")
            for number in range(_VALUES):
                await space.put(f"key-{number}", secrets.token_bytes(_VALUE_BYTES))
            context = await one.memory.joined()
            (stream,) = one.peers._connections.values()
            total = _VALUES * _VALUE_BYTES
            await eventually(lambda: stream.sent_bytes + stream.queued_bytes > total, "sending")
            assert stream.queued_bytes > 0, "all of it is in the kernel"
            stopping = asyncio.get_running_loop().create_task(one.stop())
            # Only when it has nothing left to do but to end its streams is the rest taken.
            await eventually(lambda: stream.error, "end of the stream")
            for transport in transports:
                transport.resume_reading()
            await stopping
            await two.memory.wait_for(context, timeout_ms=20_000)
            assert len(await two.memory.space("team").get("key-0")) == _VALUE_BYTES

    asyncio.run(play())
