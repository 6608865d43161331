"""``StepCalls``: lets blocking code add the steps of a transaction without a change of threads.

A step only extends the transaction, which the event loop touches only within a call that the
program has made. So a step is added on its caller's thread, unless such a call is under way: in
another thread, or in the one that has called a function of the program.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from crdtmem.synchronous.gates import holding
from crdtmem.synchronous.hosted_client import run_anywhere
from crdtmem.synchronous.loops import LoopCaller


class StepCalls:
    """The ``LoopCaller`` of one transaction, with its spaces and handles."""

    def __init__(self, loop: LoopCaller) -> None:
        self._loop = loop
        self._gate = threading.RLock()
        self._on_loop = set[object]()
        self._has_used_loop = False

    def add(self, step: Callable[[], Any]) -> Any:
        """Call a method that only adds a step, and return its result without awaiting it."""
        self._loop.check_open()
        added = holding(self._gate, lambda: None if self._on_loop else (step(),))
        return (added or self.run(lambda: (step(),)))[0]

    def run(self, call: Callable[[], Any]) -> Any:
        """See ``LoopCaller``."""
        return self._counted(self._loop.run, call)

    def end(self, call: Callable[[], Any]) -> Any:
        """Make the call that ends the transaction; at the host, if it has only plain steps."""
        if self._has_used_loop:
            return self.run(call)
        return self._counted(partial(run_anywhere, self._loop), call)

    def _counted(self, run: Callable[[Callable[[], Any]], Any], call: Callable[[], Any]) -> Any:
        under_way, self._has_used_loop = object(), True
        try:
            holding(self._gate, partial(self._on_loop.add, under_way))
            return run(call)
        finally:
            self._on_loop.discard(under_way)

    async def ask(self, call: Callable[[], Any]) -> Any:
        """See ``LoopCaller``. All later steps go through the loop."""
        self._has_used_loop = True
        holding(self._gate, partial(self._on_loop.add, self))
        return await self._loop.ask(call)

    def check_open(self) -> None:
        """See ``LoopCaller``."""
        self._loop.check_open()

    def close(self, last: Callable[[], Awaitable[None]] | None = None) -> None:
        """See ``LoopCaller``."""
        self._loop.close(last)
