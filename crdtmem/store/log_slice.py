"""Reads the log a slice at a time, so that commits go on between two slices."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from crdtmem.store.base import LogRecord, Store


@dataclass(slots=True)
class LogSlice:
    """Yields the records after the ordinal ``position``, until it has reached one of its limits.

    ``position`` follows the records that the reader has finished with. ``is_full`` is true if a
    limit has ended the slice, so that more may follow. Iterating raises ``StoreError``s.
    """

    store: Store
    position: int
    most_records: int
    most_bytes: int
    is_full: bool = False

    def __iter__(self) -> Iterator[LogRecord]:
        size = 0
        for count, record in enumerate(self.store.replay(after_ordinal=self.position), 1):
            yield record
            self.position = record.ordinal
            size += len(record.data)
            if count >= self.most_records or size >= self.most_bytes:
                self.is_full = True
                return
