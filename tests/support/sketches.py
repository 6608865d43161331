"""Builds entries, segments and batches directly, for tests of a single rule."""

from __future__ import annotations

from typing import Any

from crdtmem.crdt.batch import GENESIS_HASH, Batch, BatchHeader, Segment
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.entries import Entry, Stamp, pack_dot

SPACE = ("notes",)


def entry(replica: int, sequence: int, value: Any = True, **stamp: Any) -> Entry:
    """Return an entry whose order and time are its sequence."""
    return pack_dot(replica, sequence), value, Stamp(replica, sequence, sequence, **stamp)


def segment(
    datatype: str, held: Entry, key: str = "k", field: Any = None, space: Any = SPACE
) -> Segment:
    """Return a segment that writes one entry, or a removal if the entry's value is ``None``."""
    dot, value, stamp = held
    fields, values = (None if item is None else [item] for item in (field, value))
    return Segment(space, DATATYPES[datatype].code, dot, 1, [key], fields, values, None, stamp)


def batch(
    replica: int, first: int, count: int = 1, *, after: Any = (), size: int = 10, history: str = ""
) -> Batch:
    """Return a batch without content; those of one ``history`` form a hash chain."""
    previous = f"{history}{first - 1}".encode() if first > 1 else GENESIS_HASH
    header = BatchHeader(replica, first, count, previous, "eu", dict(after))
    return Batch(header, [], [], bytes(size), f"{history}{header.last}".encode())
