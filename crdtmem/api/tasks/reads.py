"""The reads on which ``Tasks`` is built, by the verbs of a node or by plain registers.

A node from 0.4.0 on has verbs that cost what they return. An earlier node has none, so the same
answers are computed from its registers and its change feed. ``runtime.task_reads`` has the reads of
an embedded memory. All return stored records, which callers must not change.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, Protocol

from crdtmem.api.backend import Backend
from crdtmem.api.key_watch import KeyWatch
from crdtmem.api.listing import keys_of
from crdtmem.backoff import Backoff
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.errors import ConditionFailed, Forbidden, MalformedFrame, NotCaughtUp, UnknownName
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

_MOST_WAITS: Final = 512
"""The most waits that a client leaves at its node; further callers poll until there is room.

A node stops reading a connection at 1,024 unanswered requests. If waits took all of these, the
writes that end them could not be sent.
"""

_FIRST_PAUSE_S: Final = 0.005
_LONGEST_PAUSE_S: Final = 2.0


class TaskReads(Protocol):
    """Reads of the space that holds the registers of tasks."""

    async def require_tasks(self, space: SpaceName, /) -> None:
        """Raise ``ConditionFailed`` if the node is too old to decide about tasks."""

    async def oldest_home(self, space: SpaceName, /) -> int:
        """Return the oldest member; raises ``ConditionFailed`` if one lacks ``TASK_SCHEDULING``."""

    async def counts(self, space: SpaceName) -> dict[str, int]:
        """Return the fields of ``TaskCounts``."""

    async def page(self, space: SpaceName, state: str, after: str, limit: int) -> TaskPage:
        """Return at most ``limit`` tasks behind the key ``after``, in a ``state`` or in any."""

    async def settled(self, space: SpaceName, key: str, timeout_ms: int) -> Awaited:
        """Wait until a request is answered or a task has ended, but at most ``timeout_ms``."""


def task_reads_of(backend: Backend) -> TaskReads:
    """Return a backend's own reads of tasks, or those that work with every backend."""
    reads: TaskReads | None = getattr(backend, "task_reads", None)
    return RegisterTaskReads(backend) if reads is None else reads


class RegisterTaskReads(TaskReads):
    """Reads tasks as plain registers, so a list or count reads all tasks of the space."""

    # Methods without a docstring inherit that of the protocol.
    # ruff: noqa: D102

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    async def require_tasks(self, space: SpaceName) -> None:
        try:
            # Streams came with the same release as tasks, and every API key may ask this.
            await keys_of(self._backend, space, "stream", limit=1)
        except MalformedFrame:
            raise ConditionFailed(
                "this node runs a version before 0.3.0, and hands out no tasks",
                hint="upgrade it, or connect to another node",
            ) from None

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


class VerbTaskReads(RegisterTaskReads):
    """Reads tasks by the verbs of a node, and as registers if the node lacks these.

    ``answer`` asks a verb, and ``saw`` takes the context at the end of each answer.
    """

    def __init__(
        self, backend: Backend, answer: Callable[..., Awaitable[Any]], saw: Callable[[Any], Any]
    ) -> None:
        super().__init__(backend)
        self._answer = answer
        self._saw = saw
        # The replica that is known to decide about tasks. No replica loses that ability.
        self._deciding = 0
        self._waits = 0

    async def _ask(self, verb: str, plain: Callable[..., Awaitable[Any]], *given: Any) -> Any:
        try:
            answer, context = await self._answer(verb, *given)
        except UnknownName:
            return await plain(*given)
        except Forbidden as error:
            # That is how an earlier node refuses a verb that it does not know to an API key.
            if "is not open to API keys" not in error.message:
                raise
            return await plain(*given)
        self._saw(context)
        return answer

    async def require_tasks(self, space: SpaceName) -> None:
        replica = self._backend.replica_id
        if replica != self._deciding:
            # A node that is still joining refuses reads, but holds writes until it has joined.
            with suppress(NotCaughtUp):
                await super().require_tasks(space)
                self._deciding = replica

    async def oldest_home(self, space: SpaceName) -> int:
        return int(await self._ask("task_home", super().oldest_home, space))

    async def counts(self, space: SpaceName) -> dict[str, int]:
        return dict(await self._ask("task_counts", super().counts, space))

    async def page(self, space: SpaceName, state: str, after: str, limit: int) -> TaskPage:
        page: TaskPage = await self._ask("tasks", super().page, space, state, after, limit)
        return page

    async def settled(self, space: SpaceName, key: str, timeout_ms: int) -> Awaited:
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + timeout_ms / 1_000
        pauses = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S, factor=4)
        while self._waits >= _MOST_WAITS:
            awaited: Awaited = await self._ask("await_task", super().settled, space, key, 0)
            if is_settled(key, awaited[0]) or loop.time() >= ends_s:
                return awaited
            await asyncio.sleep(min(pauses.take_s(), ends_s - loop.time()))
            timeout_ms = max(int((ends_s - loop.time()) * 1_000), 0)
        self._waits += 1
        try:
            awaited = await self._ask("await_task", super().settled, space, key, timeout_ms)
        finally:
            self._waits -= 1
        return awaited
