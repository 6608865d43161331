"""Starts the prompts of many clients one after another, so that short requests stay short.

Sixteen prompts that are built at once end no sooner, but each other request then waits for a part
of all sixteen. A learner sends its requests one after another, and would fall ever further behind.
The node's admission of requests bounds the queue.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

_CHECK_S: Final = 0.005
_IDLE_BELOW_S: Final = _CHECK_S / 5
"""With less processor time between two checks, a prompt is waiting, as for a remote embedder."""

_MOST_CHECKS: Final = 10
"""Other work may keep the processor busy while a prompt waits, as for a region that is away."""


class PromptQueue:
    """Lets the next prompt start when the last prompt has ended, waits, or has taken long."""

    def __init__(self, processor_s: Callable[[], float] = time.process_time) -> None:
        self._processor_s = processor_s
        self._lock = asyncio.Lock()

    async def run[T](self, build: Callable[[], Awaitable[T]]) -> T:
        """Call ``build`` in the order of arrival, and return its result."""
        await self._lock.acquire()
        watch = asyncio.create_task(self._until_idle())
        watch.add_done_callback(lambda _: self._lock.release())
        try:
            return await build()
        finally:
            watch.cancel()

    async def _until_idle(self) -> None:
        for _ in range(_MOST_CHECKS):
            used_s = self._processor_s()
            await asyncio.sleep(_CHECK_S)
            if self._processor_s() - used_s < _IDLE_BELOW_S:
                return
