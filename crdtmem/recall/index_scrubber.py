"""Removes the words of deleted texts from the files of open indexes.

Deleting a text only marks it in its file. A scrub rewrites the file in steps, between which
questions may hold the index. It is delayed, so that many deletes share one.
"""

from __future__ import annotations

import asyncio
from typing import Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.errors import StoreError
from crdtmem.recall.index_state import FollowedIndex, IndexOwner
from crdtmem.recall.open_indexes import OpenIndexes

_SCRUB_S: Final = 60.0
"""About how long words of removed texts may stay in the files."""


async def delay_scrub() -> None:
    """Wait for as long as words of removed texts may stay in the files."""
    await asyncio.sleep(_SCRUB_S)


class IndexScrubber:
    """The scrubs of one indexer; one task does all that are planned."""

    def __init__(self, indexer: IndexOwner, indexes: OpenIndexes) -> None:
        self._indexer, self._indexes = indexer, indexes
        self._planned: dict[SpaceName, None] = {}
        self._is_running = False

    def plan(self, index: FollowedIndex) -> None:
        """Scrub an index after the delay, if its files hold removed texts."""
        if index.keeper.holds_removed:
            self._planned[index.space] = None
            if not self._is_running:
                self._is_running = True
                self._indexer.runtime.spawn(self._run())

    async def _run(self) -> None:
        while self._planned:
            await delay_scrub()
            for space in [*self._planned]:
                if space in self._indexes:
                    await self.scrub_or_warn(self._indexes[space])
                else:
                    self._planned.pop(space, None)
        self._is_running = False

    async def scrub_or_warn(self, index: FollowedIndex) -> None:
        """Scrub an index now, in place of a planned scrub; a failure raises an alarm only."""
        self._planned.pop(index.space, None)
        try:
            await self.scrub(index)
        except StoreError as error:
            self._indexer.warn(error)

    async def scrub(self, index: FollowedIndex) -> None:
        """Scrub an index now, to the end. Raises ``StoreError``."""
        is_done = not index.keeper.holds_removed
        while not is_done:
            async with index.lock:
                if index.closed:
                    return
                is_done = await self._indexer.work_on(index, index.keeper.scrub_some)
