"""``Sockets``: datagrams over UDP and streams over TCP, at one port number.

For port 0, TCP gets any free port and UDP takes the same number; if that is in use, both try
another. Either both listen, or neither does. ``routes`` maps an advertised address to the one to
connect to, for relays and address translation. A program with its own TCP listener at that port
passes the mesh's connections to ``adopt``.
"""

from __future__ import annotations

import asyncio
import errno
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final

from gossip.errors import TransportError
from gossip.transport.base import (
    ACCEPTED_STREAMS,
    LIFE_S,
    SILENCE_S,
    Exchanged,
    FrameSeal,
    Receiver,
    SealMaker,
    split_address,
)
from gossip.transport.tcp import Tcp
from gossip.transport.udp import Udp

_TRIES: Final = 16


class Sockets:
    """A ``Transport`` over UDP and TCP.

    ``seals`` returns the seal of each stream; datagrams are already sealed. ``routes`` maps
    advertised addresses to the ones to connect to. Without ``listen_streams`` there is no TCP
    listener, and streams arrive through ``adopt``.
    """

    def __init__(
        self,
        seals: SealMaker,
        *,
        routes: Mapping[str, str] | None = None,
        accepted: int = ACCEPTED_STREAMS,
        silence_s: float = SILENCE_S,
        life_s: float = LIFE_S,
        listen_streams: bool = True,
    ) -> None:
        self.counters: Counter[str] = Counter()
        self.routes: dict[str, str] = dict(routes or {})
        self._listen_streams = listen_streams
        self._udp = Udp(self.counters)
        self._tcp = Tcp(self.counters, seals, accepted=accepted, silence_s=silence_s, life_s=life_s)

    async def start(self, listen: str, receiver: Receiver) -> str:
        """Listen for both; return the address. Raises ``TransportError``."""
        host, port = split_address(listen)
        if not self._listen_streams:
            address = await self._udp.start(host, port, receiver)
            self._tcp.serve(receiver, self._udp.family)
            return address
        tries = 1 if port else _TRIES
        while True:
            tries -= 1
            address = await self._tcp.start(host, port, receiver)
            try:
                await self._udp.start(host, split_address(address)[1], receiver)
            except BaseException as error:
                await self._tcp.close()
                taken = (
                    isinstance(error, TransportError)
                    and error.details.get("errno") == errno.EADDRINUSE
                )
                if not (taken and tries):
                    raise
            else:
                return address

    def adopt(self, transport: asyncio.Transport, received: bytes) -> None:
        """Take over a connection for the mesh that the program has accepted.

        ``received`` holds the bytes that were already read. Call it from the loop's thread.
        """
        self._tcp.adopt(transport, received)

    def end_streams(self, ended: Callable[[FrameSeal], bool]) -> None:
        """Drop the streams for whose seal ``ended`` returns true, such as after a revoked key."""
        self._tcp.end_streams(ended)

    @property
    def refusal(self) -> str:
        """Host and reason of the last dropped stream; empty before the first."""
        return self._tcp.refusal

    def is_stranger(self, address: str) -> bool:
        """Return whether an address hangs up as a member with another ring or cluster name does."""
        return self._tcp.is_stranger(self.routes.get(address, address))

    def send(self, address: str, data: bytes) -> None:
        """Send one datagram."""
        self._udp.send(self.routes.get(address, address), data)

    async def exchange(self, address: str, frame: bytes, timeout_us: int) -> Exchanged:
        """Send one frame over a stream, and return the outcome."""
        return await self._tcp.exchange(self.routes.get(address, address), frame, timeout_us)

    def answer(self, stream: Any, frame: bytes) -> None:
        """Send the answer on a stream, and end it."""
        self._tcp.answer(stream, frame)

    def refuse(self, stream: Any) -> None:
        """End a stream without an answer."""
        self._tcp.refuse(stream)

    async def close(self) -> None:
        """Close both. Idempotent."""
        await self._tcp.close()
        await self._udp.close()
