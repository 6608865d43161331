"""``Process``: a simulated process of the application or of a node, which can freeze or die.

A context variable names the process of the running code, so tasks, callbacks and jobs inherit it.
The test's own code belongs to no process.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar
from typing import Any, Final

from crdtmem.simulated.devices import Clock

CURRENT: Final[ContextVar[Process | None]] = ContextVar("process", default=None)
"""The process of the running code."""

_CANCELLATIONS: Final = 1_000
"""How often a task of a dead process is cancelled before it counts as deaf to that."""


class Process:
    """The tasks, connections and clock of one process. Its methods are called on the loop."""

    def __init__(self, region: str, clock: Clock, *, is_node: bool = False) -> None:
        self.region, self.clock, self.is_node = region, clock, is_node
        self.is_dead = False
        self.freezes = 0
        """The number of freezes that have begun and not ended."""
        self.held: list[asyncio.Handle] = []
        """The callbacks that became due during a freeze."""
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The tasks that have not ended, oldest first."""
        self.hang_ups: dict[Callable[[], None], None] = {}
        """Functions that each end one open connection."""
        self.leases: dict[object, Any] = {}

    def new_context(self) -> Context:
        """Return a context whose code belongs to this process."""
        context = Context()
        context.run(CURRENT.set, self)
        return context

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Start a task of this process."""
        return asyncio.get_running_loop().create_task(work, context=self.new_context())

    def adopt(self, task: asyncio.Task[Any]) -> None:
        """Note a new task; a dead process starts none."""
        self.tasks[task] = None
        if self.is_dead:
            task.cancel()

    def freeze(self, ms: float) -> None:
        """Run nothing of this process for a time, as after ``SIGSTOP``. Its clock goes on."""
        loop = asyncio.get_running_loop()
        self.freezes += 1
        loop.call_later(ms / 1_000, self._end_freeze, context=Context())

    def _end_freeze(self) -> None:
        self.freezes = max(0, self.freezes - 1)
        if not self.freezes:
            loop: Any = asyncio.get_running_loop()
            loop.resume(self.held)
            self.held = []

    async def ended(self) -> None:
        """Cancel the tasks of a killed process again at each ``await``, until all have ended."""
        for _ in range(_CANCELLATIONS):
            await asyncio.sleep(0)
            if not self.tasks:
                return
            self._cancel_tasks()

    def kill(self) -> None:
        """End the connections first, so that no ``finally`` block reaches a node; then cancel."""
        self.is_dead, self.freezes = True, 0
        for hang_up in [*self.hang_ups]:
            hang_up()
        self._cancel_tasks()
        self._end_freeze()

    def _cancel_tasks(self) -> None:
        for task in self.tasks:
            task.cancel()
