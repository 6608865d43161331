"""Lets a start leave the chunks of packed tables in the checkpoint, and shelves them afterwards.

Reading a large checkpoint and encrypting it onto the shelf would take half of a start. So a start
loads only the summaries. Until its chunk is shelved in the background, a table that is used reads
it from the store, under a lock that all other work with the store takes too.

Invariant: no checkpoint is begun or dropped before ``checkpoints.shelve_all`` has ended. So the
chunks stay where they are, and so does the checkpoint before, with its log. A damaged chunk is
found only after the start. It stops the replica like a chunk that the shelf has lost, and leaves
the mark ``DAMAGED``: the next start then reads all chunks, and falls back to the checkpoint before.

Only a store on SQLite is used so. A server may be away for a while, which must not stop reads.
"""

from __future__ import annotations

import logging
import os
from collections import deque
from collections.abc import Iterator
from threading import RLock
from typing import Final

from crdtmem.crdt.packed import Blob
from crdtmem.crdt.table import State
from crdtmem.errors import Closed, StoreCorrupt, StoreError
from crdtmem.runtime.shelf import DiskShelf
from crdtmem.store import Checkpoint, Store
from crdtmem.store.sqlite.store import SqliteStore

DAMAGED: Final = "checkpoint damaged"
"""The metadata that makes the next start read the whole checkpoint."""

LEAST_CHUNKS: Final = 10_000
"""A checkpoint with fewer chunks is read at the start, in less than a second."""

_AT_ONCE: Final = 32
"""The most chunks that are read under the lock: a commit or a read may wait for them."""

_log = logging.getLogger("crdtmem")


class _Deferred:
    """A chunk that lies in the checkpoint, and later on the shelf."""

    __slots__ = ("number", "owner", "shelved")

    def __init__(self, owner: DeferredChunks, number: int) -> None:
        self.owner, self.number = owner, number
        self.shelved: Blob | None = None

    def read(self) -> bytes:
        """Return the chunk."""
        if self.shelved is None:
            with self.owner.locked():
                if self.shelved is None:
                    return self.owner.read(self.number, 1)[0]
        return self.shelved.read()


class DeferredChunks:
    """The chunks of one checkpoint that a start has not read. It is thread-safe."""

    def __init__(self, store: SqliteStore, checkpoint: Checkpoint, shelf: DiskShelf) -> None:
        self._store, self._checkpoint, self._shelf = store, checkpoint, shelf
        self._process = os.getpid()
        self._waiting: deque[_Deferred] = deque()

    def locked(self) -> RLock:
        """Return the lock of the store; raises ``Closed`` in a forked child."""
        if os.getpid() != self._process:
            raise Closed("this memory belongs to the parent process", hint="open it after the fork")
        return self._shelf.store_lock

    def blobs(self, first: int, count: int) -> list[Blob]:
        """Return some chunks without reading them; ``first`` has to grow from call to call."""
        blobs = [_Deferred(self, number) for number in range(first, first + count)]
        self._waiting += blobs
        return list(blobs)

    def between(self, first: int, end: int) -> Iterator[bytes]:
        """Yield the chunks from the number ``first`` up to ``end``; raises ``StoreCorrupt``."""
        for number in range(first, end, _AT_ONCE):
            yield from self.read(number, min(_AT_ONCE, end - number))

    def read(self, first: int, count: int) -> list[bytes]:
        """Return some chunks, each verified; raises ``StoreCorrupt`` and ``Closed``."""
        with self.locked():
            try:
                return self._store.read_chunks(self._checkpoint, first, count)
            except StoreError as error:
                self._mark_damage()
                lost = StoreCorrupt(
                    f"a packed table cannot be read from the checkpoint: {error.message}",
                    hint="check the disk and start again: that falls back to the checkpoint before",
                    is_replaceable=error.details.get("is_replaceable", False),
                    shelf=True,
                )
                self._shelf.on_lost(lost)
                raise lost from error

    def _mark_damage(self) -> None:
        try:
            self._store.put_metadata({DAMAGED: b""})
            self._store.sync()
        except StoreError as error:
            _log.error("the damage of the checkpoint cannot be noted for the next start: %s", error)

    def shelve_some(self) -> None:
        """Copy the next chunks to the shelf."""
        with self.locked():
            waiting, some = self._waiting, list[_Deferred]()
            for blob in waiting:
                if len(some) == _AT_ONCE or blob.number != waiting[0].number + len(some):
                    break
                some.append(blob)
            chunks = self.read(some[0].number, len(some)) if some else []
            for blob, chunk in zip(some, chunks, strict=True):
                blob.shelved = self._shelf.put(chunk)
                waiting.popleft()
            if not waiting:
                self._shelf.shelve_deferred = None


def defer_chunks(store: Store, checkpoint: Checkpoint, state: State) -> DeferredChunks | None:
    """Return the unread chunks of a checkpoint, or ``None`` if a start is to read them all."""
    shelf = state.packing.shelf
    if not (isinstance(shelf, DiskShelf) and isinstance(store, SqliteStore)) or store.read_only:
        return None
    # That of an earlier pass of the recovery is of no use any more.
    shelf.shelve_deferred = None
    if checkpoint.chunk_count < LEAST_CHUNKS or DAMAGED in store.metadata():
        return None
    deferred = DeferredChunks(store, checkpoint, shelf)
    shelf.shelve_deferred = deferred.shelve_some
    return deferred
