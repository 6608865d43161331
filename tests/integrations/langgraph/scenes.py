"""Plays scenes in two regions, and reads the keys of threads."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from langgraph.graph import START, StateGraph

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


def graph_of(*steps: Callable[[], Any]) -> Any:
    """Return a graph whose parallel nodes each call a function or coroutine function."""

    def node_of(step: Callable[[], Any]) -> Any:
        async def awaiting(_: Any) -> None:
            await step()

        def calling(_: Any) -> None:
            step()

        return awaiting if inspect.iscoroutinefunction(step) else calling

    builder = StateGraph(dict)
    for number, step in enumerate(steps):
        builder.add_node(f"n{number}", node_of(step)).add_edge(START, f"n{number}")
    return builder.compile()


def in_a_step(test: Callable[..., None]) -> Callable[..., None]:
    """Let a test run as the only node of a graph."""

    @functools.wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        graph_of(lambda: test(*args, **kwargs)).invoke({})

    return run


def config_of(thread: str) -> Any:
    return {"configurable": {"thread_id": thread}}


DELETED = "/leaves"
"""The only key of a deleted thread, which holds the number of its deletions."""


def keys_below(memory: Shared, *prefix: str) -> list[str]:
    """Return the keys of all datatypes below a prefix."""

    async def listed(held: Any) -> list[str]:
        spaces = await held.spaces(prefix=prefix)
        return [key for space in spaces for key in await held.space(*space).all_keys()]

    return memory.run(listed)
