"""Gives each line that an update inserts into a text a client id of its own.

The id follows from the line and the letters between which it stands. So two machines that insert
one line at one place write equal bytes, and Yjs keeps the line once, whatever else either machine
changed. Any difference gives another id: one id never stands for two insertions. A line that was
deleted and is inserted again gets a new one.
"""

from __future__ import annotations

import hashlib
from collections.abc import Container, Iterator
from typing import Final

from crdtmem.api.texts.words import lines_of
from crdtmem.crdt.codec import varint
from crdtmem.crdt.datatypes.yjs_format import (
    CLIENT_ID_BITS,
    HAS_LEFT,
    HAS_RIGHT,
    TEXT,
    UpdateReader,
    client_id_in,
    encode_id,
    id_count,
    sized,
)

PLACEHOLDER: Final = (1 << CLIENT_ID_BITS) - 1
"""The client id of an update whose insertions have no ids yet."""

_MOST_LINES: Final = 100
"""The most lines of an insertion that get their own id, of 30 bytes; the rest share one."""


def assign_client_ids(update: bytes, taken: Container[int]) -> bytes:
    """Rewrite a Yjs update so that each inserted line has a client id derived from its content.

    Equal insertions by different writers then get equal ids, and are applied only once. ``update``
    must be written by the client ``PLACEHOLDER``. ``taken`` are the client ids that the document
    already uses.
    """
    reader = UpdateReader(update)
    if reader.number() == 0:
        return update
    count, _, _ = reader.number(), reader.number(), reader.number()
    named = [one for _ in range(count) for one in _lines_with_ids(reader, taken)]
    return varint(len(named)) + b"".join(named) + reader.take()


def _lines_with_ids(reader: UpdateReader, taken: Container[int]) -> Iterator[bytes]:
    """Yield the lines of the next insertion, each encoded with a client id of its own."""
    (kind,) = reader.take(1)
    left = encode_id(reader.item_id()) if kind & HAS_LEFT else b""
    right = encode_id(reader.item_id()) if kind & HAS_RIGHT else b""
    # A text without any letter is named by its root.
    root = b"" if left or right else varint(reader.number()) + sized(reader.string())
    for line in _parts(reader.string().decode()):
        kind = TEXT | (HAS_LEFT if left else 0) | (HAS_RIGHT if right else 0)
        insertion = bytes([kind]) + left + right + root + sized(line.encode())
        client = _derive_client_id(insertion, taken)
        yield varint(1) + varint(client) + varint(0) + insertion
        left, root = encode_id((client, id_count(line) - 1)), b""


def _parts(text: str) -> list[str]:
    """Return the lines of an insertion, with the newline before each if the insertion begins so."""
    lines = lines_of(text)
    if text.startswith("\n") and not text.endswith("\n"):
        lines = [f"\n{line}" for line in text[1:].split("\n")]
    rest = "".join(lines[_MOST_LINES:])
    return [*lines[:_MOST_LINES], *([rest] if rest else [])]


def _derive_client_id(insertion: bytes, taken: Container[int]) -> int:
    """Derive a Yjs client id from the hash of an insertion, avoiding the ids in ``taken``."""
    attempt = 0
    while True:
        named = hashlib.blake2b(insertion, digest_size=8, person=b"crdtmem-insert")
        named.update(varint(attempt))
        client = client_id_in(named.digest())
        if client and client not in taken:
            return client
        attempt += 1
