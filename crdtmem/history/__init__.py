"""History: reads of the past, and the index of the log that makes them fast.

- ``time_travel``: ``HistoryReader``, the entry point for past reads and the versions of a key.
- ``point_in_time``: the context that a time or a dot stands for.
- ``timeline``, ``batch_excerpt``: compute a key's contents from the records that concern it.
- ``log_indexer``, ``log_index``, ``sorted_runs``, ``checksummed_rows``: the index and its file.
- ``prepared_index``: builds the index of a restored store before its first opening.
- ``first_pages``, ``recent_excerpts``, ``written_keys``: faster ways for paging and for undo.
- ``shared_slices``: lets concurrent reads of the log share a turn between commits.
- ``gaps``: explains why a part of the past is missing, and which member holds it.
- ``announcements``, ``holdings``, ``holders``: which members hold each part of the history.
- ``subjects``: hides erased data until the log is redacted.

Imports ``runtime``, ``store``, ``api``, ``replica`` and ``crdt``.
"""
