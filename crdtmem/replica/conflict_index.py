"""Tracks which spaces a listing of conflicts has to examine, for maps and for documents.

The first listing of a space examines all its keys of the datatype. From then on, writes note their
places, and a listing examines just these. At most ``MOST_CHANGED`` places of a space are noted.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Generator
from typing import Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.table import Table
from crdtmem.crdt.table_walks import TableViews

MOST_CHANGED: Final = 10_000
"""If more places of a space change between two listings, all of it is examined again."""


class ConflictIndex[Conflicts, Changes](ABC):
    """The conflicts of one datatype in a state. Call ``catch_up`` before reading ``held``."""

    _datatype: int

    def __init__(self, views: TableViews) -> None:
        self._views = views
        self.forget()

    def forget(self) -> None:
        """Drop everything, after the tables were replaced."""
        self.held: dict[SpaceName, dict[str, Conflicts]] = {}
        """The conflicts by space and key, without the keys that have none."""
        # The spaces whose conflicts are all in ``held``, or follow from ``_changed``.
        self._known: set[SpaceName] = set()
        self._unknown: dict[SpaceName, None] = {}
        self._spaces_taken = 0
        self._changed: dict[SpaceName, Changes] = {}

    def catch_up(self, space: SpaceName | None = None) -> Generator[None]:
        """Examine the places that have changed by now, in slices; of one space, or of all."""
        if space is None:
            spaces = self._views.state.index.spaces(self._datatype)
            self._unknown.update(dict.fromkeys(spaces[self._spaces_taken :]))
            self._spaces_taken = len(spaces)
        for name in [*self._unknown, *self._changed] if space is None else [space]:
            self._unknown.pop(name, None)
            table = self._views.state.find(name, self._datatype)
            if table is not None and name not in self._known:
                self._known.add(name)
                self._note_all(table)
            yield from self._examine_changed(name)
            if not self._changed.get(name):
                self._changed.pop(name, None)
                if not self.held.get(name):
                    self.held.pop(name, None)
            yield

    def _drop_changes(self, space: SpaceName) -> None:
        """Let the next listing examine all of a space, in place of its changed places."""
        self._known.remove(space)
        self._unknown[space] = None
        del self._changed[space]

    @abstractmethod
    def _note_all(self, table: Table) -> None:
        """Note all keys of a table that may hold a conflict as changed."""

    @abstractmethod
    def _examine_changed(self, space: SpaceName) -> Generator[None]:
        """Bring ``held`` up to date with the changed places of a space, in slices."""
