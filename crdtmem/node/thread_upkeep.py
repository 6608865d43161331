"""Tends the LangGraph threads whose leaves have come from concurrent writers.

A turn may arrive after its thread was deleted, and a branch may expire before the thread's newest
one. A saver mends both when it reads the thread (``pruning.tend``). The thread may never be read
again, so a node looks for them too. Several nodes may tend the same thread.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from crdtmem.api.langgraph.leaves import Leaves
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.own_records import CHANNELS, LEAVES
from crdtmem.errors import CrdtmemError
from crdtmem.memory.memory import Memory

LOOK_S: Final = 60.0
"""The time between two searches."""

_log = logging.getLogger("crdtmem.node")


async def tend_threads(memory: Memory) -> None:
    """Tend the threads that need it, for as long as the node runs."""
    while True:
        await asyncio.sleep(LOOK_S)
        tables = memory.engine.replica.census.contested()
        for space in [table.space for table in tables if (LEAVES, None) in table.contested]:
            try:
                if space[1:-2] == (CHANNELS,):
                    await _tend(memory, space)
            except CrdtmemError as error:
                _log.warning("the late turns of a thread will be tended later: %s", error)
            await asyncio.sleep(0)


async def _tend(memory: Memory, space: SpaceName) -> None:
    if Leaves.of_reading(await memory.space(space).register(LEAVES).read()).needs_tending:
        # Imported here, as few nodes ever have such a thread.
        from crdtmem.api.langgraph.pruning import tend
        from crdtmem.api.langgraph.threads import Threads

        await tend(Threads(memory, space[0], memory.session()), space[2])
