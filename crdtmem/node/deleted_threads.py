"""Removes the turns that reach a node after their LangGraph thread was deleted.

No saver shows them, and the first one that reads the thread removes them. A deleted thread may
never be read again, so a node looks for them too: such a turn leaves a dead leaf beside the
deletion's marker (see ``api.checkpoints.leaves``). Several nodes may remove the same turn.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from crdtmem.api.checkpoints.leaves import Leaves
from crdtmem.crdt.entries import as_siblings
from crdtmem.crdt.own_records import CHANNELS, LEAVES
from crdtmem.crdt.table import Table
from crdtmem.errors import CrdtmemError
from crdtmem.memory import Memory

LOOK_S: Final = 60.0
"""The time between two searches."""

_log = logging.getLogger("crdtmem.node")


async def sweep_deleted_threads(memory: Memory) -> None:
    """Sweep the threads that have dead leaves, for as long as the node runs."""
    while True:
        await asyncio.sleep(LOOK_S)
        contested = memory.engine.replica.census.contested()
        for root, _, thread, _ in [table.space for table in contested if _has_dead_leaves(table)]:
            await _sweep(memory, root, thread)


def _has_dead_leaves(table: Table) -> bool:
    if (LEAVES, None) not in table.contested or table.space[1:-2] != (CHANNELS,):
        return False
    entries = as_siblings(table.view().slot(LEAVES, None))
    return bool(Leaves.of([entry[:2] for entry in entries]).dead)


async def _sweep(memory: Memory, root: str, thread: str) -> None:
    # Imported here, as few nodes ever have such a turn.
    from crdtmem.api.checkpoints.pruning import sweep
    from crdtmem.api.checkpoints.threads import Threads

    try:
        await sweep(Threads(memory, root, memory.session()), thread)
    except CrdtmemError as error:
        _log.warning("a late turn of a deleted thread will be removed later: %s", error)
