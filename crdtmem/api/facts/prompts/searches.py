"""Runs the searches of a prompt: together if the index is in this process, else a request each."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from crdtmem.api.facts.reader import FactsRead, Found
from crdtmem.api.facts.search_query import RecallPage, RecallQuery
from crdtmem.replica.facts.index import FactQuery
from crdtmem.replica.facts.views import Position

T = TypeVar("T")

_MOST_SHARED: Final = 100
"""A page of shared facts is read without a pause, and has no limit in bytes."""


async def listed_page(
    facts: FactsRead, where: Mapping[str, Any], limit: int, after: Position | None = None
) -> Found:
    """Return a page of ``get_all``; within this process, of facts that prompts share."""
    joint = facts._backend._joint_recall
    if joint is None or "user" not in facts.scopes or limit > _MOST_SHARED:
        return await facts.get_all(where=where, after=after, limit=limit)
    query = FactQuery(facts.scopes, dict(where), after, limit)
    return Found(*await joint.list_shared(facts._space, query))


async def search_all(facts: FactsRead, queries: Sequence[RecallQuery]) -> list[RecallPage]:
    """Return the hits of each of some questions to the present facts of a scope."""
    backend, space = facts._backend, facts._space
    if backend._joint_recall is not None:
        return await backend._joint_recall.search_together(space, queries)
    reads = [partial(backend.recall, space, query) for query in queries]
    return await read_all(facts, reads)


async def read_all(facts: FactsRead, reads: Iterable[Callable[[], Awaitable[T]]]) -> list[T]:
    """Run requests concurrently. The first error ends the others, and is raised without a group.

    Reads within this process run in their order instead, so that writes seldom come between them.
    """
    if facts._backend._joint_recall is not None:
        return [await read() for read in reads]
    tasks = [asyncio.ensure_future(read()) for read in reads]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
