"""Estimates how the pages of a SQLite store divide among history, checkpoints and events.

SQLite knows the size of a table only by reading all its pages. So rows are sampled at evenly spaced
keys, and the pages in use are divided in proportion. A sample is kept until the pages in use have
changed by a fiftieth or commits have replaced as many, since commits wait while it is read.
"""

from __future__ import annotations

from typing import Final

from crdtmem.store.sql.database import SqlDatabase

_TABLES: Final = {
    "history": ("log", "ordinal", 85),
    "checkpoints": ("chunk", "position", 30),
    "events": ("event", "position", 70),
}
"""By kind: the table, its key, and the bytes of a row and its index entries beside ``data``."""

_PROBES: Final = 24
_ROWS: Final = 16
_RUN_KEYS: Final = 1 << 31
"""Chunks and events have runs of consecutive keys, with gaps of more than this between them."""

_MOST_RUNS: Final = 8
_STALE_PART: Final = 50


class SqliteSizes:
    """The latest sample of one store."""

    def __init__(self) -> None:
        self._sampled = dict.fromkeys(_TABLES, 0)
        self._used_bytes = self._ordinal = 0

    def measure(self, database: SqlDatabase) -> dict[str, int]:
        """Return the bytes of the database's pages by kind; ``reusable`` are the free ones."""
        page_bytes, pages, free = (
            int(database.value(f"PRAGMA {name}"))
            for name in ("page_size", "page_count", "freelist_count")
        )
        used_bytes = (pages - free) * page_bytes
        first, last = (
            database.value(f"SELECT {end}(ordinal) FROM log") or 0 for end in ("min", "max")
        )
        if (
            abs(used_bytes - self._used_bytes) * _STALE_PART > used_bytes
            or (last - self._ordinal) * _STALE_PART > last - first
        ):
            self._sampled = {kind: _table_bytes(database, *one) for kind, one in _TABLES.items()}
            headers = database.value("SELECT sum(length(header)) FROM checkpoint")
            self._sampled["checkpoints"] += headers or 0
            self._used_bytes, self._ordinal = used_bytes, last
        total = sum(self._sampled.values()) or 1
        sizes = {kind: used_bytes * size // total for kind, size in self._sampled.items()}
        sizes["history"] += used_bytes - sum(sizes.values())
        return {**sizes, "reusable": free * page_bytes}


def _table_bytes(database: SqlDatabase, table: str, key: str, row_bytes: int) -> int:
    """Return the estimated bytes of a table; of many runs, only some are sampled."""
    if database.value("SELECT 1 FROM sqlite_schema WHERE name = ?", (table,)) is None:
        return 0

    def end(which: str, low: int, high: int) -> int | None:
        asked = f"SELECT {which}({key}) FROM {table} WHERE {key} BETWEEN ? AND ?"
        found: int | None = database.value(asked, (low, high))
        return found

    def run_bytes(first: int, last: int) -> int:
        step, total = (last - first) // _PROBES + 1, 0
        for low in range(first, last + 1, step):
            high = min(low + step - 1, last)
            count, size, reached = database.rows(
                f"SELECT count(*), total(size), max(at) FROM (SELECT {key} AS at, length(data) AS "
                f"size FROM {table} WHERE {key} BETWEEN ? AND ? ORDER BY {key} LIMIT {_ROWS})",
                (low, high),
            )[0]
            size += count * row_bytes
            total += size if count < _ROWS else size * (high - low + 1) / (reached - low + 1)
        return int(total)

    top = end("max", 0, (1 << 63) - 1)
    if top is None:
        return 0
    # New rows are in the last run.
    border = end("min", top - _RUN_KEYS + 1, top) or top
    begin, sizes = end("min", 0, border - 1), list[int]()
    first = begin
    while first is not None and len(sizes) < _MOST_RUNS:
        last = end("max", first, min(first + _RUN_KEYS, border) - 1) or first
        sizes.append(run_bytes(first, last))
        first = end("min", last + 1, border - 1)
    earlier = sum(sizes)
    if first is not None and begin is not None:
        earlier = earlier * (border - begin) // (first - begin)
    return earlier + run_bytes(border, top)
