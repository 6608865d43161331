"""Encodes and decodes whole states: a header, then chunks that can be read one by one.

Checkpoints and snapshots are written while transactions go on. A copy of the state would double the
memory, and a lock would stop writers. So a chunk captures some places of one table when the caller
asks for it, column by column, with each stamp written once.

The chunks therefore show different moments. The state becomes exact once every batch published
since the first chunk is joined too, after the chunks or in the order of publishing: joins are
idempotent by dot, so an entry that a chunk shows early is not added twice, and one that a batch
removed is removed again.

``chunks`` has the layout of a chunk. A packed table holds its chunks already, and they are copied.

``load_chunk`` loads a whole, checked chunk or raises ``MalformedFrame`` with the state unchanged.
It replaces only the places that the chunk names. After the last chunk, ``State.rebuild_derived``
computes digests and conflict lists.

Such fuzzy checkpoints are those of ARIES, Mohan et al. (1992).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import accumulate, repeat
from operator import attrgetter, itemgetter
from typing import Any, Final

from crdtmem.crdt.chunks import SNAPSHOT_VERSION, checked_number, columns_of, decode_chunk
from crdtmem.crdt.codec import STR_ONLY, array_header, check, pack, unpack
from crdtmem.crdt.entries import (
    NO_METADATA,
    SEQUENCE_MASK,
    Entry,
    Field,
    Siblings,
    Stamp,
    as_siblings,
    pack_dot,
    unpack_dot,
)
from crdtmem.crdt.prolonging import PROLONGS
from crdtmem.crdt.shelved_entries import may_shelve, unshelved
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import MalformedFrame

ENTRIES_PER_CHUNK: Final = 500
"""So many facts are encoded in some milliseconds; more entries would hardly make chunks smaller."""
CHUNK_BYTES: Final = 1 << 20
"""The approximate largest size of a chunk; only a chunk of a single place may exceed it."""

LATEST_ORDER: Final = "latest order"
"""The name of the highest order among a header's extra values."""

START_HASH_BYTES: Final = 8

_STARTS: Final = "starts"
_TEXTS: Final = frozenset({str, bytes})
_SMALL: Final = frozenset({int, float, bool, type(None)})
_STAMP_BYTES: Final = 24
_HASH_BYTES: Final = 16
_HEADER_LENGTH: Final = 10

_value_of: Final = itemgetter(1)
_stamp_of: Final = itemgetter(2)
_origin_of: Final = attrgetter("replica", "region", "author", "trust")

SlotName = tuple[str, "Field | None"]
Start = tuple[int, bytes]
"""The first sequence of a run's first batch, and the beginning of its hash."""
ListedOperation = tuple[bytes, int, int] | tuple[bytes, int, int, bytes]
"""An operation's id, first dot and number of deltas, and its mark if any: see ``id_records``."""

_MARKED_ROW: Final = array_header(5)


# ------------------------------------------------------------------ the header


class EncodedOperations:
    """The operations of a header, each already encoded as its row, oldest first.

    A replica holds them in this form, so a header is written without an object for each of them.
    """

    def __init__(self, rows: list[bytes]) -> None:
        self.rows = rows

    @classmethod
    def of(cls, operations: Iterable[ListedOperation]) -> EncodedOperations:
        """Encode some operations."""
        if isinstance(operations, EncodedOperations):
            return operations
        return cls([pack((one[0], *unpack_dot(one[1]), *one[2:])) for one in operations])

    def __len__(self) -> int:
        return len(self.rows)

    def __iter__(self) -> Iterator[ListedOperation]:
        return map(_listed, map(unpack, self.rows))

    def newest(self, most_bytes: int) -> EncodedOperations:
        """Return the newest operations that take at most so many bytes.

        Operations with a mark and those without may each take half, and what the others leave.
        """
        if sum(map(len, self.rows)) <= most_bytes:
            return self
        marked = [row for row in self.rows if row.startswith(_MARKED_ROW)]
        plain = [row for row in self.rows if not row.startswith(_MARKED_ROW)]
        plain = _last_rows(plain, most_bytes - min(most_bytes // 2, sum(map(len, marked))))
        return EncodedOperations(plain + _last_rows(marked, most_bytes - sum(map(len, plain))))


def _last_rows(rows: list[bytes], most_bytes: int) -> list[bytes]:
    count = bisect_right(list(accumulate(map(len, reversed(rows)))), most_bytes)
    return rows[len(rows) - count :]


def _listed(row: Any) -> ListedOperation:
    listed: Any = row[0], pack_dot(row[1], row[2]), *row[3:]
    return listed  # type: ignore[no-any-return]


@dataclass(slots=True, unsafe_hash=True)
class SnapshotHeader:
    """The header of a snapshot or checkpoint.

    ``vector`` is the version vector that the state covers; ``tips`` the last sequence and batch
    hash of each replica in it; ``clock`` the order and physical time (microseconds) of the writer;
    ``acknowledged`` the durable vectors of members; ``cuts`` the last valid sequence of evicted
    replicas; ``fenced`` the replicas with a fork, with the reason; ``operations`` recent operation
    ids with the first dot and the number of deltas; ``digest`` the digest of live dots, where the
    content is exact at ``vector``; ``extra`` plain values of other services, by name;
    ``starts`` the latest starts of each replica, oldest first (see ``replica.starts``).
    """

    vector: VersionVector
    tips: dict[int, tuple[int, bytes]] = field(default_factory=dict)
    clock: tuple[int, int] = (0, 0)
    acknowledged: dict[int, VersionVector] = field(default_factory=dict)
    cuts: dict[int, int] = field(default_factory=dict)
    fenced: dict[int, str] = field(default_factory=dict)
    operations: Iterable[ListedOperation] = field(default_factory=list)
    digest: tuple[int, int] | None = None
    extra: dict[str, Any] = field(default_factory=dict)
    starts: dict[int, tuple[Start, ...]] = field(default_factory=dict)

    @property
    def latest_order(self) -> int:
        """The highest order among the covered transactions.

        If a stored header lacks it, the order of the writer's clock stands in, which may be higher.
        """
        order = self.extra.get(LATEST_ORDER)
        return order if type(order) is int else self.clock[0]


def encode_header(header: SnapshotHeader) -> bytes:
    """Return a header's bytes; equal headers have equal bytes."""
    before = (
        SNAPSHOT_VERSION,
        header.vector.flat(),
        [(replica, *header.tips[replica]) for replica in sorted(header.tips)],
        header.clock,
        [(replica, header.acknowledged[replica].flat()) for replica in sorted(header.acknowledged)],
        sorted(header.cuts.items()),
        sorted(header.fenced.items()),
    )
    rows = EncodedOperations.of(header.operations).rows
    extra = header.extra | ({_STARTS: sorted(header.starts.items())} if header.starts else {})
    after = header.digest, {name: extra[name] for name in sorted(extra)}
    # A join of all rows at once would take 80 bytes for each of them.
    operations = [array_header(len(rows)), *map(b"".join, sliced(rows))]
    parts = array_header(_HEADER_LENGTH), *map(pack, before), *operations, *map(pack, after)
    return b"".join(parts)


def decode_header(data: bytes) -> SnapshotHeader:
    """Decode and check a header; raises ``MalformedFrame``."""
    body = unpack(data)
    try:
        return _header(body)
    except (TypeError, ValueError, KeyError, IndexError) as error:
        raise MalformedFrame(f"a snapshot header with the wrong shape: {error}") from error


def _header(body: Any) -> SnapshotHeader:
    check(type(body) is tuple and len(body) == _HEADER_LENGTH, "the header")
    version, vector, tips, clock, acknowledged, cuts, fenced, operations, digest, extra = body
    check(version == SNAPSHOT_VERSION, "the version")
    covered = VersionVector.from_flat(vector)
    ends: dict[int, tuple[int, bytes]] = {}
    for replica, last, hashed in tips:
        check(type(hashed) is bytes and len(hashed) == _HASH_BYTES, "a tip")
        check(covered.get(checked_number(replica)) == checked_number(last), "a tip")
        ends[replica] = (last, hashed)
    order, physical_us = clock
    for identity, replica, sequence, count, *mark in operations:
        check([*map(type, mark)] in ([], [bytes]), "an operation id")
        check(type(identity) is bytes and checked_number(replica) > 0, "an operation id")
        check(checked_number(sequence) > 0 and checked_number(count) >= 0, "an operation id")
    check(all(type(reason) is str for _, reason in fenced), "a fence")
    check(type(extra) is dict and set(map(type, extra)) <= STR_ONLY, "the extra values")
    starts = _starts(extra.pop(_STARTS, ()), covered)
    if digest is not None:
        first, second = digest
        digest = (checked_number(first), checked_number(second))
    return SnapshotHeader(
        covered,
        ends,
        (checked_number(order), checked_number(physical_us)),
        {checked_number(replica): VersionVector.from_flat(flat) for replica, flat in acknowledged},
        {checked_number(replica): checked_number(last) for replica, last in cuts},
        {checked_number(replica): reason for replica, reason in fenced},
        # A stored header may list operations without deltas, which have no dot.
        [_listed(row) for row in operations if row[3]],
        digest,
        extra,
        starts,
    )


def _starts(rows: Any, covered: VersionVector) -> dict[int, tuple[Start, ...]]:
    found: dict[int, tuple[Start, ...]] = {}
    for replica, starts in rows:
        before, last = 0, covered.get(checked_number(replica), 0)
        for first, hashed in starts:
            check(before < checked_number(first) <= last, "a start")
            check(type(hashed) is bytes and len(hashed) == START_HASH_BYTES, "a start")
            before = first
        found[replica] = tuple(starts)
    return found


# ------------------------------------------------------------------ writing chunks


def encode_chunks(state: State, *, entries_per_chunk: int = ENTRIES_PER_CHUNK) -> Iterator[bytes]:
    """Yield the chunks of a state, each captured when it is requested.

    The state may change between two chunks; the module's docstring says how the whole becomes
    exact.
    """
    for table in list(state.tables.values()):
        yield from encode_table(table, entries_per_chunk=entries_per_chunk)


def encode_table(table: Table, *, entries_per_chunk: int = ENTRIES_PER_CHUNK) -> Iterator[bytes]:
    """Yield the chunks of one table, like ``encode_chunks``; it neither unpacks nor uses it."""
    packed = table.packed
    if packed is None:
        for some in sliced(places_of(table.view()), entries_per_chunk):
            yield from encode_places(table, some)
        return
    for data in packed.chunks():
        if table.packed is packed:
            yield data
        else:
            # The table may have changed, and the old chunk would bring removed entries back.
            yield from encode_places(table, columns_of(data).places())


def places_of(table: Table) -> Iterator[SlotName]:
    """Return the places of a table; the fields of a key are listed when its turn comes."""
    keys = list(table.slots)
    if not table.nested:
        return zip(keys, repeat(None))
    return ((key, name) for key in keys for name in list(table.slots.get(key, ())))


def encode_places(table: Table, places: list[SlotName]) -> Iterator[bytes]:
    """Yield chunks of the named places of a table; empty places are left out."""
    slots: list[Any]
    held = table.view().slots
    if table.nested:
        slots = [held.get(key, NO_METADATA).get(name) for key, name in places]
    else:
        slots = [held.get(key) for key, _ in places]
        if may_shelve(table.space, table.datatype):
            slots = unshelved(slots)
    if None in slots:
        places = [place for place, slot in zip(places, slots, strict=True) if slot is not None]
        slots = [slot for slot in slots if slot is not None]
    if not slots:
        return
    if len(slots) > 1 and _weight_bytes(slots) > CHUNK_BYTES:
        for part in _parts(places, slots):
            # Its slots are read again, since a chunk shows the moment of its request.
            yield from encode_places(table, part)
        return
    yield _encode(table, places, slots)


def _parts(places: list[SlotName], slots: list[Any]) -> list[list[SlotName]]:
    """Divide places whose slots are too much for one chunk; each slot is weighed once."""
    parts: list[list[SlotName]] = []
    room = 0
    for place, slot in zip(places, slots, strict=True):
        weight = _weight_bytes([slot])
        if weight > room or not parts:
            parts.append([])
            room = CHUNK_BYTES
        parts[-1].append(place)
        room -= weight
    return parts


def _weight_bytes(slots: list[Any]) -> int:
    """Return the approximate encoded size of slots, without encoding them."""
    if Siblings in set(map(type, slots)):
        slots = [entry for slot in slots for entry in as_siblings(slot)]
    values = list(map(_value_of, slots))
    kinds = set(map(type, values))
    total = _STAMP_BYTES * len(slots)
    if kinds <= _TEXTS:
        total += sum(map(len, values))
    elif not kinds <= _SMALL:
        total += sum(map(_value_bytes, values))
    stamps = _stamps_of([slot for slot in slots if slot[2].metadata]).values()
    return total + sum([len(pack(stamp.metadata)) for stamp in stamps])


def _stamps_of(entries: list[Entry]) -> dict[int, Stamp]:
    """Return the stamps of some entries by ``id``, in their order."""
    stamps = list(map(_stamp_of, entries))
    return dict(zip(map(id, stamps), stamps, strict=True))


def _value_bytes(value: Any) -> int:
    """Return the approximate size of a value that adds to that of its stamp.

    Slots weigh no more together than one by one. So slots that are too much for one chunk always
    make several parts.
    """
    kind = type(value)
    if kind is str or kind is bytes:
        return len(value)
    # Encoding is faster than a walk through a value of many parts.
    return len(pack(value)) if kind is tuple or kind is dict else 0


def _encode(table: Table, places: list[SlotName], slots: list[Any]) -> bytes:
    counts: list[int] | None = None
    entries: list[Entry] = slots
    if Siblings in set(map(type, slots)):
        counts = [len(slot) if type(slot) is Siblings else 1 for slot in slots]
        entries = [entry for slot in slots for entry in as_siblings(slot)]
    stamps = _stamps_of(entries)
    column: list[int] | int = 0
    if len(stamps) == len(entries) > 1:
        column = list(range(len(entries)))
    elif len(stamps) > 1:
        index = dict(zip(stamps, range(len(stamps)), strict=True))
        column = list(map(index.__getitem__, map(id, map(_stamp_of, entries))))
    origins, rows = _stamp_rows(list(stamps.values()))
    return pack(
        (
            SNAPSHOT_VERSION,
            table.space,
            table.datatype,
            origins,
            rows,
            [key for key, _ in places],
            [_field_out(name) for _, name in places] if table.nested else None,
            counts,
            [entry[0] & SEQUENCE_MASK for entry in entries],
            [entry[1] for entry in entries],
            column,
        )
    )


def _stamp_rows(stamps: list[Stamp]) -> tuple[list[Any], list[tuple[Any, ...]]]:
    """Return the origins of some stamps without repetition, and a row for each stamp."""
    of_each = list(map(_origin_of, stamps))
    origins = {origin: number for number, origin in enumerate(dict.fromkeys(of_each))}
    rows = [
        (at, one.order, one.physical_us - one.order)
        if one.expires_at_us is None and not one.metadata
        else (at, one.order, one.physical_us - one.order, one.expires_at_us, one.metadata or None)
        for at, one in zip(map(origins.__getitem__, of_each), stamps, strict=True)
    ]  # fmt: skip
    return list(origins), rows


def _field_out(name: Any) -> Any:
    return tuple(unpack_dot(name)) if type(name) is int else name


# ------------------------------------------------------------------ reading chunks


def load_chunk(state: State, data: bytes) -> int:
    """Load a chunk into a state, replacing the places that it names; returns the number of entries.

    Raises ``MalformedFrame`` with the state unchanged.
    """
    content = decode_chunk(state.shapes, data)
    state.expiring |= any(stamp.expires_at_us is not None for stamp in content.stamps)
    state.prolonged |= any(PROLONGS in stamp.metadata for stamp in content.stamps)
    content.put_into(state.table(content.space, content.datatype).slots)
    return content.entries
