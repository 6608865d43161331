"""Paces the calls of a language model: by a budget, and by the rate limit of its service."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from crdtmem.api.facts.checks import check_count
from crdtmem.errors import Unreachable

_log = logging.getLogger("crdtmem.models")

HOUR_S: Final = 3_600
_FIRST_PAUSE_S: Final = 1.0
_RATE_LIMITS: Final = 8
"""So many refusals in a row are waited out; without a named pause that takes four minutes."""
_LONGEST_PAUSE_S: Final = 600


class CallBudget:
    """Allows a number of calls within any hour."""

    def __init__(self, calls_per_hour: int) -> None:
        check_count("calls_per_hour", calls_per_hour, "pass a number such as 1000")
        self.calls_per_hour = calls_per_hour
        self._calls_s: deque[float] = deque(maxlen=calls_per_hour)

    def wait_s(self) -> float:
        """Return the time until the next call is allowed; 0 if it is now."""
        if len(self._calls_s) != self._calls_s.maxlen:
            return 0
        return max(0, self._calls_s[0] + HOUR_S - asyncio.get_running_loop().time())

    def spend(self) -> None:
        """Count a call."""
        self._calls_s.append(asyncio.get_running_loop().time())


async def waiting_out_rate_limits[T](call: Callable[[], Awaitable[T]]) -> T:
    """Repeat a call that raises ``Unreachable`` with ``retry_after_ms``, after that pause."""
    for refusals in range(_RATE_LIMITS):
        try:
            return await call()
        except Unreachable as error:
            named_ms = error.details.get("retry_after_ms")
            if named_ms is None or named_ms > _LONGEST_PAUSE_S * 1_000:
                raise
            pause_s = named_ms / 1_000 or _FIRST_PAUSE_S * 2**refusals
            _log.warning("%s; it is asked again in %.1f s", error.message, pause_s)
        await asyncio.sleep(pause_s)
    return await call()
