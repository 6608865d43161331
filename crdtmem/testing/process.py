"""``Process``: a simulated process of the application or of a node, which can freeze or die.

A context variable names the process of the running code, so tasks, callbacks and jobs inherit it.
The test's own code belongs to no process.

The loop holds back every callback of a frozen or dead process, and a thread runs only in such a
callback. So a killed process stops where it is: ``remains`` unwinds its stacks later.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator, MutableMapping
from contextlib import contextmanager
from contextvars import Context, ContextVar
from typing import Any, Final
from weakref import WeakKeyDictionary

from crdtmem.testing.world.devices import Clock

CURRENT: Final[ContextVar[Process | None]] = ContextVar("process", default=None)
"""The process of the running code."""

IS_OFF_LOOP: Final = ContextVar("is_off_loop", default=False)
"""Whether production would run this code on another thread than the program's event loop."""


class Process:
    """The tasks, connections and clock of one process. Its methods are called on the loop.

    ``replica`` numbers the programs of a region from 1; it is 0 if the region has only one.
    """

    def __init__(
        self, region: str, clock: Clock, *, replica: int = 0, is_node: bool = False
    ) -> None:
        self.region, self.clock, self.replica, self.is_node = region, clock, replica, is_node
        self.name = f"{region}#{replica}" if replica else region
        self.simulation: Any = None
        """The regions as a program sees them: a ``Simulation``."""
        self.is_dead = False
        """Whether the process was killed, or has stopped at the end of its run."""
        self.is_killed = self.is_unwinding = False
        self.is_starting, self.is_stopping = True, False
        self.freezes = 0
        """The number of freezes that have begun and not ended."""
        self.blocks = 0
        """The number of coroutines that block the program's event loop."""
        self.held: list[asyncio.Handle] = []
        """The callbacks that became due while the process was frozen, blocked or dead."""
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The tasks that have not ended, oldest first."""
        self.background: dict[asyncio.Task[Any], None] = {}
        """The tasks for which a server would wait before it shuts down."""
        self.suspended: MutableMapping[Any, None] = WeakKeyDictionary()
        """The generators and coroutines that the loop would not end by cancelling the tasks."""
        self.releases: dict[object, Callable[[], None]] = {}
        """Functions that each end an open connection, or release a lock."""
        self.own: dict[object, Any] = {}
        """The process's versions of state that all programs would otherwise share."""
        self.leases: dict[object, Any] = {}
        self.on_response: Callable[[Any], None] = lambda _: None
        """Is called with each ``Response`` of an ASGI application in this process."""

    def new_context(self) -> Context:
        """Return a context whose code belongs to this process."""
        return context_of(self)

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
        if not (self.freezes or self.is_dead):
            self.resume()

    def resume(self) -> None:
        """Hand the callbacks that were held back to the loop."""
        loop: Any = asyncio.get_running_loop()
        loop.resume(self.held)
        self.held = []

    def stop(self, *, is_killed: bool) -> None:
        """Run nothing of this process any more, end its connections, and release its locks."""
        self.is_dead, self.is_killed, self.freezes = True, is_killed, 0
        self.suspended = dict(self.suspended)  # The garbage collector would run their clean-up.
        # This runs no task. It keeps a queue of the test from handing an item to a dead one.
        self.cancel_tasks()
        self.release_all()

    def release_all(self) -> None:
        """End the connections, and release the locks."""
        while self.releases:
            self.releases.pop(next(iter(self.releases)))()

    def cancel_tasks(self) -> None:
        """Request the cancellation of each task."""
        for task in self.tasks:
            task.cancel()


def context_of(process: Process | None, *, is_off_loop: bool = False) -> Context:
    """Return a new context whose code belongs to a process, or with ``None`` to the test."""
    context = Context()
    context.run(CURRENT.set, process)
    if is_off_loop:
        context.run(IS_OFF_LOOP.set, True)
    return context


def calling_program() -> Process | None:
    """Return the program of the running code; ``None`` for the test and for a node."""
    process = CURRENT.get()
    return None if process is None or process.is_node else process


@contextmanager
def outside_process() -> Iterator[None]:
    """Let the code of a block belong to no process."""
    token = CURRENT.set(None)
    try:
        yield
    finally:
        CURRENT.reset(token)
