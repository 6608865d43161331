"""The index of a log: finds the records that concern a key, and what had been joined at any point.

Each place that a record names adds one entry, and so does each of its authors: a hash with the
record's ordinal. A hash is a hint; only the record shows whether it really names the key. Entries
are collected for a *leg*, a stretch of consecutive records, then sorted and written as a run
(``sorted_runs``).

The end of each leg is a *waypoint*: the version vector joined there, the time of arrival and the
highest order. Beside it are the dependencies that each writer's batches named within the leg: what
a writer had joined at some dot is the sum of what its batches named until then.

An *anchor* holds the contents of a frequently written key at some vector, so that a read need not
go back further. The index names the keys that need one (``hot``), and ``log_indexer`` supplies it.

A *prepared* index was built for a restored store before its first opening, when its new replica id
was not drawn yet. Its owner is the negated former id, until that opening takes the index over.

Invariants: every record up to ``position`` is in the index. The index is never a source of truth:
it is rebuilt if it is absent, damaged, of another replica id, or if its last record is not the
log's. Memory holds one leg, and the first entry of each page.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from crdtmem.crdt.batch import Batch, SpaceKey
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.snapshot import decode_header
from crdtmem.crdt.version_vector import Beginning, VersionVector
from crdtmem.errors import MalformedFrame, StoreCorrupt
from crdtmem.history.batch_excerpt import (
    BatchContents,
    chunk_hashes,
    contents_of,
    place_hash,
    read_contents,
)
from crdtmem.history.checksummed_rows import ChecksummedRows
from crdtmem.history.timeline import JoinedState
from crdtmem.replica.clocks import STEP_US
from crdtmem.replica.install_snapshot import Kind
from crdtmem.store import LogRecord
from crdtmem.store.base import KIND_MARKER

# Importing numpy takes longer than opening a memory, so the index imports it when needed.
if TYPE_CHECKING:
    from crdtmem.history.sorted_runs import Entries

_VERSION: Final = 2
_MAX_NUMBER: Final = (1 << 63) - 1
_SPAN: Final = 1 << 32
# The kinds of rows.
_MANIFEST, _WAYPOINT, _KNOWN, _JOINED, _RUN, _PAGE, _ANCHOR, _ANCHORED, _CHUNK, _LOWEST = range(10)
_HOT: Final = 10

_LEG_ENTRIES: Final = 1 << 14
_LEG_RECORDS: Final = 1 << 10
_LEG_DELTAS: Final = 1 << 15
"""A page of versions may read a whole leg, and so all deltas that the leg has for its key."""

_RUN_ENTRIES: Final = 1 << 19
"""A leg cannot end within an installation, so a large one is written in runs of this size."""

_TRIMMED_SHARE: Final = 8
"""The index is trimmed once one of so many legs lies before the beginning of the history."""

_ANCHOR_EVERY: Final = 64
_WARM_FROM: Final = 4
_WARM_KEYS: Final = 1 << 14


class Anchor(NamedTuple):
    """The contents of a key at a vector, as chunks.

    The vector covers everything in the log up to ``ordinal``.
    """

    ordinal: int
    vector: VersionVector
    chunks: Sequence[bytes]


class Waypoint(NamedTuple):
    """What a log held up to a record: see the module.

    ``arrived_at_us`` decreases only where a clock was corrected: see ``store.arrivals``.
    """

    ordinal: int
    arrived_at_us: int
    order: int
    vector: VersionVector


class LogIndex:
    """The index of one log: see the module. One thread at a time may use it."""

    def __init__(self, path: Path | None, owner: int, copied_from: int = 0) -> None:
        """Open the index for the log of replica ``owner``. Raises ``StoreCorrupt``.

        An index that was prepared for a copy of replica ``copied_from`` is taken over.
        """
        self._rows = ChecksummedRows(path, _VERSION)
        self._owner = owner
        try:
            manifest = self._rows.get(_MANIFEST, 0, 0)
            if copied_from and manifest and unpack(manifest)[0] == -copied_from:
                self._take_over(-copied_from)
            else:
                self._load()
        except StoreCorrupt:
            self._rows.close()
            raise

    @classmethod
    def prepare(cls, path: Path, copied_from: int, records: Iterable[LogRecord]) -> None:
        """Write the prepared index of a copied log to a new file. Raises as ``add`` does."""
        index = cls(path, -copied_from)
        try:
            index.add(records)
            if index._install is None:
                if index._ordinals:
                    index._end_leg()
                # Anchors need the state, so the first opening adds them.
                index._rows.put(_HOT, 0, 0, pack(list(index.hot.items())))
                index._commit()
        finally:
            # An interruption may come within a record, so only whole legs may stay.
            index.abandon()

    def _take_over(self, prepared_owner: int) -> None:
        owner, self._owner = self._owner, prepared_owner
        self._load()
        self.hot.update(unpack(self._rows.get(_HOT, 0, 0) or pack(())))
        self._rows.drop_all(_HOT)
        self._owner = owner
        self._commit()

    def _load(self) -> None:
        from crdtmem.history.sorted_runs import LogRuns

        rows = self._rows
        manifest = unpack(rows.get(_MANIFEST, 0, 0) or pack((0, 0, (), 0)))
        if manifest[0] != self._owner:
            rows.clear()
            manifest = (self._owner, 0, (), 0)
        self._waypoints = rows.numbers(_WAYPOINT, 0)
        self.position = self._waypoints[-1] if self._waypoints else 0
        self.digest = b""
        self.begins = Beginning(VersionVector(), 0, 0)
        """The beginning of the log when it was indexed, if it had been cut before."""
        self._arrived_at_us = self._order = 0
        self._vector = VersionVector()
        if self.position:
            last = rows.get(_WAYPOINT, 0, self.position)
            *numbers, vector, cut, cut_at_us, self.digest = unpack(last or b"")
            self._arrived_at_us, self._order = numbers
            self._vector = VersionVector.from_flat(vector)
            self.begins = Beginning(VersionVector.from_flat(cut), cut_at_us, cut_at_us)
        self.joined = [_decoded(data) for _, data in rows.through(_JOINED, 0, _MAX_NUMBER)]
        self._runs = LogRuns(rows, _RUN, _PAGE)
        if manifest != (self._owner, *self._manifest()):
            # Each row has a checksum; the manifest shows that none is missing.
            raise rows.damaged("its rows do not match its manifest")
        # For each leg, the lowest order in it and in all later ones.
        self._lowest_orders: list[int] = []
        lowest_orders = [unpack(data) for _, data in rows.through(_LOWEST, 0, _MAX_NUMBER)]
        if len(lowest_orders) != len(self._waypoints):
            raise rows.damaged("the lowest order of a leg is missing")
        for low in lowest_orders:
            self._note_lowest(low)
        self._install: list[Any] | None = None
        self._write_counts: dict[int, int] = {}
        self.hot: dict[int, int] = {}
        """Hashes of keys that need an anchor, each with the ordinal of a record that names it."""
        self._begin_leg()

    def _manifest(self) -> tuple[int, tuple[int, ...], int]:
        """Return the manifest: the position, the names of the runs, the number of installations."""
        return self.position, self._runs.names(), len(self.joined)

    def _begin_leg(self) -> None:
        self._hashes = array("I")
        self._ordinals: list[int] = []
        self._ends: list[int] = []
        self._deltas = 0
        self._known: dict[int, tuple[int, dict[int, int]]] = {}
        self._lowest = _MAX_NUMBER

    def restart(self) -> None:
        """Clear the index, so that the log is indexed from its beginning."""
        self._rows.clear()
        self._load()

    def close(self) -> None:
        """Write the current leg, unless an installation is incomplete, and close the file."""
        try:
            if self._install is None and self._ordinals:
                self._end_leg()
        finally:
            self._rows.close()

    def abandon(self) -> None:
        """Close the file without writing."""
        self._rows.close()

    # ------------------------------------------------------------------ adding

    def add(self, records: Iterable[LogRecord]) -> None:
        """Index the next records of the log. Raises ``StoreCorrupt`` and ``MalformedFrame``."""
        for record in records:
            if self._ordinals and record.ordinal - self._ordinals[0] >= _SPAN // 2:
                # A hole lies in between.
                self._end_leg()
            if record.kind == KIND_MARKER:
                self._add_marker(record)
            else:
                span = record.replica, record.first_sequence, record.last_sequence
                contents = read_contents(record.data, self._hashes)
                self._add_batch(*span, contents, record.arrived_at_us)
            self._advance(record.ordinal, record.digest, record.arrived_at_us)

    def add_decoded(self, ordinal: int, batches: Iterable[Batch], arrived_at_us: int) -> None:
        """Index the next records, given as decoded batches; ``ordinal`` is the first one's."""
        for number, batch in enumerate(batches, ordinal):
            header = batch.header
            contents = contents_of(batch, self._hashes)
            self._add_batch(header.replica, header.first, header.last, contents, arrived_at_us)
            self._advance(number, batch.hash, arrived_at_us)

    def _advance(self, ordinal: int, digest: bytes, arrived_at_us: int) -> None:
        self._ordinals.append(ordinal)
        self._ends.append(len(self._hashes))
        self.position, self.digest = ordinal, digest
        if not 0 < self._arrived_at_us - arrived_at_us <= STEP_US:
            self._arrived_at_us = arrived_at_us
        is_full = (
            len(self._hashes) >= _LEG_ENTRIES
            or len(self._ordinals) >= _LEG_RECORDS
            or self._deltas >= _LEG_DELTAS
        )
        if is_full and self._install is None:
            self._end_leg()
        elif len(self._hashes) >= _RUN_ENTRIES:
            self._write_run()

    def _add_batch(
        self, replica: int, first: int, last: int, contents: BatchContents, arrived_at_us: int
    ) -> None:
        if first > self._vector.get(replica, 0) + 1:
            # No installation explains the missing sequences, so the log was cut before this record.
            cut = VersionVector({**self.begins.vector, replica: first - 1})
            at_us = max(self.begins.at_us, arrived_at_us)
            self.begins = Beginning(cut, at_us, at_us)
        self._vector[replica] = last
        self._deltas += last - first + 1
        self._order = max(self._order, contents.last_order)
        self._lowest = min(self._lowest, contents.first_order)
        known = self._known.get(replica)
        if known is None:
            self._known[replica] = last, contents.dependencies
        else:
            known[1].update(contents.dependencies)
            self._known[replica] = last, known[1]

    def _add_marker(self, record: LogRecord) -> None:
        _, name, *rest = unpack(record.data)
        # An installation may hold entries of any order.
        self._lowest = 0
        if name == "install":
            kind, parts, head, base, compared = rest
            self._install = [record.ordinal, parts, kind, decode_header(head), base, compared, []]
        elif self._install is None:
            raise MalformedFrame(f"a {name!r} part without its beginning")
        else:
            self._install[1] -= 1
            if name == "chunk":
                self._hashes.extend(chunk_hashes(rest[0]))
            elif name == "batch":
                read_contents(rest[0], self._hashes)
            else:
                self._install[-1].append(record.ordinal)
        if self._install[1] == 0:
            self._end_installation(record.ordinal)

    def _end_installation(self, last: int) -> None:
        assert self._install is not None
        first, _, kind, header, base, compared, sets = self._install
        self._install = None
        joined = JoinedState(
            first,
            last,
            Kind(kind),
            header.latest_order,
            self._vector.copy(),
            header.vector,
            VersionVector.from_flat(base),
            VersionVector.from_flat(compared),
            tuple(sets),
        )
        self.joined.append(joined)
        self._rows.put(_JOINED, 0, first, _encoded(joined))
        if joined.kind is Kind.CORRECTION:
            # Anchors were taken from the state that had to be corrected.
            self._rows.drop_all(_ANCHOR)
        else:
            self._vector.join(header.vector)
            self._order = max(self._order, joined.order)

    def _write_run(self) -> None:
        """Write the collected entries as a run, which the end of the leg commits."""
        import numpy as np

        from crdtmem.history.sorted_runs import LOW_BITS, starts_of

        base = self._ordinals[0]
        lengths = np.diff(np.array([0, *self._ends]))
        steps = np.repeat(np.array(self._ordinals, np.uint64) - np.uint64(base), lengths)
        hashes = np.array(self._hashes, np.uint64)
        if len(hashes):
            entries = np.sort(hashes << LOW_BITS | steps)
            entries = entries[starts_of(entries)]
            self._count_writes(entries, base)
            self._runs.add(base, self.position, entries)
        self._hashes, self._ordinals, self._ends = array("I"), [], []

    def _end_leg(self) -> None:
        """Write the current leg as a run and a waypoint, and begin the next one."""
        self._write_run()
        cut = self.begins.vector.flat(), self.begins.at_us
        numbers = self._arrived_at_us, self._order
        waypoint = pack((*numbers, self._vector.flat(), *cut, self.digest))
        self._rows.put(_WAYPOINT, 0, self.position, waypoint)
        self._waypoints.append(self.position)
        self._rows.put(_LOWEST, 0, self.position, pack(self._lowest))
        self._note_lowest(self._lowest)
        for replica, (last, known) in self._known.items():
            before = self._rows.last_number(_KNOWN, replica)
            self._rows.put(_KNOWN, replica, last, pack((before, VersionVector(known).flat())))
        self._commit()
        self._begin_leg()

    def _commit(self) -> None:
        self._rows.put(_MANIFEST, 0, 0, pack((self._owner, *self._manifest())))
        self._rows.commit()

    def _note_lowest(self, order: int) -> None:
        """Append the lowest order of the latest leg, and lower earlier ones to it."""
        lowest_orders = self._lowest_orders
        for at in range(len(lowest_orders) - 1, -1, -1):
            if lowest_orders[at] <= order:
                break
            lowest_orders[at] = order
        lowest_orders.append(order)

    # ------------------------------------------------------------------ removing

    def rewind(self, ordinal: int) -> None:
        """Go back to the last waypoint before an ordinal, since the log has got records there."""
        import numpy as np

        count = bisect_left(self._waypoints, ordinal)
        if not count:
            self.restart()
            return
        point = self._waypoint(self._waypoints[count - 1])
        self._drop_legs(self._waypoints[count:], lambda state: state.last > point.ordinal)
        for writer in self._vector:
            for last in self._rows.numbers(_KNOWN, writer):
                if last > point.vector.get(writer, 0):
                    self._rows.drop(_KNOWN, writer, last)
        self._runs.sift(point.ordinal + 1, _MAX_NUMBER, lambda found: np.zeros(len(found), bool))
        self.position = point.ordinal
        self._commit()
        self._load()

    def is_worth_trimming(self, ordinal: int) -> bool:
        """Return whether the legs up to an ordinal are so many that ``trim`` pays."""
        count = bisect_right(self._waypoints, ordinal)
        return count > 1 and count * _TRIMMED_SHARE >= len(self._waypoints)

    def trim(self, ordinal: int, kept: Sequence[int]) -> None:
        """Remove what concerns the records up to an ordinal, of which only ``kept`` are left."""
        import numpy as np

        count = bisect_right(self._waypoints, ordinal)
        if count < 2 or self._install is not None:
            return
        if self._ordinals:
            self._end_leg()
        rows, point = self._rows, self._waypoint(self._waypoints[count - 1])
        self._drop_legs(self._waypoints[: count - 1], lambda state: state.last <= ordinal)
        # The remaining leg stands for all before it.
        rows.put(_LOWEST, 0, point.ordinal, pack(0))
        for writer, sequence in point.vector.items():
            reached, vector = self.known(writer, sequence)
            for last in takewhile(reached.__gt__, rows.numbers(_KNOWN, writer)):
                rows.drop(_KNOWN, writer, last)
            if reached:
                rows.put(_KNOWN, writer, reached, pack((None, vector.flat())))
        left = np.array(kept, np.uint64)
        self._runs.sift(0, ordinal, lambda found: np.isin(found, left))
        self._commit()
        self._load()

    def _drop_legs(self, waypoints: Iterable[int], is_gone: Callable[[JoinedState], bool]) -> None:
        """Delete the rows of some waypoints, and of the installations that ``is_gone`` names."""
        for ordinal in waypoints:
            self._rows.drop(_WAYPOINT, 0, ordinal)
            self._rows.drop(_LOWEST, 0, ordinal)
        for state in filter(is_gone, self.joined):
            self._rows.drop(_JOINED, 0, state.first)
        self.joined = [state for state in self.joined if not is_gone(state)]

    # ------------------------------------------------------------------ places

    def find(self, places: Iterable[SpaceKey], after: int) -> list[int]:
        """Return the ordinals beyond ``after`` of the records that may name any of the places."""
        found = {ordinal for _, each in self.find_each(places, after) for ordinal in each}
        return sorted(ordinal for ordinal in found if ordinal > after)

    def find_each(
        self, places: Iterable[SpaceKey], after: int = 0
    ) -> Iterator[tuple[SpaceKey, list[int]]]:
        """Yield each place with the ordinals of the records that may name it.

        Some of them may not be beyond ``after``.
        """
        import numpy as np

        hashed = sorted([(place_hash(*place), place) for place in places])
        wanted = np.array([one for one, _ in hashed], np.uint32)
        leg: dict[int, list[int]] = {}
        held = np.array(self._hashes, np.uint32)
        is_wanted = held == wanted[0] if len(wanted) == 1 else np.isin(held, wanted)
        for at in np.flatnonzero(is_wanted).tolist():
            ordinal = self._ordinals[bisect_right(self._ends, at)]
            leg.setdefault(self._hashes[at], []).append(ordinal)
        found = self._runs.find([one for one, _ in hashed], after)
        for (one, place), ordinals in zip(hashed, found, strict=True):
            yield place, ordinals + leg.get(one, [])

    def lowest_order(self, after: int) -> int:
        """Return a lower bound for all orders in the log beyond the ordinal ``after``."""
        at = bisect_right(self._waypoints, after)
        return min(
            self._lowest, self._lowest_orders[at] if at < len(self._lowest_orders) else _MAX_NUMBER
        )

    # ------------------------------------------------------------------ moments

    def last_waypoint(self, fits: Callable[[Waypoint], bool]) -> Waypoint:
        """Return the last waypoint for which ``fits`` is true, or one at the start of the log.

        ``fits`` must be true for all waypoints up to some point, and false after it.
        """
        at = self._count_fitting(fits)
        return self._waypoint(self._waypoints[at - 1]) if at else Waypoint(0, 0, 0, VersionVector())

    def reach(self, vector: VersionVector) -> int:
        """Return an ordinal beyond which the log has nothing that ``vector`` covers."""
        at = self._count_fitting(lambda point: not point.vector.dominates(vector))
        return self._waypoints[at] if at < len(self._waypoints) else self.position

    def _count_fitting(self, fits: Callable[[Waypoint], bool]) -> int:
        return bisect_left(self._waypoints, True, key=lambda at: not fits(self._waypoint(at)))

    def _waypoint(self, ordinal: int) -> Waypoint:
        data = self._rows.get(_WAYPOINT, 0, ordinal)
        if data is None:
            raise self._rows.damaged("a waypoint is missing")
        arrived_at_us, order, vector, *_ = unpack(data)
        return Waypoint(ordinal, arrived_at_us, order, VersionVector.from_flat(vector))

    def known(self, writer: int, sequence: int) -> tuple[int, VersionVector]:
        """Return a sequence, and the dependencies that a writer's batches up to it named.

        The returned sequence is at most ``sequence``; the caller has to read the batches in
        between.
        """
        reached, vector = None, VersionVector()
        for last, data in self._rows.through(_KNOWN, writer, sequence):
            before, flat = unpack(data)
            if before != reached:
                raise self._rows.damaged("a part of a writer's dependencies is missing")
            reached = last
            vector.join(VersionVector.from_flat(flat))
        return reached or 0, vector

    # ------------------------------------------------------------------ anchors

    def _count_writes(self, entries: Entries, base: int) -> None:
        """Count the writes of each key in a leg, and add frequent ones to ``hot``."""
        import numpy as np

        from crdtmem.history.sorted_runs import LOW_BITS, starts_of

        hashes, write_counts = entries >> LOW_BITS, self._write_counts
        starts = np.flatnonzero(starts_of(hashes))
        counts = np.diff(starts, append=len(entries))
        often = counts >= _WARM_FROM
        for start, count in zip(starts[often].tolist(), counts[often].tolist(), strict=True):
            hashed = int(hashes[start])
            total = write_counts.get(hashed, 0) + count
            if total >= _ANCHOR_EVERY:
                write_counts.pop(hashed, None)
                self.hot[hashed] = base + int(entries[start + count - 1] & np.uint64(_SPAN - 1))
            else:
                write_counts[hashed] = total
        if len(write_counts) > _WARM_KEYS:
            # The least written keys are dropped: they are read quickly without an anchor.
            self._write_counts = dict(
                sorted(write_counts.items(), key=itemgetter(1))[len(write_counts) // 2 :]
            )

    def add_anchors(
        self,
        ordinal: int,
        vector: VersionVector,
        chunks: Sequence[bytes],
        anchors: Mapping[SpaceKey, Sequence[int]],
    ) -> None:
        """Store the contents of some keys at a vector.

        ``anchors`` gives for each key the numbers of its ``chunks``. The vector must cover
        everything in the log up to ``ordinal``.
        """
        rows, flat = self._rows, pack(vector.flat())
        if rows.get(_ANCHORED, 0, ordinal) not in (None, flat):
            # This ordinal has anchors at another vector. These keys get theirs later.
            return
        last = rows.last_number(_CHUNK, ordinal)
        first = 0 if last is None else last + 1
        rows.put(_ANCHORED, 0, ordinal, flat)
        for number, chunk in enumerate(chunks, first):
            rows.put(_CHUNK, ordinal, number, chunk)
        for place, numbers in anchors.items():
            moved = [first + number for number in numbers]
            rows.put(_ANCHOR, place_hash(*place), ordinal, pack((place, moved)))
        rows.commit()

    def forget(self, ordinal: int, *, erases: bool = True) -> None:
        """Delete the anchors before an ordinal; if it ``erases``, no byte of them stays."""
        rows = self._rows
        rows.drop_below(_CHUNK, first=ordinal)
        rows.drop_below(_ANCHORED, second=ordinal)
        rows.drop_below(_ANCHOR, second=ordinal)
        rows.commit(emptied=erases)

    def anchor(self, place: SpaceKey, vector: VersionVector) -> Anchor | None:
        """Return the last anchor of a place whose vector ``vector`` covers, or ``None``."""
        hashed = place_hash(*place)
        ordinals = self._rows.numbers(_ANCHOR, hashed)
        # The vectors of anchors grow with their ordinals.
        end = bisect_left(
            ordinals, True, key=lambda at: not vector.dominates(self._anchor_vector(at))
        )
        if not end:
            return None
        ordinal = ordinals[end - 1]
        anchored, numbers = unpack(self._rows.get(_ANCHOR, hashed, ordinal) or b"")
        if anchored != place:
            return None
        chunks = [self._chunk(ordinal, number) for number in numbers]
        return Anchor(ordinal, self._anchor_vector(ordinal), chunks)

    def _chunk(self, ordinal: int, number: int) -> bytes:
        data = self._rows.get(_CHUNK, ordinal, number)
        if data is None:
            raise self._rows.damaged("a part of an anchor is missing")
        return data

    def _anchor_vector(self, ordinal: int) -> VersionVector:
        data = self._rows.get(_ANCHORED, 0, ordinal)
        if data is None:
            raise self._rows.damaged("the vector of an anchor is missing")
        return VersionVector.from_flat(unpack(data))


def _encoded(joined: JoinedState) -> bytes:
    vectors = joined.before, joined.vector, joined.base, joined.compared
    flat = [vector.flat() for vector in vectors]
    return pack((joined.first, joined.last, int(joined.kind), joined.order, *flat, joined.sets))


def _decoded(data: bytes) -> JoinedState:
    first, last, kind, order, *flat, sets = unpack(data)
    before, vector, base, compared = map(VersionVector.from_flat, flat)
    return JoinedState(first, last, Kind(kind), order, before, vector, base, compared, sets)
