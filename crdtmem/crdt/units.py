"""Units of time, in microseconds."""

from __future__ import annotations

from typing import Final

SECOND_US: Final = 1_000_000
HOUR_US: Final = 3_600_000_000
DAY_US: Final = 86_400_000_000
