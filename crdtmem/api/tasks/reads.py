"""Computes the reads on which ``Tasks`` is built from plain registers and the change feed.

A node from 0.4.0 on has verbs that cost what they return; ``api.wire.verb_reads`` turns to this
module for an earlier node. ``runtime.task_reads`` has the reads of an embedded memory. All return
stored records, which callers must not change.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from typing import Any, Final

from crdtmem.api.backend import Backend, TaskReads
from crdtmem.api.key_watch import KeyWatch
from crdtmem.api.listing import keys_of
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.errors import ConditionFailed
from crdtmem.replica.tasks import (
    STATES,
    TASK_PREFIX,
    Awaited,
    TaskPage,
    current_record,
    granted_task,
    is_settled,
    latest_task,
)

LARGEST_PAGE: Final = 1_000
"""The most tasks that one read returns."""

_KEYS_PER_READ: Final = 500


class RegisterTaskReads(TaskReads):
    """Reads tasks as plain registers, so a list or count reads all tasks of the space."""

    # Methods without a docstring inherit that of the protocol.
    # ruff: noqa: D102

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    async def require_tasks(self, space: SpaceName) -> None:
        """Return at once: registers do not tell whether a node decides about tasks."""

    async def oldest_home(self, space: SpaceName) -> int:
        raise ConditionFailed(
            "this node runs a version before 0.4.0: it can neither cancel, remove or retry a task, "
            "nor keep its due time, pauses, priority or key",
            hint="upgrade all members",
        )

    async def counts(self, space: SpaceName) -> dict[str, int]:
        counts, first_us = Counter[str](), None
        after: str | None = TASK_PREFIX
        while after is not None:
            rows, after = await self.page(space, "", after, _KEYS_PER_READ)
            counts.update(task["state"] for _, task in rows)
            waiting = [key for key, task in rows if task["state"] == "waiting"]
            reads = [self._backend.read(space, REGISTER, key) for key in waiting]
            times = [
                one.physical_us for read in await asyncio.gather(*reads) for one in read.siblings
            ]
            first_us = min(times if first_us is None else [first_us, *times], default=None)
        oldest_us = 0 if first_us is None else max(self._backend.now_us() - first_us, 0)
        # No task has a due time while such a node is a member.
        more = {"delayed": 0, "oldest_ms": oldest_us // 1_000}
        return {state: counts[state] for state in STATES} | more

    async def page(self, space: SpaceName, state: str, after: str, limit: int) -> TaskPage:
        keys = await keys_of(
            self._backend, space, REGISTER, prefix=TASK_PREFIX, after=after, limit=_KEYS_PER_READ
        )
        values = await self._backend.get_many(space, keys) if keys else []
        rows: list[tuple[str, Any]] = []
        for key, value in zip(keys, values, strict=True):
            # Some resolvers show a single value as a list.
            task = latest_task(value if type(value) is list else [value])
            if task is not None and state in ("", task["state"]):
                rows.append((key, task))
                if len(rows) == limit:
                    return rows, key
        return rows, keys[-1] if len(keys) == _KEYS_PER_READ else None

    async def settled(self, space: SpaceName, key: str, timeout_ms: int) -> Awaited:
        async with KeyWatch(self._backend, space, key) as watch:
            record = await self._record(space, key)
            # At the time-out the caller gets the record as it is.
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_ms / 1_000):
                    while not is_settled(key, record):
                        await watch.changed()
                        record = await self._record(space, key)
        granted = granted_task(key, record)
        return record, await self._record(space, granted) if granted else None

    async def _record(self, space: SpaceName, key: str) -> dict[str, Any] | None:
        read = await self._backend.read(space, REGISTER, key)
        return current_record(key, [entry.value for entry in read.siblings])
