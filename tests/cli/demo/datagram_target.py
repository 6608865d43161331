"""The far end of a relay of datagrams."""

from __future__ import annotations

import asyncio
from typing import Any


class Target(asyncio.DatagramProtocol):
    """Keeps what arrives."""

    def __init__(self) -> None:
        self.received: list[bytes] = []

    def datagram_received(self, data: bytes, source: tuple[Any, ...]) -> None:
        self.received.append(data)
