"""Serves concurrent reads of a few log records in one slice of work on the store's thread.

A busy node runs one slice per commit. If each read took a slice, an audit that reads a hundred past
facts would wait for hundreds of commits. All reads together get as many slices as one other
background job, such as a feed that replays the log.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from crdtmem.store import LogRecord, Store

SLICE_RECORDS: Final = 100
SLICE_BYTES: Final = 1 << 20
"""A slice starts no further read once it has reached either limit."""

ReadRecords = Callable[[Store], list[LogRecord]]


@dataclass
class _Read:
    """A queued read; ``outcome`` is ``None`` until it has run."""

    work: ReadRecords
    outcome: list[LogRecord] | Exception | None = None
    is_awaited: bool = True


class SharedSlices:
    """The queued reads of one log, which run in the order of their calls."""

    def __init__(self, in_store: Callable[[Callable[[Store], None]], Awaitable[None]]) -> None:
        """``in_store`` runs a slice on the store's thread, between commits."""
        self._in_store = in_store
        # The event loop only appends, and the store's thread only pops.
        self._queued = deque[_Read]()
        self._serving = asyncio.Lock()

    async def read(self, work: ReadRecords) -> list[LogRecord]:
        """Return the records that ``work`` reads, or raise its error."""
        self._queued.append(read := _Read(work))
        try:
            async with self._serving:
                while read.outcome is None:
                    await self._in_store(self._run_slice)
        finally:
            read.is_awaited = False
        if isinstance(read.outcome, Exception):
            raise read.outcome
        return read.outcome

    def _run_slice(self, store: Store) -> None:
        count = size = 0
        while self._queued and count < SLICE_RECORDS and size < SLICE_BYTES:
            read = self._queued.popleft()
            if not read.is_awaited:
                continue
            try:
                read.outcome = records = read.work(store)
            except Exception as error:  # noqa: BLE001 - the caller of this read raises it
                read.outcome = error
                return
            count += max(1, len(records))
            size += sum(len(record.data) for record in records)
