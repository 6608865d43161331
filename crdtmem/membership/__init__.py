"""Cluster membership: admission, causal stability, eviction, rescue, garbage collection.

Pure. Imports ``replication``, ``replica`` and ``crdt``.
"""

from __future__ import annotations

__all__: list[str] = []
