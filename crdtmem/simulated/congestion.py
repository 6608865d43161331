"""TCP's congestion control for one direction of a stream over a link with a bandwidth.

The link's router queues 200 ms of traffic, and drops what comes beyond that. So several streams
share a thin link unevenly and do not quite fill it, the more so the longer its round trip is and
the busier its other direction, in which the acknowledgements wait.

Sources: CUBIC is Linux's default (RFC 9438); the initial window is that of RFC 6928, and the
back-off of retransmissions that of RFC 6298.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from crdtmem.simulated.event_heap import EventHeap

ROUTER_QUEUE_US: Final = 200_000
SEGMENT_BYTES: Final = 1_448
_HEADER_BYTES: Final = 52
_INITIAL_BYTES: Final = 10 * SEGMENT_BYTES
_LEAST_TIMEOUT_US: Final = 200_000
_DECREASE: Final = 0.7
_GROWTH_BYTES: Final = 0.4 * SEGMENT_BYTES
_RENO_BYTES: Final = 3 * (1 - _DECREASE) / (1 + _DECREASE) * SEGMENT_BYTES


class Path(Protocol):
    """One direction between two machines."""

    latency_us: int

    def delay_us(self, now_us: int, size: int) -> int:
        """Queue ``size`` bytes, and return the time until they arrive."""

    def queued_us(self, now_us: int) -> int:
        """Return how long new bytes would wait."""


def wire_bytes(size: int) -> int:
    """Return the size of a piece with the headers of its segments."""
    return size + _HEADER_BYTES * (1 + max(0, size - 1) // SEGMENT_BYTES)


class Congestion:
    """Paces numbered pieces. ``transmit`` puts one on the link; ``on_room`` follows progress."""

    def __init__(
        self,
        heap: EventHeap,
        out: Path,
        back: Path,
        transmit: Callable[[int, bytes | None], None],
        on_room: Callable[[], None],
    ) -> None:
        self._heap, self._out, self._back = heap, out, back
        self._transmit, self._on_room = transmit, on_room
        self._queue: deque[tuple[int, bytes | None]] = deque()
        self.unsent_bytes = self._flying_bytes = 0
        self._window_bytes: float = _INITIAL_BYTES
        self._threshold_bytes = self._peak_bytes = float("inf")
        self._acknowledged_us = self._lost_us = -(1 << 60)

    def _round_trip_us(self) -> int:
        now_us = self._heap.now_us
        return sum(path.latency_us + path.queued_us(now_us) for path in (self._out, self._back))

    def send(self, number: int, data: bytes | None) -> None:
        """Queue a piece, or with ``None`` the end of the stream."""
        if not self._flying_bytes:
            if (
                self._heap.now_us
                > self._acknowledged_us + self._round_trip_us() + _LEAST_TIMEOUT_US
            ):
                self._window_bytes = min(self._window_bytes, _INITIAL_BYTES)
            self._acknowledged_us = self._heap.now_us
        self._queue.append((number, data))
        self.unsent_bytes += len(data or b"")
        self._pump()

    def give_up(self) -> None:
        """Drop what waits, since the other end has closed."""
        self._queue.clear()
        self.unsent_bytes = 0

    def arrived(self, size: int) -> None:
        """Acknowledge a piece; one acknowledgement serves two segments."""
        delay_us = self._back.delay_us(self._heap.now_us, (wire_bytes(size) - size) // 2)
        self._heap.after(delay_us, self._acknowledged, size)

    def next_retransmission_us(self) -> int:
        """Return how long it takes until a sender without acknowledgements tries again."""
        silent_us = self._heap.now_us - self._acknowledged_us
        timeout_us = due_us = self._round_trip_us() + _LEAST_TIMEOUT_US
        while due_us < silent_us:
            timeout_us = min(2 * timeout_us, 120_000_000)
            due_us += timeout_us
        return due_us - silent_us

    def _pump(self) -> None:
        while self._queue and self._flying_bytes < self._window_bytes:
            number, data = self._queue.popleft()
            self.unsent_bytes -= len(data or b"")
            self._flying_bytes += len(data or b"")
            if self._out.queued_us(self._heap.now_us) > ROUTER_QUEUE_US:
                self._heap.after(self._round_trip_us(), self._lost, number, data)
            else:
                self._transmit(number, data)

    def _acknowledged(self, size: int) -> None:
        self._acknowledged_us = self._heap.now_us
        self._flying_bytes -= size
        if self._queue:  # A sender that does not fill its window learns nothing about the link.
            self._window_bytes += self._growth_bytes(size)
        self._pump()
        self._on_room()

    def _growth_bytes(self, size: int) -> float:
        window = self._window_bytes
        if window < self._threshold_bytes:
            return size
        since_s = (self._heap.now_us + self._round_trip_us() - self._lost_us) / 1e6
        peak_s = (self._peak_bytes * (1 - _DECREASE) / _GROWTH_BYTES) ** (1 / 3)
        target = min(_GROWTH_BYTES * (since_s - peak_s) ** 3 + self._peak_bytes, 1.5 * window)
        return float(max(target - window, _RENO_BYTES) * size / window)

    def _lost(self, number: int, data: bytes | None) -> None:
        self._flying_bytes -= len(data or b"")
        self.unsent_bytes += len(data or b"")
        self._queue.appendleft((number, data))
        if self._heap.now_us > self._lost_us + self._round_trip_us():
            self._lost_us, self._peak_bytes = self._heap.now_us, self._window_bytes
            self._window_bytes = max(2 * SEGMENT_BYTES, _DECREASE * self._window_bytes)
            self._threshold_bytes = self._window_bytes
        self._pump()
