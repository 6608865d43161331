"""Defines the *record* of an operation id: a last delta of a transaction that changes nothing.

An id is replicated with the deltas of its transaction, so a transaction without any needs a record
to be known elsewhere. A user's own id always gets one. The record removes no entry from a key of
``IMPORTS_SPACE``, and that key holds the id's *mark*: a byte of flags, and perhaps a digest (see
``replica.id_digests``).
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, Final

from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.policy import IMPORTS_SPACE


class IdKeeping(IntEnum):
    """When and where replicas remember the operation id of a transaction."""

    IF_CHANGED = 0
    """Only if the transaction changes something. Without steps it asks whether the id is known."""
    ALWAYS = 1
    """Also if it changes nothing or has no steps, since another attempt may still arrive."""
    NAMED = 2
    """As ``ALWAYS``, among the ids that users chose, which generated ids do not push out."""
    COMPARED = 3
    """As ``NAMED``, and the id is refused for other keys or amounts. Without steps it only asks."""


IS_OWN: Final = 1
"""The flag of an id that a user chose."""

IS_UNBACKED: Final = 2
"""The flag of a transaction with a key that none of its deltas has.

An erasure cannot tell whom that key or the id names, and so removes the record.
"""

IS_RIVAL: Final = 4
"""The flag of a *rival*: a transaction that differs from the one that a replica knew by its id.

It is never part of a record: each replica sets it among its known operations.
"""

IS_POP: Final = 8
"""The flag of a transaction that pops a log: see ``replica.repeated_pops``."""

MOST_RIVALS: Final = 32
"""The most rivals of one id that a replica tells apart."""

DIGEST_BYTES: Final = 11

KIND_BYTES: Final = 1
"""The start of a digest, which covers no name and so stays after an erasure."""

RECORD_PREFIX: Final = "id/"
UNBACKED_PREFIX: Final = "id-only/"
"""The prefixes of the key of a record, without and with ``IS_UNBACKED``."""

_PREFIXES: Final = (RECORD_PREFIX, UNBACKED_PREFIX)


def record_key(mark: bytes) -> str:
    """Return the key of a record with a mark."""
    return (UNBACKED_PREFIX if is_unbacked(mark) else RECORD_PREFIX) + mark.hex()


def is_unbacked(mark: bytes) -> bool:
    """Return whether a mark is empty, as in old records, or has ``IS_UNBACKED``."""
    return not mark or bool(mark[0] & IS_UNBACKED)


def is_record(space: SpaceName, keys: Any, values: Any) -> bool:
    """Return whether a segment, decoded or not, is a record."""
    if values is not None or space != IMPORTS_SPACE or len(keys) != 1:
        return False
    return type(keys[0]) is str and keys[0].startswith(_PREFIXES)


def mark_in(segment: Segment) -> bytes:
    """Return the mark of a record; nothing for any other segment."""
    if not is_record(segment.space, segment.keys, segment.values):
        return b""
    try:
        return bytes.fromhex(segment.keys[0].partition("/")[2])[: 1 + DIGEST_BYTES]
    except ValueError:
        return b""
