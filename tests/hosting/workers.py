"""Processes that attach to one store and write to it, until they are stopped or killed."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.context import ForkServerProcess
from pathlib import Path

from crdtmem import attach
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until

SPACE = ("hosting",)
_FORKS = multiprocessing.get_context("forkserver")
assert NodeProcess, "its module has the server import what a host needs"


def _write(store: str, name: str, acknowledged: str, stopped: str) -> None:
    """Append to a log of the store, and note each write that was acknowledged."""

    async def write() -> None:
        async with attach(store) as memory:
            log = memory.space(*SPACE).log("written")
            number = 0
            while not os.path.exists(stopped):  # noqa: PTH110, ASYNC240 - two processes, one loop each
                await log.append(f"{name}:{number}")
                number += 1
                os.write(noted, b".")

    noted = os.open(acknowledged, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    asyncio.run(write())


class Worker:
    """One process that writes."""

    def __init__(self, store: Path, name: str) -> None:
        self.name = name
        self._acknowledged = store.with_name(f"{name}.acknowledged")
        self._stopped = store.with_name(f"{name}.stopped")
        arguments = (f"sqlite:///{store}", name, str(self._acknowledged), str(self._stopped))
        self._process: ForkServerProcess = _FORKS.Process(target=_write, args=arguments)
        self._process.start()

    @property
    def pid(self) -> int:
        assert self._process.pid is not None
        return self._process.pid

    @property
    def acknowledged(self) -> int:
        """How many of its writes were acknowledged."""
        return self._acknowledged.stat().st_size if self._acknowledged.exists() else 0

    def go_on(self, writes: int = 3) -> None:
        """Return when some more of its writes were acknowledged."""
        wanted = self.acknowledged + writes
        wait_until(
            lambda: self.acknowledged >= wanted or self._process.exitcode is not None,
            f"write of {self.name}",
        )
        assert self._process.exitcode is None, f"{self.name} has ended"

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        self._process.join()

    def stop(self) -> int | None:
        """Let the worker close its memory and end; return its exit code."""
        self._stopped.touch()
        self._process.join()
        return self._process.exitcode


def host_of(store: Path) -> int:
    """Return the process that opened the store last, or 0 while another one does."""
    return int(store.with_name(f"{store.name}-lock").read_text() or 0)


@contextmanager
def working(store: Path, count: int) -> Iterator[list[Worker]]:
    """Start workers at once; kill those that still run at the end of the block."""
    workers = [Worker(store, f"worker{number}") for number in range(count)]
    try:
        yield workers
    finally:
        for worker in workers:
            if worker._process.exitcode is None:
                worker.kill()
