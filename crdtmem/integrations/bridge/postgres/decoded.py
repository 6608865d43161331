"""Writes decoded changes to the outbox, as the triggers would have.

The server turns them into JSON with the functions that the triggers use. For that a value is cast
from the WAL's text, but never to a domain or an enum, whose rules may have changed since.

A change whose row cannot be restored enters the outbox with its key and a refusal, and a comparison
brings the row afterwards.

A row cannot be restored if a composite type has changed since, or if an update omits a large value
whose copy in the ledger may be outdated. That is the case after its column was altered, the table
was rewritten or changes were lost, until the comparison ends.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import groupby
from typing import Any, Final

from crdtmem.integrations.bridge.postgres.messages import Commit, RowChange
from crdtmem.integrations.bridge.postgres.shape import TableShape, shape_of
from crdtmem.integrations.bridge.postgres.take import TakeTransaction, quote_identifier

_CASTS: Final = """
WITH RECURSIVE given AS (
    SELECT * FROM unnest(%(columns)s::text[], %(types)s::text[])
        WITH ORDINALITY AS given(name, type, place)),
known AS MATERIALIZED (
    SELECT oid, format_type(oid, NULL) AS type FROM pg_type
    WHERE format_type(oid, NULL) = ANY(%(types)s::text[])),
own AS (
    -- A type that has lost its name since may still be that of its column.
    SELECT place, coalesce(known.oid, atttypid, 'text'::regtype) AS own
    FROM given LEFT JOIN known USING (type)
    LEFT JOIN pg_attribute ON attrelid = %(table)s AND attname = name),
walk(place, own, type, arrays) AS (
    SELECT place, own, own, 0 FROM own
    UNION ALL SELECT place, own, CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END,
        arrays + (typtype <> 'd')::int
    FROM walk JOIN pg_type ON oid = type WHERE typtype = 'd' OR typinput = 'array_in'::regproc)
SELECT CASE WHEN arrays > 1 OR arrays = 1 AND typdelim <> ',' THEN format_type(own, -1)
    -- to_jsonb writes all other types as their text.
    WHEN typtype = 'c' OR typcategory = 'A'
        OR oid = ANY('{bool,int2,int4,int8,float4,float8,numeric,date,timestamp,timestamptz,json,
            jsonb}'::regtype[])
        OR oid IN (SELECT castsource FROM pg_cast WHERE casttarget = 'json'::regtype)
    THEN format_type(oid, -1) || repeat('[]', arrays) ELSE 'text' || repeat('[]', arrays) END
FROM walk JOIN pg_type ON oid = type WHERE typtype <> 'd' AND typinput <> 'array_in'::regproc
ORDER BY place
"""

_RECORD: Final = """
WITH change AS MATERIALIZED (
    SELECT place, xid, time, unchanged, refusal,
        CASE WHEN old IS NOT NULL THEN {before} END AS before,
        CASE WHEN key IS NOT NULL THEN {after} END AS after,
        (SELECT {schema}.crdtmem_value(crdtmem_row.*) FROM (SELECT {fields}) AS crdtmem_row
            WHERE new IS NOT NULL) AS value
    FROM ROWS FROM (jsonb_to_recordset(%(changes)s::jsonb) AS (
        xid xid8, time timestamptz, old text[], key text[], new text[], unchanged text[],
        refusal text))
        WITH ORDINALITY AS given(xid, time, old, key, new, unchanged, refusal, place))
INSERT INTO {schema}.crdtmem_outbox(
    take, key, kind, value, unchanged, refusal, moved_from, xid, changed_at)
SELECT %(take)s, key, kind, part.value, part.unchanged, part.refusal, moved_from, xid,
    coalesce(time, now())
FROM change, LATERAL (VALUES
    (1, CASE WHEN before IS DISTINCT FROM after THEN before END, 'delete', NULL, NULL, NULL, NULL),
    (2, after, CASE WHEN before = after THEN 'update' ELSE 'insert' END, value,
        nullif(unchanged, '{{}}'), refusal, nullif(before, after)))
    AS part(number, key, kind, value, unchanged, refusal, moved_from)
WHERE key IS NOT NULL ORDER BY place, number
"""

_TRUNCATE: Final = """
INSERT INTO {schema}.crdtmem_outbox(take, key, kind, xid, changed_at)
VALUES (%(take)s, '', 'truncate', %(xid)s::text::xid8, coalesce(%(time)s::timestamptz, now()))
"""

_DATE: Final = """
UPDATE {schema}.crdtmem_outbox SET changed_at = %(time)s::timestamptz
WHERE take = %(take)s AND xid = %(xid)s::text::xid8
"""

_MOST_CASTS: Final = 100


class DecodedChanges:
    """Collects decoded changes, and writes them to the outbox.

    ``near`` is a recent transaction id with all its 64 bits; the WAL has only the lower 32.
    """

    def __init__(self) -> None:
        self.near = 0
        self.is_open = False
        """Whether the latest change belongs to a transaction whose commit is still to come."""
        self._changes: list[RowChange] = []
        self._times: dict[int, str] = {}
        # The transaction of which a part was written before its time was known.
        self._undated: int | None = None
        self._casts: dict[Any, dict[str, str]] = {}

    def add(self, message: RowChange | Commit) -> None:
        """Note the next message."""
        if isinstance(message, RowChange):
            self._changes.append(message)
        elif self.is_open:
            self._times[message.xid] = message.time
        self.is_open = isinstance(message, RowChange)

    def widened(self, xid: int) -> int:
        """Return a transaction id of the WAL with 64 bits."""
        return self.near + (xid - self.near + (1 << 31)) % (1 << 32) - (1 << 31)

    async def write(self, work: TakeTransaction, shape: TableShape) -> None:
        """Write the collected changes. The transaction must not end while ``is_open``."""
        if (xid := self._undated) is not None and xid in self._times:
            await work.all(_DATE, xid=self.widened(xid), time=self._times[xid])
            self._undated = None
        if self._changes:
            # Only a definition that is later than the changes shows what may have changed before.
            shape = await shape_of(work, shape.table) or shape
            self._undated = self._changes[-1].xid if self.is_open else None
        for kind, run in groupby(self._changes, lambda one: one.kind and (one.types,)):
            if kind:
                await self._write_rows(work, shape, list(run))
                continue
            for one in run:
                await work.all(_TRUNCATE, xid=self.widened(one.xid), time=self._times.get(one.xid))
        self._changes, self._times = [], {}

    async def _write_rows(
        self, work: TakeTransaction, shape: TableShape, changes: Sequence[RowChange]
    ) -> None:
        """Write changes that have the same columns."""
        named = [one for one in changes if _has_key(one, shape)]
        if len(named) < len(changes):
            await work.note_loss(f"the WAL lacked the key {', '.join(shape.names)} of a row")
        if named:
            casts = await self._casts_for(work, shape, named[0].types)
            # The WAL has NULL for a virtual column.
            casts = {name: cast for name, cast in casts.items() if name not in shape.virtual}
            rows = [self._row(one, shape, work, casts) for one in named]
            await _insert_fitting(work, shape, casts, rows)

    async def _casts_for(
        self, work: TakeTransaction, shape: TableShape, types: Sequence[tuple[str, str]]
    ) -> dict[str, str]:
        """Return, by column, the type to which its text is cast."""
        if len(self._casts) > _MOST_CASTS:
            self._casts.clear()
        if (key := (shape.fingerprint, types)) not in self._casts:
            columns, names = map(list, zip(*types, strict=True))
            found = await work.all(_CASTS, columns=columns, types=names, table=shape.oid)
            self._casts[key] = dict(zip(columns, [cast for (cast,) in found], strict=True))
        return self._casts[key]

    def _row(
        self, change: RowChange, shape: TableShape, work: TakeTransaction, casts: dict[str, str]
    ) -> dict[str, Any]:
        """Return a change as ``_RECORD`` reads it."""
        old, new = change.old, change.new
        row: dict[str, Any] = {"xid": self.widened(change.xid), "time": self._times.get(change.xid)}
        if old is not None:
            row["old"] = [old[name] for name in shape.names]
        if new is None:
            return row
        row["key"] = [new[name] for name in shape.names]
        for name in change.unchanged:
            if shape.columns.get(name, "") not in work.state.kept_columns:
                why = f"the WAL omits the long value of {name}, and its copy may be outdated"
                return row | {"refusal": why}
        return row | {"new": [new[name] for name in casts], "unchanged": change.unchanged}


def _has_key(change: RowChange, shape: TableShape) -> bool:
    rows = [row for row in (change.old, change.new) if row is not None]
    return all(row.get(name) is not None for row in rows for name in shape.names)


async def _insert_fitting(
    work: TakeTransaction, shape: TableShape, casts: dict[str, str], rows: list[dict[str, Any]]
) -> None:
    """Insert rows in halves until each that no longer fits its types is alone, and refuse that."""
    from psycopg import errors

    try:
        async with work.cursor.connection.transaction():
            await _insert(work, shape, casts, rows)
    except (errors.DataError, errors.IntegrityError, errors.ProgrammingError) as error:
        # The server's message would repeat the value.
        why = f"a value no longer fits its type (SQLSTATE {error.sqlstate})"
        if len(rows) > 1:
            await _insert_fitting(work, shape, casts, rows[: len(rows) // 2])
            await _insert_fitting(work, shape, casts, rows[len(rows) // 2 :])
        elif rows[0].get("new"):
            refused = rows[0] | {"new": None, "unchanged": None, "refusal": why}
            await _insert_fitting(work, shape, {n: casts[n] for n in shape.names}, [refused])
        else:
            await work.note_loss(f"in a key, {why}")
    else:
        if any("refusal" in row for row in rows):
            await work.note_gap("a change was rejected")


async def _insert(
    work: TakeTransaction, shape: TableShape, casts: dict[str, str], rows: list[dict[str, Any]]
) -> None:
    def typed(row: str, names: Sequence[str]) -> list[str]:
        # A domain within a composite type may forbid the NULL that stands for an unchanged value.
        return [
            f"CASE WHEN {row}[{at}] IS NOT NULL THEN {row}[{at}]::{casts[name]} END"
            for at, name in enumerate(names, 1)
        ]

    fields = zip(typed("new", [*casts]), map(quote_identifier, casts), strict=True)
    parts = {
        "before": shape.key_of(typed("old", shape.names), work.schema),
        "after": shape.key_of(typed("key", shape.names), work.schema),
        "fields": ", ".join(f"{field} AS {name}" for field, name in fields),
    }
    escaped = {name: part.replace("%", "%%") for name, part in parts.items()}
    await work.cursor.execute(
        _RECORD.format(schema=work.schema, **escaped).encode(),
        {"take": work.take, "changes": json.dumps(rows, ensure_ascii=False)},
    )
