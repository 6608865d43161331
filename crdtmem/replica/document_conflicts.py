"""Keeps the conflicts of documents, so that a listing merges only documents that have changed.

Updates of a document never compete as entries. Its conflicts are displaced values (see
``yjs_displaced``), which show only when the document is merged. The first listing of a space merges
its documents. From then on, writes note their keys, and a listing merges just these.

The index holds one row for each present conflict, and at most ``MOST_CHANGED`` keys of a space.
"""

from __future__ import annotations

import json
from collections.abc import Generator, Iterable, Iterator
from copy import deepcopy
from typing import Any, NamedTuple

from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.datatypes.codes import DOCUMENT
from crdtmem.crdt.datatypes.document import update_of, visible
from crdtmem.crdt.datatypes.yjs_displaced import DisplacedValue
from crdtmem.crdt.datatypes.yjs_format import Deletions, ItemId, parse
from crdtmem.crdt.entries import Entry, as_siblings
from crdtmem.crdt.file_keys import file_of
from crdtmem.crdt.slices import finish
from crdtmem.crdt.table import Table
from crdtmem.replica.conflict_index import MOST_CHANGED, ConflictIndex
from crdtmem.replica.read_results import describe


class DocumentRow(NamedTuple):
    """One conflict: its path as a JSON array, the value that readers see, and all its values."""

    field: str
    value: Any
    siblings: list[dict[str, Any]]


class DocumentConflicts(ConflictIndex[list[DocumentRow], dict[str, object]]):
    """The conflicts of a state's documents: ``held`` has their rows.

    Each change of a key has an object of its own, which shows a further change during a merge.
    """

    _datatype = DOCUMENT

    def note(self, segment: Segment) -> None:
        """Note published changes of documents. Their rows go at once: they may be erased."""
        space = segment.space
        if space not in self._known:
            return
        changed, held = self._changed.setdefault(space, {}), self.held.get(space, {})
        size = len(changed)
        for key in segment.written_keys:
            if file_of(key) is None:
                changed[key] = object()
                if key in held:
                    # The key stays for a listing that is under way.
                    held[key] = []
        if size <= MOST_CHANGED < len(changed):
            self._drop_changes(space)
            self.held.pop(space, None)

    def _examine_changed(self, space: SpaceName) -> Generator[None]:
        for key in list(self._changed.get(space, ())):
            yield from self._merge(space, key)

    def rows(self, space: SpaceName, after: tuple[str, str]) -> Iterator[tuple[str, DocumentRow]]:
        """Yield the conflicts of a space beyond a key and a field, each with its key, in order."""
        for key in sorted(key for key in self.held.get(space, ()) if key >= after[0]):
            finish(self._merge(space, key))
            for row in self.held.get(space, {}).get(key, ()):
                if (key, row.field) > after:
                    yield key, deepcopy(row)

    def _note_all(self, table: Table) -> None:
        """Note all documents of a table as changed. Files hold only a text."""
        keys = self._views.of(table).slots
        self._changed[table.space] = {key: object() for key in keys if file_of(key) is None}

    def _merge(self, space: SpaceName, key: str) -> Generator[None]:
        change = self._changed.get(space, {}).get(key)
        if change is None:
            return
        place = self._views.slot(space, DOCUMENT, key) or {}
        entries = [entry for slot in place.values() for entry in as_siblings(slot)]
        rows = yield from _rows_of(visible(entries))
        changed = self._changed.get(space, {})
        if key not in changed:
            return
        if changed[key] is not change:
            # Without pauses this time: a document in use could change again and again.
            finish(self._merge(space, key))
        else:
            del changed[key]
            if rows:
                self.held.setdefault(space, {})[key] = rows
            else:
                self.held.get(space, {}).pop(key, None)
        yield


def _rows_of(entries: list[Entry]) -> Generator[None, None, list[DocumentRow]]:
    """Return the conflicts in the visible entries of a document, sorted by their fields."""
    # Imported here, so that programs without documents do not load pycrdt.
    from crdtmem.crdt.datatypes.yjs_updates import displaced_values, materialise_in_slices

    updates = list(map(update_of, entries))
    displaced = yield from displaced_values(updates, (yield from materialise_in_slices(updates)))
    by_path: dict[str, list[DisplacedValue]] = {}
    for one in displaced:
        if one.is_conflict:
            by_path.setdefault(json.dumps(one.path, ensure_ascii=False), []).append(one)
    if not by_path:
        return []
    rivals = {rival for one in displaced for rival in one.rivals}
    writers: dict[ItemId, Entry] = {}
    deleted: list[tuple[int, int, int]] = []
    for entry, update in zip(entries, updates, strict=True):
        items, deletions = parse(update)
        written = Deletions((*item.id, item.last_id[1] + 1) for item in items)
        writers.update({rival: entry for rival in rivals if rival in written})
        deleted += deletions.ranges
        yield
    gone = Deletions([*deleted, *[(*one.item.id, one.item.last_id[1] + 1) for one in displaced]])
    rows = []
    for field, values in sorted(by_path.items()):
        first = values[0]
        sides = [(one.item.last_id, one.value) for one in values]
        sides += [(rival, first.shown) for rival in sorted(first.rivals) if rival not in gone]
        siblings = _siblings([(writers[item], value) for item, value in sides])
        rows.append(DocumentRow(field, first.shown, siblings))
    return rows


def _siblings(sides: Iterable[tuple[Entry, Any]]) -> list[dict[str, Any]]:
    """Return values with the authors and times of the updates that hold them, in dot order."""
    return [
        {**describe((dot, None, stamp)).as_value(), "value": value}
        for (dot, _, stamp), value in sorted(sides, key=lambda side: side[0][0])
    ]
