"""The engine that keeps a store in a schema of a PostgreSQL server.

- ``store``: ``PostgresStore``, and the check of its identity after a failover.
- ``recent``: keeps the end of the log in RAM, and puts it back after a failover.
- ``address``: reads the URL of a database, for bridges too.
- ``tls``: translates other clients' parameters for TLS.
- ``schema_check``: keeps a store out of another application's schema.
- ``database``: the tables, and the advisory lock that admits one writer.
- ``connection``: a session of psycopg with the interface of ``sqlite3``.
- ``pooler``: refuses a pooler that exchanges that session.
- ``scrub``: removes deleted rows from the server's files.
- ``backup``: copies the tables into an SQLite file.

What it shares with SQLite is in ``store.sql``.
"""
