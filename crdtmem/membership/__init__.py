"""Cluster membership: admission, causal stability, eviction, rescue, garbage collection.

Pure. Imports ``replication``, ``replica`` and ``crdt``.
"""
