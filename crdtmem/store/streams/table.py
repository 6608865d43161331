"""The table of events: rows of streams, in the order in which this store got them.

Positions rise with every event, and the events of one replica are in their own order. So a read
merges the rows of the replicas, each from an index, and touches none that its cursor covers. The
cursor is a version vector, which means the same in every store.

The *canonical* order is by (order, replica, sequence), the same in every store. It rises with each
replica's sequences too, so the same merge yields it.

A store that installs a snapshot lacks the events that it covers. So the stream gets a *gap*: a
range of positions that is reserved for these events, with the vectors between which they lie. They
are filled in from peers, in their order. A read ends at a gap, so that it never skips an event.

The table holds every copy that retries leave of an event. ``copies`` finds them, and ``distinct``
hides them from readers.

The table is created with the first event.
"""

from __future__ import annotations

import zlib
from bisect import bisect_left
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from heapq import merge
from itertools import groupby, islice, takewhile
from math import inf
from operator import attrgetter, itemgetter
from typing import Any, Final

from crdtmem.crdt.batch import SpaceKey, SpaceName
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.entries import Dot, pack_dot
from crdtmem.crdt.streams.event import (
    WITH_SUBJECTS,
    EventGap,
    EventPage,
    EventRow,
    key_of,
    operation_of,
    order_of,
)
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import StoreCorrupt
from crdtmem.store.columns import SIGN, signed, unsigned
from crdtmem.store.packed_ids import MARK, packed, unpacked
from crdtmem.store.streams.copies import CANONICAL, Copy, EventCopies, Rank
from crdtmem.store.streams.subjects import EventSubjects

INDEX_KEYS: Final = (
    "CREATE INDEX event_by_key ON event(key, stream, replica, sequence) WHERE key IS NOT NULL"
)
_CREATE: Final = (
    """CREATE TABLE stream(
        id INTEGER PRIMARY KEY,
        space BLOB NOT NULL,
        name TEXT NOT NULL,
        UNIQUE(space, name)) STRICT""",
    """CREATE TABLE event(
        position INTEGER PRIMARY KEY,
        stream INTEGER NOT NULL,
        replica INTEGER NOT NULL,
        sequence INTEGER NOT NULL,
        seal INTEGER NOT NULL,
        data BLOB NOT NULL,
        key TEXT) STRICT""",
    "CREATE UNIQUE INDEX event_by_dot ON event(stream, replica, sequence)",
    INDEX_KEYS,
    """CREATE TABLE event_gap(
        position INTEGER PRIMARY KEY,
        stream INTEGER NOT NULL,
        filled INTEGER NOT NULL,
        after BLOB NOT NULL,
        through BLOB NOT NULL) STRICT""",
)
_CREATE_ANSWERS: Final = """CREATE TABLE event_answer(
    stream INTEGER NOT NULL,
    answered TEXT NOT NULL,
    replica INTEGER NOT NULL,
    sequence INTEGER NOT NULL,
    PRIMARY KEY(stream, answered, replica, sequence)) STRICT, WITHOUT ROWID"""
_GAP_POSITIONS: Final = 1 << 32
"""The positions that a gap reserves: more events than it can lack."""

_MOST_UNINDEXED: Final = 1_000
"""The number of new events at which their operation ids are written to the index."""

_COLUMNS: Final = 7
_VALUES: Final = "(?, ?, ?, ?, ?, ?, NULLIF(?, ''))"
_INSERTS: Final = [
    (count, f"INSERT INTO event VALUES {', '.join([_VALUES] * count)} ON CONFLICT DO NOTHING")
    for count in (32, 16, 8, 4, 2, 1)
]
"""Statements that insert so many rows each; these few stay prepared.

A statement for each row takes half as long again, and gives up the interpreter's lock for each.
"""

_WALKED_AT_ONCE: Final = 5_000
_ROW: Final = "SELECT position, replica, sequence, seal, data FROM event"

type _Row = tuple[int, int, int, int, bytes]
type _Rank = Callable[[_Row], Any]
"""Returns the sort key of a row, in the order of arrival or in canonical order."""

_arrival_rank: Final[_Rank] = itemgetter(0)


class EventTable:
    """The events in one open database. Methods raise the errors of its library untranslated."""

    _INDEX_TABLE_OPTIONS = " WITHOUT ROWID"

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self._ids: dict[SpaceKey, int] = {}
        self.exists = self._has_table("event")
        self._next = 1
        if self.exists:
            last = self._value("SELECT max(position) FROM event") or 0
            gap = self._value("SELECT max(position) FROM event_gap") or -_GAP_POSITIONS
            self._next = max(last, gap + _GAP_POSITIONS) + 1
        self._subjects = EventSubjects(self._next - 1)
        self._copies = EventCopies(connection, exists=self._has_table("event_copy"))
        # Whether the events of earlier processes are indexed, and the last position written.
        self._is_indexed, self._indexed = False, 0

    # ------------------------------------------------------------------ writing

    def index_operations(self) -> None:
        """Index the operation ids that earlier processes have not, inside a transaction.

        These are the ids of the last commits, or all ids if the store has no such index yet.
        """
        if self._is_indexed or not self.exists:
            return
        self._copies.create(self._INDEX_TABLE_OPTIONS)
        after = self._indexed = self._copies.indexed()
        find = "SELECT min(position) FROM event WHERE position > ?"
        while (first := self._value(find, (after,))) is not None:
            after = min(first + _WALKED_AT_ONCE, self._next - 1)
            self._note_operations(self._operations("position BETWEEN ? AND ?", (first, after)))
            self._copies.write(after)
        self._is_indexed = True
        if self._indexed != self._next - 1:
            self._write_operations()

    def _operations(self, condition: str, values: Sequence[Any]) -> list[EventRow]:
        """Return some events with their operation ids, and without their data.

        Checksums are not verified: a damaged event must not prevent opening the store, or a cut.
        """
        rows = self.connection.execute(
            "SELECT space, name, replica, sequence, data FROM event "
            f"JOIN stream ON stream.id = event.stream WHERE {condition} ORDER BY position",
            values,
        )
        return [
            EventRow(unpack(space), name, unsigned(replica), last, b"", "", "", operation)
            for space, name, replica, last, data in rows
            for operation in [operation_of(unpacked(data))]
        ]

    def _operations_at(self, positions: Collection[int]) -> list[EventRow]:
        marks = ", ".join("?" * len(positions))
        return self._operations(f"position IN ({marks})", list(positions)) if marks else []

    def _note_operations(self, rows: Sequence[EventRow]) -> None:
        """Index the transactions of events that were inserted."""
        firsts: dict[tuple[SpaceName, str, int], dict[bytes, EventRow]] = {}
        former = None
        for row in rows:
            transaction = row.operation, row.space, row.stream, row.replica
            if row.operation and transaction != former:
                firsts.setdefault(transaction[1:], {}).setdefault(row.operation, row)
                former = transaction
        for (space, stream, replica), by_operation in firsts.items():
            self._copies.note(self._id(space, stream), replica, by_operation.values())

    def _write_operations(self) -> None:
        """Bring the stored index of operation ids up to date."""
        self.index_operations()
        self._indexed = self._next - 1
        self._copies.write(self._indexed)

    def _forget(self, rows: Iterable[EventRow]) -> None:
        """Remove events that are about to be deleted from the tables of ``copies``."""
        self._write_operations()
        for place, same in groupby(rows, attrgetter("space", "stream")):
            events = [(row.replica, row.sequence, row.operation) for row in same]
            self._copies.forget(self._id(*place), events)

    def insert(self, rows: Iterable[EventRow]) -> None:
        """Add events behind all others, inside a transaction."""
        self.create()
        rows = list(rows)
        self._insert(enumerate(rows, self._next))
        self._note_answers(rows)
        self._next += len(rows)
        self._note_operations(rows)
        # The next process could not tell a variant from the row.
        if self._next - self._indexed > _MOST_UNINDEXED or any(map(attrgetter("variant"), rows)):
            self._write_operations()

    def open_gap(
        self, space: SpaceName, stream: str, after: VersionVector, through: VersionVector
    ) -> None:
        """Reserve positions for events that a snapshot covers, inside a transaction."""
        self.create()
        self.connection.execute(
            "INSERT INTO event_gap VALUES (?, ?, ?, ?, ?)",
            (self._next, self._id(space, stream), 0, pack(after.flat()), pack(through.flat())),
        )
        self._next += _GAP_POSITIONS

    def fill(
        self,
        gap: EventGap,
        rows: Sequence[EventRow],
        *,
        ended: bool,
        shown: Callable[[EventRow], EventRow | None] = lambda row: row,
    ) -> None:
        """Add the next events of a gap, inside a transaction; ``ended`` closes it.

        Each event is stored as ``shown`` returns it. An erased event, for which that is ``None``,
        is not stored but counts as received.
        """
        held = self._value("SELECT filled FROM event_gap WHERE position = ?", (gap.position,))
        if held is None:
            return
        self.index_operations()
        first = gap.position + held
        held_as = [(position, shown(row)) for position, row in enumerate(rows, first)]
        kept = [(position, row) for position, row in held_as if row is not None]
        self._insert(kept)
        self._note_answers([row for _, row in kept])
        self._note_operations([row for _, row in kept])
        # The next process indexes only the events behind all others.
        self._write_operations()
        if ended:
            self.connection.execute("DELETE FROM event_gap WHERE position = ?", (gap.position,))
            return
        after = gap.after.copy()
        for row in rows:
            after[row.replica] = max(row.sequence, after.get(row.replica, 0))
        self.connection.execute(
            "UPDATE event_gap SET filled = ?, after = ? WHERE position = ?",
            (held + len(rows), pack(after.flat()), gap.position),
        )

    def limit_gaps(self, joined: VersionVector) -> None:
        """Shrink each gap to the events that ``joined`` covers, inside a transaction.

        No peer has the events of an evicted replica beyond its cut, so a gap that waited for them
        would never close.
        """
        for gap in self.gaps():
            through = gap.through.meet(joined)
            if gap.after.dominates(through):
                self.connection.execute("DELETE FROM event_gap WHERE position = ?", (gap.position,))
            else:
                change = "UPDATE event_gap SET through = ? WHERE position = ?"
                self.connection.execute(change, (pack(through.flat()), gap.position))

    def remove_beyond(self, joined: VersionVector) -> None:
        """Delete the events that ``joined`` does not cover, inside a transaction.

        They then get new positions when they arrive again, behind their causes. This reads the
        whole table.
        """
        if not self.exists:
            return
        find = "SELECT replica, max(sequence) FROM event GROUP BY replica"
        for stored, last in self.connection.execute(find).fetchall():
            replica = unsigned(stored)
            if last > (covered := joined.get(replica, 0)):
                self.remove_from(replica, covered + 1)

    def remove_from(self, replica: int, sequence: int) -> None:
        """Delete the events of a replica from a sequence on, inside a transaction."""
        if self.exists:
            self._write_operations()
            self._copies.forget_from(replica, sequence)
            self.connection.execute(
                "DELETE FROM event WHERE replica = ? AND sequence >= ?",
                (signed(replica), sequence),
            )

    def delete(self, space: SpaceName, stream: str, rows: Iterable[tuple[int, bool, str]]) -> None:
        """Delete events that were cut, inside a transaction: the result of ``cut_rows``.

        Their copies go with them, since those would otherwise be read in their place.
        """
        found, has_answers = self._find(space, stream), self._has_table("event_answer")
        rows = list(rows)
        listed = {position for position, _, _ in rows}
        events = self._operations_at(listed)
        copies = self.copies_of(space, stream, [(row.replica, row.sequence) for row in events])
        others = {one for same in copies.values() for one in same if one.position not in listed}
        rows += [(one.position, False, str(Dot(*one[:2]))) for one in sorted(others)]
        self._forget([*events, *self._operations_at([one.position for one in others])])
        for position, is_last, dot in rows:
            if is_last:
                # The key goes too: it may name a person, and erasures pass over empty rows.
                empty = "UPDATE event SET data = ?, seal = 0, key = NULL WHERE position = ?"
                self.connection.execute(empty, (b"", position))
            else:
                self.connection.execute("DELETE FROM event WHERE position = ?", (position,))
            if has_answers:
                gone = "DELETE FROM event_answer WHERE stream = ? AND answered = ?"
                self.connection.execute(gone, (found, dot))
            self._subjects.note_deleted(1, self._next - 1)

    def walk(self, after: int, *, every: bool = True) -> tuple[list[EventRow], int | None]:
        """Return the next events after a position, and the position to continue from.

        That position is ``None`` at the end of the table. Without ``every``, only events that name
        subjects are returned.
        """
        found, last = self._scan_rows_after(after, every=every)
        return list(found.values()), last

    def _scan_rows_after(
        self, after: int, *, every: bool
    ) -> tuple[dict[int, EventRow], int | None]:
        # Two statements, since SQLite reads all rows for a minimum and a maximum in one.
        find = "SELECT min(position) FROM event WHERE position > ?"
        first = self._value(find, (after,)) if self.exists else None
        if first is None:
            return {}, None
        last = min(self._value("SELECT max(position) FROM event"), first + _WALKED_AT_ONCE)
        chosen = "position BETWEEN ? AND ?"
        if every:
            return self._where(chosen, (first, last)), last
        # Only unpacking shows whether a packed row names subjects.
        chosen += " AND substr(data, 1, 1) IN (?, ?)"
        found = self._where(chosen, (first, last, WITH_SUBJECTS, MARK[:1]))
        return {at: row for at, row in found.items() if row.data[:1] == WITH_SUBJECTS}, last

    def _where(self, condition: str, values: Sequence[Any]) -> dict[int, EventRow]:
        """Return the events for which a condition holds, by position."""
        rows = self.connection.execute(
            "SELECT space, name, position, replica, sequence, seal, data FROM event "
            f"JOIN stream ON stream.id = event.stream WHERE {condition} AND length(data) > 0 "
            "ORDER BY position",
            values,
        )
        return {row[0]: _checked(unpack(space), name, row) for space, name, *row in rows}

    @property
    def subjects_bytes(self) -> int:
        """The memory of the index of subjects."""
        return self._subjects.size_bytes

    def positions_about(self, name: str) -> list[int] | None:
        """Return the positions that may hold events of a subject: see ``subjects``.

        Returns ``None`` if it has indexed a slice of older events instead: call it again.
        """
        index = self._subjects
        if not index.unread:
            return index.positions(name)
        found, last = self._scan_rows_after(index.unread.start - 1, every=False)
        for position, row in found.items():
            if position in index.unread:
                index.add(position, row.data)
        index.unread = range(0) if last is None else range(last + 1, index.unread.stop)
        return None

    def at(self, positions: Sequence[int]) -> list[EventRow]:
        """Return the events that some positions still hold, in their order."""
        marks = ", ".join("?" * len(positions))
        return list(self._where(f"position IN ({marks})", positions).values()) if marks else []

    def erase(self, rows: Sequence[EventRow]) -> None:
        """Delete some events, inside a transaction."""
        if rows:
            self._forget([replace(row, operation=operation_of(row.data)) for row in rows])
        self.connection.executemany(
            "DELETE FROM event WHERE stream = ? AND replica = ? AND sequence = ?",
            [(self._id(row.space, row.stream), signed(row.replica), row.sequence) for row in rows],
        )

    def rewrite(self, rows: Iterable[EventRow]) -> None:
        """Replace the data of some events, inside a transaction."""
        self.connection.executemany(
            "UPDATE event SET data = ?, seal = ? WHERE stream = ? AND replica = ? AND sequence = ?",
            [
                (packed(row.data), zlib.crc32(row.data),
                 self._id(row.space, row.stream), signed(row.replica), row.sequence)
                for row in rows
            ],
        )  # fmt: skip

    def _note_answers(self, rows: Iterable[EventRow]) -> None:
        answers = [
            (self._id(row.space, row.stream), row.answers, signed(row.replica), row.sequence)
            for row in rows
            if row.answers
        ]
        if answers:
            self.create_answers()
            insert = "INSERT INTO event_answer VALUES (?, ?, ?, ?) ON CONFLICT DO NOTHING"
            self.connection.executemany(insert, answers)

    def _has_table(self, name: str) -> bool:
        return self._value("SELECT 1 FROM sqlite_schema WHERE name = ?", (name,)) is not None

    def create_answers(self) -> None:
        """Create the table of answers unless it exists, inside a transaction."""
        if not self._has_table("event_answer"):
            self.connection.execute(_CREATE_ANSWERS)

    def create(self) -> None:
        """Create the tables unless they exist, inside a transaction."""
        if not self.exists:
            for statement in _CREATE:
                self.connection.execute(statement)
            self.exists = True
        self.index_operations()

    def _id(self, space: SpaceName, name: str) -> int:
        found = self._find(space, name)
        if found is None:
            self.connection.execute(
                "INSERT INTO stream(space, name) VALUES (?, ?)", (pack(space), name)
            )
            found = self._find(space, name)
            assert found is not None
        self._ids[space, name] = found
        return found

    def _insert(self, rows: Iterable[tuple[int, EventRow]]) -> None:
        """Insert rows at their positions; an event that is there already keeps its place."""
        values: list[Any] = []
        for (space, name, replica), same in groupby(rows, _writer_of):
            stream, writer = self._id(space, name), signed(replica)
            for position, row in same:
                data = row.data
                # ``sqlite3`` searches an adapter for ``bytes`` and ``None``, which takes longer
                # than this copy and the statement's ``NULLIF``.
                blob = bytearray(packed(data))
                values += position, stream, writer, row.sequence, zlib.crc32(data), blob, row.key
                if data[:1] == WITH_SUBJECTS:
                    self._subjects.add(position, data)
        start = 0
        for count, statement in _INSERTS:
            while (end := start + count * _COLUMNS) <= len(values):
                self.connection.execute(statement, values[start:end])
                start = end

    # ------------------------------------------------------------------ reading

    def gaps(self) -> list[EventGap]:
        """Return the gaps that are not filled yet."""
        if not self.exists:
            return []
        found = self.connection.execute(
            "SELECT position, space, name, after, through FROM event_gap "
            "JOIN stream ON stream.id = event_gap.stream ORDER BY position"
        ).fetchall()
        return [
            EventGap(position, unpack(space), name, _vector(after), _vector(through))
            for position, space, name, after, through in found
        ]

    def read(
        self,
        space: SpaceName,
        stream: str,
        after: Mapping[int, int],
        *,
        through: Mapping[int, int] | None = None,
        key: str = "",
        stable: Mapping[int, int] | None = None,
        newest_first: bool = False,
        limit: int,
        limit_bytes: int,
    ) -> EventPage:
        """Return the next events beyond a vector, in order, and within another if given.

        ``key`` leaves out events with another key. With ``stable``, the vector of what every member
        has joined, the page has the canonical order, and ends where an event may still arrive.
        ``newest_first`` returns the last events, and ignores gaps in the order of arrival.
        """
        found = self._find(space, stream)
        if found is None:
            return EventPage([], VersionVector(after), ended=True, stuck=False)
        ignores_gaps = newest_first and stable is None
        gap = None if ignores_gaps else self._next_gap(found, after, through)
        rank, end = self._order(found, gap, stable)
        cursor = VersionVector(after)
        if newest_first:
            # All that one member lacks follows the end, and may be long.
            through = cursor = self._vector_of_events_before(found, after, rank, end)
        with self._rows(found, after, through, key, rank, newest_first=newest_first) as merged:
            before_end = merged if end == inf else takewhile(lambda row: rank(row) < end, merged)
            taken, following = _take(before_end, limit, limit_bytes)
        rows = _all_checked(space, stream, taken)
        has_more = following is not None and not newest_first
        if key and not newest_first:
            passed = end if following is None else rank(following)
            cursor = self._vector_of_events_before(found, after, rank, passed)
        else:
            cursor.join({row.replica: row.sequence for row in rows})
        is_stuck = gap is not None and not has_more
        rows = rows[::-1] if newest_first else rows
        return EventPage(rows, cursor, ended=not has_more and not is_stuck, stuck=is_stuck)

    def _order(
        self, stream: int, gap: int | None, stable: Mapping[int, int] | None
    ) -> tuple[_Rank, Any]:
        """Return the order of a read, and the rank at which it ends.

        What a member writes after it has joined an event has a higher order than that. So once
        every member has joined an event, no other can arrive before it in the canonical order.
        """
        if stable is None:
            return _arrival_rank, inf if gap is None else gap
        if gap is not None:
            return _canonical_rank, ()
        last = (
            "SELECT data FROM event WHERE stream = ? AND replica = ? AND sequence <= ? "
            "ORDER BY sequence DESC LIMIT 1"
        )
        joined = [
            self._value(last, (stream, replica, stable.get(unsigned(replica), 0)))
            for replica in self._replicas(stream)
        ]
        orders = [order_of(unpacked(data)) for data in joined if data]
        return _canonical_rank, (max(orders, default=-1) + 1,)

    def _next_gap(
        self, stream: int, after: Mapping[int, int], through: Mapping[int, int] | None
    ) -> int | None:
        """Return the first gap that lacks events beyond ``after``, and within ``through`` if given.

        Other gaps do not stop a read, so two peers that installed each other's snapshots can fill
        each other's gaps. For the same reason, with ``through`` a gap begins after its filled part.
        """
        for position, filled, held, end in self._gaps_of(stream):
            if through is None:
                return position
            if any(
                min(last, through.get(replica, 0))
                > max(held.get(replica, 0), after.get(replica, 0))
                for replica, last in end.items()
            ):
                return position + filled
        return None

    def _gaps_of(self, stream: int | None) -> list[tuple[int, int, VersionVector, VersionVector]]:
        """Return position, number of filled positions, ``after`` and ``through`` of each gap."""
        found = self.connection.execute(
            "SELECT position, filled, after, through FROM event_gap WHERE stream = ? "
            "ORDER BY position",
            (stream,),
        ).fetchall()
        return [(at, filled, _vector(held), _vector(end)) for at, filled, held, end in found]

    def before_gaps(
        self, space: SpaceName, stream: str, after: Mapping[int, int], through: VersionVector
    ) -> VersionVector:
        """Return ``through``, lowered to before the first writes beyond ``after`` in a gap."""
        for _, _, held, end in self._gaps_of(self._find(space, stream)):
            held.join(after)
            lacking = {replica: held.get(replica, 0) for replica in end.beyond(held)}
            through = through.meet(through | lacking)
        return through

    def before_next_events(
        self, space: SpaceName, stream: str, after: Mapping[int, int], through: VersionVector
    ) -> VersionVector:
        """Return ``through``, lowered to before each replica's first event beyond ``after``."""
        found = self._find(space, stream)
        find = "SELECT min(sequence) FROM event WHERE stream = ? AND replica = ? AND sequence > ?"
        firsts = {
            one: self._value(find, (found, signed(one), after.get(one, 0))) for one in through
        }
        return through.meet(through | {one: first - 1 for one, first in firsts.items() if first})

    def cut_heads(self, space: SpaceName, stream: str, begin: Mapping[int, int]) -> VersionVector:
        """Return the last event of each replica that ``begin`` covers."""
        found = self._find(space, stream)
        last = "SELECT max(sequence) FROM event WHERE stream = ? AND replica = ? AND sequence <= ?"
        heads = {
            replica: self._value(last, (found, signed(replica), sequence))
            for replica, sequence in begin.items()
            if found is not None
        }
        return VersionVector({replica: head for replica, head in heads.items() if head})

    def cut_rows(
        self, space: SpaceName, stream: str, begin: Mapping[int, int], limit: int
    ) -> list[tuple[int, bool, str]]:
        """Return up to ``limit`` events that ``begin`` covers, as ``(position, is last, dot)``.

        These events are to be deleted. The last one of each replica keeps its row, without data and
        key, so that ``cut_heads`` still finds it.
        """
        found, rows = self._find(space, stream), list[tuple[int, bool, str]]()
        for replica, last in self.cut_heads(space, stream, begin).items():
            rows += [
                (position, sequence == last, str(Dot(replica, sequence)))
                for position, sequence in self.connection.execute(
                    "SELECT position, sequence FROM event WHERE stream = ? AND replica = ? "
                    "AND sequence <= ? AND (sequence < ? OR length(data) > 0) LIMIT ?",
                    (found, signed(replica), last, last, limit - len(rows)),
                )
            ]
        return rows

    def replaced_rows(
        self,
        space: SpaceName,
        stream: str,
        vectors: Sequence[VersionVector],
        identity: Callable[[EventRow], Hashable] = lambda row: key_of(row.data),
    ) -> list[tuple[int, bool, str]]:
        """Return the next events that compaction deletes because a later event has the same key.

        ``vectors`` is ``(begin, after, within)``: the stream starts at ``begin``, and is compacted
        up to ``within``. A page of events beyond ``after`` is examined, and ``after`` is advanced
        in place. An ``identity`` may tell events of one key apart. The result is the argument for
        ``delete``.
        """
        begin, after, within = vectors
        stored, rows = self._find(space, stream) or 0, list[_Row]()
        if self.exists:
            with self._rows(stored, after, within, "", _arrival_rank) as merged:
                rows = list(islice(merged, 500))
        after.join({unsigned(row[1]): row[2] for row in rows} if rows else within)
        gone = []

        def is_original(row: _Row) -> bool:
            return not self._copies.earlier(stored, [(unsigned(row[1]), row[2])], CANONICAL)

        def identity_of(row: _Row) -> Hashable:
            return identity(EventRow(space, stream, unsigned(row[1]), row[2], row[4]))

        latest: dict[Hashable, int] = {}
        # A later copy replaces nothing, and is deleted with its original.
        for row in filter(is_original, rows):
            if (name := identity_of(row)) not in latest:
                same = stored, begin, within, key_of(row[4]), _canonical_rank
                with self._rows(*same, newest_first=True) as held:
                    equal = (one for one in held if identity_of(one) == name)
                    latest[name] = next(filter(is_original, equal))[0]
            if latest[name] != row[0]:
                gone.append((row[0], False, str(Dot(unsigned(row[1]), row[2]))))
        return gone

    def has_gap(self, space: SpaceName, stream: str) -> bool:
        """Return whether a stream lacks events that are not fetched yet."""
        find = "SELECT 1 FROM event_gap WHERE stream = ? LIMIT 1"
        found = self._find(space, stream)
        return found is not None and self._value(find, (found,)) is not None

    def streams_with_key(self, space: SpaceName, key: str) -> list[str]:
        """Return the streams of a space with an event of a key, or a gap that may hide one."""
        if not self.exists:
            return []
        # ``substr`` keeps the planner from walking all streams of the space by their index.
        rows = self.connection.execute(
            "SELECT name FROM stream WHERE substr(space, 1) = ? AND id IN "
            "(SELECT stream FROM event WHERE key = ? UNION SELECT stream FROM event_gap)",
            (pack(space), key),
        )
        return [name for (name,) in rows]

    def answers(self, space: SpaceName, stream: str, dot: str) -> list[int]:
        """Return the dots of the events that answer another event, or a copy of it."""
        found = self._find(space, stream)
        if found is None or not self._has_table("event_answer"):
            return []
        find = (
            "SELECT replica, sequence FROM event_answer "
            "JOIN event USING (stream, replica, sequence) WHERE stream = ? AND answered = ?"
        )
        return [
            pack_dot(unsigned(replica), sequence)
            for name in self._copies.names(found, dot)
            for replica, sequence in self.connection.execute(find, (found, name))
        ]

    def has_copies(self, space: SpaceName, stream: str) -> bool:
        """Return whether any event of a stream is stored twice."""
        found = self._find(space, stream)
        return found is not None and self._copies.has_pairs(found)

    def copies_of(
        self, space: SpaceName, stream: str, dots: Iterable[tuple[int, int]]
    ) -> dict[tuple[int, int], list[Copy]]:
        """Return the copies of those events that have any, by replica and sequence."""
        found = self._find(space, stream)
        return {} if found is None else self._copies.of(found, dots)

    def earlier_copies(
        self, space: SpaceName, stream: str, dots: Iterable[tuple[int, int]], rank: Rank
    ) -> dict[tuple[int, int], Copy]:
        """Return the first copy of each event that is not itself the first of its copies."""
        found = self._find(space, stream)
        return {} if found is None else self._copies.earlier(found, dots, rank)

    def first_parted(
        self, space: SpaceName, stream: str, after: Mapping[int, int], within: Mapping[int, int]
    ) -> dict[int, int]:
        """Return each replica's first event between two vectors that has a copy beyond both."""
        found = self._find(space, stream)
        return {} if found is None else self._copies.first_parted(found, after, within)

    def verify(self) -> None:
        """Check every event. Raises ``StoreCorrupt`` for the first damaged one."""
        if self.exists:
            for row in self.connection.execute(
                "SELECT space, name, position, replica, sequence, seal, data FROM event "
                "JOIN stream ON stream.id = event.stream"
            ):
                space, name, *rest = row
                _checked(unpack(space), name, rest)

    @contextmanager
    def _rows(
        self,
        stream: int,
        after: Mapping[int, int],
        through: Mapping[int, int] | None,
        key: str,
        rank: _Rank,
        *,
        newest_first: bool = False,
    ) -> Iterator[Iterable[_Row]]:
        """Open the rows beyond a vector, and within another if given, in an order."""
        find = (
            f"{_ROW} WHERE stream = ? AND replica = ? AND sequence > ? AND sequence <= ? "
            f"{'AND key = ?' if key else ''} ORDER BY sequence {'DESC' if newest_first else ''}"
        )
        # An answer without a key is found by the dot that it names, which may be that of a copy.
        rows, keys = [], self._copies.names(stream, key)
        for replica in self._replicas(stream):
            name = unsigned(replica)
            last = SIGN - 1 if through is None else through.get(name, 0)
            given = stream, replica, after.get(name, 0), last
            rows += [self.connection.execute(find, (*given, one) if key else given) for one in keys]
        try:
            yield _with_unpacked_data(
                rows[0] if len(rows) == 1 else merge(*rows, key=rank, reverse=newest_first)
            )
        finally:
            # An open cursor keeps a read transaction open, which blocks the store.
            for one in rows:
                one.close()

    def _vector_of_events_before(
        self, stream: int, after: Mapping[int, int], rank: _Rank, end: Any
    ) -> VersionVector:
        """Return the vector of all events that rank before ``end``, joined with ``after``."""
        passed = VersionVector(after)
        last = f"{_ROW} WHERE stream = ? AND replica = ? ORDER BY sequence DESC LIMIT 1"
        find = f"{_ROW} WHERE stream = ? AND replica = ? AND sequence >= ? ORDER BY sequence"

        def rank_at(sequence: int) -> Any:
            return rank(self.connection.execute(f"{find} LIMIT 1", (*place, sequence)).fetchone())

        for replica in self._replicas(stream):
            place = stream, replica
            row = self.connection.execute(last, place).fetchone()
            begun = after.get(unsigned(replica), 0) + 1
            before = range(begun, row[2] + 1)
            if before and rank(row) < end:
                passed[unsigned(replica)] = row[2]
            elif count := bisect_left(before, end, key=rank_at):
                passed[unsigned(replica)] = begun + count - 1
        return passed

    def _replicas(self, stream: int) -> Iterator[int]:
        """Yield the replicas with an event in a stream, with one index lookup each."""
        wanted = -SIGN
        find = (
            "SELECT replica FROM event WHERE stream = ? AND replica >= ? ORDER BY replica LIMIT 1"
        )
        while wanted < SIGN:
            found = self._value(find, (stream, wanted))
            if found is None:
                return
            yield found
            wanted = found + 1

    def _find(self, space: SpaceName, stream: str) -> int | None:
        if not self.exists:
            return None
        known = self._ids.get((space, stream))
        if known is not None:
            return known
        place = pack(space), stream
        found: int | None = self._value("SELECT id FROM stream WHERE space = ? AND name = ?", place)
        return found

    def _value(self, sql: str, parameters: Sequence[Any] = ()) -> Any:
        row = self.connection.execute(sql, parameters).fetchone()
        return None if row is None else row[0]


def _writer_of(positioned: tuple[int, EventRow]) -> tuple[SpaceName, str, int]:
    row = positioned[1]
    return row.space, row.stream, row.replica


def _with_unpacked_data(rows: Iterable[_Row]) -> Iterator[_Row]:
    """Yield rows with their original data; a row that is not packed costs no call."""
    first = MARK[:1]
    for row in rows:
        yield (*row[:4], unpacked(row[4])) if row[4][:1] == first else row


def _take(rows: Iterable[_Row], limit: int, limit_bytes: int) -> tuple[list[_Row], _Row | None]:
    """Return the first rows up to either limit, and the row that follows them."""
    rest, taken = iter(rows), []
    for row in islice(rest, limit):
        taken.append(row)
        limit_bytes -= len(row[4])
        if limit_bytes <= 0:
            break
    return taken, next(rest, None)


def _all_checked(space: SpaceName, stream: str, rows: Sequence[_Row]) -> list[EventRow]:
    """Return what ``_checked`` returns for each row, with fewer steps for each."""
    crc32, mask = zlib.crc32, 2 * SIGN - 1
    sound = [
        EventRow(space, stream, replica & mask, sequence, data)
        for _, replica, sequence, seal, data in rows
        if crc32(data) == seal
    ]
    return sound if len(sound) == len(rows) else [_checked(space, stream, row) for row in rows]


def _checked(space: SpaceName, stream: str, row: Sequence[Any]) -> EventRow:
    _, stored, sequence, seal, data = row
    replica, data = unsigned(stored), unpacked(data)
    if zlib.crc32(data) != seal:
        raise StoreCorrupt(
            f"event {replica:016x}:{sequence} of the stream {stream!r} fails its checksum",
            hint="restore a backup, or start on an empty path and refetch from peers",
        )
    return EventRow(space, stream, replica, sequence, data)


def _canonical_rank(row: _Row) -> tuple[int, int, int]:
    return order_of(unpacked(row[4])), unsigned(row[1]), row[2]


def _vector(packed: bytes) -> VersionVector:
    return VersionVector.from_flat(unpack(packed))
