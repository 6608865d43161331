"""How much a TCP sender has under way, and how long it waits for an acknowledgement.

Sources: CUBIC is Linux's default (RFC 9438). The initial window is that of RFC 6928, and the
timeout that of RFC 6298, with Linux's limits. The probe's timeout is that of RFC 8985, and
the rate during a repair that of RFC 6937.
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
    credit: float = 0
    """The segments that the acknowledgements since the last loss allow, less those sent."""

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
        self.peak, self.lost_us, self.credit = self.segments, now_us, 0
        self.threshold = max(2, int(_DECREASE * self.segments))

    def reduce(self, acknowledged: int, flying: int, *, is_safe: bool) -> None:
        """Approach the threshold during a repair, never faster than segments arrive.

        ``is_safe``: the acknowledgement has filled a gap, and has shown no further loss.
        """
        if flying > self.threshold:
            self.credit += acknowledged * _DECREASE
            more = max(0, self.credit)
        else:
            self.credit += acknowledged
            more = min(self.threshold - flying, max(self.credit, acknowledged) + is_safe)
        self.segments = max(1, flying + more)

    def restart(self) -> None:
        """Give up the size that was learnt before an idle time."""
        self.segments = min(self.segments, _INITIAL_SEGMENTS)


class RoundTrip:
    """The smoothed round trip of a connection, which begins with that of its handshake."""

    __slots__ = ("_deviation_us", "_margin_us", "mean_us")

    def __init__(self, first_us: int) -> None:
        self.mean_us, self._deviation_us = first_us, first_us // 2
        self._margin_us = 4 * self._deviation_us

    def measured(self, took_us: int) -> None:
        """Add a sample. As in Linux, the timeout's margin rises at once and falls slowly."""
        error_us = took_us - self.mean_us
        change_us = abs(error_us) - self._deviation_us
        self._deviation_us += change_us // (32 if error_us < 0 < change_us else 4)
        self.mean_us += error_us // 8
        least_us = 4 * self._deviation_us
        self._margin_us = max(least_us, (3 * self._margin_us + least_us) // 4)

    def timeout_us(self, timeouts: int = 0) -> int:
        """Return the retransmission timeout after so many timeouts in a row."""
        first_us = self.mean_us + max(self._margin_us, _LEAST_MARGIN_US)
        return min(first_us << timeouts, _LONGEST_TIMEOUT_US)

    def probe_us(self, segments: int) -> int:
        """Return the wait before a probe; a lone segment's acknowledgement may be delayed."""
        return 2 * self.mean_us + (_LEAST_MARGIN_US if segments == 1 else 2_000)
