"""Client of a node in another process: connections, retries, failover, change feeds.

Imports ``api``, ``replica`` and ``crdt``.
"""
