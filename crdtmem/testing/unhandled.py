"""Collects the errors that no code of the application has handled, since they fail the test."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from crdtmem.errors import Closed, NotCaughtUp, Unreachable
from crdtmem.testing.process import Process

NODE_IS_DOWN: Final = (Unreachable, NotCaughtUp)
"""The errors that a program need not handle: its supervisor, or its caller, tries again."""

_MOST_KEPT: Final = 1_000
_MISTAKES: Final = (AttributeError, NameError, TypeError)


class UnhandledErrors:
    """The errors of tasks, callbacks and threads. Those of a process that ends do not count."""

    def __init__(self) -> None:
        # Each error has a function that says whether it is still unhandled.
        self._kept: list[tuple[BaseException, Callable[[], bool]]] = []

    def note(
        self,
        error: BaseException,
        process: Process | None,
        counts: Callable[[], bool] = lambda: True,
    ) -> None:
        """Keep an error."""
        if process is None or not (process.is_dead or process.is_stopping):
            if len(self._kept) >= _MOST_KEPT:
                self._kept = [one for one in self._kept if one[1]()][: _MOST_KEPT // 2]
            self._kept.append((error, counts))

    def note_task(
        self, process: Process | None, ended: asyncio.Future[Any], item: object = None
    ) -> None:
        """Keep the error of a task or an executor's call; ``item`` is that of a worker's handler.

        ``Tasks.work`` and similar loops catch all errors of a handler, also those of ``assert`` and
        of a typing mistake. These count all the same.
        """
        # ``exception()`` would mark the error as retrieved.
        if (error := ended._exception) is None or (isinstance(error, Closed) and process is None):
            return
        is_verdict = isinstance(error, AssertionError) or not isinstance(error, Exception)
        is_verdict |= item is not None and isinstance(error, _MISTAKES)

        def counts() -> bool:
            if process is not None and process.is_killed and isinstance(error, NODE_IS_DOWN):
                return False  # The kill may have come just before the error was handled.
            return ended._log_traceback or (is_verdict and process is not None)

        self.note(error, process, counts)

    def note_future(self, process: Process, ended: Any) -> None:
        """Keep the error of a ``WatchedFuture``. After one outage, a caller drops all its calls."""
        error = None if ended.cancelled() else ended._exception
        if error is not None and not isinstance(error, NODE_IS_DOWN):
            is_verdict = isinstance(error, AssertionError)
            self.note(error, process, lambda: is_verdict or not ended.is_retrieved)

    def take(self) -> BaseException | None:
        """Return the first error that fails the test, and forget all."""
        kept, self._kept = self._kept, []
        return next((error for error, counts in kept if counts()), None)
