"""Extrapolates the counts of a run, such as bytes, to a month of 30 days.

An outage takes a larger share of a short run than of a month, so the run is divided into phases.
An outage and its recovery count as often as the outage happens in a month, and the calm time of
the run fills the rest. A shortened outage is prolonged at the rate of its second half, in which
the nodes have noticed it. The values of its catch-up grow in proportion; its handshakes do not.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from simulations.deployment.description import Outage
from simulations.deployment.traffic import VALUES, Count

MONTH_S: Final = 30 * 86_400

LEAST_CALM_S: Final = 10
"""Less calm time than this stands for nothing."""

_ENOUGH_SHARE: Final = 0.8
"""Outages and recoveries that take this share of a month stand for all of it."""

Part = Literal["first half", "second half", "recovery"]

Estimate = Callable[[Outage, Counter[Count]], Mapping[Count, float]]
"""Gets the counts of an outage's second half, and returns rates that are better than theirs."""


class Phase(NamedTuple):
    """A part of an outage; ``outage`` is its index in the file."""

    outage: int
    part: Part


@dataclass(slots=True)
class _Span:
    seconds: float = 0
    counts: Counter[Count] = field(default_factory=Counter)

    def rate(self, key: Count) -> float:
        return self.counts[key] / self.seconds if self.seconds else 0


class MonthLedger:
    """Books what ``read`` counts from now on to the phases of a run. Times are its seconds."""

    def __init__(
        self, outages: Sequence[Outage], duration: float, read: Callable[[], Counter[Count]]
    ) -> None:
        self._outages, self._duration, self._read = outages, duration, read
        self._in_month = [MONTH_S / one.every if one.every else 1 for one in outages]
        self._weights = [
            times / len(one.beginnings(duration))
            for times, one in zip(self._in_month, outages, strict=True)
        ]
        self._active: list[Phase] = []
        self._spans = defaultdict[Phase | None, _Span](_Span)
        self._booked_s, self._booked = 0.0, read()

    def change(self, now_s: float, ended: Phase | None = None, begun: Phase | None = None) -> None:
        """Book all up to now; then end a phase, begin one, or both.

        Where phases overlap, the time belongs to the rarest outage, and else to a recovery. What
        arrives after the duration was caused within it, so it adds counts but no time.
        """
        phase = min(
            self._active,
            key=lambda one: (self._weights[one.outage], one.part != "recovery"),
            default=None,
        )
        span, counts, now_s = self._spans[phase], self._read(), min(now_s, self._duration)
        span.seconds += now_s - self._booked_s
        span.counts.update(counts - self._booked)
        self._booked_s, self._booked = now_s, counts
        if ended is not None:
            self._active.remove(ended)
        if begun is not None:
            self._active.append(begun)

    def run(self) -> Counter[Count]:
        """Return what was booked in all."""
        return sum((span.counts for span in self._spans.values()), Counter[Count]())

    def month(self, estimate: Estimate = lambda _outage, _counts: {}) -> Counter[Count] | None:
        """Return the counts of a month; ``None`` if the run has too little calm time to tell."""
        calm, keys = self._spans[None], [*self.run()]
        totals, seconds = defaultdict[Count, float](float), 0.0
        for phase, span in self._spans.items():
            if phase is None:
                continue
            outage, weight = self._outages[phase.outage], self._weights[phase.outage]
            skipped_s = outage.lasts - outage.played_s
            if phase.part == "second half":
                added_s = self._in_month[phase.outage] * skipped_s
                seconds += added_s
                rates = {**{key: span.rate(key) for key in keys}, **estimate(outage, span.counts)}
                for key, rate in rates.items():
                    totals[key] += rate * added_s
            seconds += weight * span.seconds
            for key in keys:
                totals[key] += weight * span.counts[key]
                if phase.part == "recovery" and key[2] == VALUES:
                    backlog = span.counts[key] - calm.rate(key) * span.seconds
                    totals[key] += weight * backlog * skipped_s / outage.played_s
        if calm.seconds >= LEAST_CALM_S and seconds <= MONTH_S:
            scale = 1.0
            for key in keys:
                totals[key] += calm.rate(key) * (MONTH_S - seconds)
        elif seconds >= _ENOUGH_SHARE * MONTH_S:
            scale = MONTH_S / seconds
        else:
            return None
        return Counter({key: max(0, round(scale * total)) for key, total in totals.items()})
