"""Divides a state into the writes of a checkpoint, and loads their chunks again.

A transaction for each of a hundred thousand small tables would take longer than their bytes, so a
write holds the chunks of many. Unpacked tables are encoded on the event loop. Of a packed table the
loop only takes a reference, and the store's thread copies its chunks from the shelf.

Decoding a table takes four times as long as all else that a start does with it. So the summaries of
packed tables are stored with their chunks, and a start puts these on the shelf unread. A summary
only saves time: without one, or with one of another version, the chunks are parsed. Of a large
checkpoint, a start does not even read these chunks: see ``deferred_chunks``.

Layout (MessagePack)::

    summary = [layout, [[space, datatype, number of chunks, values of ``Packed.summary``], …]]

Its tables are those of the chunks that were written with it, in their order. The row of a user's
facts ends with a fifth item, the checksums of their ids, from which a start fills the ``Locator``.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.chunks import keys_of
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.user_spaces import is_user_space, main_space_of
from crdtmem.crdt.pack_tables import is_worth_packing, load_packed, may_be_packed, place_packed
from crdtmem.crdt.packed import Blob, Packed, restored
from crdtmem.crdt.packing import estimated_bytes
from crdtmem.crdt.snapshot import encode_table
from crdtmem.crdt.table import State
from crdtmem.engine import Engine
from crdtmem.replica.facts.locator import checksums_of
from crdtmem.replica.replica import Replica
from crdtmem.runtime.deferred_chunks import DeferredChunks
from crdtmem.store.base import Checkpoint, CheckpointWriter

_LAYOUT: Final = zlib.crc32(pack((2, *Packed._fields)))
"""Changes with the fields of a summary. Raise the number if only their meaning changes."""

_TABLES_AT_ONCE: Final = 64
_ENCODED_BYTES: Final = 16 << 10
"""A write ends once the event loop has encoded so much: some milliseconds at most."""

_COPIED_BYTES: Final = 256 << 10
"""A write ends with the table that takes it beyond this size, since commits wait for it."""

_PackedTable = tuple[SpaceName, int, Packed]


class Part(NamedTuple):
    """The content of one write: whole packed tables, then chunks of unpacked ones."""

    packed: list[_PackedTable]
    chunks: list[bytes]

    @property
    def packed_bytes(self) -> int:
        """The size of the chunks of the packed tables."""
        return sum([packed.encoded_bytes for _, _, packed in self.packed])

    def write(self, writer: CheckpointWriter) -> None:
        """Add the part to a checkpoint, on the store's thread. Raises ``StoreError``s."""
        copied, rows = list[bytes](), []
        for space, datatype, packed in self.packed:
            chunks = list(packed.chunks())
            is_located = datatype == FACT and is_user_space(space)
            ids = [checksums_of(main_space_of(space), keys_of(chunks))] if is_located else []
            rows.append((space, datatype, len(chunks), packed.summary(), *ids))
            copied += chunks
        writer.write(*copied, *self.chunks, summary=pack((_LAYOUT, rows)) if rows else b"")


def parts_of(state: State) -> Iterator[Part]:
    """Yield the parts of a state, each captured when it is requested, like ``encode_chunks``."""
    part, tables, encoded_bytes, copied_bytes = Part([], []), 0, 0, 0
    for table in list(state.tables.values()):
        packed = table.packed
        if packed is not None:
            part.packed.append((table.space, table.datatype, packed))
            copied_bytes += packed.encoded_bytes
        for chunk in encode_table(table) if packed is None else ():
            part.chunks.append(chunk)
            encoded_bytes += len(chunk)
            if encoded_bytes >= _ENCODED_BYTES:
                yield part
                part, tables, encoded_bytes, copied_bytes = Part([], []), 0, 0, 0
        tables += 1
        if tables >= _TABLES_AT_ONCE or copied_bytes >= _COPIED_BYTES:
            yield part
            part, tables, encoded_bytes, copied_bytes = Part([], []), 0, 0, 0
    if part.packed or part.chunks:
        yield part


def with_summaries(checkpoint: Checkpoint) -> Iterator[tuple[bytes, bytes]]:
    """Yield each chunk of a checkpoint with the summary that begins at it, or with empty bytes."""
    summaries = checkpoint.summaries()
    first, summary = next(summaries, (-1, b""))
    for number, chunk in enumerate(checkpoint.chunks()):
        if number == first:
            yield chunk, summary
            first, summary = next(summaries, (-1, b""))
        else:
            yield chunk, b""


def copy_some(rest: Iterator[tuple[bytes, bytes]], writer: CheckpointWriter) -> bool:
    """Copy the next chunks of ``with_summaries`` to a checkpoint; ``False`` if none was left."""
    chunks, begun_with, size_bytes = list[bytes](), b"", 0
    for chunk, summary in islice(rest, _TABLES_AT_ONCE):
        if summary and chunks:
            writer.write(*chunks, summary=begun_with)
            chunks = []
        if not chunks:
            begun_with = summary
        chunks.append(chunk)
        size_bytes += len(chunk)
        if size_bytes >= _COPIED_BYTES:
            break
    if chunks:
        writer.write(*chunks, summary=begun_with)
    return bool(chunks)


def load_summarized(
    replica: Replica, chunk: bytes, summary: bytes, rest: Iterator[tuple[bytes, bytes]]
) -> tuple[int, int]:
    """Load a chunk of ``with_summaries``, and from ``rest`` the others that its summary covers.

    Returns their bytes, and how many of these were not parsed. Raises ``MalformedFrame``.
    """
    state = replica.state
    layout, rows = unpack(summary) if summary else (None, ())
    if layout != _LAYOUT or state.packing.allowance_bytes is None:
        load_packed(state, chunk, check=False)
        return len(chunk), 0
    covered = [chunk, *[data for data, _ in islice(rest, sum([row[2] for row in rows]) - 1)]]
    following = iter(covered)
    unread_bytes = 0
    for row in rows:
        blobs = map(state.packing.shelf.put, islice(following, row[2]))
        unread_bytes += _load_table(replica, row, blobs)[1]
    return sum(map(len, covered)), unread_bytes


def load_summaries(
    engine: Engine, checkpoint: Checkpoint, deferred: DeferredChunks
) -> Iterator[bytes]:
    """Load the tables that have summaries without reading their chunks, and yield all other chunks.

    Raises ``MalformedFrame`` and ``StoreCorrupt``.
    """
    number = 0
    for first, summary in checkpoint.summaries():
        layout, rows = unpack(summary)
        if layout != _LAYOUT:
            continue
        yield from deferred.between(number, first)
        number = first
        for row in rows:
            loaded = _load_table(engine.replica, row, deferred.blobs(number, row[2]))
            engine.loaded_bytes += loaded[0]
            engine.summarized_bytes += loaded[1]
            number += row[2]
    yield from deferred.between(number, checkpoint.chunk_count)


def _load_table(replica: Replica, row: Sequence[Any], blobs: Iterable[Blob]) -> tuple[int, int]:
    """Load the table of a summary's row; return its bytes, and how many were not parsed."""
    state, (space, datatype, _, values, *ids) = replica.state, row
    packed = restored(values, blobs)
    if ids:
        replica.facts.users.note_stored(space, packed.digest, *ids)
    if (
        is_worth_packing(state, estimated_bytes(packed.entries, packed.encoded_bytes))
        and datatype in state.shapes
        and may_be_packed(space, datatype)
    ):
        place_packed(state, space, datatype, packed)
        return packed.encoded_bytes, packed.encoded_bytes
    for chunk in packed.chunks():
        load_packed(state, chunk, check=False)
    return packed.encoded_bytes, 0
