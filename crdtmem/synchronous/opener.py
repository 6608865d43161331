"""``Opener``: opens a memory at its first call, on the event loop that makes that call."""

from __future__ import annotations

import asyncio
from os import PathLike
from typing import Any, cast

from crdtmem.client.client import Client
from crdtmem.hosting.attach import attach


class Opener:
    """Opens and closes a memory, without keeping its ``Shared`` alive."""

    def __init__(self, urls: tuple[str | PathLike[str], ...], options: dict[str, Any]) -> None:
        self._urls, self._options = urls, options
        self.is_volatile = len(urls) == 1 and str(urls[0]).startswith("memory:")
        self._opening: asyncio.Task[Client] | None = None

    async def memory(self) -> Client:
        """Return the memory, which the first call opens."""
        if self._opening is None:
            self._opening = asyncio.create_task(self._open())
        opening = self._opening
        try:
            # All first calls wait for one opening, and none of them can cancel it.
            return await asyncio.shield(opening)
        except Exception:
            if self._opening is opening:
                self._opening = None
            raise

    async def _open(self) -> Client:
        if self.is_volatile:
            from crdtmem.memory.memory import Memory

            # It has the same methods, and tests need no file.
            return cast("Client", await Memory.open(self._urls[0], **self._options))
        return await attach(*self._urls, **self._options)

    async def close(self) -> None:
        """Close the memory, or end its opening."""
        if self._opening is None:
            return
        self._opening.cancel()
        await asyncio.wait({self._opening})
        if not self._opening.cancelled() and self._opening.exception() is None:
            await self._opening.result().close()
