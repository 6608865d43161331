"""``KeyWatch``: wakes a call that waits for an answer in one key.

The caller reads the answer from the state, so it needs no single changes: at a gap in the change
feed, as after a snapshot or an erasure, the watch opens a new feed and wakes the caller.
"""

from __future__ import annotations

from typing import Self

from crdtmem.api.backend import Backend, ChangeFeed
from crdtmem.crdt.batch import SpaceName
from crdtmem.errors import HistoryGap
from crdtmem.replica.changes import Lagging


class KeyWatch:
    """Follows one key from the beginning of an ``async with`` block to its end."""

    _feed: ChangeFeed

    def __init__(self, backend: Backend, space: SpaceName, key: str) -> None:
        self._backend = backend
        self._space = space
        self._key = key

    async def __aenter__(self) -> Self:
        self._feed = await self._backend.changes(self._space, groups=False)
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._feed.close()

    async def changed(self) -> None:
        """Wait until the key has changed, or may have."""
        while True:
            try:
                part = await self._feed.next()
            except HistoryGap:
                await self._feed.close()
                self._feed = await self._backend.changes(self._space, groups=False)
                return
            if isinstance(part, Lagging) or any(one.key == self._key for one in part.changes):
                return
