"""A WebSocket client that violates the protocol is disconnected with the reason."""

from __future__ import annotations

import contextlib
from typing import Final

import pytest

from tests.node.http.hostile import (
    MIB,
    Wire,
    get,
    masked_frame,
    serves,
)
from tests.support.processes import NodeProcess

_KEY: Final = b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
_UPGRADE: Final = b"Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
_OFFER: Final = b"Sec-WebSocket-Extensions: permessage-deflate; client_max_window_bits\r\n"


def _upgraded(node: NodeProcess, more: bytes = b"") -> Wire:
    wire = Wire(node)
    wire.send(get(b"/v1/socket", _UPGRADE + _KEY + more))
    head = wire.until(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 101"), head
    assert b"deflate" not in head.lower(), "compression, whose ratio is in the sender's hands"
    return wire


def _close_code(wire: Wire) -> int:
    """Read frames until the close frame, and return its code."""
    while True:
        kind, length = wire.exactly(2)
        size = int.from_bytes(wire.exactly({126: 2, 127: 8}[length])) if length > 125 else length
        payload = wire.exactly(size)
        if kind & 0xF == 8:
            return int.from_bytes(payload[:2])


@pytest.mark.parametrize(
    ("sent", "code"),
    [
        ([masked_frame(1, b"text")], 1001),
        ([masked_frame(1, b"\xff\xfe")], 1007),
        ([masked_frame(3, b"a kind that is none")], 1002),
        ([masked_frame(0, b"goes on with nothing")], 1002),
        ([masked_frame(2, b"a", last=False), masked_frame(2, b"b")], 1002),
        ([masked_frame(2, b"compressed", flags=0x40)], 1002),
        ([masked_frame(2, b"reserved", flags=0x10)], 1002),
        ([masked_frame(9, b"a" * 126)], 1002),
        ([masked_frame(9, b"in pieces", last=False)], 1002),
        ([masked_frame(8, b"\x00")], 1002),
        ([b"\x82\xff" + b"\x7f" + b"\xff" * 7 + bytes(4)], 1009),
        ([b"\x82\xff" + b"\xff" * 8 + bytes(4)], 1009),
        ([masked_frame(2, b"no message")], 1001),
    ],
)
def test_websocket_protocol_error_closes_connection_with_reason(
    node: NodeProcess, sent: list[bytes], code: int
) -> None:
    with _upgraded(node, _OFFER) as wire:
        wire.send(*sent)
        assert _close_code(wire) == code
        wire.send(masked_frame(8, code.to_bytes(2)))
        assert wire.is_closed()


@pytest.mark.slow
def test_websocket_is_closed_without_the_clients_close_frame(node: NodeProcess) -> None:
    with _upgraded(node) as wire:
        wire.send(masked_frame(1, b"text"))
        assert _close_code(wire) == 1001
        assert wire.is_closed()


def test_endless_fragmented_message_closes_connection(node: NodeProcess) -> None:
    with _upgraded(node) as wire:
        piece = bytes(MIB)
        sent = wire.send(masked_frame(2, piece, last=False))
        for _ in range(63):
            sent = sent and wire.send(masked_frame(0, piece, last=False))
        assert not sent or _close_code(wire) == 1009
        assert wire.is_closed()


def test_endless_tiny_fragments_use_bounded_memory_and_delay_no_other_client(
    node: NodeProcess,
) -> None:
    with _upgraded(node) as wire:
        flood = masked_frame(0, b"", last=False) * 20_000
        wire.send(masked_frame(2, b"", last=False))
        for _ in range(5):
            serves(node)
            if not wire.send(flood):
                break


@pytest.mark.slow
def test_pongs_wait_for_client_to_read(node: NodeProcess) -> None:
    with _upgraded(node) as wire:
        wire.socket.settimeout(0.5)
        pings = masked_frame(9, b"p" * 125) * 1_000
        sent = 0
        with contextlib.suppress(TimeoutError, ConnectionError):
            while sent < 64 * MIB:
                sent += wire.socket.send(pings)
        assert sent < 64 * MIB, "the node reads on, though nobody takes its answers"
        serves(node)
