"""Builds and splits frames of the client protocol, for tests that play a client or a node."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from crdtmem.api.wire.framing import FrameDecoder, decode_messages, frame, payload_of_messages


def frame_of_messages(messages: Iterable[bytes]) -> bytes:
    """Return one frame that holds several already encoded messages."""
    return frame(payload_of_messages(list(messages)))


def next_frame(decoder: FrameDecoder) -> tuple[int, tuple[Any, ...]] | None:
    """Return the size in bytes and the messages of the next complete frame, or ``None``."""
    payload = decoder.next_payload()
    return None if payload is None else (len(payload), decode_messages(payload))
