"""Handlers of the verbs that read tasks; tasks are written by ``commit``.

Each answer ends with the node's context, so that a client that fails over to another node finds
the tasks that it has seen.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from crdtmem.api.wire.values import encode_context, require
from crdtmem.crdt.batch import SpaceName
from crdtmem.memory.memory import Memory
from crdtmem.node.handlers.request import Handler, VerbRequest, Work, handlers_of
from crdtmem.node.handlers.shard_guard import shown_spaces
from crdtmem.node.task_counts import most_urgent
from crdtmem.replica.tasks import SPACE_LABEL, STATES


def task_verbs(memory: Memory) -> Mapping[str, Handler]:
    """Return the handlers, by verb."""
    return handlers_of(_TaskVerbs(memory))


class _TaskVerbs:
    """The handlers, over one memory."""

    def __init__(self, memory: Memory) -> None:
        self._memory = memory
        self._reads = memory.task_reads

    def await_task(self, request: VerbRequest, space: SpaceName, key: str, timeout_ms: int) -> Work:
        _require_tasks(space)
        request.release_admission()
        return self._with_context(self._reads.settled, space, key, timeout_ms)

    def tasks(self, _: VerbRequest, space: SpaceName, state: str, after: str, limit: int) -> Work:
        _require_tasks(space)
        require(state == "" or state in STATES, "the state of a task")
        return self._with_context(self._reads.page, space, state, after, limit)

    def task_counts(self, _: VerbRequest, space: SpaceName) -> Work:
        _require_tasks(space)
        return self._with_context(self._reads.counts, space)

    async def queues(self, request: VerbRequest, space: SpaceName | None) -> tuple[Any, int]:
        shown = shown_spaces(self._memory, request.grant)

        def is_wanted(queue: SpaceName) -> bool:
            return space in (None, queue[:-1]) and (shown is None or shown(queue))

        counts = await self._reads.all_counts(is_wanted)
        # A worker may wait at a space without tasks, such as one whose name is mistyped.
        for queue in filter(is_wanted, self._reads.awaited_queues()):
            if queue[:-1] not in counts:
                counts[queue[:-1]] = await self._reads.counts(queue)
        rows = [
            (name, {**counts[name], "workers": await self._reads.workers((*name, SPACE_LABEL))})
            for name in most_urgent(counts)
        ]
        return rows, len(counts)

    def task_home(self, _: VerbRequest, space: SpaceName) -> Work:
        return self._with_context(self._reads.oldest_home, space)

    async def _with_context(self, read: Callable[..., Awaitable[Any]], *given: Any) -> Any:
        return await read(*given), encode_context(self._memory.engine.replica.context)


def _require_tasks(space: SpaceName) -> None:
    require(space[-1] == SPACE_LABEL, "a space of tasks")
