"""Lists the checkpoints of a thread, or of all threads, a part at a time and the newest first."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any, Final

from langgraph.checkpoint.base import get_checkpoint_id

from crdtmem.api.langgraph.lineage import rank_of
from crdtmem.api.langgraph.threads import PAGE, Namespace, StoredCheckpoint, Threads
from crdtmem.crdt.slices import sliced

_AT_ONCE: Final = 16
"""Checkpoints that a listing loads at the same time."""


class Listing:
    """The checkpoints that a call of ``list`` asks for, a part at a time."""

    def __init__(
        self,
        config: Any,
        filter: Any = None,  # noqa: A002 - LangGraph names it
        before: Any = None,
        limit: int | None = None,
    ) -> None:
        named: Mapping[str, Any] = config["configurable"] if config else {}
        self._thread = named.get("thread_id")
        self._name = named.get("checkpoint_ns")
        self._id = named.get("checkpoint_id")
        self._wanted = dict(filter or {})
        self._before = (get_checkpoint_id(before) if before else None) or ""
        self._left = sys.maxsize if limit is None else limit
        self._names: list[tuple[str, Namespace]] = []
        self._page = min(self._left, PAGE)
        self._page_before: str | None = self._before
        self._after: str | None = None
        self._is_first = True
        self.ended = limit is not None and limit <= 0

    async def next(self, threads: Threads) -> list[StoredCheckpoint]:
        """Return the next checkpoints, and set ``ended`` after the last."""
        if self._thread is None:
            where = {f"metadata.{name}": {"$eq": one} for name, one in self._wanted.items()}
            records, self._after = await threads.page(where, self._after)
            self.ended = self._after is None
        else:
            records = await threads.records(await self._next_names(threads))
        fitting = [one for one in records if self._fits(one[1], one[2])]
        found: list[StoredCheckpoint] = []
        # A checkpoint that lacks content is left out, and does not count towards the limit.
        while fitting and (count := min(_AT_ONCE, self._left - len(found))):
            part, fitting = fitting[:count], fitting[count:]
            found += await threads.load_all(part)
        self._left -= len(found)
        self.ended = self.ended or not self._left
        return found

    async def _next_names(self, threads: Threads) -> list[tuple[str, Namespace]]:
        """Return the next ids of the thread. Pages grow, since a filter may reject many."""
        thread = str(self._thread)
        if self._is_first:
            self._is_first = False
            leaves = await threads.leaves(Namespace(thread, self._name or ""))
            if any(leaf.is_skewed for leaf in leaves.living.values()):
                await self._order_by_rank(threads, thread)
        if not self._names and self._page_before is not None:
            self._names = await threads.ids(thread, self._name, self._page_before, self._page)
            self._page_before = self._names[-1][0] if len(self._names) >= self._page else None
            self._page *= 4
        names, self._names = self._names[:_AT_ONCE], self._names[_AT_ONCE:]
        self.ended = not self._names and self._page_before is None
        return [name for name in names if self._id in (None, name[0])]

    async def _order_by_rank(self, threads: Threads, thread: str) -> None:
        """Read all ids of a thread whose machines' clocks have put a child before its parent."""
        ranks: dict[tuple[str, Namespace], tuple[int, str]] = {}
        before = ""
        while names := await threads.ids(thread, self._name, before, PAGE):
            before = names[-1][0]
            for part in sliced(names, _AT_ONCE):
                for namespace, key, record in await threads.records(part):
                    ranks[key, namespace] = rank_of(key, record), key
        self._names = sorted(ranks, key=ranks.__getitem__, reverse=True)
        if self._before:
            unlisted = rank_of(self._before, None), self._before
            bound = next((one for one in ranks.values() if one[1] == self._before), unlisted)
            self._names = [name for name in self._names if ranks[name] < bound]
        self._before, self._page_before = "", None

    def _fits(self, checkpoint_id: str, record: Mapping[str, Any]) -> bool:
        metadata = record["metadata"]
        return (
            self._id in (None, checkpoint_id)
            and (not self._before or checkpoint_id < self._before)
            and all(metadata.get(name) == one for name, one in self._wanted.items())
        )
