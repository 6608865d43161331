"""Sockets, names and headers: what a transport takes in, and that it always closes."""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
import socket
import struct
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import msgpack
import pytest
import uvloop

from crdtmem.node.node import Node
from crdtmem.node.settings_loader import load_settings
from gossip.config import LAN
from gossip.driver import Driver
from gossip.effects import Effect, Warn
from gossip.errors import Malformed, Rejected, TransportError
from gossip.pool.shared_state import Counters
from gossip.transport.base import Exchanged, split_address
from gossip.transport.resolver import Resolver
from gossip.transport.sockets import Sockets
from gossip.wire.field_checks import address
from gossip.wire.frame_codec import decode_frame
from gossip.wire.keyring import Keyring
from gossip.wire.packet_codec import decode_packet
from gossip.wire.sealed_datagrams import Seal
from gossip.wire.sealed_streams import SALT_BYTES, StreamSeal
from tests.gossip.plain_frames import PlainFrames
from tests.gossip.transport.memory_transport import MemoryTransport, Network
from tests.gossip.transport.transport_sites import Listener
from tests.support.waiting import PATIENCE_S, eventually

# --------------------------------------------------------------------------------------- closing


@pytest.mark.parametrize("factory", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_accepted_streams_end_when_transport_closes(factory: object) -> None:
    """A stream that the kernel had accepted just before the close was never closed."""

    async def body() -> None:
        loop = asyncio.get_running_loop()
        for turns in range(6):
            listener = Listener(Sockets(PlainFrames))
            listener.address = await listener.transport.start("127.0.0.1:0", listener)
            knocks = [socket.create_connection(split_address(listener.address)) for _ in range(5)]
            for _ in range(turns):
                await asyncio.sleep(0)
            await listener.transport.close()
            for knock in knocks:
                knock.setblocking(False)
                with knock, contextlib.suppress(ConnectionResetError):
                    assert await loop.sock_recv(knock, 10) == b""

    with asyncio.Runner(loop_factory=factory) as runner:  # type: ignore[arg-type]
        runner.run(body())


async def _listener() -> Listener:
    listener = Listener(Sockets(PlainFrames))
    listener.address = await listener.transport.start("127.0.0.1:0", listener)
    return listener


@pytest.mark.parametrize("factory", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_transport_closes_after_exchange_was_cancelled_while_connecting(factory: object) -> None:
    """Under uvloop a transport never finished closing if an exchange was cancelled meanwhile."""

    async def body() -> None:
        for turns in range(12):
            ann, bob = await _listener(), await _listener()
            asking = asyncio.ensure_future(ann.transport.exchange(bob.address, b"?", 10_000_000))
            for _ in range(turns):
                await asyncio.sleep(0)
            asking.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await asking
            async with asyncio.timeout(PATIENCE_S):
                await ann.transport.close()
                await bob.transport.close()

    with asyncio.Runner(loop_factory=factory) as runner:  # type: ignore[arg-type]
        runner.run(body())


class Quiet:
    """A machine that wants nothing."""

    def start(self, now_us: int, wall_us: int, seeds: object) -> list[Effect]:
        return []

    receive_datagram = receive_stream = exchanged = start

    def handle_timeout(self, now_us: int, wall_us: int) -> list[Effect]:
        return []

    leave = handle_timeout

    def next_deadline_us(self) -> int | None:
        return None


def _refuse(_effect: Effect) -> None:
    raise ZeroDivisionError


def _no_such_thing(_now_us: int, _wall_us: int) -> list[Effect]:
    raise KeyError("no such thing")


def test_error_in_effect_callback_of_command_stops_driver() -> None:
    """The error reached the command's caller, and the driver went on with half of the effects."""

    async def body() -> None:
        driver = Driver(MemoryTransport(Network(Random(1))), on_effect=_refuse)
        await driver.open("memory:0")
        driver.start(Quiet())  # type: ignore[arg-type]
        with pytest.raises(KeyError):
            driver.command(_no_such_thing)
        assert driver.defect is None, "what the command itself raises is its caller's"
        with pytest.raises(ZeroDivisionError):
            driver.command(lambda _now, _wall: [Warn("one", "one"), Warn("two", "two")])
        assert driver.closed
        assert isinstance(driver.defect, ZeroDivisionError)
        await driver.close()

    asyncio.run(body())


# ------------------------------------------------------------------------------------- addresses


NAMES = ["x" * 70 + ":1", "a..b:1", ".:1"]


class _Deaf:
    """A receiver that ignores all input."""

    def on_datagram(self, data: bytes, source: str) -> None:
        """Ignore it."""

    def on_frame(self, stream: Any, frame: bytes) -> None:
        """Ignore it."""


@pytest.mark.parametrize("name", NAMES)
def test_resolver_reports_invalid_host_name(name: str) -> None:
    """An empty or overlong label raised UnicodeError out of the resolver."""

    async def play() -> None:
        resolver = Resolver()
        with pytest.raises(TransportError):
            await resolver.resolve(name)
        await resolver.close()

    asyncio.run(play())


@pytest.mark.parametrize("name", NAMES)
def test_exchange_with_invalid_host_name_fails(name: str) -> None:
    """The exchange was never reported back to the machine."""

    async def play() -> None:
        def seal(opener: bool) -> StreamSeal:
            return StreamSeal("here", None, secrets.token_bytes(SALT_BYTES), initiator=opener)

        sockets = Sockets(seal)
        await sockets.start("127.0.0.1:0", _Deaf())
        assert await sockets.exchange(name, b"frame", 5_000_000) == Exchanged(None)
        sockets.send(name, b"datagram")
        await eventually(lambda: sockets.counters["datagrams dropped: no address"] == 1, "count")
        await sockets.close()

    asyncio.run(play())


@pytest.mark.parametrize("address", [*NAMES, "no address at all"])
def test_peer_with_invalid_host_name_is_retried_and_reported(tmp_path: Path, address: str) -> None:
    """The task that dials peers ended for good."""

    async def play() -> None:
        settings = load_settings(
            None,
            {},
            {
                "store": f"sqlite:///{tmp_path}/store.db",
                "control_socket": f"{tmp_path}/sock",
                "listen": "127.0.0.1:0",
                "mesh.plain_text": True,
                "reconnect.minimum_ms": 1,
                "reconnect.maximum_ms": 1,
            },
        )
        node = await Node.start(settings, tune_gc=False)
        try:
            # The mesh knows of nobody, and would take it back at its next look.
            node.meshing._closing = True
            node.peers.dial({7: address})

            def tried() -> bool:
                (row,) = node.peers.status()
                return row["attempts"] >= 2 and bool(row["error"])

            await eventually(tried, "second attempt")
        finally:
            await node.stop()

    asyncio.run(play())


@pytest.mark.parametrize(
    "place", ["::1:7000", "fe80::1:7000", "[::1:7000", "::1]:7000", "a:b:7000"]
)
def test_ipv6_address_without_brackets_is_refused(place: str) -> None:
    """An address such as ``::1:7000`` ended the task that dials peers."""
    with pytest.raises(Malformed):
        address(place)


@pytest.mark.parametrize("place", ["[::1]:7000", "[2001:db8::1]:7946", "10.0.0.1:1", "name:65535"])
def test_accepted_address_can_be_split(place: str) -> None:
    assert split_address(address(place))[1]


# ---------------------------------------------------------------------- sizes claimed in headers


_MEBI = 1 << 20


def _peak(read: Callable[[bytes], object], data: bytes) -> int:
    """Return how many bytes were allocated at most while this was refused."""
    tracemalloc.start()
    try:
        with pytest.raises(Rejected):
            read(data)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def _claims(size: int) -> list[bytes]:
    """Return bytes of that size that claim far more, by every kind of header."""
    filler = bytes(size)
    claims = [
        header + length + filler
        for header in (b"\xdd", b"\xdf", b"\xdb", b"\xc6", b"\xc9")
        for length in (b"\xff\xff\xff\xff", b"\x7f\xff\xff\xff", struct.pack(">I", size))
    ]
    nested = [b"\xdc\x01\x00", b"\xdc\xff\xff", b"\x9f", b"\x91", b"\xdd\x00\x00\x01\x00"]
    claims += [(one * size)[:size] for one in nested]
    claims.append(b"\xdf" + struct.pack(">I", size // 2) + b"\x01" * size)
    return [claim[:size] for claim in claims]


def test_packet_decoder_allocates_no_claimed_size() -> None:
    """Small packets that claimed large contents made memberlist allocate gigabytes."""
    for claim in _claims(1_200):
        assert _peak(decode_packet, claim) < 4 * _MEBI


def test_sealed_packet_decoder_allocates_no_claimed_size() -> None:
    sender = Seal("c", Keyring([b"k" * 32]), b"s" * 16)
    receiver = Seal("c", Keyring([b"k" * 32]), b"r" * 16)
    for claim in _claims(1_150):
        assert _peak(receiver.open, sender.seal(claim)) < 4 * _MEBI
    assert receiver.sessions == 0


def test_frame_decoder_allocates_no_claimed_size() -> None:
    size = LAN.frame_bytes
    # What came is held, taken apart and encoded again for comparison: thrice, and no more.
    for claim in _claims(size):
        assert _peak(decode_frame, claim) < 3 * size + 4 * _MEBI


def test_frame_decoder_allocates_no_claimed_list_length() -> None:
    entry = struct.Struct(">QQQBH")
    for packed in (
        entry.pack(1, 1, 0, 0, 65_535),
        b"".join(entry.pack(member, 1, 0, 0, 0) for member in range(1, 50_000)),
        bytes(_MEBI),
    ):
        for body in ((3, packed, b"", b""), (2, 5, packed, b""), (3, b"", packed, b"")):
            frame = msgpack.packb(["wide", 7, 1, 0, *body])
            assert _peak(decode_frame, frame) < 12 * _MEBI


def test_stream_decoder_allocates_no_claimed_length() -> None:
    for length in (17, _MEBI, LAN.frame_bytes, 0xFFFF_FFFF):
        one = StreamSeal("c", Keyring([b"k" * 32]), b"1" * 16, initiator=True)
        other = StreamSeal("c", Keyring([b"k" * 32]), b"2" * 16, initiator=False)
        other.receive(one.hello())
        assert _peak(other.receive, struct.pack(">I", length) + bytes(1_000)) < _MEBI
        assert len(other._buffer) == 0


def test_counters_by_reason_can_be_printed_as_json() -> None:
    """``asdict`` counted pairs instead of reasons."""
    counters = Counters(packets_sent=3)
    counters.refused["stale"] += 2
    printed = json.loads(json.dumps(counters.as_value()))
    assert printed["packets_sent"] == 3
    assert printed["refused"] == {"stale": 2}


def test_resolver_follows_a_name_to_a_replaced_container(monkeypatch: pytest.MonkeyPatch) -> None:
    """Answers to a new pod went to the former pod's address for 30 seconds."""
    hosts, asked = ["10.0.0.1"], []

    async def look_up(host: str, port: int, **_: object) -> list[tuple[object, ...]]:
        asked.append(host)
        if not hosts:
            raise OSError("no such name")
        return [(0, 0, 0, "", (hosts[0], port))]

    async def play() -> None:
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)
        resolver = Resolver(kept_s=3_600)
        monkeypatch.setattr("gossip.transport.resolver._FRESH_S", 3_600)
        for _ in range(3):
            assert await resolver.resolve("pod:1") == ("10.0.0.1", 1)
            assert await resolver.resolve("10.0.0.9:1") == ("10.0.0.9", 1)
        assert asked == ["pod"]
        monkeypatch.setattr("gossip.transport.resolver._FRESH_S", 0)
        # While the name server fails, the former address stays in use.
        hosts.clear()
        await eventually(lambda: resolver.known("pod:1")[0] == "10.0.0.1" and asked[2:], "retry")
        hosts.append("10.0.0.2")
        resolver.known("10.0.0.9:1")
        await eventually(lambda: resolver.known("pod:1") == ("10.0.0.2", 1), "new address")
        assert set(asked) == {"pod"}
        await resolver.close()

    asyncio.run(play())
