"""Names the keys among a thread's channels: plain keys of values, heads and remainders.

The saver's ``writing`` explains heads, and its ``pruning`` remainders. Both are dicts.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final
from zlib import crc32

HEADS: Final = "/heads/"
REMAINDERS: Final = "/remainders/"


def plain_key(name: str, version: object) -> str:
    """Return the key of a channel's value, unless the record names another."""
    return f"{name}/{version}"


def plain_keys(record: Mapping[str, Any]) -> list[str]:
    """Return the plain keys of all channels of a checkpoint, also of those without a value."""
    return [plain_key(name, version) for name, version in record["versions"].items()]


def head_key(replica: int, author: str) -> str:
    """Return the key of the head of an author at a node."""
    return f"{HEADS}{replica:016x}/{crc32(author.encode()):08x}"


def replica_of(key: str) -> int:
    """Return the replica id in the key of a head."""
    return int(key.split("/")[2], 16)
