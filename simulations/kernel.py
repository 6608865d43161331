"""The event loop of a simulated world: one heap, virtual time, and random streams from one seed.

A failure can only be fixed if it can be repeated. So every event is a tuple ``(time, sequence,
function, arguments)`` on one heap. Time jumps from event to event, in integer microseconds. Events
of the same microsecond run in the order in which they were scheduled. Each user of random numbers
has its own stream, seeded by the world's seed and the user's name. So removing one fault from a
plan leaves all other draws unchanged, which makes shrinking work.

``most_events`` ends worlds in which too much happens, or in which events follow each other without
time passing. This counts as a liveness violation.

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

from simulations.errors import LivenessViolation

EPOCH_US: Final = 1_700_000_000_000_000
"""The start time of every simulated world, in microseconds since 1970."""

_UNBOUNDED: Final = 1 << 62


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


class Kernel:
    """The only source of time, order and random numbers in a simulated world."""

    __slots__ = ("_heap", "_sequence", "events", "most_events", "now_us", "seed")

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.now_us = EPOCH_US
        self.events = 0
        # Unlimited for scenarios. ``runner`` sets a limit for plans.
        self.most_events = _UNBOUNDED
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

    def run(self, until_us: int) -> None:
        """Run all events up to and including a time, and set the clock to it.

        Raises ``LivenessViolation`` after more than ``most_events`` events.
        """
        heap, pop, most_events = self._heap, heapq.heappop, self.most_events
        while heap and heap[0][0] <= until_us:
            self.now_us, _, event = pop(heap)
            if not event.cancelled:
                self.events += 1
                if self.events > most_events:
                    raise self._endless(event)
                event.function(*event.arguments)
        self.now_us = max(self.now_us, until_us)

    def skip(self, time_us: int) -> None:
        """Move the clock on without running anything; the events in between then run at once."""
        self.now_us += time_us
        due = [(max(at_us, self.now_us), event) for at_us, _, event in sorted(self._heap)]
        self._heap.clear()
        for at_us, event in due:
            self._sequence += 1
            self._heap.append((at_us, self._sequence, event))

    def _endless(self, event: Event) -> LivenessViolation:
        name = getattr(event.function, "__qualname__", repr(event.function))
        return LivenessViolation(
            "liveness",
            f"at {self.elapsed_us / 1e6:.6f} s, more than {self.most_events} events have run; "
            f"next was {name}. Does a function schedule itself again and again? "
            "Replay the seed, and compare the last events",
        )

    def step(self) -> bool:
        """Run the next event. Returns ``False`` if there is none."""
        while self._heap:
            self.now_us, _, event = heapq.heappop(self._heap)
            if not event.cancelled:
                self.events += 1
                event.function(*event.arguments)
                return True
        return False
