"""Lets virtual time pass while clients on other event loops are connected to simulated regions.

Such a loop, as that of pytest-asyncio or of Starlette's ``TestClient``, has real timers and never
runs the virtual one. So a thread does, about as fast as real time.
"""

from __future__ import annotations

import asyncio
import threading
from contextvars import Context
from functools import partial
from time import perf_counter
from typing import Final

from crdtmem.testing.driver import Driver
from crdtmem.testing.pipes import End

_IDLE_S: Final = 0.01
_ANSWER_S: Final = 0.003
"""The virtual time that passes at once after a request: enough for a commit and its answer."""


class Pacer:
    """A thread that runs the virtual loop for as long as any pipe to another loop is open."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._ends: list[End] = []
        self._written = threading.Event()
        self._is_closed = False
        self._thread = threading.Thread(
            target=Context().run, args=(self._run,), name="crdtmem-pacer", daemon=True
        )
        self._thread.start()

    def add(self, end: End) -> None:
        """Let time pass until the client's end of a pipe has closed."""
        end.after_write = self._written.set
        self._ends.append(end)

    def close(self) -> None:
        """End the thread."""
        self._is_closed = True
        self._written.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._is_closed:
            began_s = perf_counter()
            was_written = self._written.wait(_IDLE_S)
            self._written.clear()
            for end in [one for one in self._ends if one.is_closing() or one.is_abandoned]:
                self._ends.remove(end)
            if self._ends or was_written:
                passed_s = min(perf_counter() - began_s, _IDLE_S)
                self._driver.run(partial(asyncio.sleep, max(passed_s, _ANSWER_S * was_written)))
