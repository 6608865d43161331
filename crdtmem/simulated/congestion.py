"""How much a TCP sender has under way, and how long it waits for an acknowledgement.

Sources: CUBIC is Linux's default (RFC 9438). The initial window is that of RFC 6928, and the
timeout that of RFC 6298, with Linux's limits. The probe's timeout is that of RFC 8985.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

_INITIAL_SEGMENTS: Final = 10
_DECREASE: Final = 0.7
_CUBIC_GROWTH: Final = 0.4
_RENO_GROWTH: Final = 3 * (1 - _DECREASE) / (1 + _DECREASE)
_LEAST_MARGIN_US: Final = 200_000
_LONGEST_TIMEOUT_US: Final = 120_000_000


@dataclass(slots=True)
class Window:
    """The congestion window. It counts segments, however short they are, as Linux does."""

    segments: float = _INITIAL_SEGMENTS
    threshold: float = float("inf")
    """Slow start ends at this size."""
    peak: float = 0
    """The size at the last loss."""
    lost_us: int = 0

    def grow(self, acknowledged: int, next_round_us: int) -> None:
        """Grow for so many segments, towards the size that is due a round trip from now."""
        if self.segments < self.threshold:
            self.segments = min(self.segments + acknowledged, self.threshold)
            return
        since_s = (next_round_us - self.lost_us) / 1e6
        peak_s = (max(0, self.peak - self.threshold) / _CUBIC_GROWTH) ** (1 / 3)
        target = min(_CUBIC_GROWTH * (since_s - peak_s) ** 3 + self.peak, 1.5 * self.segments)
        self.segments += max(target - self.segments, _RENO_GROWTH) * acknowledged / self.segments

    def shrink(self, now_us: int) -> None:
        """React to a loss."""
        self.peak, self.lost_us = self.segments, now_us
        self.segments = self.threshold = max(2, int(_DECREASE * self.segments))

    def restart(self) -> None:
        """Give up the size that was learnt before an idle time."""
        self.segments = min(self.segments, _INITIAL_SEGMENTS)


class RoundTrip:
    """The smoothed round trip of a connection, which begins with that of its handshake."""

    __slots__ = ("_deviation_us", "mean_us")

    def __init__(self, first_us: int) -> None:
        self.mean_us, self._deviation_us = first_us, first_us // 2

    def measured(self, took_us: int) -> None:
        """Add a sample."""
        self._deviation_us += (abs(took_us - self.mean_us) - self._deviation_us) // 4
        self.mean_us += (took_us - self.mean_us) // 8

    def timeout_us(self, timeouts: int = 0) -> int:
        """Return the retransmission timeout after so many timeouts in a row."""
        first_us = self.mean_us + max(4 * self._deviation_us, _LEAST_MARGIN_US)
        return min(first_us << timeouts, _LONGEST_TIMEOUT_US)

    def probe_us(self, segments: int) -> int:
        """Return the wait before a probe; a lone segment's acknowledgement may be delayed."""
        return 2 * self.mean_us + (_LEAST_MARGIN_US if segments == 1 else 2_000)
