"""Streams between nodes over real sockets: which ones are accepted, and their limits."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from crdtmem.node.peers import connections as streams
from crdtmem.node.peers.connections import PeerConnection
from crdtmem.node.peers.sealed_connection import SealedConnection
from crdtmem.replica.effects import Send
from gossip.wire.keyring import Keyring
from gossip.wire.sealed_streams import MESH, SALT_BYTES, StreamSeal
from tests.node.peers.stream_owner import RING, Owner
from tests.support.waiting import eventually

OTHER = Keyring([b"b" * 32])
LIMIT_S = 20.0


@asynccontextmanager
async def listening(owner: Owner) -> AsyncIterator[int]:
    """Let a node listen; yield its port."""
    loop = asyncio.get_running_loop()
    server = await loop.create_server(owner.new, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        for stream in owner.made:
            stream._transport.abort()
            # One that was handed over has ended here, but its socket is still to be closed.
            await stream.ended.wait()
        await server.wait_closed()
        # Sockets close in the next turn of the loop.
        await asyncio.sleep(0)


@asynccontextmanager
async def stranger(
    port: int,
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Connect a plain socket to a node."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        yield reader, writer
    finally:
        await end(writer)


async def end(writer: asyncio.StreamWriter) -> None:
    """End a socket for certain."""
    writer.transport.abort()
    with contextlib.suppress(ConnectionError):
        await writer.wait_closed()


async def dial(owner: Owner, port: int) -> PeerConnection:
    loop = asyncio.get_running_loop()
    _, stream = await loop.create_connection(lambda: owner.new("there"), "127.0.0.1", port)
    return stream


def send(stream: PeerConnection, data: bytes) -> None:
    stream.send(Send(None, data))


def run(scenario: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(LIMIT_S):
            await scenario()

    asyncio.run(bounded())


@pytest.mark.parametrize("ring", [RING, None], ids=["sealed", "plain"])
def test_two_nodes_of_one_cluster_exchange_bytes_in_both_directions(ring: Keyring | None) -> None:
    async def play() -> None:
        here, there = Owner(ring), Owner(ring)
        async with listening(here) as port:
            stream = await dial(there, port)
            await eventually(lambda: here.announced and there.announced, "proof on both sides")
            (accepted,) = here.announced
            data = secrets.token_bytes(300_000)
            here.buffer_bytes = there.buffer_bytes = 1 << 20
            for start in range(0, len(data), 10_000):
                send(stream, data[start : start + 10_000])
                send(accepted, data[start : start + 10_000])
                await asyncio.sleep(0)
            await eventually(lambda: here.bytes.get(accepted) == data, "all of it there")
            await eventually(lambda: there.bytes.get(stream) == data, "all of it here")
            assert stream.sent_bytes > len(data)

    run(play)


def test_connection_gives_other_work_a_turn_after_each_large_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(streams, "_TURN_BYTES", 1_000)

    async def play() -> None:
        here, there = Owner(), Owner()
        async with listening(here) as port:
            stream = await dial(there, port)
            await eventually(lambda: here.announced and there.announced, "proof on both sides")
            (accepted,) = here.announced
            assert stream._sealed is not None
            accepted.data_received(stream._sealed.seal.seal(b"a" * 1_000))
            assert not accepted._transport.is_reading()
            send(stream, b"b")
            await eventually(lambda: here.bytes[accepted] == b"a" * 1_000 + b"b", "the next read")

    run(play)


@pytest.mark.parametrize(
    ("mine", "theirs"),
    [
        (Owner(RING), Owner(OTHER)),
        (Owner(RING), Owner(None)),
        (Owner(None), Owner(RING)),
        (Owner(RING), Owner(RING, label="elsewhere")),
        (Owner(None), Owner(None, label="elsewhere")),
    ],
    ids=[
        "other key",
        "plain knocks",
        "sealed knocks at plain",
        "other label",
        "plain, other label",
    ],
)
def test_stream_of_other_cluster_is_refused_and_logged(mine: Owner, theirs: Owner) -> None:
    async def play() -> None:
        async with listening(mine) as port:
            stream = await dial(theirs, port)
            await stream.ended.wait()
            await eventually(lambda: mine.lost_ones, "its end")
        assert mine.announced == []
        assert theirs.announced == []
        assert len(mine.lost_ones) == len(theirs.lost_ones) == 1
        assert mine.counted == set()
        errors = f"{mine.lost_ones[0].error} {stream.error}"
        assert "no stream of this cluster" in errors

    run(play)


@pytest.mark.parametrize(
    "words", [b"GET / HTTP/1.1\r\n\r\n", b"\x00" * 64, b"GSP1\x07" + b"x" * 40, b"GSP2" + b"y" * 60]
)
def test_stream_of_other_protocol_is_closed_at_first_bytes_without_answer(words: bytes) -> None:
    async def play() -> None:
        owner = Owner()
        async with listening(owner) as port, stranger(port) as (reader, writer):
            writer.write(words)
            try:
                heard = await reader.read()
            except ConnectionResetError:
                heard = b""
            assert heard == b""
            await eventually(lambda: owner.lost_ones, "its end")
            assert owner.announced == []
            assert owner.counted == set()

    run(play)


def test_mesh_connection_is_handed_over_with_received_bytes() -> None:
    async def play() -> None:
        owner = Owner()
        salt = secrets.token_bytes(SALT_BYTES)
        hello = StreamSeal("here", RING, salt, initiator=True, purpose=MESH).hello()
        async with listening(owner) as port, stranger(port) as (_, writer):
            # In two parts: the purpose is not known before the second.
            writer.write(hello[:3])
            await eventually(lambda: owner.made and owner.made[0].received_bytes == 3, "the first")
            writer.write(hello[3:])
            await eventually(lambda: owner.adopted, "the hand-over")
            assert owner.adopted[0][1] == hello
            assert owner.lost_ones == owner.made
            assert owner.counted == set()
            assert owner.announced == []

    run(play)


def test_mesh_connection_is_closed_without_a_mesh() -> None:
    async def play() -> None:
        owner = Owner()
        owner.takes_mesh = False
        salt = secrets.token_bytes(SALT_BYTES)
        hello = StreamSeal("here", RING, salt, initiator=True, purpose=MESH).hello()
        async with listening(owner) as port, stranger(port) as (reader, writer):
            writer.write(hello)
            with pytest.raises((ConnectionResetError, asyncio.IncompleteReadError)):
                await reader.readexactly(1)
            await eventually(lambda: owner.lost_ones, "its end")

    run(play)


@pytest.mark.parametrize("said", ["nothing", "a hello", "a proof"])
def test_silent_connection_is_closed(said: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # The proof has to arrive within that time, also on a busy machine.
    monkeypatch.setattr(streams, "SILENT_S", 3.0 if said == "a proof" else 0.1)

    async def play() -> None:
        owner, other = Owner(), Owner()
        async with listening(owner) as port:
            if said == "a proof":
                # It proves itself, and then has nothing to say.
                stream = await dial(other, port)
                # The dialling side hears nothing either, and must not close first.
                assert stream._silence_timer is not None
                stream._silence_timer.cancel()
                await eventually(lambda: owner.announced, "proof")
                await stream.ended.wait()
            else:
                async with stranger(port) as (_, writer):
                    if said == "a hello":
                        writer.write(other.seal(initiator=True).hello())
                    await eventually(lambda: owner.lost_ones, "its end")
            await eventually(lambda: owner.lost_ones, "its end")
            assert "said nothing" in str(owner.made[0].error)
            assert owner.counted == set()

    run(play)


def test_handshake_advances_by_whole_steps_until_proof_and_then_by_bytes() -> None:
    near, far = SealedConnection(Owner().seal(initiator=False)), Owner().seal(initiator=True)
    far.receive(near.seal.hello())
    for step in (far.hello(), far.prove()):
        near.receive(step[:-1])
        assert not near.has_handshake_advanced()
        near.receive(step[-1:])
        assert near.has_handshake_advanced()
    record = far.seal(bytes(1_000))
    for at in (0, 300, 600):
        near.receive(record[at : at + 300])
        assert near.has_handshake_advanced()
        assert not near.has_handshake_advanced()


def test_connection_beyond_limit_is_refused_and_others_stay() -> None:
    async def play() -> None:
        owner, other = Owner(most=2), Owner()
        async with listening(owner) as port:
            streams = [await dial(other, port) for _ in range(2)]
            await eventually(lambda: len(owner.announced) == 2, "two")
            third = await dial(other, port)
            await third.ended.wait()
            assert len(owner.announced) == 2
            send(streams[0], b"still here")
            await eventually(lambda: owner.bytes.get(owner.announced[0]) == b"still here", "word")

    run(play)


class Recorder:
    """A relay between two nodes: forwards and records all bytes, and may change one."""

    def __init__(self, port: int, harm_at: int | None = None) -> None:
        self.port = port
        self.harm_at = harm_at
        self.seen = b""
        self.carrying: set[asyncio.Task[None]] = set()

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.carrying.add(asyncio.get_running_loop().create_task(self.carry(reader, writer)))

    async def carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far, onward = await asyncio.open_connection("127.0.0.1", self.port)

        async def back() -> None:
            with contextlib.suppress(ConnectionError):
                while data := await far.read(65_536):
                    writer.write(data)
            writer.close()

        async def forth() -> None:
            with contextlib.suppress(ConnectionError):
                while data := await reader.read(65_536):
                    onward.write(self.harmed(data))
                    self.seen += data
            onward.close()

        try:
            await asyncio.gather(back(), forth())
        finally:
            await end(writer)
            await end(onward)

    def harmed(self, data: bytes) -> bytes:
        at = -1 if self.harm_at is None else self.harm_at - len(self.seen)
        if not 0 <= at < len(data):
            return data
        return data[:at] + bytes((data[at] ^ 1,)) + data[at + 1 :]


@asynccontextmanager
async def on_the_path(port: int, harm_at: int | None = None) -> AsyncIterator[tuple[int, Recorder]]:
    recorder = Recorder(port, harm_at)
    server = await asyncio.start_server(recorder.accept, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1], recorder
    finally:
        server.close()
        await server.wait_closed()
        for task in recorder.carrying:
            task.cancel()
        await asyncio.gather(*recorder.carrying, return_exceptions=True)


def test_replayed_stream_is_refused() -> None:
    async def play() -> None:
        owner, other = Owner(), Owner()
        async with listening(owner) as port:
            async with on_the_path(port) as (entry, recorder):
                stream = await dial(other, entry)
                await eventually(lambda: other.announced and owner.announced, "proof")
                send(stream, b"pay 10")
                await eventually(lambda: owner.bytes.get(owner.announced[0]) == b"pay 10", "word")
                stream._transport.close()
                await stream.ended.wait()
            async with stranger(port) as (_, writer):
                writer.write(recorder.seen)
                await eventually(lambda: len(owner.lost_ones) == 2, "its end")
            assert len(owner.announced) == 1
            assert list(owner.bytes.values()) == [b"pay 10"]

    run(play)


@pytest.mark.parametrize("place", ["salt", "proof", "length", "frame"])
def test_altered_byte_ends_stream(place: str) -> None:
    async def play() -> None:
        owner, other = Owner(), Owner()
        hello = len(other.seal(initiator=True).hello())
        proof = 4 + 16
        harm_at = {
            "salt": hello - 6,
            "proof": hello + 5,
            "length": hello + proof + 3,
            "frame": hello + proof + 8,
        }[place]
        async with listening(owner) as port, on_the_path(port, harm_at) as (entry, _):
            stream = await dial(other, entry)
            if place in ("length", "frame"):
                await eventually(lambda: other.announced and owner.announced, "proof")
                send(stream, b"pay 10" * 100)
                if place == "length":
                    # One byte more or less than there is: the next record shows it.
                    send(stream, b"pay 20" * 100)
            await stream.ended.wait()
            await eventually(lambda: owner.lost_ones, "its end")
            assert owner.bytes == {}

    run(play)


def test_peer_that_does_not_read_is_disconnected_at_limit() -> None:
    async def play() -> None:
        owner, other = Owner(), Owner()
        async with listening(owner) as port:
            stream = await dial(other, port)
            await eventually(lambda: owner.announced and other.announced, "proof")
            accepted = owner.announced[0]._transport
            accepted.pause_reading()
            sent = 0
            while not stream._transport.is_closing():
                send(stream, b"x" * 65_536)
                sent += 1
                assert sent < 10_000, "unread bytes are not bounded"
                await asyncio.sleep(0)
            await stream.ended.wait()
            assert "unread" in str(stream.error)
            accepted.abort()

    run(play)
