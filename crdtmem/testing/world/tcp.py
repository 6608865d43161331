"""TCP as Linux speaks it, packet by packet, for links with a bandwidth.

On a thin link, what decides is which packets the router drops and what the senders do then. So
handshakes, acknowledgements and resets are packets too, which take bandwidth and get lost. Writes
that wait for the window share a segment. A sender learns of a loss only from the acknowledgement of
a later packet, or from its timer, which backs off. A closed socket answers data with a reset.

A socket delivers each byte once and in order, and reports its end at most once. Every timer stops
after a bounded number of attempts. On a fast link, one packet stands for the segments of 5 ms.
The receiver's window, keep-alives and HyStart are left out.

Sources: RFC 9293; losses are detected as in RFC 8985, and a needless timeout is undone as in
RFC 3522. The delay of acknowledgements and the numbers of attempts are Linux's defaults.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final, Protocol

from crdtmem.testing.world.congestion import RoundTrip, Window
from crdtmem.testing.world.event_heap import Event, EventHeap

SEGMENT_BYTES: Final = 1_448
HEADER_BYTES: Final = 52
"""The headers of IP and TCP, with timestamps."""

_SYN_BYTES: Final = 60
_RESET_BYTES: Final = 40
_MOST_SEGMENTS: Final = 45
_SYN_US: Final = 1_000_000
_LINEAR_SYNS: Final = 5
_ANSWERS: Final = 5
_DELAYED_US: Final = 40_000
_TIMEOUTS: Final = 15
_TIMEOUTS_WHEN_CLOSED: Final = 8


class Path(Protocol):
    """One direction between two machines."""

    bytes_per_s: int

    @property
    def carries_streams(self) -> bool:
        """Whether packets of TCP get through now."""

    def packet_us(self, now_us: int, size: int) -> int | None:
        """Queue a packet, and return the time until it arrives, or ``None`` if it is dropped."""


@dataclass(slots=True, eq=False)
class _Packet:
    """One transmission of numbered pieces. An empty piece is the end of the stream."""

    pieces: dict[int, bytes]
    segments: int
    serial: int
    sent_us: int
    is_given_up: bool = False
    """Whether a timeout has declared it lost, although it may still arrive."""


class Handshake:
    """Opens a connection, and repeats its SYN until ``timeout_us`` has passed.

    ``then`` is called once: with the sockets of the near and the far end, or with ``None``.
    ``is_answered`` tells whether the far host is there.
    """

    def __init__(
        self,
        heap: EventHeap,
        out: Path,
        back: Path,
        timeout_us: int,
        then: Callable[[tuple[Socket, Socket] | None], None],
        is_answered: Callable[[], bool] = lambda: True,
    ) -> None:
        self._heap, self._out, self._back = heap, out, back
        self._then, self._is_answered = then, is_answered
        self._far: Socket | None = None
        self._deadline = heap.after(timeout_us, self._end, None)
        self._began_us, self._syns, self._is_half_open = heap.now_us, 0, False
        self._send_syn()

    def _send_syn(self) -> None:
        if not self._deadline.cancelled:
            self._syns += 1
            self._cross(self._out, self._reached, self._heap.now_us)
            self._heap.after(_SYN_US << max(0, self._syns - _LINEAR_SYNS), self._send_syn)

    def _cross(self, path: Path, then: Callable[[int], None], began_us: int) -> None:
        if path.carries_streams:
            if (delay_us := path.packet_us(self._heap.now_us, _SYN_BYTES)) is not None:
                self._heap.after(delay_us, then, began_us)

    def _reached(self, began_us: int) -> None:
        if self._out.carries_streams and self._is_answered():
            self._cross(self._back, self._answered, began_us)
            if not self._is_half_open:
                self._is_half_open = True
                self._heap.after(_SYN_US, self._answer_again, began_us, 1)

    def _answer_again(self, began_us: int, attempt: int) -> None:
        """Repeat the answer until the far end hears of the near one, as by its reset."""
        if self._far is None and self._deadline.cancelled:
            return
        if attempt <= _ANSWERS and not (self._far is not None and self._far.has_heard):
            self._cross(self._back, self._answered, began_us)
            self._heap.after(_SYN_US << attempt, self._answer_again, began_us, attempt + 1)

    def _answered(self, began_us: int) -> None:
        if not self._back.carries_streams:
            return
        if self._far is not None:
            self._far.peer.acknowledge()
        elif not self._deadline.cancelled:
            trip_us = self._heap.now_us - began_us
            # After several lost SYNs, Linux begins with one segment.
            is_wary = self._syns > 2 and began_us > self._began_us
            near = Socket(self._heap, self._out, trip_us, Window(1) if is_wary else Window())
            far = self._far = Socket(self._heap, self._back, trip_us, Window())
            near.peer, far.peer = far, near
            near.acknowledge()
            self._end((near, far))

    def _end(self, sockets: tuple[Socket, Socket] | None) -> None:
        self._deadline.cancel()
        self._then(sockets)


class Socket:
    """One end of a connection. Its owner sets the three callbacks."""

    peer: Socket

    def __init__(self, heap: EventHeap, path: Path, round_trip_us: int, window: Window) -> None:
        self.on_data: Callable[[bytes], None] = lambda _: None
        self.on_room: Callable[[], None] = lambda: None
        """Called when bytes may have left ``unsent_bytes``."""
        self.on_end: Callable[[], None] = lambda: None
        """Called when the peer has closed, has reset the connection, or has not answered."""
        self.has_heard = False
        """Whether a packet of the peer has arrived since the handshake."""
        self._heap, self._path = heap, path
        self._is_closed = self._is_gone = self._owes_end = False
        self._can_reset: Callable[[], bool] = lambda: True
        self._arrives_us = 0
        # The sending half.
        self._window, self._round_trip = window, RoundTrip(round_trip_us)
        self._window_before_timeout: Window | None = None
        self._unsent = bytearray()
        self._unacknowledged: dict[int, bytes] = {}
        self._lost: dict[int, bytes] = {}
        self._flight: deque[_Packet] = deque()
        self._flying = self._pieces = self._serial = self._sent_us = 0
        self._recovered_at = 0
        """A loss is repaired once all pieces below this number are acknowledged."""
        self._timer: Event | None = None
        self._timeout_at_us = self._timeouts = 0
        self._has_probed = self._was_limited = self._is_reducing = False
        # The receiving half.
        self._next_piece = 0
        self._early: dict[int, bytes] = {}
        self._arrivals: deque[_Packet] = deque()
        """The packets that have arrived, until their sender has learnt so."""
        self._last_serial = self._owed_segments = 0
        self._delayed: Event | None = None

    @property
    def unsent_bytes(self) -> int:
        """The bytes that wait for the window."""
        return len(self._unsent)

    def send(self, data: bytes) -> None:
        """Send bytes. Does nothing after the end."""
        if self._is_closed:
            return
        if not self._flight and self._heap.now_us > self._sent_us + self._round_trip.timeout_us():
            self._window.restart()
        self._unsent += data
        self._pump()

    def close(self) -> None:
        """Send the rest and the end, unless the peer sends data meanwhile. Idempotent."""
        if not self._is_closed:
            self._is_closed = self._owes_end = True
            self._pump()

    def vanish(self, can_reset: Callable[[], bool] = lambda: True) -> None:
        """Forget the connection without a word. Packets get a reset while ``can_reset()``."""
        self._is_closed = self._is_gone = True
        self._can_reset, self._owes_end = can_reset, False
        self._unsent.clear()
        self._lost.clear()
        for timer in self._timer, self._delayed:
            if timer is not None:
                timer.cancel()

    def acknowledge(self) -> None:
        """Send an acknowledgement without data; one serves two segments."""
        if not self._is_gone:
            self._emit(HEADER_BYTES * max(1, self._owed_segments // 2), None)

    # ------------------------------------------------------------------ on the way

    def _emit(self, size: int, packet: _Packet | None) -> None:
        """Send a packet, which also acknowledges all that has arrived."""
        self._owed_segments = 0
        if self._delayed is not None:
            self._delayed.cancel()
            self._delayed = None
        self._cross(size, self.peer._receive, packet, self._last_serial)

    def _cross(self, size: int, then: Callable[..., None], *arguments: object) -> None:
        now_us, path = self._heap.now_us, self._path
        if path.carries_streams and (delay_us := path.packet_us(now_us, size)) is not None:
            # Jitter does not reorder the packets of one connection.
            self._arrives_us = max(self._arrives_us, now_us + delay_us)
            self._heap.at(self._arrives_us, then, *arguments)

    # ------------------------------------------------------------------ receiving

    def _receive(self, packet: _Packet | None, acknowledged: int) -> None:
        if not self.peer._path.carries_streams:
            return
        self.has_heard = True
        if packet is not None and self._is_closed and not self._is_gone:
            if any(data and number >= self._next_piece for number, data in packet.pieces.items()):
                self.vanish()
        if self._is_gone:
            if self._can_reset():
                self._cross(_RESET_BYTES, self.peer._receive_reset)
            return
        is_in_order = packet is None or (self._next_piece in packet.pieces and not self._early)
        if packet is not None:
            self._arrivals.append(packet)
            self._last_serial = packet.serial
            self._owed_segments += packet.segments
            self._early |= {n: data for n, data in packet.pieces.items() if n >= self._next_piece}
            if not self._next_piece:
                self.acknowledge()  # A new connection delays no acknowledgement.
        self._take_acknowledgement(acknowledged)
        while not self._is_gone and self._next_piece in self._early:
            data = self._early.pop(self._next_piece)
            self._next_piece += 1
            if data:
                self.on_data(data)
            elif not self._is_closed:
                self.close()
                self.on_end()
        if self._owed_segments and not self._is_gone:
            if self._owed_segments > 1 or not is_in_order:
                self.acknowledge()
            elif self._delayed is None:
                self._delayed = self._heap.after(_DELAYED_US, self.acknowledge)

    def _receive_reset(self) -> None:
        if self.peer._path.carries_streams and not self._is_gone:
            self._fail()

    def _fail(self) -> None:
        was_closed = self._is_closed
        self.vanish()
        if not was_closed:
            self.on_end()

    # ------------------------------------------------------------------ sending

    def _pump(self) -> None:
        while self._lost or self._unsent or self._owes_end:
            if self._flying >= int(self._window.segments):
                self._was_limited = True
                return
            self._transmit(self._take_lost() if self._lost else self._take_unsent())

    def _take_unsent(self) -> dict[int, bytes]:
        room = int(self._window.segments) - self._flying
        segments = min(room, self._path.bytes_per_s // 200 // SEGMENT_BYTES, _MOST_SEGMENTS)
        data = bytes(self._unsent[: max(1, segments) * SEGMENT_BYTES])
        del self._unsent[: len(data)]
        if not data:
            self._owes_end = False
        number, self._pieces = self._pieces, self._pieces + 1
        self._unacknowledged[number] = data
        return {number: data}

    def _take_lost(self) -> dict[int, bytes]:
        """Return the first lost piece, and those after it that fit into its segment."""
        number = min(self._lost)
        pieces = {number: self._lost.pop(number)}
        size = len(pieces[number])
        while (number := number + 1) in self._lost:
            if (size := size + len(self._lost[number])) > SEGMENT_BYTES:
                break
            pieces[number] = self._lost.pop(number)
        return pieces

    def _transmit(self, pieces: dict[int, bytes]) -> None:
        size = sum(map(len, pieces.values()))
        segments = max(1, -(-size // SEGMENT_BYTES))
        self._serial, self._sent_us = self._serial + 1, self._heap.now_us
        packet = _Packet(pieces, segments, self._serial, self._sent_us)
        self._flight.append(packet)
        self._flying += segments
        self._emit(size + segments * HEADER_BYTES, packet)
        self._window.credit -= segments
        self._set_timer(restarts=self._timer is None or self._first_unacknowledged in pieces)

    @property
    def _first_unacknowledged(self) -> int:
        return next(iter(self._unacknowledged), self._pieces)

    @property
    def _is_recovering(self) -> bool:
        return self._first_unacknowledged < self._recovered_at

    def _take_acknowledgement(self, serial: int) -> None:
        """Learn which packets up to ``serial`` have arrived; the others among them are lost."""
        arrivals, first, segments = self.peer._arrivals, self._first_unacknowledged, 0
        if not arrivals or arrivals[0].serial > serial:
            return
        if arrivals[0].is_given_up:
            self._undo_timeout()
        self._window_before_timeout = None
        # The oldest packet counts, so lost acknowledgements lengthen the timeout.
        took_us = self._heap.now_us - arrivals[0].sent_us
        while arrivals and arrivals[0].serial <= serial:
            packet = arrivals.popleft()
            segments += packet.segments
            for number in packet.pieces:
                self._unacknowledged.pop(number, None)
                self._lost.pop(number, None)
        self._round_trip.measured(took_us)
        self._timeouts, self._has_probed = 0, False
        has_advanced = self._first_unacknowledged > first
        has_lost = self._leave_flight(serial)
        self._adapt_window(segments, has_lost=has_lost, has_advanced=has_advanced)
        self._set_timer(restarts=has_advanced)
        self._pump()
        self.on_room()

    def _leave_flight(self, serial: int) -> bool:
        """Take the packets up to ``serial`` out of the flight; return whether any was lost."""
        has_lost = False
        while self._flight and self._flight[0].serial <= serial:
            if not (packet := self._flight.popleft()).is_given_up:
                has_lost |= self._send_again(packet)
        return has_lost

    def _send_again(self, packet: _Packet) -> bool:
        """Queue what the peer lacks of a packet; return whether there is any."""
        self._flying -= packet.segments
        lacking = {n: data for n, data in packet.pieces.items() if n in self._unacknowledged}
        self._lost |= lacking
        return bool(lacking)

    def _adapt_window(self, segments: int, *, has_lost: bool, has_advanced: bool) -> None:
        window, now_us = self._window, self._heap.now_us
        if self._is_reducing and not self._is_recovering:
            window.segments, self._is_reducing = window.threshold, False
        if has_lost and not self._is_recovering:
            window.shrink(now_us)
            self._recovered_at, self._is_reducing = self._pieces, True
            # The first retransmission does not wait for the smaller window.
            self._transmit(self._take_lost())
            window.segments = self._flying
            window.credit += segments * window.threshold / window.peak
        elif self._is_reducing:
            window.reduce(segments, self._flying, is_safe=has_advanced and not has_lost)
        elif self._was_limited:
            window.grow(segments, now_us + self._round_trip.mean_us)
        # A sender that does not fill its window learns nothing about the link.
        self._was_limited = False

    # ------------------------------------------------------------------ the sender's timer

    def _set_timer(self, *, restarts: bool) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self._unacknowledged:
            return
        now_us, trip = self._heap.now_us, self._round_trip
        if restarts:
            self._timeout_at_us = now_us + trip.timeout_us(self._timeouts)
        if self._has_probed or self._is_recovering:
            self._timer = self._heap.at(self._timeout_at_us, self._time_out)
        else:
            due_us = min(now_us + trip.probe_us(self._flying), self._timeout_at_us)
            self._timer = self._heap.at(due_us, self._probe)

    def _probe(self) -> None:
        """Send one packet beyond the window, so that its acknowledgement shows what is lost."""
        self._has_probed, self._timer = True, None
        last = next(reversed(self._unacknowledged))
        self._transmit(self._take_unsent() if self._unsent else {last: self._unacknowledged[last]})
        self.on_room()

    def _time_out(self) -> None:
        self._timeouts, self._timer = self._timeouts + 1, None
        if self._timeouts > (_TIMEOUTS_WHEN_CLOSED if self._is_closed else _TIMEOUTS):
            self._fail()
            return
        if not self._is_recovering:
            self._window_before_timeout = replace(self._window)
            self._window.shrink(self._heap.now_us)
        self._window.segments, self._recovered_at, self._is_reducing = 1, self._pieces, False
        for packet in self._flight:
            if not packet.is_given_up:
                packet.is_given_up = True
                self._send_again(packet)
        self._pump()

    def _undo_timeout(self) -> None:
        """Go on as before a timeout, whose packets were only late."""
        if self._window_before_timeout is None:
            return
        self._window, self._recovered_at = self._window_before_timeout, 0
        for packet in self._flight:
            if packet.is_given_up:
                packet.is_given_up = False
                self._flying += packet.segments
        self._lost.clear()
