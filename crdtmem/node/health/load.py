"""Samples the load of a node for the charts of its first page: the last hour, in memory only."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Final, NamedTuple

STEP_US: Final = 10_000_000
SPAN_US: Final = 3_600_000_000


class Sample(NamedTuple):
    """One step: the changes per second, the longest lag of a member, and the memory at its end."""

    time_us: int
    written: float
    received: float
    lag_us: int
    memory_bytes: int


class LoadHistory:
    """The samples of the last hour, the oldest first."""

    def __init__(self) -> None:
        self.samples: deque[Sample] = deque(maxlen=SPAN_US // STEP_US)
        self._began_us: int | None = None
        self._vector: dict[int, int] = {}
        self._lag_us = 0

    def is_due(self, elapsed_us: int, lag_us: int) -> bool:
        """Note the present lag, and return whether the step is over, so that ``add`` is due."""
        self._lag_us = max(self._lag_us, lag_us)
        return self._began_us is None or elapsed_us - self._began_us >= STEP_US

    def add(
        self, vector: Mapping[int, int], own: int, memory_bytes: int, elapsed_us: int, now_us: int
    ) -> None:
        """End a step. The changes are the growth of the version vector of the replica ``own``."""
        if self._began_us is not None:
            seconds = (elapsed_us - self._began_us) / 1e6
            grown = {one: max(0, last - self._vector.get(one, 0)) for one, last in vector.items()}
            written = grown.pop(own, 0)
            rates = written / seconds, sum(grown.values()) / seconds
            self.samples.append(Sample(now_us, *rates, self._lag_us, memory_bytes))
        self._began_us, self._vector, self._lag_us = elapsed_us, dict(vector), 0
