"""Simulates the short streams of the mesh: one request and one answer over a world's links.

Over such streams, a pool compares tables, probes members and sends keys, so their faults decide
which members are considered dead. An exchange crosses the two links between two machines three
times: the connection, which a running host without the process refuses; the request; the answer.
Both ends use the production ``StreamSeal``, so a wrong key or damaged bytes fail as in production.
Blocked bytes are sent again, as by TCP, until the exchange times out. On links with congestion, the
exchange has a connection of ``tcp``, whose packets compete with all others.

The initiator gets exactly one result, within its timeout. A request reaches only the process that
accepted the connection. All random numbers are those of the links.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, Protocol, cast
from zlib import crc32

from crdtmem.testing.world.network import Link, Network
from crdtmem.testing.world.tcp import Handshake, Socket
from gossip.errors import Rejected
from gossip.wire.sealed_streams import StreamSeal

_RETRANSMIT_US: Final = 200_000
_HANDSHAKE_BYTES: Final = 60

Told = Callable[[bytes | None, bool], None]
"""Receives the answer or ``None``, and whether the host refused the connection."""


class Host(Protocol):
    """A machine that accepts exchanges."""

    @property
    def accepts(self) -> bool:
        """Whether a process listens there."""

    @property
    def dark(self) -> bool:
        """Whether the host itself is down, so that connections are not even refused."""

    @property
    def process(self) -> object:
        """An object that differs between two runs of the process."""

    def stream_seal(self) -> StreamSeal:
        """Return a new seal for an incoming stream."""

    def asked(self, exchange: Exchange, frame: bytes) -> None:
        """Receive a request. Call ``answer`` or ``refuse`` on the exchange at any time."""


class Exchange:
    """One exchange, from the connection to the answer."""

    def __init__(
        self, network: Network, here: str, there: str, seal: StreamSeal, told: Told
    ) -> None:
        self.here = here
        self.there = there
        self._network = network
        self._local_seal = seal
        self._remote_seal: StreamSeal | None = None
        self._ended: Told | None = told
        self._process: object = None
        self._sockets: dict[Link, Socket] = {}
        self._missing_bytes = 0
        self._when_arrived: Callable[[], None] = lambda: None

    def begin(self, frame: bytes, timeout_us: int) -> None:
        """Connect and send the request."""
        self._network.kernel.after(timeout_us, self._end, None)
        network = self._network
        if self.there not in network.endpoints:
            return
        out, back = network.link(self.here, self.there), network.link(self.there, self.here)
        if out.inward and out.has_congestion:
            then = partial(self._shaken, (out, back), frame)
            Handshake(network.kernel, out, back, timeout_us, then, lambda: not self._host().dark)
        elif out.inward:
            self._greet(frame)

    def answer(self, frame: bytes) -> None:
        """Send the answer."""
        if self._remote_seal is not None:
            self._send_back(self._remote_seal.seal(frame), self._answered)

    def refuse(self) -> None:
        """End the exchange without an answer."""
        self._send_back(b"", lambda _: self._end(None))

    # ------------------------------------------------------------------ at the far end

    def _host(self) -> Host:
        return cast("Host", self._network.endpoints[self.there])

    def _reached(self, frame: bytes) -> None:
        host = self._host()
        if host.accepts:
            self._process = host.process
            self._remote_seal = host.stream_seal()
            self._send_back(self._remote_seal.hello(), lambda hello: self._connected(hello, frame))
        elif not host.dark:
            self._send_back(b"", lambda _: self._end(None, refused=True))

    def _arrived(self, data: bytes) -> None:
        host, far = self._host(), self._remote_seal
        assert far is not None, "the request follows an accepted connection"
        if not host.accepts or host.process is not self._process:
            self.refuse()
            return
        try:
            frames = far.receive(data)
        except Rejected:
            self.refuse()
            return
        network = self._network
        for frame in frames[:1]:
            network.trace.note(
                network.kernel.now_us, "exchange", self.there, self.here, crc32(frame)
            )
            host.asked(self, frame)

    # ------------------------------------------------------------------ at the near end

    def _shaken(
        self, links: tuple[Link, Link], frame: bytes, sockets: tuple[Socket, Socket] | None
    ) -> None:
        if sockets is None:
            return
        self._sockets = dict(zip(links, sockets, strict=True))
        for link, socket in self._sockets.items():
            socket.peer.on_data = partial(self._count, link)
        sockets[0].on_end = partial(self._end, None)
        if self._host().accepts:
            self._greet(frame)
        else:
            self._sockets.clear()
            self._end(None, refused=True)

    def _greet(self, frame: bytes) -> None:
        self._send_there(bytes(_HANDSHAKE_BYTES), lambda _: self._reached(frame))

    def _connected(self, hello: bytes, frame: bytes) -> None:
        try:
            self._local_seal.receive(hello)
        except Rejected:
            self._end(None)
            return
        # A damaged hello may announce more bytes than follow. Then the exchange times out.
        if self._local_seal.ready:
            self._send_there(self._local_seal.hello() + self._local_seal.seal(frame), self._arrived)

    def _answered(self, data: bytes) -> None:
        try:
            frames = self._local_seal.receive(data)
        except Rejected:
            frames = []
        self._end(frames[0] if frames else None)

    def _end(self, answer: bytes | None, *, refused: bool = False) -> None:
        ended, self._ended = self._ended, None
        if ended is not None:
            if self._sockets:
                self._sockets[self._network.link(self.here, self.there)].close()
            ended(answer, refused)

    # ------------------------------------------------------------------ on the way

    def _send_there(self, data: bytes, then: Callable[[bytes], None]) -> None:
        self._send(self._network.link(self.here, self.there), data, then)

    def _send_back(self, data: bytes, then: Callable[[bytes], None]) -> None:
        self._send(self._network.link(self.there, self.here), data, then)

    def _send(self, link: Link, data: bytes, then: Callable[[bytes], None]) -> None:
        """Send bytes over a link, and repeat while the exchange is open."""
        kernel = self._network.kernel
        self._network.sent_bytes += len(data)
        if not self._sockets and (link.cut or not link.streams or link.is_lost()):
            kernel.after(_RETRANSMIT_US + link.latency_us, self._retry, link, data, then)
            return
        if link.corrupt and data and link.random.random() < link.corrupt:
            at = link.random.randrange(len(data))
            data = data[:at] + bytes((data[at] ^ 1,)) + data[at + 1 :]
        if not self._sockets:
            kernel.after(link.delay_us(kernel.now_us, len(data)), self._deliver, link, data, then)
        elif data:
            # The two ends take turns, so only one message is under way.
            self._missing_bytes, self._when_arrived = len(data), partial(then, data)
            self._sockets[link].send(data)
        else:
            self._sockets[link].close()

    def _count(self, link: Link, piece: bytes) -> None:
        link.carried_bytes += len(piece)
        self._missing_bytes -= len(piece)
        if not self._missing_bytes and self._ended is not None:
            self._when_arrived()

    def _retry(self, link: Link, data: bytes, then: Callable[[bytes], None]) -> None:
        if self._ended is not None:
            self._send(link, data, then)

    def _deliver(self, link: Link, data: bytes, then: Callable[[bytes], None]) -> None:
        if self._ended is None:
            return
        if link.cut or not link.streams:
            self._send(link, data, then)
        else:
            link.carried_bytes += len(data)
            then(data)
