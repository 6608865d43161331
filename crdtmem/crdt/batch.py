"""Encodes and decodes batches: consecutive deltas of one replica, in whole transactions.

A batch is the unit of the log, the wire, fsync and checksums. It is never encoded again, so that it
has the same bytes everywhere. Each batch holds the hash of the previous one, which exposes a copied
store that reuses dots.

Deltas with the same space, datatype and metadata form a *segment*, stored column by column. The
position implies the dot. A superseded dot of the writer is a distance, usually one byte; a dot of
another replica refers to a table of replica ids. Dependencies list only changes since the
previous batch. In the first batch of a run they begin with ``0, 0``: see ``replica.starts``.

Layout (MessagePack; the exact specification is in ``docs/formats/deltas.md``)::

    batch       = [version, replica, first_sequence, count, previous_hash, region,
                   replicas, dependencies, spaces, order_base, physical_base, transactions]
    transaction = [order - order_base, physical - physical_base, metadata | nil, segments]
    segment     = [space, datatype, keys, fields, values, superseded, metadata | nil]
    keys        = key | [key, …] | [prefix, [rests of the keys, joined by U+0000]]
    values      = nil | [value, …] | {"c": [[first component, …], [second component, …], …]}

``decode_batch`` returns a batch whose every column is checked, or raises ``MalformedFrame``. The
hash of a batch is the first half of the SHA-256 of its bytes, since processors have instructions
for it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import repeat
from typing import Any, Final

from msgpack import Unpacker

from crdtmem.crdt.codec import INT_ONLY, STR_ONLY, check, pack, unpack
from crdtmem.crdt.columns import (
    Distances,
    as_column,
    distance_bytes,
    distances_of,
    lead_before,
    unpack_keys,
    unpack_rows,
)
from crdtmem.crdt.entries import (
    AUTHOR,
    EXPIRY,
    NO_METADATA,
    OPERATION_ID,
    SEQUENCE_BITS,
    SEQUENCE_MASK,
    TRUST,
    Field,
    Metadata,
    Stamp,
    ascending,
)
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import MalformedFrame

BATCH_VERSION: Final = 1

_FIELDS_BEFORE_TABLE: Final = 6
REDACTED_VERSION: Final = 2
"""The version of a redacted batch (see ``redaction``), which stays in the log and is never sent."""
GENESIS_HASH: Final = bytes(16)
REGION_BYTES: Final = 64
"""The longest name of a region, in bytes of UTF-8."""

_HEADER_LENGTH: Final = 12
_START_MARK: Final = (0, 0)
_TIME_LIMIT_US: Final = 1 << 63

SpaceName = tuple[str, ...]
SpaceKey = tuple[SpaceName, str]
"""A space, and a key in it."""
KeyPlace = tuple[SpaceName, int, str]
"""A space, the code of a datatype, and a key."""
SpaceTest = Callable[[SpaceName], bool]
"""Chooses spaces, such as those that a caller may see."""
Tips = Mapping[int, tuple[int, bytes]]
"""By replica, the last sequence and the hash of its latest batch."""
Superseded = "int | tuple[int, ...]"
"""The dots that a delta supersedes: 0: none; n: the writer's dot n before it; a tuple: these."""


def hash_of(data: bytes) -> bytes:
    """Return the 16-byte hash of a batch."""
    return hashlib.sha256(data).digest()[:16]


@dataclass(slots=True)
class Segment:
    """A run of consecutive deltas of one transaction with one space, datatype and stamp.

    ``first`` is the integer dot of the first delta, ``count`` the number of deltas. ``keys`` is a
    column, or one text for all deltas. ``fields`` is ``None`` for datatypes without fields, else a
    column (0 in a column of dots stands for the delta's own dot). ``values`` is ``None`` for
    removals. ``superseded`` is ``None`` when nothing is superseded, else a column of
    ``Superseded``: an array where all are plain distances (see ``columns``).
    """

    space: SpaceName
    datatype: int
    first: int
    count: int
    keys: Any
    fields: Any
    values: Any
    superseded: Any
    stamp: Stamp

    @property
    def written_keys(self) -> Sequence[str]:
        """The keys of the deltas. A key that all of them share is given once."""
        return (self.keys,) if type(self.keys) is str else self.keys

    @property
    def distinct_keys(self) -> Iterable[str]:
        """The keys of the deltas, each once."""
        return (self.keys,) if type(self.keys) is str else dict.fromkeys(self.keys)

    @property
    def key_column(self) -> Iterable[str]:
        """The key of each delta."""
        return repeat(self.keys, self.count) if type(self.keys) is str else self.keys

    def deltas(self) -> Iterator[tuple[int, str, Field | None, Any, tuple[int, ...]]]:
        """Yield ``(dot, key, field, value, superseded dots)``; removals have the value ``REMOVED``.

        Slower than reading the columns, as joins do.
        """
        for index in range(self.count):
            dot = self.first + index
            key = self.keys if type(self.keys) is str else self.keys[index]
            field = None if self.fields is None else self.fields[index]
            value = REMOVED if self.values is None else self.values[index]
            superseded = 0 if self.superseded is None else self.superseded[index]
            yield (
                dot,
                key,
                dot if field == 0 and type(field) is int else field,
                value,
                superseded_dots(superseded, dot),
            )


class _Removed:
    """The value of a delta that only removes."""

    def __repr__(self) -> str:
        return "REMOVED"


REMOVED: Final = _Removed()


def superseded_dots(superseded: Any, dot: int) -> tuple[int, ...]:
    """Return an item of a column of ``Superseded`` as a tuple of dots."""
    if type(superseded) is tuple:
        return superseded
    return (dot - superseded,) if superseded else ()


@dataclass(slots=True)
class BatchHeader:
    """The fields of a batch that are known without its transactions."""

    replica: int
    first: int
    count: int
    previous_hash: bytes
    region: str
    dependencies: dict[int, int]
    is_start: bool = False

    @property
    def last(self) -> int:
        """The sequence of the last delta."""
        return self.first + self.count - 1


@dataclass(slots=True)
class Batch:
    """A decoded batch: its header, its segments in dot order, and its original bytes.

    ``transactions`` holds, per transaction, ``(order, physical_us, metadata, index of its first
    segment)``.
    """

    header: BatchHeader
    transactions: list[tuple[int, int, Metadata, int]]
    segments: list[Segment]
    data: bytes
    hash: bytes

    def operations(self) -> list[tuple[bytes, int, Metadata, list[Segment]]]:
        """Return ``(id, order, metadata, segments)`` of the transactions with an operation id."""
        found = []
        transactions, count = self.transactions, len(self.transactions)
        if count == 1 and not transactions[0][2]:
            return []
        for following, (order, _, metadata, first) in enumerate(transactions, 1):
            identity = metadata.get(OPERATION_ID) if metadata else None
            if type(identity) is bytes:
                end = transactions[following][3] if following < count else None
                found.append((identity, order, metadata, self.segments[first:end]))
        return found


class ReplicaTable:
    """The ids of other replicas that one batch refers to, each listed once."""

    __slots__ = ("index", "own")

    def __init__(self, own: int) -> None:
        self.own = own
        self.index: dict[int, int] = {}

    def flat(self, dots: Iterable[int]) -> list[int]:
        """Return dots as ``[replica index, sequence, …]``; the writer's own index is 0."""
        numbers: list[int] = []
        for dot in dots:
            numbers += (self.of(dot >> SEQUENCE_BITS), dot & SEQUENCE_MASK)
        return numbers

    def of(self, replica: int) -> int:
        """Return the index of a replica, adding the replica if it is new."""
        if replica == self.own:
            return 0
        return self.index.setdefault(replica, len(self.index) + 1)


def encode_dots_column(column: Any, table: ReplicaTable) -> Any:
    """Return a column of ``Superseded`` in its wire form."""
    if type(column) is list:
        column = as_column(column)
    if column is None:
        return None
    if type(column) is Distances:
        return distance_bytes(column)
    return [table.flat(item) if type(item) is tuple else item for item in column]


def replica_table_of(data: bytes) -> tuple[bytes, tuple[int, ...], bytes]:
    """Split a valid batch into the bytes before its table of replica ids, the ids, and the rest."""
    reader = Unpacker(use_list=False, max_buffer_size=len(data))
    reader.feed(data)
    reader.read_array_header()
    for _ in range(_FIELDS_BEFORE_TABLE):
        reader.skip()
    begin, ids = reader.tell(), reader.unpack()
    return data[:begin], ids, data[reader.tell() :]


def encode_batch(
    header: BatchHeader,
    table: ReplicaTable,
    spaces: Iterable[SpaceName],
    bases: tuple[int, int],
    transactions: list[bytes],
) -> bytes:
    """Return a batch's bytes from its already encoded transactions."""
    # Most batches have none.
    dependencies = header.dependencies and table.flat(
        replica << SEQUENCE_BITS | sequence
        for replica, sequence in sorted(header.dependencies.items())
    )
    if header.is_start:
        dependencies = [*_START_MARK, *dependencies]
    head = pack(
        (
            BATCH_VERSION,
            header.replica,
            header.first,
            header.count,
            header.previous_hash,
            header.region,
            tuple(table.index),
            dependencies or (),
            tuple(spaces),
            bases[0],
            bases[1],
            (),
        )
    )
    # The last element was packed as an empty array of one byte, which the transactions replace.
    return b"".join((head[:-1], array_header(len(transactions)), *transactions))


def array_header(length: int) -> bytes:
    """Return the MessagePack header of an array of that many elements."""
    if length < 16:
        return bytes((0x90 | length,))
    if length < 1 << 16:
        return b"\xdc" + length.to_bytes(2, "big")
    return b"\xdd" + length.to_bytes(4, "big")


def decode_batch(
    data: bytes, *, known_fields: Mapping[int, bool] | None = None, from_log: bool = False
) -> Batch:
    """Decode and check a batch; raises ``MalformedFrame``.

    ``known_fields`` maps a datatype's code to whether the datatype has fields; a batch with an
    unknown datatype is refused. ``from_log`` also accepts a redacted batch, whose hash is that of
    the original.
    """
    body = unpack(data)
    try:
        if from_log and body[0] == REDACTED_VERSION:
            hashes = body[4]
            original = (BATCH_VERSION, *body[1:4], hashes[:16], *body[5:])
            return _decode(original, data, known_fields, hashes[16:])
        return _decode(body, data, known_fields)
    except (TypeError, ValueError, IndexError, KeyError, AttributeError) as error:
        raise MalformedFrame(f"a batch with the wrong shape: {error}") from error


def _decode(
    body: Any, data: bytes, known_fields: Mapping[int, bool] | None, hashed: bytes = b""
) -> Batch:
    if type(body) is not tuple or len(body) != _HEADER_LENGTH or body[0] != BATCH_VERSION:
        raise ValueError("not a batch of a version that is known here")
    _, replica, first, count, previous, region, foreign, dependencies = body[:8]
    spaces, order_base, physical_base, listed = body[8:]
    if not (
        type(replica)
        is type(first)
        is type(count)
        is type(order_base)
        is type(physical_base)
        is int
        and replica > 0
        and first > 0
        and count > 0
        and first + count <= SEQUENCE_MASK
        and type(previous) is bytes
        and len(previous) == 16
        and type(region) is str
        and len(region) <= REGION_BYTES
    ):
        raise ValueError("the header is malformed")
    replicas = (replica, *foreign)
    if foreign:
        check(all(type(other) is int and other > 0 for other in foreign), "the replica table")
        check(len(set(replicas)) == len(replicas), "the replica table")
    if is_start := dependencies != () and dependencies[:2] == _START_MARK:
        dependencies = dependencies[2:]
    required = VersionVector() if dependencies == () else _dependencies(dependencies, replicas)
    names = _space_names(spaces)
    header = BatchHeader(replica, first, count, previous, region, required, is_start)
    transactions: list[tuple[int, int, Metadata, int]] = []
    segments: list[Segment] = []
    start = dot = replica << SEQUENCE_BITS | first
    for order_step, physical_step, metadata, parts in listed:
        if not (type(order_step) is type(physical_step) is int):
            raise ValueError("a transaction's stamp is malformed")
        order, physical_us = order_base + order_step, physical_base + physical_step
        if not (0 <= order < _TIME_LIMIT_US and 0 <= physical_us < _TIME_LIMIT_US):
            raise ValueError("a transaction's stamp is malformed")
        if type(parts) is not tuple or not parts:
            raise ValueError("a transaction is malformed")
        shared = NO_METADATA if metadata is None else decode_metadata(metadata)
        transactions.append((order, physical_us, shared, len(segments)))
        stamp = decode_stamp(replica, region, order, physical_us, shared)
        for part in parts:
            segment = decode_segment(part, names, replicas, dot, stamp, shared, known_fields)
            segments.append(segment)
            dot += segment.count
    if dot - start != count:
        raise ValueError("the number of deltas is malformed")
    return Batch(header, transactions, segments, data, hashed or hash_of(data))


def _dependencies(numbers: Any, replicas: tuple[int, ...]) -> VersionVector:
    dots = _dots(numbers, replicas)
    required = VersionVector((dot >> SEQUENCE_BITS, dot & SEQUENCE_MASK) for dot in dots)
    check(replicas[0] not in required and 0 not in required.values(), "the dependencies")
    return required


def _space_names(names: Any) -> list[SpaceName]:
    # Plain loops: most batches have one space with few labels.
    for name in names:
        for label in name if type(name) is tuple else (None,):
            if type(label) is not str:
                raise ValueError("a space's name is malformed")
    return list(names)


def _dots(numbers: Any, replicas: tuple[int, ...]) -> tuple[int, ...]:
    if type(numbers) is tuple and len(numbers) == 2:
        # Nearly always a delta supersedes one entry.
        index, sequence = numbers
        check(type(index) is type(sequence) is int and index >= 0 <= sequence, "a list of dots")
        return (replicas[index] << SEQUENCE_BITS | sequence,)
    check(
        type(numbers) is tuple and set(map(type, numbers)) <= INT_ONLY and len(numbers) % 2 == 0,
        "a list of dots",
    )
    check(not numbers or min(numbers) >= 0, "a list of dots")
    pairs = zip(numbers[::2], numbers[1::2], strict=True)
    return tuple([replicas[index] << SEQUENCE_BITS | sequence for index, sequence in pairs])


def _dots_column(column: Any, count: int, replicas: tuple[int, ...], sequence: int) -> Any:
    """Return a checked column of ``Superseded``; no distance may lead before the first dot."""
    if column is None:
        return None
    if type(column) is bytes:
        distances = distances_of(column, count)
        # A sequence that does not fit the width of the distances exceeds them all.
        if sequence >> 8 * distances.itemsize == 0 and lead_before(distances, sequence):
            raise ValueError("a column of dots is malformed")
        return distances
    check(type(column) is tuple and len(column) == count, "a column of dots")
    column = tuple([item if type(item) is int else _dots(item, replicas) for item in column])
    for index, item in enumerate(column):
        if type(item) is int and not 0 <= item < sequence + index:
            raise ValueError("a column of dots is malformed")
    return column


def decode_metadata(metadata: Any) -> Metadata:
    """Return metadata from the wire, checked; raises ``ValueError``."""
    check(type(metadata) is dict and set(map(type, metadata)) <= STR_ONLY, "metadata")
    return metadata  # type: ignore[no-any-return]


def decode_stamp(
    replica: int, region: str, order: int, physical_us: int, metadata: Metadata
) -> Stamp:
    """Return the stamp of a transaction's deltas; raises ``ValueError``."""
    if not metadata:
        return Stamp(replica, order, physical_us, "", region)
    rest = {name: item for name, item in metadata.items() if name not in (AUTHOR, TRUST, EXPIRY)}
    author, trust = metadata.get(AUTHOR, ""), metadata.get(TRUST, 0)
    expires_at_us = metadata.get(EXPIRY)
    check(type(author) is str and type(trust) is int, "metadata")
    check(type(metadata.get(OPERATION_ID, b"")) is bytes, "metadata")
    check(expires_at_us is None or type(expires_at_us) is int, "metadata")
    return Stamp(
        replica, order, physical_us, author, region, trust, expires_at_us, rest or NO_METADATA
    )


def segment_stamp(stamp: Stamp, shared: Metadata, own: Metadata) -> Stamp:
    """Return the stamp of a segment, whose own metadata overrides that of its transaction.

    ``stamp`` and ``shared`` are those of the transaction. The writer makes its stamps here too:
    reads depend on stamps, and no digest would show that it holds others than its peers decode.
    """
    metadata = ascending({**shared, **own})
    return decode_stamp(stamp.replica, stamp.region, stamp.order, stamp.physical_us, metadata)


def decode_segment(
    part: Any,
    names: list[SpaceName],
    replicas: tuple[int, ...],
    dot: int,
    stamp: Stamp,
    shared: Metadata,
    known_fields: Mapping[int, bool] | None,
) -> Segment:
    """Decode and check one segment whose first delta has the given dot.

    ``stamp`` and ``shared`` are the stamp of the transaction and the metadata that it was made
    from. Raises ``ValueError``, ``TypeError``, ``KeyError`` or ``IndexError`` for a wrong shape.
    """
    space, datatype, keys, fields, values, superseded, metadata = part
    if not (type(space) is type(datatype) is int and 0 <= space < len(names)):
        raise ValueError("a segment is malformed")
    has_fields = fields is not None if known_fields is None else known_fields[datatype]
    if type(values) is dict:
        values = unpack_rows(values)
    if type(keys) is str:
        columns = [column for column in (values, superseded, fields) if isinstance(column, tuple)]
        check(bool(columns), "a segment")
        count = len(columns[0])
    else:
        keys = unpack_keys(keys)
        count = len(keys)
    if not count or not (values is None or (isinstance(values, tuple) and len(values) == count)):
        raise ValueError("a column of values is malformed")
    if metadata is not None:
        stamp = segment_stamp(stamp, shared, decode_metadata(metadata))
    return Segment(
        names[space],
        datatype,
        dot,
        count,
        keys,
        _fields_column(fields, count, replicas, dot) if has_fields else None,
        values,
        _dots_column(superseded, count, replicas, dot & SEQUENCE_MASK),
        stamp,
    )


def _fields_column(column: Any, count: int, replicas: tuple[int, ...], dot: int) -> Any:
    """Return the fields: text, bytes, or dots (0: own; n: a distance; a pair: a foreign dot)."""
    if column is None:
        return (0,) * count
    check(type(column) is tuple and len(column) == count, "a column of fields")
    if set(map(type, column)) <= {str, bytes}:
        return column
    fields: list[Field] = []
    sequence = dot & SEQUENCE_MASK
    for index, item in enumerate(column):
        if type(item) is int:
            # The distance may reach back to the writer's first dot.
            check(0 <= item < sequence + index, "a field")
            fields.append(dot + index - item if item else 0)
        elif type(item) is tuple:
            check(len(item) == 2, "a field")
            fields.append(_dots(item, replicas)[0])
        else:
            check(type(item) in (str, bytes), "a field")
            fields.append(item)
    return fields
