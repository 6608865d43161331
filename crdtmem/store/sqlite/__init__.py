"""The default engine of stores: one SQLite file.

- ``store``: ``SqliteStore``, with the lock, the mark and backups.
- ``database``, ``connection``: the schema, the settings and the write-ahead log.
- ``recovery``: the steps of opening a store, also after a crash.
- ``remains``: overwrites the bytes of deleted rows.

What it shares with PostgreSQL is in ``store.sql``.
"""
