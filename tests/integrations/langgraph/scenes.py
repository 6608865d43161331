"""Plays scenes in two regions, and reads the keys of threads."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from crdtmem import Shared
from tests.support.linked import linked_nodes


async def joined(*memories: Shared) -> None:
    """Wait until each region has joined the writes of the others."""
    contexts = [await memory.ask(lambda held: held.joined()) for memory in memories]
    everything = contexts[0].merge(contexts[1])
    for memory in memories:
        await memory.ask(lambda held: held.wait_for(everything, timeout_ms=60_000))


def with_regions(tmp_path: Path, scene: Callable[..., Awaitable[None]]) -> None:
    """Run a scene with two nodes and a memory of each."""

    async def run() -> None:
        async with linked_nodes(tmp_path, "ab") as pair:
            with Shared(pair.a.url) as here, Shared(pair.b.url) as there:
                await scene(pair, here, there)

    asyncio.run(run())


def config_of(thread: str) -> Any:
    return {"configurable": {"thread_id": thread}}


def keys_below(memory: Shared, *prefix: str) -> list[str]:
    """Return the keys of all datatypes below a prefix."""

    async def listed(held: Any) -> list[str]:
        spaces = await held.spaces(prefix=prefix)
        return [key for space in spaces for key in await held.space(*space).all_keys()]

    return memory.run(listed)
