"""Extracts the deltas of some keys from an encoded batch, without decoding the others.

The versions of one key are scattered over batches of hundreds of deltas of other keys. Unpacking a
batch is one fast library call; checking and building its segments is slow. So the encoded columns
of keys are searched, and only the matching deltas are cut out, as segments of their own, and
decoded by the same code as a whole batch. The hashes of places, for the index of the log, are read
off the same columns.

Invariants: an excerpt equals the segments of ``decode_batch`` without the deltas of other keys:
same dots, values, superseded dots and stamps, in the same order. The hash of a place does not
depend on the column in which it was written. A delta in a user's space counts as one of its main
space, in hashes and in excerpts, so the history of a fact is found by its id, also after a delete
or a move.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Container, Iterable, Iterator, Sequence, Set
from itertools import repeat
from typing import Any, Final, NamedTuple
from zlib import crc32

from crdtmem.crdt.batch import (
    Batch,
    Segment,
    SpaceKey,
    SpaceName,
    decode_metadata,
    decode_segment,
    decode_stamp,
)
from crdtmem.crdt.chosen_segments import delta_count
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.columns import COLUMN_FROM, distances_of, unpack_keys
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.entries import AUTHOR, NO_METADATA, SEQUENCE_BITS
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.errors import MalformedFrame

_SEPARATOR: Final = "\0"
_FEW: Final = 8
"""Each of so few keys is searched for in a column; of more, the column is passed once."""


class StampAt(NamedTuple):
    """The order of a transaction, its last sequence and its physical time."""

    order: int
    last: int
    physical_us: int


# ------------------------------------------------------------------ hashes


def _seed(space: SpaceName) -> int:
    return crc32(pack(main_space_of(space)))


def place_hash(space: SpaceName, key: str) -> int:
    """Return the 32-bit hash of a place, which is equal in every process."""
    return crc32(key.encode(), _seed(space))


def author_place(author: str) -> SpaceKey:
    """Return the pseudo-key under which the log index lists the records that an author wrote.

    Its space has the empty name, which callers cannot use, so it collides with no real key.
    """
    return (), author


def _author_hashes(authors: Iterable[str | None]) -> list[int]:
    return [place_hash(*author_place(author)) for author in authors if author]


def _column_hashes(keys: Any, seed: int) -> Iterable[int]:
    """Return the hash of each key of an encoded column, whatever its form."""
    if type(keys) is str:
        return (crc32(keys.encode(), seed),)
    if len(keys) == 1:
        return (crc32(keys[0].encode(), seed),)
    if len(keys) == 2 and type(keys[1]) is tuple:
        # A CRC can be continued, so the common prefix is hashed once.
        prefix, (rests,) = keys
        seed = crc32(prefix.encode(), seed)
        return map(crc32, rests.encode().split(b"\0"), repeat(seed))
    return [crc32(key.encode(), seed) for key in keys]


def chunk_hashes(chunk: bytes) -> list[int]:
    """Return the hash of each place in a chunk of a state."""
    _, space, _, _, _, keys, *_ = unpack(chunk)
    return list(_column_hashes(keys, _seed(space)))


class BatchContents(NamedTuple):
    """The lowest and the highest order of a batch, and its dependencies."""

    first_order: int
    last_order: int
    dependencies: dict[int, int]


def read_contents(data: bytes, hashes: array[int]) -> BatchContents:
    """Return the contents of a joined batch, and add the hashes of its places and authors.

    Raises ``MalformedFrame``.
    """
    body = unpack(data)
    try:
        _, _, _, _, _, _, others, flat, names, order_base, _, listed = body
        seeds = [_seed(space) for space in names]
        authors: set[str | None] = set()
        for _, _, metadata, parts in listed:
            if metadata:
                authors.add(metadata.get(AUTHOR))
            for part in parts:
                hashes.extend(_column_hashes(part[2], seeds[part[0]]))
                if part[6]:
                    authors.add(part[6].get(AUTHOR))
        hashes.extend(_author_hashes(authors))
        # Orders rise from one transaction to the next.
        orders = order_base + listed[0][0], order_base + listed[-1][0]
        return BatchContents(*orders, _dependencies(others, flat))
    except (TypeError, ValueError, IndexError, KeyError, AttributeError) as error:
        raise MalformedFrame(f"a batch with the wrong shape: {error}") from error


def contents_of(batch: Batch, hashes: array[int]) -> BatchContents:
    """Do as ``read_contents`` with a decoded batch, which is faster."""
    space: SpaceName = ()
    seed = 0
    for segment in batch.segments:
        if segment.space is not space:
            space = segment.space
            seed = _seed(space)
        keys = segment.keys
        if type(keys) is not str and len(keys) >= COLUMN_FROM:
            parts = _SEPARATOR.join(keys).encode().split(b"\0")
            if len(parts) == len(keys):
                hashes.extend(map(crc32, parts, repeat(seed)))
                continue
        hashes.extend(_column_hashes(keys, seed))
    hashes.extend(_author_hashes({segment.stamp.author for segment in batch.segments}))
    orders = batch.transactions[0][0], batch.transactions[-1][0]
    return BatchContents(*orders, dict(batch.header.dependencies))


def _dependencies(others: Sequence[int], flat: Sequence[int]) -> dict[int, int]:
    """Return the dependencies of a batch from their encoded form; index 0 marks a start."""
    return {others[flat[at] - 1]: flat[at + 1] for at in range(0, len(flat), 2) if flat[at]}


def read_dependencies(data: bytes) -> dict[int, int]:
    """Return the dependencies of a joined batch."""
    _, _, _, _, _, _, others, flat, *_ = unpack(data)
    return _dependencies(others, flat)


def region_of(data: bytes) -> str:
    """Return the region in which a joined batch was written."""
    return str(unpack(data)[5])


def places_hashed(data: bytes, wanted: Set[int]) -> dict[int, list[SpaceKey]]:
    """Return the places of a joined batch whose hash is in ``wanted``, by hash."""
    found: dict[int, list[SpaceKey]] = {}
    body = unpack(data)
    for _, _, _, parts in body[11]:
        for number, _, keys, *_ in parts:
            space = main_space_of(body[8][number])
            hashes = list(_column_hashes(keys, _seed(space)))
            for hashed in wanted & set(hashes):
                names = (keys,) if type(keys) is str else unpack_keys(keys)
                matching = {
                    name for name, other in zip(names, hashes, strict=True) if other == hashed
                }
                found.setdefault(hashed, []).extend((space, name) for name in sorted(matching))
    return found


# ------------------------------------------------------------------ excerpts


def cut_out(data: bytes, places: Collection[SpaceKey]) -> list[Segment]:
    """Return the deltas of some places in a batch, as segments in dot order.

    The batch must have been joined, and so validated, before. Raises ``MalformedFrame``.
    """
    body = unpack(data)
    try:
        return list(_matching_segments(body, places))
    except (TypeError, ValueError, IndexError, KeyError, AttributeError) as error:
        raise MalformedFrame(f"a batch with the wrong shape: {error}") from error


def _matching_segments(body: Any, places: Collection[SpaceKey]) -> Iterator[Segment]:
    _, replica, first, count, _, region, others, _, names, order_base, physical_base, listed = body
    keys_of: dict[SpaceName, dict[str, None]] = {}
    for space, key in places:
        keys_of.setdefault(space, {})[key] = None
    names = list(map(main_space_of, names))
    wanted = {number: keys_of[space] for number, space in enumerate(names) if space in keys_of}
    if not wanted:
        return
    parts = [part for transaction in listed for part in transaction[3]]
    found = [
        index for index, part in enumerate(parts) if _may_contain(part[2], wanted.get(part[0]))
    ]
    if not found:
        return
    owners = [transaction for transaction in listed for _ in transaction[3]]
    replicas = (replica, *others)
    dot, after = replica << SEQUENCE_BITS | first, 0
    for index in found:
        # With one delta per segment, as in a commit of many callers, none has to be counted.
        before = parts[after:index]
        dot += len(before) if count == len(parts) else sum(map(delta_count, before))
        after, part = index, parts[index]
        order, physical_us, metadata, _ = owners[index]
        shared = NO_METADATA if metadata is None else decode_metadata(metadata)
        times = order_base + order, physical_base + physical_us
        stamp = decode_stamp(replica, region, *times, shared)
        for offset, piece in _pieces(part, wanted[part[0]]):
            yield decode_segment(piece, names, replicas, dot + offset, stamp, shared, NESTED)


def _may_contain(keys: Any, wanted: Container[str] | None) -> bool:
    """Return quickly whether a column may contain any of the keys; ``False`` is certain."""
    if wanted is None:
        return False
    if type(keys) is str:
        return keys in wanted
    return len(keys) != 1 or keys[0] in wanted


def _pieces(part: Any, wanted: Collection[str]) -> Iterator[tuple[int, Any]]:
    """Yield the deltas of some keys in a segment, each with its offset from the first."""
    space, datatype, keys, fields, values, superseded, metadata = part
    if type(keys) is str:
        yield 0, part
        return
    if len(keys) == 2 and type(keys[1]) is tuple and len(wanted) <= _FEW:
        prefix, (rests,) = keys
        ends = [key[len(prefix) :] for key in wanted if key.startswith(prefix)]
        if not any(end in rests for end in ends):
            return
    names = unpack_keys(keys)
    places: list[int] = []
    if len(wanted) > _FEW:
        places += [at for at, name in enumerate(names) if name in wanted]
    for key in wanted if len(wanted) <= _FEW else ():
        at = -1
        for _ in range(names.count(key)):
            at = names.index(key, at + 1)
            places.append(at)
    for at in sorted(places):
        yield (
            at,
            (
                space,
                datatype,
                (names[at],),
                None if fields is None else (fields[at],),
                _value_at(values, at),
                _superseded_at(superseded, at, len(names)),
                metadata,
            ),
        )


def _value_at(values: Any, at: int) -> Any:
    if values is None:
        return None
    if type(values) is dict:
        return (tuple([component[at] for component in values["c"]]),)
    return (values[at],)


def _superseded_at(superseded: Any, at: int, length: int) -> Any:
    if superseded is None:
        return None
    if type(superseded) is bytes:
        superseded = distances_of(superseded, length)
    return (superseded[at],)


# ------------------------------------------------------------------ one transaction's stamp


def stamp_at(data: bytes, sequence: int) -> StampAt:
    """Return times and last sequence of the transaction that contains a sequence of a joined batch.

    Raises ``MalformedFrame`` if the batch does not contain the sequence.
    """
    body = unpack(data)
    try:
        _, _, first, count, _, _, _, _, _, order_base, physical_base, listed = body
        begin = max(0, sequence - first) if count == len(listed) else 0
        last = first + begin - 1
        for order, physical_us, _, parts in listed[begin:]:
            last += sum(map(delta_count, parts))
            if last >= sequence:
                return StampAt(order_base + order, last, physical_base + physical_us)
    except (TypeError, ValueError, IndexError, KeyError, AttributeError) as error:
        raise MalformedFrame(f"a batch with the wrong shape: {error}") from error
    raise MalformedFrame(f"a batch that does not hold sequence {sequence}")


def last_by(data: bytes, at_us: int) -> tuple[int, str] | None:
    """Return the last sequence that a joined batch had written by a physical time, and its region.

    Only whole transactions count; ``None`` if there is none. Raises ``MalformedFrame``.
    """
    body = unpack(data)
    try:
        _, _, first, _, _, region, _, _, _, _, physical_base, listed = body
        last = first - 1
        for _, physical_us, _, parts in listed:
            if physical_base + physical_us > at_us:
                break
            last += sum(map(delta_count, parts))
        return (last, region) if last >= first else None
    except (TypeError, ValueError, IndexError, KeyError, AttributeError) as error:
        raise MalformedFrame(f"a batch with the wrong shape: {error}") from error
