"""The events of streams in storage.

- ``table``: the events in the store's database, and the reads of a stream in both orders.
- ``subjects``: an index of that table by subject, in memory.
- ``copies``: finds the events that retries have stored twice.
- ``distinct``: reads pages that have one of these copies.
- ``archive``: old events in object storage or a folder.
"""
