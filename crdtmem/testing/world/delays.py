"""``Delays``: counts times with three significant digits, so that millions take little room."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import accumulate


class Delays:
    """A distribution of times. A new one holds all the times of ``parts``."""

    def __init__(self, parts: Iterable[Delays] = ()) -> None:
        self._counts = Counter[int]()
        self.longest_us = 0
        for part in parts:
            self._counts.update(part._counts)
            self.longest_us = max(self.longest_us, part.longest_us)

    def __len__(self) -> int:
        return self._counts.total()

    def add(self, delay_us: int) -> None:
        """Count a time."""
        self._counts[round(delay_us, 3 - len(str(delay_us)))] += 1
        self.longest_us = max(self.longest_us, delay_us)

    def quantile_s(self, share: float) -> float | None:
        """Return the seconds that this share of the times does not exceed; ``None`` without any."""
        ordered, wanted = sorted(self._counts), share * len(self)
        totals = zip(ordered, accumulate(map(self._counts.__getitem__, ordered)), strict=True)
        found = (min(one, self.longest_us) / 1e6 for one, total in totals if total >= wanted)
        return next(found, None)
