"""The parts of a store that the engines for SQLite and PostgreSQL share.

- ``store``: ``SqlStore``, the base class of both engines, and its rule for failures.
- ``database``: ``SqlDatabase``, the connection that an engine provides, and the encoding of rows.
- ``log``: reads, cuts and quarantines the records of the log.
- ``checkpoint``: writes, verifies and deletes checkpoints.
"""
