"""Simulates the network between nodes, with the faults of real TCP and UDP.

There is one ``Link`` per direction between two machines, with latency, jitter, bandwidth, loss and
switches for faults. A *stream* uses both directions. It delivers bytes in order, in pieces and
late: a lost piece costs a retransmission's delay, a cut holds bytes back until it heals, and a
crash resets the stream. A *datagram* may be lost, doubled, reordered, or dropped for its size.
Streams may also corrupt, duplicate and replay bytes, as middleboxes and bad memory have done.

On a link with ``has_congestion``, all traffic is packets with headers. They share one queue, which
drops whatever finds it full, and streams repair their losses as ``tcp`` does.

Without such a fault, a stream delivers each byte once and in order. A crashed machine receives
nothing more. Each link has its own random stream.

Sources: the faults are those that Jepsen, FoundationDB and TigerBeetle inject; the delay of a lost
segment is TCP's minimal retransmission timeout (RFC 6298).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import count, product
from operator import itemgetter
from typing import Final, Protocol
from zlib import crc32

from crdtmem.testing.world.event_heap import EventHeap
from crdtmem.testing.world.tcp import Handshake, Socket
from crdtmem.testing.world.trace import Trace

_ROUTER_QUEUE_US: Final = 200_000
_ROUTER_QUEUE_BYTES: Final = 2 * 1_500
"""However thin its link is, a router has room for two full packets."""

_UDP_HEADER_BYTES: Final = 28
_DIAL_US: Final = 5_000_000
"""How long a node waits for the answer to its SYN."""

_RETRANSMIT_US: Final = 200_000
_RETRANSMISSIONS: Final = 15
_PIECE_BYTES: Final = 64 * 1024
_SEGMENT_BYTES: Final = 1_400
_REMEMBERED: Final = 8
_WINDOW_BYTES: Final = 4 << 20
_MAPPING_US: Final = 30_000_000
"""How long a router that translates addresses lets datagrams in, after one went out."""


def _everywhere(_here: str, _there: str) -> int:
    return 1_000


class Endpoint(Protocol):
    """A machine, as the network sees it."""

    @property
    def accepts(self) -> bool:
        """Whether it accepts streams and datagrams now."""

    def opened(self, stream: Stream, *, initiator: bool) -> None:
        """Called when a stream is open."""

    def received(self, stream: Stream, data: bytes) -> None:
        """Called with the bytes that arrive on a stream."""

    def lost(self, stream: Stream) -> None:
        """Called when a stream has ended."""

    def datagram(self, source: str, data: bytes) -> None:
        """Called with each datagram that arrives."""


def _accepts(endpoint: Endpoint) -> bool:
    return endpoint.accepts


class Link:
    """One direction between two machines, with its faults.

    ``loss``, ``burst_loss``, ``corrupt``, ``duplicate``, ``replay`` and ``reorder`` are
    probabilities per piece or datagram. ``bytes_per_s`` 0 is unlimited. A burst begins with
    probability ``burst`` and ends with one in ten. ``cut`` blocks everything, ``clogged_until_us``
    delays everything until then, and without ``streams`` or ``datagrams`` that kind of traffic is
    blocked. A link without ``inward`` leads to a machine behind a router: it opens no stream, and
    carries only datagrams that answer. Links with the same ``shared`` link share its bandwidth.
    ``carried_bytes`` counts what has arrived, without the headers of IP, TCP and UDP. With
    ``has_congestion``, streams take their bandwidth as TCP does (``tcp``), not ideally.
    """

    __slots__ = (
        "burst", "burst_loss", "bursting", "bytes_per_s", "clogged_until_us", "corrupt", "cut",
        "datagrams", "duplicate", "free_at_us", "jitter_us", "latency_us", "loss", "mtu_bytes",
        "random", "reorder", "replay", "streams", "inward", "shared", "datagram_us",
        "carried_bytes", "has_congestion",
    )  # fmt: skip

    def __init__(self, kernel: EventHeap, name: str, latency_us: int) -> None:
        self.random = kernel.random(f"link/{name}")
        self.latency_us = latency_us
        self.jitter_us = latency_us // 20
        self.bytes_per_s = 0
        self.loss = self.burst = self.burst_loss = 0.0
        self.corrupt = self.duplicate = self.replay = self.reorder = 0.0
        self.bursting = False
        self.cut = False
        self.clogged_until_us = 0
        self.streams = self.datagrams = True
        self.mtu_bytes = 1_500
        self.free_at_us = 0
        self.inward = True
        self.shared: Link | None = None
        self.datagram_us = 0
        self.carried_bytes = 0
        self.has_congestion = False

    @property
    def window_bytes(self) -> int:
        """The bytes that TCP has under way at most: for a round trip, and in a router's queue."""
        if not self.bytes_per_s:
            return _WINDOW_BYTES
        return self.bytes_per_s * (2 * self.latency_us + _ROUTER_QUEUE_US) // 1_000_000

    @property
    def carries_streams(self) -> bool:
        """Whether the bytes of streams get through now."""
        return self.streams and not self.cut

    def is_lost(self) -> bool:
        """Draw whether one piece or datagram is lost."""
        if self.burst:
            if self.bursting:
                self.bursting = self.random.random() >= 0.1
            else:
                self.bursting = self.random.random() < self.burst
            if self.bursting and self.random.random() < self.burst_loss:
                return True
        return bool(self.loss) and self.random.random() < self.loss

    def corrupted(self, data: bytes) -> bytes:
        """Return bytes with one random bit flipped."""
        changed = bytearray(data)
        changed[self.random.randrange(len(data))] ^= 1 << self.random.randrange(8)
        return bytes(changed)

    def queued_us(self, now_us: int) -> int:
        """Return how long new bytes would wait for those before them."""
        return max(0, (self.shared or self).free_at_us - now_us)

    def delay_us(self, now_us: int, size: int) -> int:
        """Return the time until ``size`` bytes arrive, queueing included."""
        waits_us = 0
        if self.bytes_per_s:
            wire = self.shared or self
            wire.free_at_us = max(now_us, wire.free_at_us) + size * 1_000_000 // self.bytes_per_s
            waits_us = wire.free_at_us - now_us
        if self.jitter_us:
            waits_us += int(self.random.random() * self.jitter_us)
        if now_us < self.clogged_until_us:
            waits_us += self.clogged_until_us - now_us
        return self.latency_us + waits_us

    def is_full(self, now_us: int) -> bool:
        """Return whether the router's queue drops a new packet, of whatever kind."""
        if not (self.has_congestion and self.bytes_per_s):
            return False
        room_us = max(_ROUTER_QUEUE_US, _ROUTER_QUEUE_BYTES * 1_000_000 // self.bytes_per_s)
        return self.queued_us(now_us) > room_us

    def packet_us(self, now_us: int, size: int) -> int | None:
        """Do as ``delay_us`` for a packet; return ``None`` if it is lost or the queue is full."""
        return None if self.is_full(now_us) or self.is_lost() else self.delay_us(now_us, size)


class _Pipe:
    """One direction of one stream.

    Pieces are numbered, because a cut may hold back one that was sent before another that got
    through.
    """

    __slots__ = (
        "arrived_us", "early", "held", "link", "next_in", "next_out", "recent", "unread_bytes",
        "drained", "delivered_us", "was_harmed", "socket",
    )  # fmt: skip

    def __init__(self, link: Link) -> None:
        self.link = link
        self.arrived_us = 0
        self.unread_bytes = 0
        self.next_out = self.next_in = 0
        self.held: dict[int, bytes | None] = {}
        self.early: dict[int, bytes | None] = {}
        self.recent: deque[bytes] = deque(maxlen=_REMEMBERED)
        self.drained: tuple[int, Callable[[], None]] | None = None
        self.delivered_us = 0
        self.was_harmed = False
        self.socket: Socket | None = None


class Stream:
    """One end of a connection."""

    __slots__ = ("_network", "_pipe", "number", "open", "other", "owner", "owner_name")

    other: Stream

    def __init__(
        self, network: Network, number: int, owner_name: str, owner: Endpoint, pipe: _Pipe
    ) -> None:
        self._network = network
        self._pipe = pipe
        self.number = number
        self.owner_name = owner_name
        self.owner = owner
        self.open = True

    @property
    def peer_name(self) -> str:
        """The name of the machine at the other end."""
        return self.other.owner_name

    @property
    def unread_bytes(self) -> int:
        """The number of bytes that were sent from here and have not arrived."""
        return self._pipe.unread_bytes

    @property
    def unsent_bytes(self) -> int:
        """The part of ``unread_bytes`` that a socket would still hold."""
        if (socket := self._pipe.socket) is not None:
            return socket.unsent_bytes
        return self._pipe.unread_bytes - self._pipe.link.window_bytes

    @property
    def arrived_us(self) -> int:
        """When bytes last arrived here."""
        return self.other._pipe.delivered_us

    @property
    def was_harmed(self) -> bool:
        """Whether the bytes that arrive here went over a link that alters or repeats them."""
        return self.other._pipe.was_harmed

    def when_drained(self, unsent_bytes: int, then: Callable[[], None]) -> None:
        """Call ``then`` once, when at most so many bytes are unsent."""
        self._pipe.drained = unsent_bytes, then

    def send(self, data: bytes) -> None:
        """Send bytes. Does nothing after the stream has ended."""
        if self.open:
            self._network._send(self, data)

    def close(self) -> None:
        """End the stream after all sent bytes; over ``tcp``, bytes from the peer cut them off."""
        if self.open:
            self.open = False
            self._network._send_end(self)
            self._network._ended(self)

    def abort(self) -> None:
        """End the stream; the same as ``close`` in the simulator."""
        self.close()


class Network:
    """All links, streams and datagrams of a world."""

    def __init__(self, kernel: EventHeap, trace: Trace) -> None:
        self.kernel = kernel
        self.trace = trace
        self.endpoints: dict[str, Endpoint] = {}
        self.links: dict[tuple[str, str], Link] = {}
        self.streams: dict[int, Stream] = {}
        self._holding: dict[int, Stream] = {}
        self.sent_bytes = 0
        self.received_bytes: Counter[str] = Counter()
        """The bytes that have arrived on streams, by machine."""
        self.messages = 0
        self._numbers = count(1)
        self._latency_of: Callable[[str, str], int] = _everywhere
        self.shape: Callable[[Link, str, str], None] = lambda _link, _here, _there: None
        """Gives a new link between two machines its lasting bandwidth."""

    def add(
        self, name: str, endpoint: Endpoint, latency_of: Callable[[str, str], int] | None = None
    ) -> None:
        """Add a machine. ``latency_of(a, b)`` gives the latency between two machines."""
        if latency_of is not None:
            self._latency_of = latency_of
        self.endpoints[name] = endpoint

    def link(self, here: str, there: str) -> Link:
        """Return the link from one machine to another, created on first use."""
        link = self.links.get((here, there))
        if link is None:
            link = self.links[here, there] = self.clean_link(here, there)
        return link

    def clean_link(self, here: str, there: str) -> Link:
        """Return a link from one machine to another as it is without faults."""
        link = Link(self.kernel, f"{here}>{there}", self._latency_of(here, there))
        self.shape(link, here, there)
        return link

    # ------------------------------------------------------------------ faults

    def cut(self, here: Iterable[str], there: Iterable[str], *, one_way: bool = False) -> None:
        """Block traffic from one group to the other, and back unless ``one_way``."""
        for a, b in product(here, there):
            if a != b:
                self.link(a, b).cut = True
                if not one_way:
                    self.link(b, a).cut = True
                self.trace.note(self.kernel.now_us, "cut", a, b, int(one_way))

    def heal(self, here: Iterable[str], there: Iterable[str]) -> None:
        """Unblock traffic between two groups, both ways."""
        for a, b in product(here, there):
            if a != b and (self.link(a, b).cut or self.link(b, a).cut):
                self.link(a, b).cut = self.link(b, a).cut = False
                self.trace.note(self.kernel.now_us, "heal", a, b)
        self.flush()

    def flush(self) -> None:
        """Send held-back bytes whose link is open again. Call this after any change of links."""
        for stream in list(self._holding.values()):
            pipe = stream._pipe
            if not pipe.link.cut and pipe.link.streams:
                del self._holding[stream.number]
                held = sorted(pipe.held.items(), key=itemgetter(0))
                pipe.held.clear()
                for number, data in held:
                    self._schedule(stream, pipe, number, data)

    def reset(self, name: str, *, silent: bool = False) -> None:
        """End all streams of a crashed machine, which is not notified itself.

        ``silent``: its peers are not notified either, as in a power cut.
        """
        for stream in list(self.streams.values()):
            if stream.owner_name == name and stream.open:
                stream.open = False
                self._ended(stream)
                if not silent:
                    self._send_end(stream)
                elif (socket := stream._pipe.socket) is not None:
                    socket.vanish(partial(_accepts, stream.owner))

    def break_streams(self, here: str, there: str) -> None:
        """Break the open streams between two machines, and notify both ends at once."""
        for stream in list(self.streams.values()):
            if stream.open and (stream.owner_name, stream.peer_name) == (here, there):
                for end in (stream, stream.other):
                    if end._pipe.socket is not None:
                        end._pipe.socket.vanish()
                    self._lose(end)

    # ------------------------------------------------------------------ streams

    def connect(self, here: str, there: str, refused: Callable[[], None]) -> None:
        """Open a stream. After a round trip, calls ``opened`` on both ends, or ``refused``.

        With congestion, a handshake that gets no answer is repeated until a node would give up.
        """
        out, back = self.link(here, there), self.link(there, here)
        if out.has_congestion:
            then = partial(self._shaken, here, there, refused)
            Handshake(self.kernel, out, back, _DIAL_US, then, lambda: out.inward)
            return
        trip_us = out.delay_us(self.kernel.now_us, 60) + back.delay_us(self.kernel.now_us, 60)
        self.kernel.after(trip_us, self._connected, here, there, refused)

    def _connected(self, here: str, there: str, refused: Callable[[], None]) -> None:
        out, back = self.link(here, there), self.link(there, here)
        passes = out.carries_streams and back.carries_streams and out.inward
        if not passes or not self._both_accept(here, there) or out.is_lost() or back.is_lost():
            refused()
        else:
            self._open(here, there, None)

    def _shaken(
        self,
        here: str,
        there: str,
        refused: Callable[[], None],
        sockets: tuple[Socket, Socket] | None,
    ) -> None:
        if sockets is None or not self._both_accept(here, there):
            refused()
        else:
            self._open(here, there, sockets)

    def _both_accept(self, here: str, there: str) -> bool:
        return self.endpoints[here].accepts and self.endpoints[there].accepts

    def _open(self, here: str, there: str, sockets: tuple[Socket, Socket] | None) -> None:
        ours, theirs = self.endpoints[here], self.endpoints[there]
        near = Stream(self, next(self._numbers), here, ours, _Pipe(self.link(here, there)))
        far = Stream(self, next(self._numbers), there, theirs, _Pipe(self.link(there, here)))
        near.other, far.other = far, near
        for end, socket in zip((near, far), sockets, strict=True) if sockets else ():
            end._pipe.socket = socket
            socket.on_data = partial(self._deliver, end.other, end.other._pipe)
            socket.on_end = partial(self._deliver, end.other, end.other._pipe, None)
            socket.on_room = partial(self._note_room, end)
        self.streams[near.number], self.streams[far.number] = near, far
        self.trace.note(self.kernel.now_us, "connect", here, there, near.number)
        theirs.opened(far, initiator=False)
        if near.open:
            ours.opened(near, initiator=True)

    def _send(self, stream: Stream, data: bytes) -> None:
        self.sent_bytes += len(data)
        self.messages += 1
        stream._pipe.unread_bytes += len(data)
        if stream._pipe.socket is not None:
            stream._pipe.socket.send(data)
            return
        # A thin link delivers something at least ten times a second, or each segment.
        rate = stream._pipe.link.bytes_per_s
        size = min(max(rate // 10, _SEGMENT_BYTES), _PIECE_BYTES) if rate else _PIECE_BYTES
        if len(data) <= size:
            self._enqueue(stream, data)
            return
        for begin in range(0, len(data), size):
            self._enqueue(stream, data[begin : begin + size])

    def _send_end(self, stream: Stream) -> None:
        if stream._pipe.socket is None:
            self._enqueue(stream, None)
        else:
            stream._pipe.socket.close()

    def _enqueue(self, stream: Stream, data: bytes | None) -> None:
        pipe, link = stream._pipe, stream._pipe.link
        number = pipe.next_out
        pipe.next_out = number + 1
        if link.cut or not link.streams:
            self._hold(stream, number, data)
        else:
            self._schedule(stream, pipe, number, data)

    def _hold(self, stream: Stream, number: int, data: bytes | None) -> None:
        stream._pipe.held[number] = data
        self._holding[stream.number] = stream

    def _schedule(self, stream: Stream, pipe: _Pipe, number: int, data: bytes | None) -> None:
        now_us, link = self.kernel.now_us, pipe.link
        size = len(data) if data else 40
        due_us = now_us + link.delay_us(now_us, size)
        if link.loss or link.burst:
            for _ in range(_RETRANSMISSIONS):
                if not link.is_lost():
                    break
                due_us += _RETRANSMIT_US + link.latency_us
        if due_us < pipe.arrived_us:
            due_us = pipe.arrived_us
        pipe.arrived_us = due_us
        self.kernel.at(due_us, self._arrive, stream, pipe, number, data)

    def _arrive(self, stream: Stream, pipe: _Pipe, number: int, data: bytes | None) -> None:
        link = pipe.link
        if link.cut or not link.streams:
            self._hold(stream, number, data)
            return
        if number != pipe.next_in:
            pipe.early[number] = data
            return
        pipe.next_in = number + 1
        self._deliver(stream, pipe, data)
        while pipe.early and pipe.next_in in pipe.early:
            data = pipe.early.pop(pipe.next_in)
            pipe.next_in += 1
            self._deliver(stream, pipe, data)

    def _deliver(self, stream: Stream, pipe: _Pipe, data: bytes | None) -> None:
        link, other = pipe.link, stream.other
        if data is None:
            self._lose(other)
            return
        pipe.unread_bytes -= len(data)
        link.carried_bytes += len(data)
        pipe.delivered_us = self.kernel.now_us
        if pipe.drained is not None:
            self._note_room(stream)
        if not other.open or not other.owner.accepts:
            return
        self.received_bytes[other.owner_name] += len(data)
        self.trace.note(
            self.kernel.now_us, "bytes", other.owner_name, stream.owner_name, crc32(data)
        )
        if link.corrupt or link.duplicate or link.replay:
            pipe.was_harmed = True
            for piece in self._harmed(link, pipe, data):
                if other.open:
                    other.owner.received(other, piece)
            return
        other.owner.received(other, data)

    def _note_room(self, stream: Stream) -> None:
        pipe = stream._pipe
        if pipe.drained is not None and stream.unsent_bytes <= pipe.drained[0]:
            self.kernel.after(0, pipe.drained[1])
            pipe.drained = None

    def _harmed(self, link: Link, pipe: _Pipe, data: bytes) -> list[bytes]:
        """Return the pieces that arrive for one, after corruption, duplication and replay."""
        pieces, chance = [data], link.random
        if link.replay:
            if pipe.recent and chance.random() < link.replay:
                pieces.append(chance.choice(pipe.recent))
            pipe.recent.append(data)
        if chance.random() < link.duplicate:
            pieces.append(data)
        if data and chance.random() < link.corrupt:
            pieces[0] = link.corrupted(data)
        return pieces

    def _lose(self, stream: Stream) -> None:
        """End a stream that is still open, and notify its machine."""
        if stream.open:
            stream.open = False
            self._ended(stream)
            if stream.owner.accepts:
                stream.owner.lost(stream)

    def _ended(self, stream: Stream) -> None:
        self.streams.pop(stream.number, None)

    # ------------------------------------------------------------------ datagrams

    def send_datagram(self, here: str, there: str, data: bytes) -> None:
        """Send a datagram, subject to the faults of its link."""
        link, now_us = self.link(here, there), self.kernel.now_us
        self.sent_bytes += len(data)
        self.messages += 1
        link.datagram_us = now_us
        if not link.inward and now_us > self.link(there, here).datagram_us + _MAPPING_US:
            return
        if link.cut or not link.datagrams or len(data) > link.mtu_bytes or link.is_lost():
            return
        if link.is_full(now_us):
            return
        size = len(data) + (_UDP_HEADER_BYTES if link.has_congestion else 0)
        chance = link.random
        if link.corrupt and data and chance.random() < link.corrupt:
            data = link.corrupted(data)
        copies = 2 if link.duplicate and chance.random() < link.duplicate else 1
        if link.replay and chance.random() < link.replay:
            self.kernel.after(
                10 * link.latency_us + 1_000_000, self._arrive_datagram, here, there, data
            )
        for _ in range(copies):
            delay_us = link.delay_us(now_us, size)
            if link.reorder and chance.random() < link.reorder:
                delay_us += int(chance.random() * 4 * link.latency_us)
            self.kernel.after(delay_us, self._arrive_datagram, here, there, data)

    def _arrive_datagram(self, here: str, there: str, data: bytes) -> None:
        endpoint = self.endpoints[there]
        if endpoint.accepts and not (link := self.link(here, there)).cut:
            link.carried_bytes += len(data)
            self.trace.note(self.kernel.now_us, "datagram", there, here, crc32(data))
            endpoint.datagram(here, data)
