"""Keeps the chunks of packed tables in a temporary file.

The shelf is a cache of this process: the store holds everything, and each start fills a new shelf.
Its file has no name, so backups do not see it, and it vanishes with the process, also in a crash.
It is made at the first chunk, and never synced.

Each chunk is encrypted with AES-GCM under a key of its own, which only its blob in memory holds.
So the disk never has a readable byte: when an erasure replaces a packed table, the old chunks are
gone with their keys, even on a disk that no longer takes writes. The tag of GCM is the checksum.

A chunk that cannot be written stays in memory, compressed. A chunk that cannot be read raises
``StoreCorrupt`` and calls ``on_lost``, since the state is then incomplete.

If a chunk is damaged, a node stops; a store opened without a node raises ``Defect``. No data is
lost: check the disk and restart.

When a SQLite store starts with about 10,000 packed tables or more, it fills the shelf in the
background, and checkpoints, backups and ``verify`` wait for it. If the checkpoint turns out to be
damaged, the node stops; the next start falls back to the previous checkpoint without losing data.
"""

from __future__ import annotations

import errno
import logging
import os
import tempfile
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from threading import Lock, RLock
from typing import TYPE_CHECKING, Final
from weakref import finalize

from sortedcontainers import SortedList

from crdtmem.crdt.packed import Blob, Shelf
from crdtmem.errors import Closed, StoreCorrupt
from crdtmem.system.files import free_bytes, read_at, write_at

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

RESERVE_BYTES: Final = 256 << 20
"""The free space that the shelf leaves on its disk, which may be that of the store."""

_CHECKED_BYTES: Final = 16 << 20
"""The file grows by so much between two checks of the free space."""

_KEY_BYTES: Final = 16
_NONCE: Final = bytes(12)
"""A key encrypts only one chunk, so the nonce need not vary."""

_log = logging.getLogger("crdtmem")


def _cipher(key: bytes) -> AESGCM:
    # Imported on first use: most programs never pack a table, and start sooner without it.
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    return AESGCM(key)


class Extents:
    """Allocates ranges of a file: the smallest gap that fits, else at the end."""

    def __init__(self) -> None:
        self.end = 0
        self.used_bytes = 0
        self._gaps: SortedList[tuple[int, int]] = SortedList()
        self._end_by_start: dict[int, int] = {}
        self._start_by_end: dict[int, int] = {}

    def take(self, size: int) -> int:
        """Return the start of a new range."""
        self.used_bytes += size
        at = self._gaps.bisect_left((size, 0))
        if at == len(self._gaps):
            self.end += size
            return self.end - size
        start: int = self._gaps[at][1]
        end = self._close_gap(start)
        if start + size < end:
            self._open_gap(start + size, end)
        return start

    def give_back(self, start: int, size: int) -> None:
        """Free a range, and join it with the gaps beside it."""
        self.used_bytes -= size
        end = start + size
        if end in self._end_by_start:
            end = self._close_gap(end)
        if start in self._start_by_end:
            start = self._start_by_end[start]
            self._close_gap(start)
        if end == self.end:
            self.end = start
        else:
            self._open_gap(start, end)

    def _open_gap(self, start: int, end: int) -> None:
        self._gaps.add((end - start, start))
        self._end_by_start[start], self._start_by_end[end] = end, start

    def _close_gap(self, start: int) -> int:
        end = self._end_by_start.pop(start)
        del self._start_by_end[end]
        self._gaps.remove((end - start, start))
        return end


class _Shelved:
    """A chunk in the file, with its key."""

    __slots__ = ("key", "shelf", "size", "start")

    def __init__(self, shelf: DiskShelf, start: int, size: int, key: bytes) -> None:
        self.shelf, self.start, self.size, self.key = shelf, start, size, key

    def read(self) -> bytes:
        """Return the chunk."""
        return self.shelf.read(self)

    def __del__(self) -> None:
        # This may run on any thread, also while that holds the shelf's lock.
        self.shelf.released.append((self.start, self.size))


class DiskShelf(Shelf):
    """A shelf in the first of some folders in which a file can be made. It is thread-safe."""

    def __init__(self, folders: Sequence[Path]) -> None:
        self._folders = folders
        self._process = os.getpid()
        self._lock = Lock()
        self._extents = Extents()
        self._checked_end = 0
        self._is_closed = False
        self._close_file: Callable[[], object] = lambda: None
        self.descriptor: int | None = None
        self.released: deque[tuple[int, int]] = deque()
        """The ranges of blobs that were freed since the last ``put``."""
        self.failure: str | None = None
        """Why the latest chunk stayed in memory, if it did."""
        self.failures = 0
        self.on_lost: Callable[[StoreCorrupt], None] = lambda _: None
        """Called on the reader's thread when a chunk cannot be read."""
        self.shelve_deferred: Callable[[], None] | None = None
        """Shelves more of the chunks that the start has left out: see ``deferred_chunks``."""
        self.store_lock = RLock()
        """Held during each use of the store, since any thread may read such a chunk from it."""

    @property
    def used_bytes(self) -> int:
        """The size of the chunks in the file."""
        with self._lock:
            self._reclaim()
            return self._extents.used_bytes

    def put(self, chunk: bytes) -> Blob:
        """Keep a chunk in the file, or in memory if that fails."""
        # In a forked child, the file is the parent's.
        if self._is_closed or os.getpid() != self._process:
            return super().put(chunk)
        key = os.urandom(_KEY_BYTES)
        sealed = _cipher(key).encrypt(_NONCE, chunk, None)
        try:
            with self._lock:
                self._reclaim()
                blob = _Shelved(self, self._extents.take(len(sealed)), len(sealed), key)
                self._write(sealed, blob.start)
        except OSError as error:
            failure = str(error)
            if self.failure is None:
                _log.warning("packed tables stay in memory, since the shelf failed: %s", failure)
            self.failure, self.failures = failure, self.failures + 1
            return super().put(chunk)
        if blob.start + blob.size == self._extents.end:
            # A full disk still takes chunks in the gaps, so only growth shows that it has room.
            self.failure = None
        return blob

    def _reclaim(self) -> None:
        while self.released:
            self._extents.give_back(*self.released.popleft())

    def _write(self, sealed: bytes, start: int) -> None:
        descriptor = self._open() if self.descriptor is None else self.descriptor
        if start + len(sealed) > self._checked_end:
            if free_bytes(descriptor) < RESERVE_BYTES + _CHECKED_BYTES:
                raise OSError(errno.ENOSPC, f"less than {RESERVE_BYTES >> 20} MiB would stay free")
            self._checked_end = start + _CHECKED_BYTES
        if write_at(descriptor, sealed, start) < len(sealed):
            raise OSError(errno.ENOSPC, "a chunk was written only in part")

    def _open(self) -> int:
        failure = "it is closed, or has no folder"
        for folder in () if self._is_closed else self._folders:
            try:
                with tempfile.TemporaryFile(dir=folder, prefix=".crdtmem-shelf-") as file:
                    descriptor = self.descriptor = os.dup(file.fileno())
            except OSError as error:
                failure = str(error)
            else:
                self._close_file = closer = finalize(self, os.close, descriptor)
                # A commit that ends with the program may still read chunks.
                closer.atexit = False
                return descriptor
        raise OSError(failure)

    def read(self, blob: _Shelved) -> bytes:
        """Return the chunk of a blob; raises ``StoreCorrupt``, and ``Closed`` after ``close``."""
        from cryptography.exceptions import InvalidTag

        if os.getpid() != self._process:
            raise Closed("this memory belongs to the parent process", hint="open it after the fork")
        try:
            with self._lock:
                if self.descriptor is None:
                    raise Closed("this memory is closed", hint="open it again")
                sealed = read_at(self.descriptor, blob.size, blob.start)
            return _cipher(blob.key).decrypt(_NONCE, sealed, None)
        except (OSError, InvalidTag) as error:
            lost = StoreCorrupt(
                f"a packed table cannot be read from the shelf: {str(error) or 'wrong checksum'}",
                hint="check the disk and start again: the store holds everything",
                shelf=True,
            )
            self.on_lost(lost)
            raise lost from error

    def close(self) -> None:
        """Free the file; its chunks can no longer be read. Idempotent."""
        if os.getpid() != self._process:
            return
        with self._lock:
            descriptor, self.descriptor, self._is_closed = self.descriptor, None, True
            if descriptor is None:
                return
            try:
                # A forked child may keep the file open.
                os.ftruncate(descriptor, 0)
            except OSError as error:
                _log.warning("the shelf cannot be emptied: %s", error)
            self._close_file()
