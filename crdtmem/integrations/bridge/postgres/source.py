"""Returns the rows of a table as items: first the existing rows, then each change.

Triggers or a replication slot put each change into an outbox: see ``recording``. The taker reads
the committed changes in the order of their ids. Triggers draw an id before the commit, but a row
stays locked from its change to the commit, and a transaction that has seen another one draws later
ids. So no program can tell this order from that of the commits.

A page is a list of ids. It is stored before it is returned, so it is the same after any crash. The
position is the number of the page. Once the memory has the page, its rows move from the outbox into
the ledger. The first copy and all mends come from comparing table and ledger: see ``ledger``.

The origin of an item is ``TABLE/ID/KEY``. The ledger has the id of each key's latest item.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from decimal import Decimal
from typing import Any, Final

from crdtmem.common.backoff import Backoff
from crdtmem.errors import ConfigError, CrdtmemError, Unreachable
from crdtmem.integrations.bridge.comparing import Difference, Kind, VerificationReport
from crdtmem.integrations.bridge.dated import Dated
from crdtmem.integrations.bridge.postgres import ledger, lost_pages
from crdtmem.integrations.bridge.postgres.recording import Recording
from crdtmem.integrations.bridge.postgres.server import (
    LOCK_TABLES,
    Pool,
    Server,
    require_unambiguous_table,
)
from crdtmem.integrations.bridge.postgres.shape import TableShape, locked_shape
from crdtmem.integrations.bridge.postgres.slot import slots_of
from crdtmem.integrations.bridge.postgres.tables import drop_unused_tables
from crdtmem.integrations.bridge.postgres.take import Take, TakeTransaction
from crdtmem.integrations.bridge.postgres.triggers import drop_triggers
from crdtmem.integrations.bridge.running import LEASE_S
from crdtmem.integrations.bridge.source import SourceItem, SourcePage

_logger = logging.getLogger(__name__)

_PAGE: Final = 500
_PAGE_BYTES: Final = 2 << 20
"""The most rows of a page, and the size after which it ends."""

_BYTES_PER_CHARACTER: Final = 4
"""The most in any encoding of a database."""

_MENDS_BYTES: Final = 128 << 20
"""A verification pauses when mends of this size wait to be taken; each counts at least 1 KiB."""

_FIRST_PAUSE_S: Final = 0.02
_LONGEST_PAUSE_S: Final = 0.5

_KINDS: Final = {"row": "insert", "changed": "update", "gone": "delete"}
_DIFFERENCES: Final[dict[str, Kind]] = {"row": "missing", "changed": "changed", "gone": "surplus"}

_UNREADABLE: Final = "the row is above 8 MiB as JSON, or has a value that jsonb refuses"

_TABLE: Final = """
SELECT format('%%I.%%I', nspname, relname),
    EXISTS (SELECT FROM pg_index WHERE indrelid = found.oid AND indisprimary)
FROM pg_class AS found JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE found.oid = to_regclass(%(asked)s)
"""

_TAKEN: Final = """
SELECT candidate FROM parse_ident(%(asked)s) AS parts,
    unnest(CASE cardinality(parts) WHEN 1 THEN current_schemas(false)::text[]
        ELSE ARRAY[parts[cardinality(parts) - 1]] END) WITH ORDINALITY AS path(namespace, place),
    format('%%I.%%I', namespace, parts[cardinality(parts)]) AS candidate
WHERE %(name)s || ' ' || candidate IN (SELECT name FROM {schema}.crdtmem_takes) ORDER BY place
"""

_GAP: Final = "SELECT 1 FROM {schema}.crdtmem_gaps WHERE take = %(take)s LIMIT 1"
_LAST: Final = "SELECT coalesce(max(id), 0) FROM {schema}.crdtmem_outbox WHERE take = %(take)s"
_CONTEXT: Final = "SELECT context FROM {schema}.crdtmem_takes WHERE name = %(name)s"
_ITEMS: Final = f"""
SELECT id, key, kind, value::text, (extract(epoch FROM changed_at) * 1e6)::bigint, refusal,
    {ledger.KNOWN_CHANGE}
FROM {{schema}}.crdtmem_outbox AS entry
WHERE take = %(take)s AND id = ANY(%(ids)s::bigint[]) ORDER BY id
"""

_ROWS: Final = "SELECT key, value::text, place FROM {schema}.crdtmem_rows(%(query)s, %(bytes)s)"

_CHECKSUM_IN_LEDGER: Final = """
SELECT checksum FROM {schema}.crdtmem_ledger
WHERE take = %(take)s AND hash = {schema}.crdtmem_hash(%(key)s) AND id = %(id)s
"""

_AGAIN: Final = """
SELECT value::text, {schema}.crdtmem_checksum(value)
FROM {schema}.crdtmem_rows(%(query)s, %(bytes)s) WHERE key = %(key)s
"""


class PostgresSource(Dated):
    """A source that returns the existing rows of a PostgreSQL table, then each change."""

    def __init__(
        self,
        server: str | Pool,
        table: str,
        *,
        schema: str = "crdtmem",
        name: str = "memory",
        decode: bool = True,
    ) -> None:
        """``server`` is a connection string of libpq, or a pool of psycopg that is open.

        Without ``decode``, triggers record the changes even where logical decoding is allowed.
        """
        if isinstance(server, str):
            require_unambiguous_table(server, table)
        self._take, self._given_table, self._name = Take(Server(server, schema)), table, name
        self._recording = Recording(self._take, decode=decode)
        self._table = self.address = ""
        self._shape: TableShape | None = None
        # What rounds have mended since the last verification, and the size of mends that wait.
        self._found, self._mends_bytes = VerificationReport(), 0
        # The round and key at which a step has read the table's last row.
        self._table_end: tuple[int, list[str] | None] | None = None

    @property
    def held_bytes(self) -> int:
        """How much WAL the take's replication slot holds back; 0 with triggers."""
        return self._recording.slot.held_bytes

    async def begin(self) -> str:
        """Take the lease; return the context of what was taken: see ``Source``."""
        # A server that shuts down waits for its slots' readers, and another taker needs the slot.
        await self._recording.reader.close()
        self._table_end = None
        if not self._take.name:
            self._table = await self._find_table()
            self._take.name = f"{self._name} {self._table}"
        return await self._take.lease()

    async def context_of(self, name: str) -> str:
        """Return the context of another bridge's take of this table: see ``LocatedSource``."""
        async with self._take.transaction_with_lease() as work:
            row = await work.one(_CONTEXT, name=f"{name} {self._table}")
        return "" if row is None else str(row[0])

    async def _find_table(self) -> str:
        """Resolve the given table name to its schema-qualified form. Raises ``ConfigError``.

        A table that was dropped or has lost its primary key is still found if this bridge has state
        stored for it.
        """
        async with self._take.transaction_without_lease(migrate=False) as work:
            info = work.cursor.connection.info
            self.address = f"{info.host}:{info.port}/{info.dbname}"
            table, has_key = await work.one(_TABLE, asked=self._given_table) or ("", False)
            if has_key:
                return str(table)
            if (await work.one("SELECT to_regclass('{schema}.crdtmem_takes')"))[0]:
                for (taken,) in await work.all(_TAKEN, asked=self._given_table, name=self._name):
                    return str(taken)
        if not table:
            raise ConfigError(
                f"there is no table {self._given_table!r:.80} in this database",
                hint="write SCHEMA.TABLE, and names with capitals in double quotes",
            )
        raise ConfigError(
            f"{table} has no primary key, which has to name its rows",
            hint="add one: ALTER TABLE … ADD PRIMARY KEY (…)",
        )

    def _table_gone_error(self) -> CrdtmemError:
        """Return the error to raise when the table is gone or has lost its primary key.

        It is a fatal ``ConfigError`` at startup. Later it is ``Unreachable``, so the bridge
        retries.
        """
        return (ConfigError if self._shape is None else Unreachable)(
            f"{self._table} is gone, or has no primary key any more",
            hint="the take goes on once it has one; --remove ends the take",
        )

    async def _ensure_recording(self) -> TableShape:
        shape = await self._recording.ensure_recording(self._table)
        if shape is None:
            raise self._table_gone_error()
        self._shape = shape
        return shape

    async def _locked_shape(self, work: TakeTransaction) -> TableShape:
        shape = await locked_shape(work, self._table)
        if shape is None:
            raise self._table_gone_error()
        return shape

    async def open(self, position: str | None) -> None:
        """Continue behind a position: see ``Source``. Begins to record changes, if need be."""
        number = int(position or 0)
        async with self._take.transaction_with_lease() as work:
            page, ids = work.state.page, work.state.ids
        if number != page and not (number == page - 1 and ids):
            raise ConfigError(
                f"the memory has {number} pages of {self._table}, and {page} were taken: one of "
                "the two was set back",
                hint="choose another --name, which takes all rows anew",
                **({"position": str(page - bool(ids))} if number < page else {}),
            )
        shape = await self._ensure_recording()
        if number == page:
            async with self._take.transaction_with_lease() as work:
                await ledger.move_page_to_ledger(work, shape)

    async def repeat(self, position: str | None, held: AsyncIterator[SourceItem]) -> bool:
        """Deliver the rows of the pages after a position again: see ``RepeatingSource``."""
        shape = await self._ensure_recording()
        return await lost_pages.repeat_after(self._take, shape, int(position or 0), held)

    # ------------------------------------------------------------------ pages

    async def next(self, *, wait: bool) -> SourcePage | None:
        """Return the next page: see ``Source``."""
        pauses = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)
        while True:
            shape = await self._ensure_recording()
            await self._confirm(shape)
            async with self._take.transaction_with_lease() as work:
                state = work.state
                page, is_busy = await self._page(work)
            if page is None and not is_busy and state.decodes:
                await self._recording.catch_up(shape)
                async with self._take.transaction_with_lease() as work:
                    page, is_busy = await self._page(work)
            if page is not None:
                return page
            if is_busy:
                continue
            if not wait:
                return None
            await pauses.wait()

    async def note_backlog(self) -> Callable[[], Awaitable[bool]]:
        """Note the last change that is committed now: see ``BusySource``."""
        shape = await self._ensure_recording()
        async with self._take.transaction_with_lease() as work:
            decodes = work.state.decodes
        if decodes:
            await self._recording.catch_up(shape)
        async with self._take.transaction_with_lease() as work:
            (last,) = await work.one(_LAST)

        async def is_taken() -> bool:
            async with self._take.transaction_with_lease() as work:
                state = work.state
                # A round finds older changes, and puts them at the end of the outbox.
                if state.stage or state.step_after is not None or state.mends_after is not None:
                    return False
                return not (await work.all(_GAP) or await ledger.has_waiting(work, up_to=last))

        return is_taken

    async def _page(self, work: TakeTransaction) -> tuple[SourcePage | None, bool]:
        """Return the next page or ``None``, and whether to try again without a pause."""
        if not work.state.ids and work.state.mends_after is not None:
            await self._choose_page(work)
            if not work.state.ids:
                await work.set("mends_after = NULL")
                self._mends_bytes = 0
        is_busy = bool(work.state.stage)
        if not work.state.ids:
            await self._step(work)
            if work.state.mends_after is None and not work.state.is_copying:
                is_busy |= await self._choose_page(work)
        if not work.state.ids:
            await work.set(ledger.SET_OLDEST)
            return None, is_busy or bool(await work.all(_GAP))
        items = [self._item(*row) for row in await work.all(_ITEMS, ids=work.state.ids)]
        return SourcePage(items, str(work.state.page)), False

    async def _choose_page(self, work: TakeTransaction) -> bool:
        """Select the outbox entries for the next page, and store their ids.

        Returns whether more entries may be waiting.
        """
        (ids,) = await work.one(
            "SELECT {schema}.crdtmem_page(%(take)s, %(after)s, %(most)s, %(bytes)s)",
            after=work.state.mends_after, most=_PAGE, bytes=_PAGE_BYTES,
        )  # fmt: skip
        if ids:
            await work.set("page = page + 1, ids = %(ids)s", ids=ids)
        return ids is not None

    def _item(
        self,
        number: int,
        key: str,
        kind: str,
        text: str | None,
        time_us: int,
        why: str = "",
        changed_us: int | None = None,
    ) -> SourceItem:
        kind, value, refusal = _KINDS.get(kind, kind), None, ""
        try:
            if text is not None:
                value = json.loads(
                    text, parse_int=_parse_int_losslessly, parse_float=_parse_float_losslessly
                )
            elif kind != "delete":
                refusal = why or _UNREADABLE
        except RecursionError:
            refusal = "the row is nested too deeply"
        origin = f"{self._table}/{number}/{key}"
        fields = _key_fields(key, self._shape) if value is None and self._shape else {}
        return SourceItem(
            key, value, kind, {"table": self._table}, time_us, origin, refusal, fields, changed_us
        )

    async def taken(self, position: str, context: str) -> None:
        """Record in the ledger that the memory has stored a page: see ``Source``."""
        shape = self._shape or await self._ensure_recording()
        async with self._take.transaction_with_lease() as work:
            if work.state.page == int(position):
                await ledger.move_page_to_ledger(work, shape)
            await work.set("context = %(context)s", context=context)

    # ------------------------------------------------------------------ comparisons

    async def _step(self, work: TakeTransaction) -> int | None:
        """Do a step of the round, and return its number of rows; ``None`` if none can be done."""
        if not work.state.stage or await ledger.is_draining(work):
            return None
        shape = await locked_shape(work, self._table)
        if shape is None or shape.fingerprint != work.state.fingerprint:
            return 0
        table_end, self._table_end = self._table_end, None
        if table_end == (work.state.round, work.state.copied):
            await ledger.end_stage(work, shape)
            return 0
        count, is_table_end = await ledger.step(work, shape)
        if is_table_end:
            self._table_end = work.state.round, work.state.copied
        return count

    async def _confirm(self, shape: TableShape) -> None:
        """Confirm the latest step, if it has made mends, and note them."""
        async with self._take.transaction_with_lease() as work:
            if work.state.step_after is None:
                return
        if work.state.decodes:
            await self._recording.catch_up(shape)
        async with self._take.transaction_with_lease() as work:
            mends = await ledger.confirm(work)
        for key, kind, size in mends:
            self._found.add(Difference(_DIFFERENCES[kind], key, "mended"))
            self._mends_bytes += max(size or 0, 1 << 10)

    async def verify(self, report: VerificationReport) -> None:
        """Compare the table with the ledger: see ``CheckedSource``.

        Also reports what this source has mended by itself since the last verification.
        """
        shape = await self._ensure_recording()
        count = await self._count_if_ledger_matches()
        if count is None:
            count, is_done = await self._round()
            if not is_done:
                rest = "the rest of the table is compared while these pages are taken"
                report.add(Difference("changed", self._table, "mended", rest))
        if shape.hides_rows:
            hidden = "row security may hide rows, so none counts as deleted; grant BYPASSRLS"
            report.add(Difference("surplus", self._table, "left", hidden))
        report.checked.append(f"each row of {self._table} with what was taken or is on its way")
        report.compared += count
        found, self._found = self._found, VerificationReport()
        for one in found.differences:
            report.add(one)
        report.outcomes += found.outcomes - Counter(one.outcome for one in found.differences)

    async def _count_if_ledger_matches(self) -> int | None:
        """Return the number of rows if table and ledger are equal, else ``None``. Only reads."""
        total, place = 0, None
        while True:
            async with self._take.transaction_with_lease() as work:
                shape = await self._locked_shape(work)
                if work.state.stage or shape.fingerprint != work.state.fingerprint:
                    return None
                count, alike, place = await ledger.count_matching_rows(work, shape, place)
                total += count
                if alike != count:
                    return None
                if place is None:
                    return total if total == await ledger.size_of(work) else None

    async def _round(self) -> tuple[int, bool]:
        """Run a round until its mends have to be taken; return its rows and whether it ended."""
        async with self._take.transaction_with_lease() as work:
            state = work.state
            if state.is_copying:
                return 0, False
            if state.stage != "drain":
                await ledger.begin_round(work, drain=False)
        total = 0
        while self._mends_bytes < _MENDS_BYTES:
            await self._confirm(await self._ensure_recording())
            async with self._take.transaction_with_lease() as work:
                count = await self._step(work)
            if count is None:
                return total, not work.state.stage
            total += count
        return total, False

    async def rows(self) -> AsyncIterator[SourceItem]:
        """Yield an item for each row: see ``Table``."""
        place, names = None, None
        while True:
            async with self._take.transaction_with_lease() as work:
                shape = await self._locked_shape(work)
                if names not in (None, (shape.names, shape.types)):
                    raise Unreachable(
                        f"the key of {self._table} has changed", hint="the bridge begins again"
                    )
                names = shape.names, shape.types
                query = shape.query_rows_after(place, _PAGE, work.schema)
                found = await work.all(_ROWS, query=query, bytes=_PAGE_BYTES)
            for key, text, _ in found:
                yield self._item(0, key, "row", text, 0)
            # A page that no limit has cut is the last; a busy table never yields an empty one.
            most_bytes = _BYTES_PER_CHARACTER * sum(len(text or "") for _, text, _ in found)
            if len(found) < _PAGE and most_bytes < _PAGE_BYTES:
                return
            place = found[-1][2]

    async def again(self, origin: str) -> SourceItem | None:
        """Return a rejected row, unless it has changed since: see ``CheckedSource``."""
        number, _, key = origin.removeprefix(f"{self._table}/").partition("/")
        if not number.isdecimal():
            return None
        async with self._take.transaction_with_lease() as work:
            handed = await work.one(_CHECKSUM_IN_LEDGER, key=key, id=int(number))
            row = handed and await _fetch_row_by_item_key(work, await self._locked_shape(work), key)
        if not row or row[1] != handed[0]:
            return None
        return self._item(int(number), key, "row", row[0], self.now_us())

    # ------------------------------------------------------------------ the end

    async def remove(self) -> Sequence[str]:
        """Delete all that this take has created; return a line for each thing.

        Raises ``ConfigError`` if the role may not drop the slot, which would go on retaining WAL.
        """
        async with self._take.transaction_with_lease() as work:
            removed = await drop_triggers(work) + await self._recording.slot.stop(work)
            left = await slots_of(work)
        if left:
            raise ConfigError(
                "the bridge's replication slot cannot be dropped, and goes on retaining WAL",
                hint="let an administrator run "
                + "".join(f"SELECT pg_drop_replication_slot('{name}'); " for name in left)
                + "then repeat --remove",
            )
        async with self._take.transaction_with_lease(renew=False) as work:
            await work.all(LOCK_TABLES)
            for table in ("outbox", "ledger", "gaps", "deleted"):
                name = f"{{schema}}.crdtmem_{table}"
                if (await work.one(f"SELECT to_regclass('{name}')"))[0]:
                    await work.all(f"DELETE FROM {name} WHERE take = %(take)s")
            await work.all("DELETE FROM {schema}.crdtmem_takes WHERE name = %(take)s")
            removed.append(f"the outbox and the ledger of {self._table}")
            removed += await drop_unused_tables(work.cursor, work.schema)
        self._take.name = ""
        return removed

    async def close(self) -> None:
        """Give the lease back. Idempotent."""
        try:
            if self._take.name:
                await self._recording.reader.release()
        except (ConfigError, Unreachable) as error:
            _logger.info("the lease ends by itself in %d s: %s", LEASE_S, error)
        finally:
            await self._recording.reader.close()
            await self._take.server.close()


async def _fetch_row_by_item_key(work: TakeTransaction, shape: TableShape, key: str) -> Any:
    """Return the JSON and checksum of the row with a given ``SourceItem.key``, or ``None``.

    Tries the primary key's index first, and falls back to a full scan.
    """
    from psycopg import errors

    given: dict[str, Any] = {"key": key, "bytes": _PAGE_BYTES}
    try:
        place = json.loads(key, parse_int=str, parse_float=str) if shape.names[1:] else [key]
        async with work.cursor.connection.transaction():
            query = shape.query_by_primary_key([str(one) for one in place], work.schema)
            row = await work.one(_AGAIN, query=query, **given)
    except ValueError, TypeError, errors.DataError, errors.ProgrammingError:
        row = None
    return row or await work.one(_AGAIN, query=shape.query_by_item_key(key, work.schema), **given)


def _key_fields(key: str, shape: TableShape) -> dict[str, Any]:
    """Split a ``SourceItem.key`` into the values of its columns, by column name.

    Returns an empty dict if the key no longer fits the table's primary key.
    """
    try:
        parts = (
            json.loads(key, parse_int=_parse_int_losslessly, parse_float=_parse_float_losslessly)
            if shape.names[1:]
            else [key]
        )
        return dict(zip(shape.names, parts, strict=True))
    except ValueError, TypeError:
        return {}


def _parse_int_losslessly(text: str) -> int | str:
    """Parse a JSON integer; return it as text if it does not fit into 64 bits."""
    return int(text) if len(text) <= 20 and -(1 << 63) <= int(text) < 1 << 63 else text


def _parse_float_losslessly(text: str) -> float | str:
    """Parse a JSON number; return it as text if a float would lose digits."""
    number = float(text)
    return number if Decimal(repr(number)) == Decimal(text) else text
