"""Reads the tasks of a running replica: pages and counts by its index, and waits for answers.

A wait names one register, and only a write of that register wakes it. So the cost of a decision
does not grow with the number of workers that wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Iterable
from itertools import islice
from typing import Any, Final

from crdtmem.coordination.decisions import live_entries
from crdtmem.coordination.task_homes import members_by_age
from crdtmem.coordination.task_workers import MOST_READ, RECENT_US, live_workers, workers_report
from crdtmem.coordination.tasks import TaskHome
from crdtmem.crdt.batch import Batch, SpaceKey, SpaceName, SpaceTest
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.errors import Overloaded
from crdtmem.replica.tasks import (
    SPACE_LABEL,
    Awaited,
    TaskPage,
    current_record,
    granted_task,
    is_settled,
    latest_task,
)
from crdtmem.replica.wait_queue import not_caught_up
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.slices import Slicer

_PAGE_BYTES: Final = 4 * 1024 * 1024
"""A page ends with the task that takes it beyond this size."""


class LocalTaskReads:
    """The reads of ``api.backend.TaskReads`` at a replica in this process."""

    def __init__(self, runtime: Runtime, slicer: Slicer) -> None:
        self._runtime = runtime
        self._slicer = slicer
        self._waiting: dict[SpaceKey, list[asyncio.Future[None]]] = {}
        self._waits = 0

    async def oldest_home(self, _space: SpaceName) -> int:
        """Return the oldest member; raises if this replica does not know the members yet."""
        self._runtime.check_alive()
        epoch = self._runtime.engine.epoch
        if epoch.members:
            return members_by_age(epoch)[0]
        if not self._runtime.engine.membership.founding:
            raise not_caught_up()
        return epoch.own

    async def counts(self, space: SpaceName) -> dict[str, int]:
        """Return the fields of ``TaskCounts``."""
        self._runtime.check_alive()
        engine = self._runtime.engine
        name, now_us = engine.replica.names.space(space), self._runtime.date_us()
        return await self._slicer.run(engine.task_index.counts(engine.state, name, now_us))

    async def all_counts(self, among: SpaceTest | None = None) -> dict[SpaceName, dict[str, int]]:
        """Return the counts of each space that has tasks, by its name without the last label.

        ``among`` chooses the spaces by their whole names; the others get no index.
        """
        spaces = list(filter(among, self._runtime.engine.state.index.spaces(REGISTER, SPACE_LABEL)))
        found = {}
        for space in spaces:
            counts = await self.counts(space)
            if any(counts.values()):
                found[space[:-1]] = counts
            await asyncio.sleep(0)
        return found

    @property
    def _home(self) -> TaskHome:
        home = self._runtime.engine.deciders[TaskHome.label]
        assert isinstance(home, TaskHome)
        return home

    def awaited_queues(self) -> list[SpaceName]:
        """Return the spaces of the queues at which a claim is open."""
        return list(self._home.claims.open)

    async def workers(self, space: SpaceName) -> dict[str, Any]:
        """Return the live workers of a queue, and its kinds: see ``workers_report``."""
        self._runtime.check_alive()
        return await self._slicer.run(
            self._workers(self._runtime.engine.replica.names.space(space))
        )

    def _workers(self, space: SpaceName) -> Generator[None, None, dict[str, Any]]:
        engine, home, now_us = self._runtime.engine, self._home, self._runtime.date_us()
        index = engine.task_index
        claimed = yield from index.keys(engine.state, space, "claimed", "", MOST_READ, now_us)
        waiting = list(islice(home.claims.open.get(space, ()), MOST_READ))
        workers = yield from live_workers(
            lambda key: live_entries(engine.state, (space, key), engine.replica.erased, now_us),
            lambda key, request: home.is_abandoned((space, key), request),
            list(dict.fromkeys([*waiting, *home.claims.ended.get(space, {}).values()])),
            claimed,
            now_us,
        )
        is_whole = max(len(waiting), len(claimed)) < MOST_READ
        report = workers_report(workers, home.due_by_kind(space), now_us, is_whole=is_whole)
        if len(claimed) > sum(one["holds"] for one in workers):
            # Only its home ends a lease, so these tasks wait for a member that is away.
            tasks = [latest_task(self._values((space, key))) for key in claimed]
            report["overdue"] = sum(one["until_us"] < now_us - RECENT_US for one in tasks if one)
        return report

    async def page(self, space: SpaceName, state: str, after: str, limit: int) -> TaskPage:
        """Return at most ``limit`` tasks behind the key ``after``, in a ``state`` or in any."""
        self._runtime.check_alive()
        name = self._runtime.engine.replica.names.space(space)
        return await self._slicer.run(self._page(name, state, after, limit))

    def _page(
        self, space: SpaceName, state: str, after: str, limit: int
    ) -> Generator[None, None, TaskPage]:
        engine, now_us = self._runtime.engine, self._runtime.date_us()
        keys = yield from engine.task_index.keys(engine.state, space, state, after, limit, now_us)
        rows: list[tuple[str, Any]] = []
        size = 0
        for key in keys:
            task = latest_task(self._values((space, key)))
            if task is not None and state in ("", task["state"]):
                rows.append((key, task))
                size += len(pack(task))
            if size > _PAGE_BYTES:
                return rows, key
            yield
        return rows, keys[-1] if len(keys) == limit else None

    async def settled(self, space: SpaceName, key: str, timeout_ms: int) -> Awaited:
        """Wait until a request is answered or a task has ended, but at most ``timeout_ms``."""
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + timeout_ms / 1_000
        while True:
            self._runtime.check_alive()
            names = self._runtime.engine.replica.names
            name = names.space(space)
            place = name, names.key(name, REGISTER, key)
            record = current_record(key, self._values(place))
            if is_settled(key, record) or loop.time() >= ends_s:
                granted = granted_task(key, record)
                return record, latest_task(self._values((name, granted))) if granted else None
            await self._changed(place, ends_s)

    def _values(self, place: SpaceKey) -> list[Any]:
        engine = self._runtime.engine
        entries = live_entries(engine.state, place, engine.replica.erased, self._runtime.date_us())
        return [entry[1] for entry in entries]

    async def _changed(self, place: SpaceKey, ends_s: float) -> None:
        """Wait until a register may have changed, or the loop's time is ``ends_s``."""
        runtime, loop = self._runtime, asyncio.get_running_loop()
        if self._waits >= runtime.engine.limits.waiters:
            raise Overloaded(
                f"{self._waits} calls wait for tasks already",
                hint="try again later, or raise the limit `waiters`",
            )
        if self not in runtime.subscriptions:
            # A change of the replica id ends all subscriptions.
            runtime.subscriptions.append(self)
        woken: asyncio.Future[None] = loop.create_future()
        waiting = self._waiting.setdefault(place, [])
        waiting.append(woken)
        self._waits += 1
        timer = loop.call_at(ends_s, _wake, (woken,))
        try:
            await woken
        finally:
            timer.cancel()
            self._waits -= 1
            waiting.remove(woken)
            if not waiting:
                del self._waiting[place]

    def push(self, batches: list[Batch]) -> None:
        """Wake the waits for registers that were written; a snapshot has no batches."""
        if not self._waiting:
            return
        if not batches:
            self.close()
        for batch in batches:
            for segment in batch.segments:
                if segment.space[-1] == SPACE_LABEL:
                    for key in segment.written_keys:
                        _wake(self._waiting.get((segment.space, key), ()))

    def close(self) -> None:
        """Wake all waits, which then find the memory closed, or read again."""
        for waiting in self._waiting.values():
            _wake(waiting)


def _wake(waiting: Iterable[asyncio.Future[None]]) -> None:
    for woken in waiting:
        if not woken.done():
            woken.set_result(None)
