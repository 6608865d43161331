"""Gives vectors to the texts that were indexed without one, and probes a model that fails.

Texts lack their vector while the model is away, and after a process was killed. Without retries
they would wait for the next write or question, and the alarm of a failed model would stand until
then.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from crdtmem.common.backoff import Backoff
from crdtmem.crdt.batch import SpaceName
from crdtmem.errors import StoreError
from crdtmem.recall.fact_documents import documents
from crdtmem.recall.index_state import FollowedIndex, IndexOwner
from crdtmem.recall.model_health import ModelHealth
from crdtmem.recall.open_indexes import OpenIndexes
from crdtmem.replica.effects import Alarm
from crdtmem.replica.paging import in_parts
from crdtmem.runtime.asyncio_runtime import Runtime

_FIRST_RETRY_S: Final = 30.0
"""The first pause before a model that is away is tried again; it doubles up to the next."""
_LONGEST_RETRY_S: Final = 600.0
_FACTS_AT_ONCE: Final = 500


class EmbeddingRetries:
    """The retries of one indexer; ``after_retry`` is called with each index that was tried."""

    def __init__(
        self,
        indexer: IndexOwner,
        indexes: OpenIndexes,
        after_retry: Callable[[FollowedIndex], Awaitable[None]],
    ) -> None:
        self._indexer, self._indexes, self._after_retry = indexer, indexes, after_retry
        self._planned: dict[SpaceName, None] = {}
        self._is_retrying = False

    def plan(self, index: FollowedIndex) -> None:
        """If texts of an index wait for the model, embed them after growing pauses."""
        if index.keeper.is_away:
            self._planned[index.space] = None
            if not self._is_retrying:
                self._is_retrying = True
                self._indexer.runtime.spawn(self._retry_all())

    def cancel(self, space: SpaceName) -> None:
        """Drop the retry of an index that is being closed."""
        self._planned.pop(space, None)

    async def _retry_all(self) -> None:
        pauses = Backoff(_FIRST_RETRY_S, _LONGEST_RETRY_S)
        while self._planned:
            await pauses.wait()
            for space in [*self._planned]:
                await self._retry(space)
        self._is_retrying = False

    async def _retry(self, space: SpaceName) -> None:
        index = self._indexes.get(space)
        if index is not None:
            try:
                await self.embed_missing(index)
            except StoreError as error:
                self._indexer.warn(error)
            await self._after_retry(index)
        if index is None or not index.keeper.is_away:
            self.cancel(space)

    async def embed_missing(self, index: FollowedIndex) -> None:
        """Embed documents without a vector until none is left or the model fails."""
        if self._indexer.replicates_vectors:
            await self._take_written(index)
        left = before = -1
        while left:
            async with index.lock:
                if index.closed:
                    return
                before, left = left, await self._indexer.work_on(index, index.keeper.embed_missing)
                self._indexes.note_size(index)
            if left == before or index.keeper.is_away:
                return

    async def _take_written(self, index: FollowedIndex) -> None:
        """Give documents without a vector the one that was written with their claim."""
        indexer = self._indexer
        lacking = sorted(await indexer.work_on(index, index.keeper.without_vector))
        for keys in in_parts(lacking, _FACTS_AT_ONCE):
            async with index.lock:
                if index.closed:
                    return
                slots = indexer.facts_in(index.space)
                found = [each for key in keys for each in documents(key, slots.get(key))]
                await indexer.work_on(index, index.keeper.take_written, found)


class ModelProbe:
    """Tries a failing model again until it works, which clears its alarm."""

    def __init__(
        self, runtime: Runtime, health: ModelHealth, probe: Callable[[], Awaitable[None]]
    ) -> None:
        self._runtime, self._health, self._probe = runtime, health, probe
        self._is_running = False

    def start(self) -> None:
        """Log why the model fails, and begin to probe it, unless that has begun."""
        if not self._is_running:
            self._is_running = True
            words = f"the embedding model fails: {self._health.failure}"
            self._runtime.alarm(Alarm("recall", words, {}))
            self._runtime.spawn(self._run())

    async def _run(self) -> None:
        pauses = Backoff(_FIRST_RETRY_S, _LONGEST_RETRY_S)
        while self._health.failure:
            await pauses.wait()
            await self._probe()
        self._is_running = False
