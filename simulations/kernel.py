"""Runs the events of a simulated world, up to a limit.

``most_events`` ends worlds in which too much happens, or in which events follow each other without
time passing. This counts as a liveness violation.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Final

from crdtmem.testing.world.event_heap import Event, EventHeap
from simulations.errors import LivenessViolation

_UNBOUNDED: Final = 1 << 62


class Kernel(EventHeap):
    """The event loop of a simulated world."""

    __slots__ = ("most_events",)

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        # Unlimited for scenarios. ``runner`` sets a limit for plans.
        self.most_events = _UNBOUNDED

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

    def drop_calls_of(self, function: Callable[..., None]) -> None:
        """Remove all scheduled calls of a function, so that their arguments can be freed."""
        self._heap[:] = [item for item in self._heap if item[2].function != function]
        heapq.heapify(self._heap)

    def _endless(self, event: Event) -> LivenessViolation:
        name = getattr(event.function, "__qualname__", repr(event.function))
        return LivenessViolation(
            "liveness",
            f"at {self.elapsed_us / 1e6:.6f} s, more than {self.most_events} events have run; "
            f"next was {name}. Does a function schedule itself again and again? "
            "Replay the seed, and compare the last events",
        )
