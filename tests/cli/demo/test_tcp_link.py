"""Tests a relay of streams with latency, low bandwidth, cuts and resets; bytes stay in order."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

import pytest

from crdtmem.cli.demo.tcp_link import BACKWARD, FORWARD, LinkShape, Relay
from crdtmem.errors import ConfigError
from tests.support.waiting import PATIENCE_S, eventually

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Server:
    """A target that keeps what it was sent and answers when told to."""

    def __init__(self) -> None:
        self.received = b""
        self.ended = 0
        self.streams: list[Streams] = []
        self.reading = asyncio.Event()
        self.reading.set()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.streams.append((reader, writer))
        try:
            while True:
                await self.reading.wait()
                chunk = await reader.read(65536)
                if not chunk:
                    break
                self.received += chunk
        except ConnectionError:
            self.received += b"<reset>"
        self.ended += 1


async def gone(writer: asyncio.StreamWriter) -> None:
    writer.transport.abort()
    with suppress(ConnectionError):
        await writer.wait_closed()


@asynccontextmanager
async def link(shape: LinkShape) -> AsyncIterator[tuple[Relay, Server, Streams]]:
    server = Server()
    listening = await asyncio.start_server(server.serve, "127.0.0.1", 0)
    relay = Relay("127.0.0.1", listening.sockets[0].getsockname()[1], shape, seed=7)
    port = await relay.start()
    streams = await asyncio.open_connection("127.0.0.1", port)
    try:
        yield relay, server, streams
    finally:
        await relay.close()
        for _, writer in [streams, *server.streams]:
            await gone(writer)
        listening.close()
        await listening.wait_closed()


def run(scenario: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(PATIENCE_S):
            await scenario()

    asyncio.run(bounded())


def test_slow_link_delivers_all_bytes_late_and_in_order() -> None:
    async def scenario() -> None:
        async with link(LinkShape(latency_ms=40, jitter_ms=30)) as (
            relay,
            server,
            (reader, writer),
        ):
            started = time.monotonic()
            sent = b"".join(b"%06d" % number for number in range(5_000))
            for start in range(0, len(sent), 999):
                writer.write(sent[start : start + 999])
                await writer.drain()
            await eventually(lambda: server.received == sent, "everything")
            assert time.monotonic() - started >= 0.040
            answered = time.monotonic()
            server.streams[0][1].write(b"answer")
            assert await reader.readexactly(6) == b"answer"
            assert time.monotonic() - answered >= 0.040
            assert relay.connections == 1

    run(scenario)


def test_narrow_link_limits_bandwidth() -> None:
    async def scenario() -> None:
        shape = LinkShape(bandwidth_bytes_per_s=1_000_000)
        async with link(shape) as (_, server, (_, writer)):
            started = time.monotonic()
            writer.write(b"x" * 200_000)
            await eventually(lambda: len(server.received) == 200_000, "everything")
            assert time.monotonic() - started >= 0.190

    run(scenario)


def test_link_can_be_reshaped_while_in_use() -> None:
    async def scenario() -> None:
        async with link(LinkShape()) as (relay, server, (_, writer)):
            writer.write(b"quick")
            await eventually(lambda: server.received == b"quick", "the first")
            relay.reshape(LinkShape(latency_ms=80))
            started = time.monotonic()
            writer.write(b", slow")
            await eventually(lambda: server.received == b"quick, slow", "the second")
            assert time.monotonic() - started >= 0.080

    run(scenario)


def test_lossy_link_delivers_all_bytes_in_order() -> None:
    async def scenario() -> None:
        # Every other chunk has to be sent again.
        async with link(LinkShape(loss=0.5, resend_ms=1e-3)) as (_, server, (_, writer)):
            sent = bytes(range(200))
            for number in range(200):
                writer.write(sent[number : number + 1])
                await writer.drain()
            await eventually(lambda: server.received == sent, "everything")

    run(scenario)
    with pytest.raises(ConfigError, match="loss"):
        LinkShape(loss=1.0)


def test_cut_link_stays_open_and_delivers_held_bytes_after_healing() -> None:
    async def scenario() -> None:
        async with link(LinkShape(latency_ms=5)) as (relay, server, (reader, writer)):
            writer.write(b"before ")
            await eventually(lambda: server.received == b"before ", "what was sent before")
            relay.cut()
            assert relay.is_cut
            writer.write(b"during ")
            server.streams[0][1].write(b"answer")
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.1):
                    await reader.read(1)
            assert server.received == b"before "
            assert server.ended == 0, "a black hole says nothing"
            relay.heal()
            await eventually(lambda: server.received == b"before during ", "what was held")
            assert await reader.readexactly(6) == b"answer"

    run(scenario)


@pytest.mark.parametrize("direction", [FORWARD, BACKWARD])
def test_link_can_be_cut_in_one_direction(direction: str) -> None:
    async def scenario() -> None:
        async with link(LinkShape()) as (relay, server, (reader, writer)):
            await eventually(lambda: server.streams, "connection")
            relay.cut(FORWARD if direction == FORWARD else BACKWARD)
            writer.write(b"there")
            server.streams[0][1].write(b"back")
            if direction == FORWARD:
                assert await reader.readexactly(4) == b"back"
                assert server.received == b""
            else:
                await eventually(lambda: server.received == b"there", "what was sent")
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.05):
                        await reader.read(1)
            relay.heal()
            await eventually(lambda: server.received == b"there", "what was sent")

    run(scenario)


def test_full_link_blocks_the_sender_and_loses_nothing() -> None:
    async def scenario() -> None:
        shape = LinkShape(buffer_bytes=100_000)
        async with link(shape) as (relay, server, (_, writer)):
            await eventually(lambda: server.streams, "connection")
            relay.cut()
            size = 0
            drained = asyncio.create_task(writer.drain())
            while size < 50_000_000 and (await asyncio.wait({drained}, timeout=0.3))[0]:
                writer.write(b"y" * 1_000_000)
                size += 1_000_000
                drained = asyncio.create_task(writer.drain())
            assert not drained.done(), "nothing held the sender back"
            relay.heal()
            await eventually(lambda: len(server.received) == size, "everything")
            await drained

    run(scenario)


def test_reset_link_closes_both_connections() -> None:
    async def scenario() -> None:
        async with link(LinkShape()) as (relay, server, (reader, writer)):
            writer.write(b"hello")
            await eventually(lambda: server.received == b"hello", "greeting")
            relay.reset()
            with pytest.raises(ConnectionError):
                await reader.readexactly(1)
            await eventually(lambda: server.ended == 1, "end at the target")
            await eventually(lambda: relay.connections == 0, "end of the connection")

    run(scenario)


def test_connection_that_is_reset_as_it_is_accepted_is_closed() -> None:
    class Resetting(Relay):
        def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            super()._accepted(reader, writer)
            self.reset()

    async def scenario() -> None:
        server = Server()
        async with await asyncio.start_server(server.serve, "127.0.0.1", 0) as listening:
            target = listening.sockets[0].getsockname()[1]
            async with Resetting("127.0.0.1", target) as relay:
                reader, writer = await asyncio.open_connection("127.0.0.1", relay.listening_port)
                assert await reader.read() == b""
                assert server.streams == []
                await gone(writer)

    run(scenario)


def test_connection_opened_during_a_cut_is_made_after_healing() -> None:
    async def scenario() -> None:
        async with link(LinkShape()) as (relay, server, (_, first)):
            first.write(b"first ")
            await eventually(lambda: server.received == b"first ", "first connection")
            relay.cut()
            _, second = await asyncio.open_connection("127.0.0.1", relay.listening_port)
            second.write(b"second")
            await eventually(lambda: relay.connections == 2, "second connection")
            assert len(server.streams) == 1
            relay.heal()
            await eventually(lambda: server.received == b"first second", "second connection")
            await gone(second)

    run(scenario)


def test_end_of_stream_arrives_after_its_bytes_and_answer_returns() -> None:
    async def scenario() -> None:
        async with link(LinkShape(latency_ms=20)) as (relay, server, (reader, writer)):
            writer.write(b"all of it")
            writer.write_eof()
            await eventually(lambda: server.ended == 1, "end")
            assert server.received == b"all of it"
            server.streams[0][1].write(b"thanks")
            server.streams[0][1].write_eof()
            assert await reader.read() == b"thanks"
            await eventually(lambda: relay.connections == 0, "end of the connection")
            assert (relay.totals.bytes_forward, relay.totals.bytes_backward) == (9, 6)

    run(scenario)


def test_link_without_a_listening_target_closes_the_connection() -> None:
    async def scenario() -> None:
        probe = await asyncio.start_server(lambda *_: None, "127.0.0.1", 0)
        port = probe.sockets[0].getsockname()[1]
        probe.close()
        await probe.wait_closed()
        async with Relay("127.0.0.1", port) as relay:
            reader, writer = await asyncio.open_connection("127.0.0.1", relay.listening_port)
            with pytest.raises(ConnectionError):
                await reader.readexactly(1)
            assert relay.totals.refused == 1
            await gone(writer)

    run(scenario)


@pytest.mark.parametrize(
    "shape", [{"latency_ms": -1}, {"bandwidth_bytes_per_s": -1}, {"buffer_bytes": 0}]
)
def test_invalid_link_shape_is_refused(shape: dict[str, int]) -> None:
    with pytest.raises(ConfigError):
        LinkShape(**shape)


@pytest.mark.parametrize("turns", range(1, 16))
def test_link_that_is_closed_while_a_connection_ends_closes_both_sockets(
    turns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The socket to the target stayed open, and its warning failed a later test."""
    opened: list[asyncio.StreamWriter] = []
    open_connection = asyncio.open_connection

    async def noting(host: str, port: int, **more: int) -> Streams:
        reader, writer = await open_connection(host, port, limit=more.get("limit", 1 << 16))
        opened.append(writer)
        return reader, writer

    async def scenario() -> None:
        async with link(LinkShape()) as (relay, server, (_, writer)):
            await eventually(lambda: server.streams and len(opened) == 2, "both connections")
            for end in (writer, server.streams[0][1]):
                end.transport.abort()
            for _turn in range(turns):
                await asyncio.sleep(0)
            await relay.close()
            assert all(end.is_closing() for end in opened)

    monkeypatch.setattr(asyncio, "open_connection", noting)
    run(scenario)
