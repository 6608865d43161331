"""Summarizes the task queues of all spaces, for the metrics and the status of a node."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.space_names import space_text
from crdtmem.errors import Closed, Defect

if TYPE_CHECKING:
    from crdtmem.memory.memory import Memory

CountsBySpace = Mapping[SpaceName, Mapping[str, int]]
"""For each space with tasks, the fields of ``TaskCounts``."""

QUEUES_SHOWN: Final = 20
"""The most spaces whose tasks a status lists."""


async def counts_by_space(memory: Memory) -> CountsBySpace | None:
    """Return the counts of all queues; ``None`` if the memory is closed, or stopped by a defect.

    Status and metrics must still answer then.
    """
    try:
        return await memory.task_reads.all_counts()
    except Closed, Defect:
        return None


def total_counts(queues: CountsBySpace) -> Counter[str]:
    """Return the sums of all counts, and under ``oldest_ms`` the longest wait in any space."""
    total = Counter[str]()
    for counts in queues.values():
        total.update(counts)
    total["oldest_ms"] = max((counts["oldest_ms"] for counts in queues.values()), default=0)
    return total


def worst_queues(queues: CountsBySpace) -> dict[str, dict[str, int]]:
    """Return the counts of the spaces that need attention most, by the text of their names."""
    return {space_text(space): dict(queues[space]) for space in most_urgent(queues)}


def most_urgent(queues: CountsBySpace) -> list[SpaceName]:
    """Return the spaces whose queues need attention most.

    Half of the places go to the spaces with the most failed tasks, so that long waits elsewhere do
    not hide them. The order is by the longest wait.
    """

    def urgency(space: SpaceName) -> tuple[int, int, int, SpaceName]:
        return (
            -queues[space]["oldest_ms"],
            -queues[space]["failed"],
            -queues[space]["claimed"],
            space,
        )

    failing = [space for space in queues if queues[space]["failed"]]
    shown = set(heapq.nlargest(QUEUES_SHOWN // 2, failing, lambda space: queues[space]["failed"]))
    shown.update(heapq.nsmallest(QUEUES_SHOWN - len(shown), queues.keys() - shown, urgency))
    return sorted(shown, key=urgency)
