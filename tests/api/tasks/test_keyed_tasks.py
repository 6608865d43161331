"""Adds of one task that meet while the first of them is not yet on disk."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest

from crdtmem import ConditionFailed, Memory
from crdtmem.api.handles import Register
from tests.support.memories import fresh_url, with_memory


def test_add_with_a_key_returns_the_task_of_a_write_in_flight(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The later add raised ``ConditionFailed``: it was refused, and then read no task."""
    disk_is_free, write = threading.Event(), Register.set

    async def set_and_free_disk(register: Any, value: Any, **options: Any) -> Any:
        try:
            return await write(register, value, **options)
        except ConditionFailed:
            asyncio.get_running_loop().call_soon(disk_is_free.set)
            raise

    async def body(memory: Memory) -> None:
        tasks = memory.space("team").tasks
        await tasks.add("warm", key="other")
        monkeypatch.setattr(Register, "set", set_and_free_disk)
        busy = memory.runtime.in_store(lambda: disk_is_free.wait(20))
        first, second = await asyncio.gather(*(tasks.add(n, key="once") for n in range(2)))
        assert await busy
        assert (second.id, second.value) == (first.id, first.value)

    with_memory(fresh_url(), body)
