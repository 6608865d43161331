"""A network within one process, with loss, delay and cuts, for tests of the driver.

``Network`` maps addresses to transports. As with sockets, the event loop delivers datagrams and
frames after the call that sent them has returned. An exchange over a cut runs into its timeout;
only an address without a listener is refused. The same seed gives the same losses.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from random import Random
from typing import Any, cast

from gossip.errors import TransportError
from gossip.transport.base import (
    ACCEPTED_STREAMS,
    Exchanged,
    Receiver,
    format_address,
    split_address,
)


class Network:
    """The listening transports, and the faults between them.

    ``loss`` is the lost share of the datagrams; ``latency_s`` is the delay in one direction;
    ``datagrams_blocked`` drops all datagrams, but no streams.
    """

    def __init__(self, chance: Random, *, loss: float = 0.0, latency_s: float = 0.0) -> None:
        self.loss = loss
        self.latency_s = latency_s
        self.datagrams_blocked = False
        self._chance = chance
        self._listening: dict[str, MemoryTransport] = {}
        self._cuts: set[tuple[str, str]] = set()
        self._ports = 1_024

    def cut(self, source: str, target: str, *, one_way: bool = False) -> None:
        """Block all traffic from ``source`` to ``target``, and back unless ``one_way``."""
        self._cuts.add((source, target))
        if not one_way:
            self._cuts.add((target, source))

    def heal(self) -> None:
        """Remove every cut."""
        self._cuts.clear()

    def listen(self, address: str, transport: MemoryTransport) -> str:
        """Register a transport at an address. Raises ``TransportError`` if that is in use."""
        host, port = split_address(address)
        while not port:
            self._ports += 1
            if format_address(host, self._ports) not in self._listening:
                port = self._ports
        bound = format_address(host, port)
        if bound in self._listening:
            raise TransportError(f"{bound} is in use", hint="choose another port, or 0")
        self._listening[bound] = transport
        return bound

    def leave(self, address: str) -> None:
        """Release an address."""
        self._listening.pop(address, None)

    def at(self, address: str) -> MemoryTransport | None:
        """Return the transport at an address, or ``None``."""
        return self._listening.get(address)

    def passes(self, source: str, target: str, *, datagram: bool) -> bool:
        """Return whether a datagram or frame that is sent now arrives."""
        if (source, target) in self._cuts:
            return False
        if not datagram:
            return True
        return not self.datagrams_blocked and self._chance.random() >= self.loss


class _Request:
    """An incoming stream."""

    __slots__ = ("asker", "outcome")

    def __init__(self, asker: str) -> None:
        self.asker = asker
        self.outcome: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()

    def end(self, frame: bytes | None) -> None:
        if not self.outcome.done():
            self.outcome.set_result(frame)


class MemoryTransport:
    """A ``Transport`` within one ``Network``."""

    def __init__(self, network: Network, *, accepted: int = ACCEPTED_STREAMS) -> None:
        self.counters: Counter[str] = Counter()
        self.address = ""
        self._network = network
        self._accepted = accepted
        self._receiver: Receiver | None = None
        self._requests: set[_Request] = set()

    async def start(self, listen: str, receiver: Receiver) -> str:
        """Listen at an address. Raises ``TransportError``."""
        self.address = self._network.listen(listen, self)
        self._receiver = receiver
        return self.address

    def send(self, address: str, data: bytes) -> None:
        """Send one datagram. See ``Transport.send``."""
        if self._receiver is None:
            return
        try:
            split_address(address)
        except TransportError:
            self.counters["datagrams dropped: no address"] += 1
            return
        self.counters["datagrams sent"] += 1
        self.counters["datagram bytes sent"] += len(data)
        if self._network.passes(self.address, address, datagram=True):
            self._later(self._deliver, address, bytes(data))

    async def exchange(self, address: str, frame: bytes, timeout_us: int) -> Exchanged:
        """Send one frame and return the outcome. See ``Transport.exchange``."""
        self.counters["exchanges"] += 1
        outcome = Exchanged(None)
        try:
            async with asyncio.timeout(timeout_us / 1_000_000):
                outcome = await self._ask(address, bytes(frame))
        except TimeoutError:
            self.counters["exchanges timed out"] += 1
        if outcome.refused:
            self.counters["exchanges refused"] += 1
        elif outcome.frame is None:
            self.counters["exchanges failed"] += 1
        return outcome

    async def _ask(self, address: str, frame: bytes) -> Exchanged:
        """Deliver a frame to the transport at an address, and wait for its answer."""
        network = self._network
        if self._receiver is None:
            return Exchanged(None)
        if not network.passes(self.address, address, datagram=False):
            # Wait for the caller's timeout.
            await asyncio.get_running_loop().create_future()
        taker = network.at(address)
        if taker is None:
            return Exchanged(None, refused=_is_address(address))
        request = _Request(self.address)
        if not taker.take(request):
            return Exchanged(None)
        self._later(taker.receive, request, frame)
        try:
            answer = await request.outcome
        finally:
            taker.ended(request)
        if not network.passes(address, self.address, datagram=False):
            await asyncio.get_running_loop().create_future()
        return Exchanged(answer)

    def answer(self, stream: Any, frame: bytes) -> None:
        """Send the answer, and end the stream."""
        request = cast("_Request", stream)
        if request in self._requests:
            self._later(request.end, bytes(frame))

    def refuse(self, stream: Any) -> None:
        """End the stream."""
        self.counters["streams refused"] += 1
        cast("_Request", stream).end(None)

    async def close(self) -> None:
        """Release the address, and end all open streams."""
        self._receiver = None
        self._network.leave(self.address)
        for request in list(self._requests):
            request.end(None)

    # ------------------------------------------------------------------ incoming streams

    def take(self, request: _Request) -> bool:
        """Accept an incoming stream; return ``False`` if too many are open."""
        if len(self._requests) >= self._accepted:
            self.counters["streams dropped: too many"] += 1
            return False
        self._requests.add(request)
        self.counters["streams accepted"] += 1
        return True

    def ended(self, request: _Request) -> None:
        """Remove an ended stream."""
        self._requests.discard(request)

    def receive(self, request: _Request, frame: bytes) -> None:
        """Pass a frame to the receiver."""
        if self._receiver is None:
            request.end(None)
        else:
            self._receiver.on_frame(request, frame)

    def _deliver(self, address: str, data: bytes) -> None:
        target = self._network.at(address)
        if target is not None and target._receiver is not None:
            target.counters["datagrams received"] += 1
            target.counters["datagram bytes received"] += len(data)
            target._receiver.on_datagram(data, self.address)

    def _later(self, call: Any, *arguments: Any) -> None:
        loop = asyncio.get_running_loop()
        if self._network.latency_s:
            loop.call_later(self._network.latency_s, call, *arguments)
        else:
            loop.call_soon(call, *arguments)


def _is_address(address: str) -> bool:
    try:
        split_address(address)
    except TransportError:
        return False
    return True
