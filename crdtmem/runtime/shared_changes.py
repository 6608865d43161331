"""Caches decoded batches and encoded changes, shared by all change feeds of one memory.

Without the cache, two hundred feeds would decode and encode each batch two hundred times on the
event loop. Most feeds need the same batches at about the same time. So the changes of a batch, of
one space or of all, are cached as ``FeedPiece``s with their encodings, and a part of a feed is a
cursor and some pieces. A feed that is far behind creates its own pieces.

The cache is limited by an estimate of its memory. Pieces never change, so feeds may keep them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from typing import Final

from crdtmem.api.wire.feeds import encode_change
from crdtmem.api.wire.framing import SelfEncoded, encode_array, encode_body
from crdtmem.crdt.batch import Batch, SpaceName, decode_batch
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.version_vector import Context
from crdtmem.replica.changes import Change, Part, changes_of
from crdtmem.store import LogRecord

_BYTES_KEPT: Final = 8 * 1024 * 1024
"""The limit of the batches from the log, and that of the pieces with their batches."""
_BYTES_PER_BATCH: Final = 1_000
_BYTES_PER_DELTA: Final = 150
_BYTES_PER_CHANGE: Final = 300

Encoder = Callable[[Sequence[Change]], bytes]


class FeedPiece:
    """Changes of one batch that are always delivered in one part."""

    __slots__ = ("_encoded", "changes")

    def __init__(self, changes: list[Change]) -> None:
        self.changes = changes
        self._encoded: dict[Encoder, bytes] = {}

    def encoded(self, encoder: Encoder) -> bytes:
        """Return the changes as encoded by ``encoder``, which is called once."""
        data = self._encoded.get(encoder)
        if data is None:
            data = self._encoded[encoder] = encoder(self.changes)
        return data


class SharedPart(SelfEncoded):
    """A part of a feed, encoded like a ``Part``."""

    __slots__ = ("cursor", "pieces")

    def __init__(self, cursor: Context | None, pieces: list[FeedPiece]) -> None:
        self.cursor = cursor
        self.pieces = pieces

    def packed(self) -> bytes:
        """Return the part in the encoding of ``encode_part``."""
        cursor = None if self.cursor is None else self.cursor.vector.flat()
        count = sum(len(piece.changes) for piece in self.pieces)
        changes = encode_array(count, [piece.encoded(_pack) for piece in self.pieces])
        return encode_array(2, [encode_body(cursor), changes])

    def part(self) -> Part:
        """Return the part with its changes as objects."""
        return Part(self.cursor, [change for piece in self.pieces for change in piece.changes])


def _pack(changes: Sequence[Change]) -> bytes:
    return b"".join([encode_body(encode_change(change)) for change in changes])


class _Latest[T]:
    """A cache of the items used last, up to a total weight, but always of at least one item."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._weight = 0
        self._kept: OrderedDict[Hashable, tuple[int, T]] = OrderedDict()

    def get(self, name: Hashable) -> T | None:
        found = self._kept.get(name)
        if found is None:
            return None
        self._kept.move_to_end(name)
        return found[1]

    def put(self, name: Hashable, thing: T, weight: int) -> None:
        self._kept[name] = weight, thing
        self._weight += weight
        while self._weight > self._most and len(self._kept) > 1:
            _, (lighter, _) = self._kept.popitem(last=False)
            self._weight -= lighter


class SharedChanges:
    """The cache of one memory's feeds."""

    def __init__(self) -> None:
        self._batches: _Latest[Batch] = _Latest(_BYTES_KEPT)
        # By ``id`` of the batch, which is stored too so that the id stays valid. The hash would not
        # do: a batch keeps it when it is redacted.
        self._pieces: _Latest[tuple[Batch, list[FeedPiece]]] = _Latest(_BYTES_KEPT)

    def batch(self, record: LogRecord) -> Batch:
        """Return the decoded batch of a log record."""
        batch = self._batches.get(record.digest)
        if batch is None:
            batch = decode_batch(record.data, known_fields=NESTED, from_log=True)
            self._batches.put(record.digest, batch, _memory_of(batch))
        return batch

    def pieces(
        self,
        batch: Batch,
        space: SpaceName | None,
        *,
        after: int,
        size: int,
        prolonged: bool,
        groups: bool = False,
    ) -> list[FeedPiece]:
        """Return the changes of a batch with sequences beyond ``after``, in pieces of ``size``."""
        shown = {"prolonged": prolonged, "groups": groups}
        if after >= batch.header.first:
            # The feed continues within a batch: a rare case, after a snapshot.
            return _cut(list(changes_of(batch, space, after=after, **shown)), size)
        name = (id(batch), space, size, prolonged, groups)
        kept = self._pieces.get(name)
        if kept is None:
            changes = list(changes_of(batch, space, **shown))
            kept = batch, _cut(changes, size)
            self._pieces.put(name, kept, _memory_of(batch) + _BYTES_PER_CHANGE * len(changes))
        return kept[1]


def _memory_of(batch: Batch) -> int:
    """Estimate the bytes of a decoded batch, which holds its values both encoded and decoded."""
    return _BYTES_PER_BATCH + 2 * len(batch.data) + _BYTES_PER_DELTA * batch.header.count


def _cut(changes: list[Change], size: int) -> list[FeedPiece]:
    return [FeedPiece(changes[at : at + size]) for at in range(0, len(changes), size)]
