"""Measures for how long a replica has lacked changes.

A version vector tells how many changes a member lacks, but not for how long. ``LagClock`` samples
the node's own vector over time; the lag of a member is the age of the oldest sample that the member
has not acknowledged. Older samples are kept further apart, so the lag is exact to about a tenth.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping
from typing import Final

from crdtmem.crdt.version_vector import VersionVector

_SAMPLES: Final = 128


class LagClock:
    """Samples of a version vector that only grows, each with the time of its first sight."""

    def __init__(self) -> None:
        self._samples: list[tuple[int, VersionVector]] = []

    def note(self, vector: Mapping[int, int], now_us: int) -> None:
        """Add a sample; call this about once a second."""
        if self._samples and self._samples[-1][1] == vector:
            return
        self._samples.append((now_us, VersionVector(vector)))
        if len(self._samples) > _SAMPLES:
            times = [at_us for at_us, _ in self._samples]
            # Drop the sample whose loss adds the least error relative to its age.
            dropped = min(
                range(1, len(times) - 1),
                key=lambda i: (times[i + 1] - times[i - 1]) / (now_us - times[i] + 1),
            )
            del self._samples[dropped]

    def lag_us(self, acknowledged: VersionVector, now_us: int) -> int:
        """Return for how long a member with the vector ``acknowledged`` has lacked a change."""
        lacked = self._first_beyond(acknowledged)
        return 0 if lacked is None else max(0, now_us - lacked[0])

    def first_lacked(self, acknowledged: VersionVector) -> Mapping[int, int]:
        """Return the oldest sample that ``acknowledged`` does not cover; empty if it covers all."""
        lacked = self._first_beyond(acknowledged)
        return {} if lacked is None else lacked[1]

    def _first_beyond(self, acknowledged: VersionVector) -> tuple[int, VersionVector] | None:
        samples = self._samples
        at = bisect_left(samples, True, key=lambda sample: not acknowledged.dominates(sample[1]))
        return None if at == len(samples) else samples[at]
