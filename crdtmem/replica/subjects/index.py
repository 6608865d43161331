"""Finds the entries of a subject in the state, without reading those of other subjects.

The index holds *marks*: for each subject the places that were written with its name. A write
without subjects adds nothing, and a removal takes nothing away, so a mark is a hint that a search
checks against the state. Once writes since the last sweep have added half of all marks, the next
marked writes each check a few marks, and drop those that are outdated.

A packed table has no marks of places. It has one mark as a whole for each subject in its summary,
until a search finds it unpacked. A table with many subjects is *crowded*: it has no mark, and every
search looks at its summary, or at the stamps in its chunks.

Shelved entries have no marks either: every search looks at the summaries of their blocks.

An erasure names its subject by a keyed hash. So the first erasure with a secret hashes all names
once, and later names are hashed as they come.

Invariant: once ``catch_up`` has ended, each published entry with a subject has a mark, or lies in a
crowded table or in a block. After a snapshot or a repair, that takes one walk through the state.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from functools import lru_cache
from itertools import islice
from typing import Final
from weakref import WeakKeyDictionary

from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.datatypes.codes import MAP
from crdtmem.crdt.datatypes.document import DocumentType
from crdtmem.crdt.datatypes.fact import CLAIM, FactType
from crdtmem.crdt.entries import (
    SUBJECTS,
    Field,
    FieldSlots,
    Metadata,
    Stamp,
    as_siblings,
    written_us,
)
from crdtmem.crdt.facts.user_spaces import is_user_space, main_space_of, user_space
from crdtmem.crdt.packed import Packed
from crdtmem.crdt.shelved_entries import Block, block_of, may_shelve
from crdtmem.crdt.slices import SLICE, sliced
from crdtmem.crdt.subjects import Erasure, subject_hash
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.table_walks import (
    TABLES_PER_SLICE,
    Sieve,
    TableViews,
    metadata_in,
    passes,
    place_slices,
)
from crdtmem.crdt.text.spelling import composed

_LEAST_SWEPT: Final = 1_024
"""Fewer marks are not swept."""

_MOST_NAMES: Final = 3
"""A packed table with more subjects is crowded: a mark takes about 300 bytes."""

_CHECKS_PER_MARK: Final = 2
_WHOLE: Final = frozenset({DocumentType.code, FactType.code})
"""The datatypes whose entries are read and erased together with the others of their key."""

type _Mark = str | tuple[str, Field | None]
"""A key, or in a table with fields a key and a field."""

_ANY_PLACE: Final[dict[_Mark, int]] = {"": 0}
"""The mark of a table as a whole; no key is empty."""


class SubjectIndex:
    """An in-memory index from each subject to the places that may hold entries about it."""

    def __init__(self, state: State) -> None:
        self._state = state
        # Each mark has the time of the latest write to its place.
        self._marks: dict[str, dict[Table, dict[_Mark, int]]] = {}
        # By table: the subjects that have marks of its places, and those that mark it as a whole.
        self._by_place: dict[Table, dict[str, None]] = {}
        self._as_whole: dict[Table, tuple[str, ...]] = {}
        self._crowded: dict[Table, None] = {}
        # The tables with shelved entries that have no marks.
        self._with_blocks: dict[Table, None] = {}
        # The tables that ``catch_up`` has to mark.
        self._unmarked: dict[Table, None] = {}
        # By secret and hash: the names that have marks.
        self._hashed: dict[bytes, dict[bytes, str]] = {}
        # Generators that complete the marks, and then the hashes: see ``catch_up``.
        self._building: list[Iterator[None]] = []
        self._sweep: Iterator[None] | None = None
        # The number of marks that writes have added since the last sweep began.
        self._unswept = 0
        self._size = 0
        state.packing.on_pack.append(self._mark_anew)

    def __len__(self) -> int:
        """Return the number of marks."""
        return self._size

    # ------------------------------------------------------------------ following

    def note(self, segment: Segment) -> None:
        """Mark the places of a published segment whose stamp has subjects."""
        if segment.values is None:
            return
        table = self._state.table(segment.space, segment.datatype)
        marks: Iterable[_Mark] = segment.written_keys
        if table.nested:
            marks = [(key, field) for _, key, field, _, _ in segment.deltas()]
        before = self._size
        for name in _names_of(segment.stamp.metadata):
            self._add(name, table, marks, segment.stamp)
        self._unswept += self._size - before
        if self._sweep is None and _LEAST_SWEPT <= self._size <= 2 * self._unswept:
            self._sweep, self._unswept = self._sweep_all(), 0
        if self._sweep is not None:
            for _ in islice(self._sweep, _CHECKS_PER_MARK * (self._size - before)):
                continue

    def _tables_of(self, name: str) -> dict[Table, dict[_Mark, int]]:
        """Return the marks of a subject by table, for adding one."""
        tables = self._marks.get(name)
        if tables is None:
            tables = self._marks[name] = {}
            for secret, names in self._hashed.items():
                names[subject_hash(secret, name)] = name
        return tables

    def _add(self, name: str, table: Table, marks: Iterable[_Mark], stamp: Stamp) -> None:
        tables = self._tables_of(name)
        held = tables.get(table)
        if held is None:
            held = tables[table] = {}
            self._by_place.setdefault(table, {})[name] = None
        if held is not _ANY_PLACE:
            self._size -= len(held)
            at_us = written_us(stamp.metadata, stamp.physical_us)
            for mark in marks:
                if held.setdefault(mark, at_us) < at_us:
                    held[mark] = at_us
            self._size += len(held)

    def _unmark(self, name: str, table: Table) -> None:
        """Drop a subject's marks in a table. A running search keeps those that it has taken."""
        tables = self._marks[name]
        self._size -= len(tables.pop(table))
        if not tables:
            del self._marks[name]
            for secret, names in self._hashed.items():
                names.pop(subject_hash(secret, name), None)

    def _unmark_table(self, table: Table) -> None:
        for name in (*self._by_place.pop(table, ()), *self._as_whole.pop(table, ())):
            self._unmark(name, table)
        self._crowded.pop(table, None)

    def _mark_anew(self, table: Table) -> None:
        """Drop the marks of a table that is being packed, or was unpacked."""
        self._unmark_table(table)
        self._unmarked[table] = None

    def _mark_by_summary(self, table: Table, packed: Packed) -> None:
        names = packed.subjects
        self._unmark_table(table)
        if names is None or len(names) > _MOST_NAMES:
            self._crowded[table] = None
        elif names:
            self._as_whole[table] = names
            self._size += len(names)
            for name in names:
                self._tables_of(name)[table] = _ANY_PLACE

    def forget(self) -> None:
        """Drop all marks, after the state was replaced; the next search makes them again."""
        self._marks, self._hashed, self._size = {}, {}, 0
        self._by_place, self._as_whole, self._crowded, self._with_blocks = {}, {}, {}, {}
        self._unmarked = dict.fromkeys(self._state.tables.values())
        self._building, self._sweep, self._unswept = [], None, 0

    def catch_up(self) -> Generator[None]:
        """Complete the index, a slice at a time. Several callers share the work."""
        while self._building or self._unmarked:
            if not self._building:
                self._building.append(self._mark_tables())
            if next(self._building[0], self) is self:
                del self._building[0]
            else:
                yield

    def _mark_tables(self) -> Iterator[None]:
        while self._unmarked:
            table, _ = self._unmarked.popitem()
            if table.packed is None:
                yield from self._mark_places(table)
            else:
                self._mark_by_summary(table, table.packed)
                if len(self._unmarked) % TABLES_PER_SLICE == 0:
                    yield

    def _mark_places(self, table: Table) -> Iterator[None]:
        for places in place_slices(table):
            for key, field, slot in places:
                if (block := block_of(slot)) is not None:
                    if SUBJECTS in block.packed.metadata_names:
                        self._with_blocks[table] = None
                    continue
                for _, _, stamp in as_siblings(slot):
                    for name in _names_of(stamp.metadata) if SUBJECTS in stamp.metadata else ():
                        self._add(name, table, ((key, field) if table.nested else key,), stamp)
            yield

    def _hash_all(self, secret: bytes) -> Iterator[None]:
        for names in sliced(list(self._marks)):
            held = filter(self._marks.__contains__, names)
            self._hashed[secret].update({subject_hash(secret, name): name for name in held})
            yield

    # ------------------------------------------------------------------ checking

    def _sweep_all(self) -> Iterator[None]:
        """Drop the outdated marks of places; yields after each mark."""
        for table in list(self._by_place):
            for name in list(self._by_place.get(table, ())):
                held = self._marks.get(name, {}).get(table, _ANY_PLACE)
                for mark in () if held is _ANY_PLACE else list(held):
                    if table.packed is None:
                        self._check(name, table, table.view(), mark)
                    yield
        self._sweep = None

    def _check(self, name: str, table: Table, content: Table, mark: _Mark) -> bool:
        """Return whether a marked place holds an entry about a subject; if not, drop the mark."""
        slot = content.slot(*_place_of(mark))
        if block_of(slot) is not None:
            self._with_blocks[table] = None
        elif any(name in _names_of(stamp.metadata) for _, _, stamp in as_siblings(slot)):
            return True
        held = self._marks.get(name, {}).get(table, {})
        if mark in held:
            del held[mark]
            self._size -= 1
            if not held:
                self._unmark(name, table)
                del self._by_place[table][name]
        return False

    # ------------------------------------------------------------------ searching

    def about(self, *names: str, newest: int = 0) -> Generator[None, None, State]:
        """Return a partial ``State`` with only the places that hold entries about these subjects.

        The generator yields between slices of the work. The result is for reading only, and may
        lack entries that are written meanwhile. With ``newest`` it has no tasks and no audit log,
        and of each table it may lack all but that many places which were written last.
        """
        sought = dict.fromkeys(map(composed, names))
        by_stamps = subject_sieve(sought.__contains__)

        def sieve(table: Table, packed: Packed) -> Iterable[bool]:
            return by_stamps(table, packed) if any(map(packed.may_name, sought)) else ()

        while True:
            yield from self.catch_up()
            if found := (yield from self._search(sought, sought.__contains__, sieve, newest)):
                return found

    def about_any(self, is_sought: Callable[[str], bool]) -> Generator[None, None, State]:
        """Return the same as ``about``, for the subjects that pass a test. It tests all names."""
        while True:
            yield from self.catch_up()
            names: list[str] = []
            for some in sliced(list(self._marks)):
                names += filter(is_sought, some)
                yield
            yield from self.catch_up()
            if found := (yield from self._search(names, is_sought, subject_sieve(is_sought))):
                return found

    def about_erased(self, erasures: Iterable[Erasure]) -> Generator[None, None, State]:
        """Return the same as ``about``, for the subjects of some erasures."""
        hashes = {(one.secret, one.subject): None for one in erasures}
        secrets = {secret: None for secret, _ in hashes}

        def is_sought(name: str) -> bool:
            return any((secret, subject_hash(secret, name)) in hashes for secret in secrets)

        while True:
            yield from self.catch_up()
            if new := [secret for secret in secrets if secret not in self._hashed]:
                self._hashed[new[0]] = {}
                self._building.append(self._hash_all(new[0]))
                continue
            names = filter(None, [self._hashed[secret].get(one) for secret, one in hashes])
            work = self._search(dict.fromkeys(names), is_sought, subject_sieve(is_sought))
            if found := (yield from work):
                return found

    def _search(
        self, names: Iterable[str], is_sought: Callable[[str], bool], sieve: Sieve, newest: int = 0
    ) -> Generator[None, None, State | None]:
        """Search the marks of ``names`` and the crowded tables, directly after ``catch_up``.

        Returns ``None`` if the state was replaced between two slices.
        """
        marks, found = self._marks, State(self._state.shapes)
        found.vector = self._state.vector
        views = TableViews(self._state, 0)
        # All at once: a table that is packed later gets other marks.
        marked = [(name, dict(marks.get(name, ()))) for name in names]
        whole = dict(self._crowded)
        for name, tables in marked:
            for table, held in tables.items():
                if held is _ANY_PLACE:
                    whole[table] = None
                elif not (newest and may_shelve(table.space, table.datatype)):
                    yield from self._copy_marked(found, views, name, table, held, newest)
        for number, table in enumerate(whole, 1):
            if (yield from passes(table, sieve)):
                yield from _copy_about(found, views, table, is_sought)
            if table.packed is None:
                # It may grow large, and never be packed again.
                self._mark_anew(table)
            if number % TABLES_PER_SLICE == 0:
                yield
        for table in () if newest else list(self._with_blocks):
            yield from _copy_shelved(found, table, is_sought, sieve)
        for table in [one for one in found.tables.values() if one.datatype == FactType.code]:
            for keys in sliced(list(table.slots)):
                for key in keys:
                    for space, fields in labels_apart(views, table.space, key, table.slots[key]):
                        found.table(space, FactType.code).slots[key] = fields
                yield
        return found if marks is self._marks else None

    def _copy_marked(
        self,
        found: State,
        views: TableViews,
        name: str,
        table: Table,
        held: dict[_Mark, int],
        newest: int,
    ) -> Iterator[None]:
        """Add a subject's marked places to another state: all, or the ``newest`` ones."""
        copied = set[_Mark]()
        marks = sorted(held, key=held.__getitem__, reverse=True) if newest else list(held)
        for some in sliced(marks):
            content = views.of(table)
            for mark in some:
                if self._check(name, table, content, mark):
                    _copy(found, content, *_place_of(mark))
                    # One member of a map may have many places, so a map counts once.
                    copied.add(mark[0] if table.datatype == MAP else mark)
                    if len(copied) == newest:
                        yield
                        return
            yield


def labels_apart(
    views: TableViews, space: SpaceName, key: str, fields: FieldSlots
) -> Iterator[tuple[SpaceName, FieldSlots]]:
    """Yield a claimed fact's fields that lie without a claim in its main space or user's space."""
    users = [entry[1].get("user") for entry in as_siblings(fields.get(CLAIM))]
    if is_user_space(space):
        others = [main_space_of(space)] if users else []
    else:
        others = [user_space(space, user) for user in users if type(user) is str]
    for other in dict.fromkeys(others):
        table = views.state.find(other, FactType.code)
        labels = None if table is None else views.unlikely_slot(table, key)
        if labels and CLAIM not in labels:
            yield other, labels


def subject_sieve(is_sought: Callable[[str], bool]) -> Sieve:
    """Return the sieve for entries with a subject, in form NFC, of which ``is_sought`` is true."""

    def sieve(_: Table, packed: Packed) -> Iterator[bool]:
        if packed.subjects is None:
            for columns in packed.columns():
                names = {name for one in metadata_in(columns.rows) for name in _names_of(one)}
                yield any(map(is_sought, names))
        elif any(map(is_sought, packed.subjects)):
            yield True

    return sieve


def _copy_about(
    found: State, views: TableViews, table: Table, is_sought: Callable[[str], bool]
) -> Iterator[None]:
    """Add the places of a table that have a sought subject to another state, a slice at a time."""
    yield from views.load(table)
    is_named = lru_cache(SLICE)(is_sought)
    # A view shares the slots of an unpacked table, or is a copy that the search may outlast.
    content = views.of(table)
    for places in place_slices(content):
        for key, field, slot in places:
            stamps = [stamp for _, _, stamp in as_siblings(slot) if SUBJECTS in stamp.metadata]
            if any(is_named(name) for stamp in stamps for name in _names_of(stamp.metadata)):
                _copy(found, content, key, field)
        yield


def _copy_shelved(
    found: State, table: Table, is_sought: Callable[[str], bool], sieve: Sieve
) -> Iterator[None]:
    """Do the same for a table with blocks, of which it reads only those that pass a sieve."""
    passed: WeakKeyDictionary[Block, bool] = WeakKeyDictionary()
    for keys in sliced(list(table.view().slots)):
        slots = table.view().slots
        for key in keys:
            # An entry that is not shelved may have been so when its mark was dropped.
            if (block := block_of(slots.get(key))) is not None:
                if (may_match := passed.get(block)) is None:
                    may_match = passed[block] = any(sieve(table, block.packed))
                if not may_match:
                    continue
            for _, _, stamp in as_siblings(slots.get(key)):
                if any(map(is_sought, _names_of(stamp.metadata))):
                    _copy(found, table, key, None)
        yield


def _place_of(mark: _Mark) -> tuple[str, Field | None]:
    return (mark, None) if isinstance(mark, str) else mark


def _names_of(metadata: Metadata) -> list[str]:
    """Return the subjects in some metadata, in form NFC."""
    named = metadata.get(SUBJECTS)
    listed = named if isinstance(named, tuple | list) else (named,)
    return [composed(name) for name in listed if type(name) is str]


def _copy(found: State, table: Table, key: str, field: Field | None) -> None:
    """Add a place of a table to another state."""
    slots = found.table(table.space, table.datatype).slots
    if not table.nested or table.datatype in _WHOLE:
        slots[key] = table.slots[key]
    else:
        slots.setdefault(key, {})[field] = table.slots[key][field]
