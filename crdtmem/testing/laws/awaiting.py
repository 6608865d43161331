"""Awaits the answers of coroutine functions for a check, which is synchronous.

The loop has a thread of its own, so a check also works within a running loop. All calls of a check
share the loop, as a rule's calls do in production.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable
from concurrent.futures import Future
from threading import Thread
from typing import Any


class Awaiter:
    """An event loop that starts with the first awaitable, and runs until ``close``."""

    def __init__(self) -> None:
        self._started = Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]]()
        self._thread = Thread(target=lambda: asyncio.run(self._serve()), daemon=True)

    def result_of(self, answer: Any) -> Any:
        """Return what an awaitable yields, and any other answer as it is."""
        if not inspect.isawaitable(answer):
            return answer
        if self._thread.ident is None:
            self._thread.start()
        loop, _ = self._started.result()
        return asyncio.run_coroutine_threadsafe(_awaited(answer), loop).result()

    def close(self) -> None:
        """Cancel the tasks that the function has left, and end the loop."""
        if self._thread.ident is not None:
            loop, closing = self._started.result()
            loop.call_soon_threadsafe(closing.set)
            self._thread.join()

    async def _serve(self) -> None:
        closing = asyncio.Event()
        self._started.set_result((asyncio.get_running_loop(), closing))
        await closing.wait()


async def _awaited(answer: Awaitable[Any]) -> Any:
    return await answer
