"""Growing pauses between the attempts of a loop on asyncio.

State machines that the simulator runs return their pauses as effects, and do not use this.
"""

from __future__ import annotations

import asyncio

from crdtmem.common.chance import chance


class Backoff:
    """Pauses that grow by ``factor``, from ``first_s`` up to ``longest_s``.

    Each pause is multiplied by a random number in the range ``jitter``, so that processes which
    failed together do not all return at once.
    """

    __slots__ = ("_factor", "_first_s", "_jitter", "_longest_s", "pause_s")

    def __init__(
        self,
        first_s: float,
        longest_s: float,
        *,
        factor: float = 2,
        jitter: tuple[float, float] | None = None,
    ) -> None:
        self._first_s, self._longest_s = first_s, longest_s
        self._factor, self._jitter = factor, jitter
        self.pause_s = first_s
        """The next pause, without its jitter."""

    def take_s(self) -> float:
        """Return the next pause, and lengthen the one after it."""
        pause_s, self.pause_s = self.pause_s, min(self._factor * self.pause_s, self._longest_s)
        if self._jitter is None:
            return pause_s
        return pause_s * chance().uniform(*self._jitter)

    async def wait(self) -> None:
        """Sleep for the next pause."""
        await asyncio.sleep(self.take_s())

    def reset(self) -> None:
        """Begin again with the first pause, as after a success."""
        self.pause_s = self._first_s
