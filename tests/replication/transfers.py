"""Settings and data that make a peer need a snapshot or a difference."""

from __future__ import annotations

from dataclasses import replace

from crdtmem.replication.session import SyncConfig
from tests.replication.host import CONFIG, SyncNode

DIFFERENCE = replace(CONFIG, capture_bytes=1 << 20, reconcile_from=10)
SLOW = SyncConfig(credit_bytes=1 << 14, read_bytes=1 << 13, chunk_entries=40, turn_bytes=1 << 12)
SLOW_DIFFERENCE = replace(SLOW, reconcile_from=10)


def fill(node: SyncNode, prefix: str, size: int) -> None:
    for start in range(0, size, 50):
        node.put(**{f"{prefix}{number}": number for number in range(start, start + 50)})
    node.operate("set", "tags", "add", prefix)
    node.operate("counter", "count", "increment", 3)
    node.operate("log", "events", "append", prefix)
