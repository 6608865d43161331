"""Recognises the records in which bridges keep their positions, which an undo must not change."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from crdtmem.crdt.entries import Entry

RECORD: Final = {"bridge": True}
"""The metadata of such a record."""


def is_record(entries: Iterable[Entry]) -> bool:
    """Return whether a key in or directly below a space ``bridges`` is the record of a bridge."""
    return any(stamp.metadata.items() >= RECORD.items() for _, _, stamp in entries)
