"""Clients that wait, stall or disconnect hold no room of a node that others need."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import random
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp
import msgpack
import pytest

from crdtmem import connect
from crdtmem.api.wire.framing import (
    CONTROL_VERSION,
    ERROR,
    EVENT,
    MAGIC,
    RESULT,
    FrameDecoder,
    encode_body,
    payload_of_messages,
)
from crdtmem.node.http.websocket_size import MessageMeter
from crdtmem.node.rpc.flow_control import IN_FLIGHT_REQUESTS
from crdtmem.replica.paging import PART_BYTES
from crdtmem.runtime.admission import SMALL_BYTES
from tests.bench.service_overload import ask, commit_of
from tests.support.client_frames import frame_of_messages
from tests.support.owner import open_as_owner
from tests.support.processes import NodeProcess
from tests.support.raw import RawConnection
from tests.support.serving import Served, Wire, run
from tests.support.waiting import eventually, wait_until

# ------------------------------------------------------------------------------ waiting requests


_NEVER = [1 << 40, 1]
_DAY_MS = 24 * 3_600_000
_WRITE = ("", 0, None, None, ((1, ("team",), 1, "city", "set", ("Rome",), None),))
_CORRECTION = (
    "", 0, None, None,
    ((1, ("team",), 1, "city", "set", ("Rome",), (_NEVER, False, None, None)),),
)  # fmt: skip
_WAITS = (
    ("commit", (("local", _DAY_MS, None), _CORRECTION)),
    ("commit", (("local", _DAY_MS, _NEVER), _WRITE)),
    ("wait", (_NEVER, _DAY_MS)),
    ("read", (("team",), 1, "city", _NEVER, _DAY_MS)),
    ("get", (("team",), ("city",), _NEVER, _DAY_MS)),
)


def _status(node: NodeProcess) -> dict[str, Any]:
    status: dict[str, Any] = asyncio.run(ask(node.socket, "status"))
    return status


@pytest.mark.slow
def test_waiting_requests_do_not_count_as_operations_in_flight(tmp_path: Path) -> None:
    """A few connections with waiting requests exhausted the node's admission for a day."""
    flags = ("--set=admission.in_flight_operations=4", "--http=127.0.0.1:0")
    with NodeProcess(tmp_path, *flags) as node, contextlib.ExitStack() as stack:
        for verb, body in _WAITS:
            connection = stack.enter_context(RawConnection(node.socket))
            asked = [encode_body((number, verb, body)) for number in range(1, 101)]
            connection.send(frame_of_messages(asked))
            connection.request(101, "context", ())
            assert connection.answer()[:2] == (101, RESULT)
        wait_until(lambda: _status(node)["queues"]["waiting"] == 500, "all of them wait")
        # Only the one that asks.
        assert _status(node)["admission"]["operations"] == 1
        with open_as_owner(f"{node.ready['http']}/v1/context", timeout=20) as answer:
            assert json.load(answer)["context"]
        stack.close()
        # What was to be written is, whoever has left; those who only waited are let go.
        wait_until(lambda: _status(node)["queues"]["waiting"] == 200, "no reader waits")


@pytest.mark.slow
def test_disconnected_client_is_dropped_while_its_requests_wait(
    tmp_path: Path,
) -> None:
    """The node did not notice the disconnect of a client whose input it had paused."""
    step = (1, ("team",), 1, "city", "set", ("Rome",), (_NEVER, False, None, None))
    write = ("", 0, None, None, (step,))
    body = (("local", 3_600_000, None), write)
    waits = [encode_body((n, "commit", body)) for n in range(IN_FLIGHT_REQUESTS + 100)]
    with NodeProcess(tmp_path) as node:
        with RawConnection(node.socket) as connection:
            connection.send(frame_of_messages(waits))
            wait_until(
                lambda: _status(node)["queues"]["waiting"] == IN_FLIGHT_REQUESTS, "full connection"
            )
            connection.send(frame_of_messages(waits))
            assert _status(node)["clients"] == 2
        # Only the one that asks.
        wait_until(lambda: _status(node)["clients"] == 1, "place given back")
        assert _status(node)["admission"]["operations"] == 1


FEED = (None, 100, None)


@pytest.mark.slow
def test_request_id_in_use_is_refused(tmp_path: Path) -> None:
    """The first of two feeds under one request id outlived its client."""
    with NodeProcess(tmp_path) as node:
        # The node watches for its founding with a subscription of its own.
        wait_until(lambda: _status(node)["member"], "founding")
        before = _status(node)["queues"]["subscriptions"]
        with RawConnection(node.socket) as connection:
            connection.request(7, "subscribe", FEED)
            assert connection.answer()[:2] == (7, EVENT)
            connection.request(7, "subscribe", FEED)
            assert connection.refusal() == "malformed_frame"
            wait_until(lambda: _status(node)["queues"]["subscriptions"] == before + 1, "one feed")
        wait_until(lambda: _status(node)["queues"]["subscriptions"] == before, "no feed")


def test_request_id_can_be_reused_after_its_answer(tmp_path: Path) -> None:
    with NodeProcess(tmp_path) as node, RawConnection(node.socket) as connection:
        for _ in range(3):
            connection.request(7, "wait", ((), 0))
            assert connection.answer()[:2] == (7, RESULT)


# ----------------------------------------------------------------------------------- connections


def test_control_socket_accepts_owner_when_websockets_are_full(tmp_path: Path) -> None:
    """WebSockets took all connections, and the command line could not stop the node."""

    async def scene(served: Served) -> None:
        url = f"{served.base}/v1/socket"
        async with (
            served.session.ws_connect(url),
            served.session.ws_connect(url),
            served.session.ws_connect(url) as refused,
        ):
            message = await refused.receive(timeout=20)
            assert message.type is aiohttp.WSMsgType.BINARY
            ((_, kind, body),) = msgpack.unpackb(message.data)
            assert (kind, body[0]) == (ERROR, "overloaded")
            async with await connect(f"unix://{served.node.settings.control_socket}") as owner:
                await owner.joined()
                assert owner.replica_id == served.node.memory.replica_id
                # Nor does who was refused, and does not leave, take one.
                assert len(served.node.service.connections) == 3

    run(tmp_path, scene, admission__connections=3)


# --------------------------------------------------------------------------- incomplete messages


_MIB = 1 << 20
_UPGRADE = (
    b"GET /v1/socket HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
)
_BINARY = 2
_PING = 9
_ANSWER_TO_3 = b"\x93\x03"
"""How the answer to request 3 begins: an array of three, the first of which is the id."""


def _head(size: int, kind: int = _BINARY, *, last: bool = True) -> bytes:
    """Return the head of a client's frame, masked by zeros."""
    first = bytes([(0x80 if last else 0) | kind])
    if size < 126:
        return first + bytes([0x80 | size]) + bytes(4)
    if size < 1 << 16:
        return first + b"\xfe" + size.to_bytes(2) + bytes(4)
    return first + b"\xff" + size.to_bytes(8) + bytes(4)


def _websocket_frame(payload: bytes, kind: int = _BINARY, *, last: bool = True) -> bytes:
    return _head(len(payload), kind, last=last) + payload


def _hello() -> bytes:
    greeting = (1, "hello", (MAGIC, CONTROL_VERSION)), (0, "follow_folds", 0)
    return payload_of_messages([*map(encode_body, greeting)])


def _large(number: int, size: int) -> bytes:
    """Return an empty request that is padded to a size."""
    key = "x" * size
    return payload_of_messages([encode_body((number, "get", (("team",), (key,))))])


async def _upgraded(served: Served, *first: bytes) -> Wire:
    host, port = served.base.removeprefix("http://").rsplit(":", 1)
    raw = socket.create_connection((host, int(port)))
    # What the node does not take is to be seen here, rather than vanish into the kernel.
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 * 1024)
    wire = Wire(*await asyncio.open_connection(sock=raw))
    wire.send(b"".join([_UPGRADE, *first]))
    await wire.reader.readuntil(b"\r\n\r\n")
    return wire


@pytest.mark.slow
@pytest.mark.parametrize("in_pieces", [False, True])
def test_incomplete_websocket_message_counts_and_times_out(tmp_path: Path, in_pieces: bool) -> None:
    """Incomplete WebSocket messages were kept without limit, uncounted."""

    async def scene(served: Served) -> None:
        wire = await _upgraded(served)
        if in_pieces:
            wire.send(_websocket_frame(bytes(_MIB), last=False))
        else:
            wire.send(_head(2 * _MIB) + bytes(_MIB))
        admission = served.node.admission
        await eventually(lambda: admission.size_bytes >= 2 * _MIB, "room is held for all of it")
        assert await wire.rest() == b""
        await eventually(lambda: not admission.size_bytes, "none is held for who was cut off")
        await wire.close()

    run(tmp_path, scene, admission__receive_ms=2_000)


@pytest.mark.slow
def test_incomplete_websocket_messages_stay_within_admission_limit(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        admission = served.node.admission
        size = 6 * _MIB
        wires = [await _upgraded(served) for _ in range(24)]
        for wire in wires:
            wire.send(_head(size) + bytes(size - 1))

        def unsent(wire: Wire) -> int:
            return wire.writer.transport.get_write_buffer_size()

        await eventually(lambda: admission.waiting >= 16, "those for whom there is no room wait")
        assert 0 < admission.size_bytes <= 2 * admission.bounds.in_flight_bytes
        await eventually(lambda: sum(not unsent(wire) for wire in wires) >= 1, "some are read")
        # Each was told apart by its head: all but one read of it is still on the client's side
        # or in the kernel.
        assert sum(unsent(wire) > 0 for wire in wires) >= 16
        assert (await served.good("GET", "/v1/context"))["context"]
        for wire in wires:
            wire.writer.transport.abort()
        await eventually(lambda: not served.node.service.connections, "nobody is connected")
        assert (admission.size_bytes, admission.waiting) == (0, 0)

    run(tmp_path, scene)


@pytest.mark.slow
def test_websocket_messages_waiting_for_admission_are_answered(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        size = 3 * _MIB
        # With the greeting in one piece with the head, and a ping before what follows.
        wires = [await _upgraded(served, _websocket_frame(_hello())) for _ in range(12)]
        for wire in wires:
            whole = _large(2, size)
            wire.send(_websocket_frame(whole[:100], last=False) + _websocket_frame(b"?", _PING))
            wire.send(_websocket_frame(whole[100:], 0) + _websocket_frame(_large(3, 10)))
        answered = 0
        for wire in wires:
            seen = b""
            while _ANSWER_TO_3 not in seen:
                seen += await wire.reader.readexactly(1)
            answered += 1
        assert answered == len(wires)
        assert served.node.admission.size_bytes == 0
        for wire in wires:
            await wire.close()

    run(tmp_path, scene)


def _cut(data: bytes, chance: random.Random) -> list[bytes]:
    """Cut bytes anywhere."""
    pieces = []
    while data:
        size = chance.choice((1, 2, 3, 9, 14, 1_000, 50_000))
        pieces.append(data[:size])
        data = data[size:]
    return pieces


@pytest.mark.parametrize("seed", range(20))
def test_websocket_meter_counts_message_cut_anywhere(seed: int) -> None:
    chance = random.Random(seed)
    meter = MessageMeter(8 * _MIB)
    for _ in range(20):
        size = chance.choice((0, 1, 125, 126, 65_535, 65_536, 300_000))
        sent = (
            _websocket_frame(bytes(10), last=False)
            + _websocket_frame(b"?", _PING)
            + _websocket_frame(bytes(size), 0)
        )
        for piece in _cut(sent[:-1], chance):
            meter.feed(piece)
        assert meter.awaited_bytes == (10 + size if size else 10)
        meter.feed(sent[-1:])
        assert meter.awaited_bytes == 0


def test_websocket_meter_reserves_largest_size_for_fragments() -> None:
    meter = MessageMeter(8 * _MIB)
    meter.feed(_websocket_frame(bytes(SMALL_BYTES), last=False))
    assert meter.awaited_bytes == SMALL_BYTES
    meter.feed(_head(1, 0, last=False))
    assert meter.awaited_bytes == 8 * _MIB
    meter.feed(b"x" + _head(5, 0) + b"1234")
    assert 0 < meter.awaited_bytes <= 8 * _MIB
    meter.feed(b"5")
    assert meter.awaited_bytes == 0


_PART = b"x" * 1_000_000


@pytest.fixture
def _no_collector() -> Iterator[None]:
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def _decoders() -> list[FrameDecoder]:
    found = (one for one in gc.get_objects() if type(one) is FrameDecoder)
    return [decoder for decoder in found if decoder.buffered_bytes >= len(_PART)]


def _readers() -> int:
    return sum(type(one).__name__ == "WebSocketReader" for one in gc.get_objects())


@pytest.mark.slow
@pytest.mark.usefixtures("_no_collector")
def test_incomplete_frame_is_freed_when_client_disconnects(tmp_path: Path) -> None:
    """A reference cycle kept incomplete frames of closed connections in memory."""

    async def scene(served: Served) -> None:
        path = served.node.settings.control_socket
        reader, writer = await asyncio.open_unix_connection(str(path))
        writer.write(frame_of_messages([encode_body((1, "hello", (MAGIC, CONTROL_VERSION)))]))
        await reader.readexactly(4)
        writer.write((2 * len(_PART)).to_bytes(4, "big") + _PART)
        await eventually(lambda: len(_decoders()) == 1, "part of a frame")
        writer.transport.abort()
        await eventually(lambda: not served.node.service.connections, "nobody connected")
        assert not _decoders()

    run(tmp_path, scene)


@pytest.mark.slow
@pytest.mark.usefixtures("_no_collector")
def test_incomplete_websocket_message_is_freed_when_client_disconnects(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        wire = await served.wire()
        wire.send(_UPGRADE)
        await wire.reader.readuntil(b"\r\n\r\n")
        length = (2 * len(_PART)).to_bytes(8, "big")
        wire.send(b"\x82\xff" + length + b"\0\0\0\0" + _PART)
        await eventually(lambda: _readers() == 1, "a message")
        wire.writer.transport.abort()
        await eventually(lambda: not served.node.service.connections, "nobody connected")
        await eventually(lambda: _readers() == 0, "a message that is forgotten")

    run(tmp_path, scene)


# --------------------------------------------------------------------------------- large answers


VALUE_BYTES = 1024 * 1024 - 16


@pytest.mark.deep
@pytest.mark.timeout(240)
def test_export_of_large_values_is_split_by_size(tmp_path: Path) -> None:
    """Parts of an export were cut by count alone, and were too large for any client."""
    with NodeProcess(tmp_path) as node, RawConnection(node.socket) as connection:
        for number in range(70):
            body = commit_of([f"k{number}"], b"x" * VALUE_BYTES)
            connection.request(number, "commit", body)
            assert connection.answer()[1] == RESULT
        connection.request(100, "export", (None,))
        seen = 0
        while True:
            _, kind, body = connection.answer()
            if kind != EVENT:
                break
            seen += len(body)
            assert sum(len(record["arguments"][0]) for record in body) < PART_BYTES + VALUE_BYTES
        assert (kind, body, seen) == (RESULT, 70, 70)
