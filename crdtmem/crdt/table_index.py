"""Finds the tables of one datatype, or with a special label, without a walk through all spaces.

A node may have a hundred thousand spaces, of which a few hold streams, budgets or tasks. A state
never removes a table, and lists new ones last, so the index reads only the end of that list when it
is asked. Writes do nothing for it.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Any, Final

from crdtmem.crdt.batch import SpaceName

TASKS_LABEL: Final = "tasks"
"""The last label of the spaces that hold tasks."""

TASK_PREFIX: Final = "task/"
REQUEST_PREFIX: Final = "request/"

ENDED: Final = ("failed", "done", "cancelled")
"""The states that a task leaves only on request."""

RIGHTS_LABEL: Final = "rights"
"""The last label of the space that holds the requests for rights of the counters above it."""

REQUEST_LABELS: Final = frozenset({TASKS_LABEL, RIGHTS_LABEL})
"""The last labels of the spaces whose registers a replica watches: see ``coordination``."""

JOBS_LABEL: Final = "background-jobs"
"""The last label of the space that holds the problems of the jobs of the space above it."""

_INDEXED_LABELS: Final = REQUEST_LABELS | {JOBS_LABEL}


class TableIndex:
    """The spaces of a state's tables, by datatype and by some last labels."""

    __slots__ = ("_by_datatype", "_by_label", "_known", "_tables")

    def __init__(self, tables: dict[tuple[SpaceName, int], Any]) -> None:
        self._tables = tables
        self._known = 0
        self._by_datatype: dict[int, list[SpaceName]] = {}
        self._by_label: dict[tuple[str, int], list[SpaceName]] = {}

    def catch_up(self) -> None:
        """Index the tables that were added since the last call."""
        new = list(islice(reversed(self._tables), len(self._tables) - self._known))
        self._known += len(new)
        for space, datatype in reversed(new):
            self._by_datatype.setdefault(datatype, []).append(space)
            if space and space[-1] in _INDEXED_LABELS:
                self._by_label.setdefault((space[-1], datatype), []).append(space)

    def spaces(self, datatype: int, label: str | None = None) -> Sequence[SpaceName]:
        """Return the spaces with a table of a datatype, oldest first; the list may grow later.

        With ``label``, one of ``_INDEXED_LABELS``, only the spaces whose names end in it.
        """
        self.catch_up()
        if label is None:
            return self._by_datatype.get(datatype, ())
        return self._by_label.get((label, datatype), ())
