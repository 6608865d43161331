"""Checks every record of a store for damage, gaps and replaced batches.

Checksums detect damage, sequences detect missing batches, and the hash chain detects a batch that
was replaced by another valid one. Problems are collected, not raised, so that one does not hide the
next. ``previous_of`` may raise any ``CrdtmemError`` or ``ValueError`` for a batch that it cannot
decode. The module is pure, and all engines use it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from crdtmem.errors import CrdtmemError
from crdtmem.store.base import (
    DIGEST_BYTES,
    KIND_BATCH,
    KIND_MARKER,
    LogRecord,
    Progress,
    VerifyReport,
)

_MAX_PROBLEMS = 1000
_PROGRESS_EVERY = 256

PreviousOf = Callable[[bytes], bytes | None]
"""Returns the digest of the previous batch from an encoded batch; see ``Store.verify``."""


def no_progress(_done: int, _total: int) -> None:
    """Ignore progress, for callers that did not request it."""


class RecordCheck:
    """Checks records in arrival order; collects counts and problems."""

    def __init__(self, previous_of: PreviousOf | None) -> None:
        self._previous_of = previous_of
        self.floors: Mapping[int, int] = {}
        """The lower floor of each replica; below it, any batch may have been deleted."""
        self._latest: dict[int, LogRecord] = {}
        self._marker_ordinal = 0
        self._last_ordinal = 0
        self.records = 0
        self.record_bytes = 0
        self.markers = 0
        self.problems: list[str] = []

    def feed(self, walk: Iterable[tuple[LogRecord, bool]], progress: Progress, total: int) -> None:
        """Check every (record, sound) pair of ``walk``."""
        for record, sound in walk:
            self.records += 1
            if self.records % _PROGRESS_EVERY == 0:
                progress(self.records, total)
            if not sound:
                self.report(f"record {record.ordinal} fails its checksum")
                continue
            self.record_bytes += len(record.data)
            if record.ordinal <= self._last_ordinal:
                self.report(f"record {record.ordinal} comes after {self._last_ordinal}")
            self._last_ordinal = record.ordinal
            if record.kind == KIND_MARKER:
                self.markers += 1
                self._marker_ordinal = record.ordinal
            elif record.kind == KIND_BATCH:
                self._check_batch(record)
            else:
                self.report(f"record {record.ordinal} is of unknown kind {record.kind}")

    def report(self, problem: str) -> None:
        """Add a problem, up to a limit."""
        if len(self.problems) < _MAX_PROBLEMS:
            self.problems.append(problem)

    def outcome(self, *, chunks: int, quarantined: int) -> VerifyReport:
        """Return the report of the records checked so far."""
        return VerifyReport(
            records=self.records,
            record_bytes=self.record_bytes,
            markers=self.markers,
            chunks=chunks,
            quarantined=quarantined,
            problems=tuple(self.problems),
        )

    def _check_batch(self, record: LogRecord) -> None:
        before = self._latest.get(record.replica)
        self._latest[record.replica] = record
        if before is None:
            return
        name = f"batch {record.first_sequence}..{record.last_sequence} of {record.replica:x}"
        if record.first_sequence <= before.last_sequence:
            self.report(f"{name} overlaps the one before, which ends at {before.last_sequence}")
        elif record.first_sequence > before.last_sequence + 1:
            # A snapshot marker between the two batches explains the gap.
            is_served = before.last_sequence >= self.floors.get(record.replica, 0)
            if is_served and self._marker_ordinal < before.ordinal:
                self.report(f"{name} follows {before.last_sequence}: a gap with no snapshot")
        elif self._previous_of is not None:
            self._check_chain(name, record, before, self._previous_of)

    def _check_chain(
        self, name: str, record: LogRecord, before: LogRecord, previous_of: PreviousOf
    ) -> None:
        try:
            previous = (previous_of(record.data) or b"")[:DIGEST_BYTES]
            digest = before.digest
            if previous != digest:
                # The previous batch may have been rewritten: then it names its original digest.
                digest = (previous_of(before.data) or b"")[DIGEST_BYTES:]
        except (CrdtmemError, ValueError) as error:
            self.report(f"{name} cannot be decoded: {error}")
            return
        if previous != digest or not previous:
            self.report(f"{name} is not chained to the batch before it: a fork or a replacement")
