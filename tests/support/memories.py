"""Opens memories for tests: each on its own disk, with crashes and planted failures."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from pathlib import Path
from typing import Any

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.memory.memory import Memory
from crdtmem.store.memory import MemoryStore
from crdtmem.store.memory_disk import FaultPlan
from tests.support.waiting import Scenario, eventually

REGISTER = DATATYPES["register"].code
_names = count(1)


def fresh_url() -> str:
    """Return the URL of a new disk."""
    return f"memory:test-memory-{next(_names)}"


def file_contents(folder: Path, pattern: str = "**/*") -> dict[Path, bytes]:
    """Return the bytes of the files in a folder, while a memory may remove or rename some."""
    while True:
        try:
            paths = [path for path in folder.glob(pattern) if not path.is_dir()]
            return {path: path.read_bytes() for path in paths}
        except FileNotFoundError as error:
            # The bytes may be in another file now, so all are listed again. A broken link stays.
            if Path(error.filename).is_symlink():
                raise


async def opened(url: str, **more: Any) -> Memory:
    """Open a memory, and wait until it has founded its cluster."""
    memory = await Memory.open(url, tune_gc=False, **more)
    await eventually(lambda: memory.engine.replica.state.vector, "founding")
    return memory


def peek(memory: Memory, space: str, key: str, default: Any = None) -> Any:
    """Read a register from the state, without awaiting."""
    return memory.reader(space)(key, default)


def store_of(memory: Memory) -> MemoryStore:
    store = memory.runtime.store
    assert isinstance(store, MemoryStore)
    return store


def faults_of(memory: Memory) -> FaultPlan:
    return store_of(memory).faults


async def crash(memory: Memory) -> None:
    """End a memory as ``kill -9`` does: nothing is closed, and unsynced data is lost."""
    store_of(memory).crash()
    await memory.close()


def with_memory(url: str, body: Callable[[Memory], Awaitable[None]], **more: Any) -> None:
    """Run a test's body on an open memory, and close it."""

    async def run() -> None:
        async with await opened(url, **more) as memory:
            async with asyncio.timeout(Scenario.limit_s):
                await body(memory)

    asyncio.run(run())
