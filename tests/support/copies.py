"""Answers ``FindCopies`` for test drivers whose log is a list."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from crdtmem.crdt.batch import Batch
from crdtmem.replica.retried_writes import RetriedWrites


def copies_in(log: Sequence[Batch], dots: Collection[int]) -> RetriedWrites:
    operations = [one for batch in log for one in batch.operations()]
    writes = RetriedWrites(name for name, _, _, parts in operations if parts[0].first in dots)
    for batch in log:
        writes.note(batch)
    return writes
