"""Decides when a node gives up a transfer from or to a client: by silence, or by too low a rate.

A transfer begins with the time of its time-out. Each byte adds the time that it may take at
``admission.least_bytes_per_s``, but the time that is left never exceeds the time-out. So a client
that stops is given up after the time-out, one that keeps the least rate never, and no transfer
lasts longer than the time-out plus its size at the least rate. A pause of the node's process counts
against no client.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from crdtmem.client.tcp_counts import tcp_counts
from crdtmem.runtime.admission import Share

CHECK_S: Final = 0.25
"""The interval at which transfers are checked. One that outlasts it is *slow*."""

PAUSE_S: Final = 1.0
"""A timer that is later than this shows that the process was paused, and has unread bytes."""


class Pace:
    """The deadline of one transfer, which moves with its count of bytes."""

    __slots__ = ("_checked_s", "_count_bytes", "_due_s", "_least_bytes_per_s", "_timeout_s")

    def __init__(
        self, timeout_s: float, least_bytes_per_s: int, now_s: float, count_bytes: int = 0
    ) -> None:
        self._timeout_s = timeout_s
        self._least_bytes_per_s = least_bytes_per_s
        self._count_bytes = count_bytes
        self._checked_s = now_s
        self._due_s = now_s + timeout_s

    def is_kept(self, now_s: float, count_bytes: int) -> bool:
        """Note the transfer's count of bytes, every ``CHECK_S``; return whether it may go on."""
        earned_s = max(0, count_bytes - self._count_bytes) / self._least_bytes_per_s
        if now_s - self._checked_s > CHECK_S + PAUSE_S:
            earned_s += now_s - self._checked_s
        self._checked_s, self._count_bytes = now_s, max(count_bytes, self._count_bytes)
        self._due_s = min(self._due_s + earned_s, now_s + self._timeout_s)
        return now_s <= self._due_s


@asynccontextmanager
async def paced(
    timeout_s: float, least_bytes_per_s: int, count: Callable[[], int], share: Share | None = None
) -> AsyncIterator[None]:
    """Raise ``TimeoutError`` in the block once the bytes of ``count`` fall behind their ``Pace``.

    What ``share`` holds is a request that arrives in the block: see ``Share.note_slow``.
    """
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(None) as limit:
        pace = Pace(timeout_s, least_bytes_per_s, loop.time(), count())
        watch = _Watch(pace, count, share, limit)
        try:
            yield
        finally:
            watch.timer.cancel()
            if share is not None:
                share.note_slow(0)


class _Watch:
    """Checks a transfer at intervals, and lets its time limit expire once it is too slow."""

    __slots__ = ("_count", "_limit", "_pace", "_share", "timer")

    def __init__(
        self, pace: Pace, count: Callable[[], int], share: Share | None, limit: asyncio.Timeout
    ) -> None:
        self._pace, self._count, self._share, self._limit = pace, count, share, limit
        self.timer = asyncio.get_running_loop().call_later(CHECK_S, self._check)

    def _check(self) -> None:
        loop = asyncio.get_running_loop()
        if not self._pace.is_kept(loop.time(), self._count()):
            self._limit.reschedule(loop.time())
            return
        if self._share is not None:
            self._share.note_slow(self._share.size_bytes)
        self.timer = loop.call_later(CHECK_S, self._check)


async def read_paced(
    reader: asyncio.StreamReader,
    size_bytes: int,
    timeout_s: float,
    least_bytes_per_s: int,
    share: Share | None = None,
) -> bytes:
    """Return the next bytes of a stream, like ``paced``. Raises ``TimeoutError``, ``EOFError``."""
    data = bytearray()
    async with paced(timeout_s, least_bytes_per_s, data.__len__, share):
        while len(data) < size_bytes:
            piece = await reader.read(size_bytes - len(data))
            if len(piece) == size_bytes:
                return piece
            if not piece:
                raise EOFError(f"the stream ended after {len(data)} of {size_bytes} bytes")
            data += piece
    return bytes(data)


def delivered_bytes(transport: asyncio.WriteTransport) -> int:
    """Return a count that rises by the bytes that a client takes, while nothing is written.

    Without the kernel's counts it rises only when the kernel takes more, so in large steps.
    """
    acknowledged = tcp_counts(transport.get_extra_info("socket")).acknowledged_bytes
    return acknowledged or -transport.get_write_buffer_size()
