"""Names and encodes the heads and remainders of a thread, which lie among its channels' values.

The saver's ``writing`` explains heads, and its ``pruning`` remainders. Both are dicts, stored in
one of two forms. A saver writes *bare* heads, since a saver of 0.5.0 respects no others when it
prunes. The price is that ``copy_thread`` takes a bare head for a blob and fails before 0.5.0, as it
does for a bare remainder in 0.5.0. A saver of 0.6.0 writes both *wrapped* in a list, under another
key, until it continues a checkpoint with a bare head. Pruning respects both forms.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final
from zlib import crc32

HEADS: Final = "/heads/", "/wrapped-heads/"
REMAINDERS: Final = "/remainders/", "/wrapped-remainders/"
"""The prefixes of the keys of both forms, the bare one first."""

WRAPPED: Final = "wrapped"
"""Marks a record whose head and remainder are wrapped."""


def head_key(replica: int, author: str, *, is_wrapped: bool = False) -> str:
    """Return the key of the head of an author at a node."""
    return f"{HEADS[is_wrapped]}{replica:016x}/{crc32(author.encode()):08x}"


def replica_of(key: str) -> int:
    """Return the replica id in the key of a head."""
    return int(key.split("/")[2], 16)


def stored_form(key: str, value: Mapping[str, Any]) -> Any:
    """Return a head or remainder in the form that its key calls for."""
    return [value] if key.startswith((HEADS[1], REMAINDERS[1])) else value


def unwrapped(stored: Any) -> dict[str, Any]:
    """Return the dict of a head, remainder or record in either form."""
    return dict(stored if isinstance(stored, Mapping) else stored[0])
