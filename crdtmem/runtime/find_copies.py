"""Searches the log for the copies of retried operations, and for the writes that replaced them.

The search reads from the oldest of the copies to the end of the log, a slice at a time, so that
commits go on in between. Records that an erasure has rewritten, and snapshots, show nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from crdtmem.crdt.batch import Batch, decode_batch
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.entries import unpack_dot
from crdtmem.crdt.redaction import is_redacted
from crdtmem.replica.retried_writes import Retried, RetriedWrites
from crdtmem.store import LogRecord, Store
from crdtmem.store.base import KIND_BATCH
from crdtmem.store.log_slice import LogSlice

_SLICE_RECORDS: Final = 200
_SLICE_BYTES: Final = 1 << 18


class CopySearch:
    """One ``FindCopies``. Call ``step`` until it has ``ended``; ``writes`` is the answer."""

    def __init__(self, dots: Iterable[int]) -> None:
        self.writes = RetriedWrites()
        self.ended = False
        self._dots = frozenset(dots)
        self._unread = sorted(self._dots, reverse=True)
        self._after: int | None = None

    def step(self, store: Store) -> None:
        """Read the next slice. Raises ``StoreError``s and ``MalformedFrame``."""
        if self._unread:
            self._read_identities(store)
            return
        self.ended = True
        if self._after is None:
            return
        log = LogSlice(store, self._after, _SLICE_RECORDS, _SLICE_BYTES)
        for record in log:
            if (batch := _batch_of(record)) is not None:
                self.writes.note(batch)
        self._after, self.ended = log.position, not log.is_full

    def _read_identities(self, store: Store) -> None:
        """Read the batch of the next dot, for the operation ids and the start of the search."""
        replica, sequence = unpack_dot(dot := self._unread.pop())
        for record in store.read_held(replica, sequence, sequence, limit_bytes=_SLICE_BYTES):
            if (batch := _batch_of(record)) is None:
                continue
            for identity, _, _, parts in batch.operations():
                if parts[0].first in self._dots:
                    self.writes.operations[identity] = Retried()
            before = record.ordinal - 1
            self._after = before if self._after is None else min(self._after, before)
            while self._unread and self._unread[-1] <= dot - sequence + record.last_sequence:
                self._unread.pop()


def _batch_of(record: LogRecord) -> Batch | None:
    if record.kind != KIND_BATCH or is_redacted(record.data):
        return None
    return decode_batch(record.data, known_fields=NESTED)
