"""The events of a simulated world: one heap, virtual time, and random streams from one seed.

A failure can only be fixed if it can be repeated. So every event is a tuple ``(time, sequence,
function, arguments)`` on one heap. Time jumps from event to event, in integer microseconds. Events
of the same microsecond run in the order in which they were scheduled. Each user of random numbers
has its own stream, seeded by the world's seed and the user's name. So removing one fault from a
plan leaves all other draws unchanged, which makes shrinking work.

No wall clock, asyncio, threads or other random numbers are used. The same plan gives the same
events in the same order in every process, under any PYTHONHASHSEED.

Source: FoundationDB's Flow simulator and TigerBeetle's VOPR; discrete event simulation is older
than both (GPSS, Gordon 1961).
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from hashlib import blake2b
from random import Random
from typing import Any, Final

EPOCH_US: Final = 1_700_000_000_000_000
"""The start time of every simulated world, in microseconds since 1970."""


class Event:
    """A scheduled call."""

    __slots__ = ("arguments", "cancelled", "function")

    def __init__(self, function: Callable[..., None], arguments: tuple[Any, ...]) -> None:
        self.function = function
        self.arguments = arguments
        self.cancelled = False

    def cancel(self) -> None:
        """Cancel the call. Has no effect after it has run."""
        self.cancelled = True


class EventHeap:
    """The only source of time, order and random numbers in a simulated world."""

    __slots__ = ("_heap", "_sequence", "events", "now_us", "seed")

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.now_us = EPOCH_US
        self.events = 0
        self._sequence = 0
        self._heap: list[tuple[int, int, Event]] = []

    @property
    def elapsed_us(self) -> int:
        """The time since the world began."""
        return self.now_us - EPOCH_US

    def random(self, name: str) -> Random:
        """Return a new generator for one user; the same seed and name give the same numbers."""
        digest = blake2b(f"{self.seed}/{name}".encode(), digest_size=8).digest()
        return Random(int.from_bytes(digest, "big"))

    def after(self, delay_us: int, function: Callable[..., None], *arguments: Any) -> Event:
        """Schedule a call in ``delay_us``; with 0, after all calls that are already due."""
        event = Event(function, arguments)
        self._sequence += 1
        due_us = self.now_us + delay_us if delay_us > 0 else self.now_us
        heapq.heappush(self._heap, (due_us, self._sequence, event))
        return event

    def at(self, time_us: int, function: Callable[..., None], *arguments: Any) -> Event:
        """Schedule a call at a time, or now if that has passed."""
        event = Event(function, arguments)
        self._sequence += 1
        due_us = max(self.now_us, time_us)
        heapq.heappush(self._heap, (due_us, self._sequence, event))
        return event

    def next_us(self) -> int | None:
        """Return the time of the next event, or ``None`` if there is none."""
        while self._heap and self._heap[0][2].cancelled:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def skip(self, time_us: int) -> None:
        """Move the clock on without running anything; the events in between then run at once."""
        self.now_us += time_us
        due = [(max(at_us, self.now_us), event) for at_us, _, event in sorted(self._heap)]
        self._heap.clear()
        for at_us, event in due:
            self._sequence += 1
            self._heap.append((at_us, self._sequence, event))

    def step(self) -> bool:
        """Run the next event. Returns ``False`` if there is none."""
        while self._heap:
            self.now_us, _, event = heapq.heappop(self._heap)
            if not event.cancelled:
                self.events += 1
                event.function(*event.arguments)
                return True
        return False
