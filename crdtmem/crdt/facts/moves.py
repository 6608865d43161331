"""Defines how the entries of a fact move unnoticed from their main space to a user's space.

An entry cannot change its space, so the move writes a *copy*, and removes the *original*. Doing
both at once would revive a fact that another region deletes meanwhile: that delete names the
original only. So there are two phases.

1. A transaction writes copies, and a *marker* in the field ``MOVING`` beside them. While the marker
   is there, the copies of its transaction are *pending*: no reader or writer sees them. A write
   that supersedes an original also removes its pending copies.
2. Once the marker is causally stable, one transaction *settles* the fact. Every write that did not
   know the copies has arrived by then, so a copy stays only if its original is still there. The
   originals and the marker are removed.

Two members that copy an entry concurrently both have both copies before either settles, and keep
the same one. A move that stops between the phases leaves pending copies, which the next one
settles.

A copy has the author, trust, expiry and metadata of its original. Its metadata ``MOVED`` holds the
original's dot, order, time and region, which readers are shown in place of the copy's own. Feeds
and the history leave out all deltas with this metadata.
"""

from __future__ import annotations

from typing import Any, Final

from crdtmem.crdt.entries import (
    EXPIRY,
    MARK,
    MOVED,
    NO_METADATA,
    OPERATION_ID,
    SEQUENCE_BITS,
    SEQUENCE_MASK,
    Entry,
    Field,
    FieldSlots,
    Metadata,
    Slot,
    Stamp,
    as_siblings,
    as_slot,
    ascending,
    is_moved,
    move_mark,
    original_of,
)

MOVING: Final = "moving"
"""The field of a fact that holds the markers of its pending copies."""

OF_MOVE: Final[Metadata] = {MOVED: {MARK: True}}
"""The metadata of a move's transactions, and so of its markers and removals."""

BESIDE_WRITE: Final[Metadata] = {MOVED: {MARK: False}}
"""The metadata of a removal that accompanies a write: of a copy, or of an entry in another table.

The write's own delta names the original's dot, as it would if the fact had never moved.
"""

_OWN: Final = b"own"
"""The key beside ``MARK`` for the value that a program gave the name ``MOVED`` in the original."""


def is_of_move(stamp: Stamp) -> bool:
    """Return whether a move has written a delta, and not the write of a caller."""
    return bool(move_mark(stamp.metadata))


def copy_metadata(original: Entry, dot: int) -> Metadata:
    """Return the metadata of a copy that gets ``dot``.

    It holds the distance between the two sequences, so that the copies of consecutive entries have
    equal metadata, and share a stamp as their originals did.
    """
    first, _, stamp = original
    # The operation id names the original's transaction, and a retry must not find the copy.
    metadata = {name: item for name, item in stamp.metadata.items() if name != OPERATION_ID}
    if stamp.expires_at_us is not None:
        metadata[EXPIRY] = stamp.expires_at_us
    distance = (dot & SEQUENCE_MASK) - (first & SEQUENCE_MASK)
    mark = first >> SEQUENCE_BITS, distance, stamp.order, stamp.physical_us, stamp.region
    metadata[MOVED] = {MARK: mark, _OWN: metadata[MOVED]} if MOVED in metadata else {MARK: mark}
    return ascending(metadata)


def first_position(entry: Entry) -> tuple[int, int]:
    """Return the order and dot of an entry, or of its original if it is a copy."""
    dot, _, stamp = entry
    if MOVED not in stamp.metadata or (original := original_of(stamp.metadata)) is None:
        return stamp.order, dot
    replica, distance, order, _, _ = original
    return order, replica << SEQUENCE_BITS | ((dot & SEQUENCE_MASK) - distance) & SEQUENCE_MASK


def first_dot(entry: Entry) -> int:
    """Return the dot of an entry, or of its original if it is a copy."""
    return first_position(entry)[1] if MOVED in entry[2].metadata else entry[0]


def as_original(entry: Entry) -> Entry:
    """Return a copy as the entry that it was made from, and any other entry unchanged."""
    stamp = entry[2]
    if not is_moved(stamp.metadata):
        return entry
    order, dot = first_position(entry)
    metadata, noted = dict(stamp.metadata), stamp.metadata[MOVED]
    if _OWN in noted:
        metadata[MOVED] = noted[_OWN]
    else:
        del metadata[MOVED]
    kept = stamp.physical_us, stamp.author, stamp.region, stamp.trust, stamp.expires_at_us
    return dot, entry[1], Stamp(dot >> SEQUENCE_BITS, order, *kept, metadata or NO_METADATA)


def pending_copies(fields: FieldSlots) -> list[tuple[Field, Entry]]:
    """Return the pending copies among the fields of a fact, each with its field."""
    marked = {(stamp.replica, stamp.order) for _, _, stamp in as_siblings(fields.get(MOVING))}
    return [
        (field, entry)
        for field, slot in (fields.items() if marked else ())
        if field != MOVING
        for entry in as_siblings(slot)
        if (entry[2].replica, entry[2].order) in marked
    ]


def without_pending[Fields: FieldSlots | None](fields: Fields) -> Fields:
    """Return the fields of a fact without markers and pending copies; ``None`` stays ``None``."""
    if fields is None or MOVING not in fields:
        return fields
    hidden = {entry[0] for _, entry in pending_copies(fields)}
    shown: Any = {
        field: as_slot(entries)
        for field, slot in fields.items()
        if field != MOVING and (entries := [e for e in as_siblings(slot) if e[0] not in hidden])
    }
    return shown  # type: ignore[no-any-return]


def has_copies(fields: FieldSlots) -> bool:
    """Return whether any field of a fact holds a copy or a marker."""
    return any(is_moved(one[2].metadata) for slot in fields.values() for one in as_siblings(slot))


def as_if_unmoved(fields: FieldSlots) -> dict[Field, Slot]:
    """Return the fields of a fact without pending copies, and with other copies as originals."""
    return {
        field: as_slot([as_original(entry) for entry in as_siblings(slot)])
        for field, slot in without_pending(fields).items()
    }
