"""Keeps the end of a store's log in RAM, and puts it back after the server has lost it.

A failover sets the log back to an earlier length. As long as nothing else was appended, the lost
records can be appended again as they were, in one transaction. They keep their dots and ordinals,
so operation ids, contexts, positions in streams and budgets need no repair, and a crash leaves all
of them or none.

``RecentCommits`` mirrors the log: a record that is redacted there is redacted here, and one that
the log may delete is forgotten. So it holds nothing that an erasure has removed from the store.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from operator import attrgetter
from typing import Any, Final

from crdtmem.crdt.batch import decode_batch
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.entries import pack_dot
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.redaction import is_redacted
from crdtmem.crdt.streams.event import event_rows, with_variants
from crdtmem.replica.subjects.eraser import LATE
from crdtmem.store.base import KIND_BATCH, LogRecord, content_digest
from crdtmem.store.engine import HISTORY
from crdtmem.store.postgres.database import PostgresDatabase
from crdtmem.store.sql.database import REVISION
from crdtmem.store.sql.log import SqlLog

KEPT_US: Final = 15 * 60_000_000
"""How long before the last commit the oldest kept record may have arrived."""

KEPT_BYTES: Final = 64 << 20

_RECORD_BYTES: Final = 300
"""The RAM of a record without its data."""

_READ_RECORDS: Final = 5_000
_READ_BYTES: Final = 4 << 20
"""With ``_READ_RECORDS``, how much of an earlier process's log is read when a store opens."""

_PAGE_RECORDS: Final = 32
_FIELDS: Final = attrgetter(*LogRecord.__slots__)


@dataclass(slots=True)
class Tail:
    """The ``records`` of a log that follow its record ``anchor``, and what was stored with them.

    ``lineage`` is a digest of the store's secret, ``owner`` its stored replica id, and ``boot``,
    ``revision`` and ``format`` are those of the last commit. The anchor has no data.
    """

    lineage: bytes
    owner: bytes
    boot: int
    revision: int
    format: int
    metadata: dict[str, bytes | None]
    variants: Iterable[tuple[int, int, int]]
    """The replica, sequence and variant of each event that has a variant."""
    anchor: LogRecord | None
    records: list[LogRecord]

    def as_value(self) -> tuple[Any, ...]:
        """Return the tail for ``pack``."""
        head = self.lineage, self.owner, self.boot, self.revision, self.format, self.metadata
        records = [] if self.anchor is None else [self.anchor, *self.records]
        return *head, list(self.variants), [*map(_FIELDS, records)]

    @classmethod
    def from_value(cls, value: Any) -> Tail:
        """Return the tail of ``as_value``. Raises ``TypeError`` and ``ValueError``."""
        lineage, owner, boot, revision, store_format, metadata, variants, listed = value
        anchor, *records = [LogRecord(*one) for one in listed] or [None]  # type: ignore[list-item]
        head = lineage, owner, boot, revision, store_format, metadata
        return cls(*head, variants, anchor, records)

    def is_anchored(self, heads: Mapping[int, int], held: Iterable[LogRecord]) -> bool:
        """Return whether a log has the anchor; ``held`` is its record at that ordinal, if any."""
        anchor = self.anchor
        if anchor is None or not _is_covered(anchor, heads):
            return False
        return all(_without_data(one) == anchor for one in held)


class RecentCommits:
    """The last records of one store's log. The first one is only an anchor."""

    def __init__(self) -> None:
        self.known = Tail(b"", b"", 0, 0, 0, {}, [], None, [])
        """All that a tail has besides its records. The store keeps it up to date."""
        self._records: deque[LogRecord] = deque()
        self._size_bytes = 0

    @property
    def last_ordinal(self) -> int:
        """The ordinal of the last record; 0 if there is none."""
        return self._records[-1].ordinal if self._records else 0

    def add(self, records: Iterable[LogRecord]) -> None:
        """Keep committed batches, and forget those beyond the limits."""
        kept = self._records
        for record in records:
            kept.append(record if kept else _without_data(record))
            self._size_bytes += len(kept[-1].data) + _RECORD_BYTES
        if kept:
            self.forget_older(kept[-1].arrived_at_us)

    def forget_older(self, now_us: int) -> None:
        """Forget the records that are beyond the limits at a time."""
        kept, oldest_us = self._records, now_us - KEPT_US
        while len(kept) > 1 and (
            self._size_bytes > KEPT_BYTES or kept[1].arrived_at_us < oldest_us
        ):
            self._forget_first()

    def forget_below(self, floors: Mapping[int, int]) -> None:
        """Forget the records that the log may delete, where no erasure would find them."""
        kept = enumerate(self._records)
        gone = [at for at, one in kept if one.last_sequence < floors.get(one.replica, 0)]
        for _ in range(max(gone, default=0)):
            self._forget_first()

    def _forget_first(self) -> None:
        kept = self._records
        kept.popleft()
        self._size_bytes -= len(kept[0].data) + _RECORD_BYTES
        kept[0] = _without_data(kept[0])

    def clear(self) -> None:
        """Forget all records."""
        self._records.clear()
        self._size_bytes = 0

    def read(self, log: SqlLog, last_ordinal: int, now_us: int, where: str) -> None:
        """Begin anew with the last batches of a log. Raises as ``SqlLog.at`` does."""
        found: list[LogRecord] = []
        size_bytes = 0
        for end in range(last_ordinal, max(last_ordinal - _READ_RECORDS, 0), -_PAGE_RECORDS):
            page = log.at(range(max(end - _PAGE_RECORDS, 0) + 1, end + 1), where)
            found += reversed(page)
            size_bytes += sum(len(one.data) for one in page)
            if size_bytes > _READ_BYTES or len(page) < _PAGE_RECORDS:
                break
            if page[0].arrived_at_us < now_us - KEPT_US:
                break
        # Only batches at consecutive ordinals can be appended again.
        count = 0
        while count < len(found) and found[count].ordinal == last_ordinal - count:
            count += 1
            if found[count - 1].kind != KIND_BATCH:
                break
        self.clear()
        self.add(reversed(found[:count]))
        self.forget_older(now_us)
        self.forget_below(log.floors(HISTORY))

    def rewrite(self, contents: Mapping[int, bytes]) -> None:
        """Replace the data of some records, by ordinal."""
        kept = self._records
        for ordinal, data in contents.items() if kept else ():
            # The kept ordinals are consecutive.
            if 0 < (at := ordinal - kept[0].ordinal) < len(kept):
                self._size_bytes += len(data) - len(kept[at].data)
                kept[at] = replace(kept[at], data=data, digest=content_digest(data))

    def beyond(self, heads: Mapping[int, int] | None) -> Tail:
        """Return what a log with these heads lacks; all records for ``None``.

        If it lacks more than is kept, the tail has no records.
        """
        kept = self._records
        if not kept:
            return self.known
        count = 1
        while heads is not None and count < len(kept) and _is_covered(kept[count], heads):
            count += 1
        anchor = _without_data(kept[count - 1])
        is_reached = heads is None or _is_covered(anchor, heads)
        records = list(islice(kept, count, None)) if is_reached else []
        return replace(self.known, anchor=anchor, records=records)


def _is_covered(record: LogRecord, heads: Mapping[int, int]) -> bool:
    return record.last_sequence <= heads.get(record.replica, 0)


def _without_data(record: LogRecord) -> LogRecord:
    return LogRecord(
        record.replica, record.first_sequence, record.last_sequence, b"", b"",
        record.ordinal, record.arrived_at_us, record.kind,
    )  # fmt: skip


def put_back(tail: Tail, database: PostgresDatabase, log: SqlLog, revision: int) -> None:
    """Append a tail to the log that ends with its anchor, inside a transaction."""
    metadata = {**tail.metadata, REVISION: b"%d" % revision}
    dots = {pack_dot(replica, sequence): one for replica, sequence, one in tail.variants}
    variants = [(range(dot, dot + 1), variant) for dot, variant in dots.items()]
    records, history = iter(tail.records), log.floors(HISTORY)
    while page := list(islice(records, _PAGE_RECORDS)):
        batches = [decode_batch(one.data, known_fields=NESTED, from_log=True) for one in page]
        database.insert_records(page)
        if rows := list(event_rows(batches)):
            database.events.insert(with_variants(rows, variants))
        if any(one.space == ERASURES_SPACE for batch in batches for one in batch.segments):
            # The server has also lost the scrub that these records report.
            metadata[LATE] = b""
        for one in page:
            if is_redacted(one.data):
                # No peer joins a redacted batch.
                log.put_floors(one.replica, (one.last_sequence + 1, history.get(one.replica, 1)))
    database.put_metadata(metadata.items())
    if tail.format > database.format:
        database.put_format(tail.format)
