"""Gives a store that an earlier release wrote today's form, so that no other code knows the old.

This version writes two formats. Until its cluster is upgraded, a store has the last format of 0.8.0
(5 on SQLite, 3 on PostgreSQL), so that its node can go back. Then it takes the next number
(``Store.note_upgraded``), which 0.8.0 refuses. A store of a lower number is migrated when it is
first opened for writing. Several releases have written each such number, so each step first looks
whether it is needed.

The steps run in the transaction that records the opening: after the identity of the store has been
checked, and before any commit can raise the format. ``clear_old_pages`` and ``migrate_roster``
cannot run there, and have markers of their own. A store that is opened read-only is read as it is,
since no step changes what a reader gets.

Replicated entries cannot be migrated, because digests cover them: see the modules ``old_forms``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final

from crdtmem.crdt.codec import pack, unpack
from crdtmem.store.sql.checkpoint import SqlCheckpoints
from crdtmem.store.sql.database import BOOT, SqlDatabase
from crdtmem.store.streams.table import INDEX_KEYS

if TYPE_CHECKING:
    from crdtmem.store.postgres.connection import PostgresConnection

_RENEWED: Final = "store.renewed"
"""Metadata that is there if no free page and no page of a long row holds deleted data."""

_ROWS_AT_ONCE: Final = 64
_LONG_ROWS: Final = (
    ("metadata", "name", "length(value) > 500"),
    ("log", "ordinal", "length(data) > 3000"),
    ("quarantine", "id", "length(data) > 3000"),
    ("event", "position", "length(data) > 3000 OR length(CAST(key AS BLOB)) > 900"),
)
"""Each table with its key, and the rows that may have pages of their own."""


def migrate_sqlite(database: SqlDatabase) -> None:
    """Migrate a store on SQLite, inside the transaction of its opening and before its new boot."""
    metadata = database.get_metadata()
    if database.needs_migration:
        _migrate_metadata(database, metadata)
        _index_events_by_key_first(database)
        database.put_metadata([(_RENEWED, None)])
        database.put_format(database.FORMAT)
    if BOOT not in metadata:
        database.put_metadata([(_RENEWED, b"1")])


def migrate_postgres(database: SqlDatabase) -> None:
    """Migrate a store on PostgreSQL, inside the transaction that records its place and format."""
    if database.needs_migration:
        _migrate_metadata(database, database.get_metadata())


def migrate_roster(session: PostgresConnection) -> None:
    """Add ``testimony`` to a table ``attached`` from before 0.7.0. Raises ``ServerError``.

    Processes use that table before they open the store, so the column is its own marker.
    """
    find = (
        "SELECT 1 FROM pg_attribute WHERE attrelid = 'attached'::regclass AND attname = 'testimony'"
    )
    if not session.run(find, ()).rowcount:
        add = "ALTER TABLE attached ADD COLUMN IF NOT EXISTS testimony bytea"
        session.command(f"SET LOCAL lock_timeout = 500; {add}")


def _migrate_metadata(database: SqlDatabase, metadata: Mapping[str, bytes]) -> None:
    # Up to 0.2.0 each commit stored the clock, which batches and checkpoints hold as well. The
    # list of features kept older releases out, which the format now does.
    changes: dict[str, bytes | None] = {"clock": None, "store.features": None}
    if "history" in metadata:
        changes["history"] = _points_with_orders(metadata["history"])
    if "predecessor" in metadata and "earlier ids" not in metadata:
        # Up to 0.2.0 a store did not list its former ids. Its predecessor may be one of them.
        changes["earlier ids"] = pack([unpack(metadata["predecessor"])])
    database.put_metadata(changes.items())


def _points_with_orders(points: bytes) -> bytes:
    """Return the points of a history, with its time as the order of each point that has none."""
    return pack([(at_us, flat, *(order or [at_us])) for at_us, flat, *order in unpack(points)])


def _index_events_by_key_first(database: SqlDatabase) -> None:
    """Replace the index of 0.3.0, which begins with the stream and not with the key."""
    first = database.value("SELECT name FROM pragma_index_info('event_by_key') WHERE seqno = 0")
    if first == "stream":
        database.connection.execute("DROP INDEX event_by_key")
        database.connection.execute(INDEX_KEYS)


def clear_old_pages(database: SqlDatabase, checkpoints: SqlCheckpoints) -> Iterator[None]:
    """Overwrite the deleted data that earlier releases have left in an SQLite file, in slices.

    Up to 0.3.0 freed pages kept their data, and up to 0.7.0 those that a scrub itself freed. A long
    row could then take such a page without filling it. So the first scrub after a migration zeroes
    the free pages, and then writes all long rows anew.
    """
    if _RENEWED in database.get_metadata():
        return
    has_zeroed_all = yield from checkpoints.overwrite_free_pages()
    yield from _rewrite_long_rows(database)
    if has_zeroed_all:
        with database.transaction(durable=False):
            database.put_metadata([(_RENEWED, b"1")])


def _rewrite_long_rows(database: SqlDatabase) -> Iterator[None]:
    """Delete and insert again all rows that may have pages of their own, in slices."""
    for table, key, is_long in _LONG_ROWS:
        if table == "event" and not database.events.exists:
            continue
        rows = f"(SELECT * FROM {table} WHERE {is_long})"
        for page in database.pages("*", rows, key, 0, _ROWS_AT_ONCE):
            size = sum(len(value) for row in page for value in row if type(value) is bytes)
            with database.transaction(durable=False, payload_bytes=2 * size):
                run, marks = database.connection.executemany, ",".join("?" * len(page[0]))
                run(f"DELETE FROM {table} WHERE {key} = ?", [row[:1] for row in page])
                run(f"INSERT INTO {table} VALUES ({marks})", page)
            yield
