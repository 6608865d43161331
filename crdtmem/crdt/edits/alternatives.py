"""Shows a stub as the whole value that a key would hold if the stub's parts had won.

A program settles a conflict by writing one of the siblings that it has read. A sibling that held
only the contested parts would then replace the value by a fragment.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from crdtmem.crdt.codec import pack
from crdtmem.crdt.edits.nodes import Key, Node, long
from crdtmem.crdt.edits.reading import READER, merge_siblings
from crdtmem.crdt.edits.stored import LOST, MARKS, decoded, latest_first
from crdtmem.crdt.edits.stubs import Loss, Piece, by_member, gathered, is_stub, loss_of, stub_of
from crdtmem.crdt.edits.values import ABSENT, is_same, members
from crdtmem.crdt.edits.versions import Member
from crdtmem.crdt.edits.writing import Stub, losses_among
from crdtmem.crdt.entries import OPERATION_ID, Entry, Stamp


def with_whole_stubs(entries: tuple[Entry, ...], shown: Sequence[Entry]) -> tuple[Entry, ...]:
    """Return siblings in which each stub has a whole value, and the region and time of its loser.

    ``shown`` are those of the siblings from which the value is read.
    """
    versions = latest_first([decoded(entry) for entry in shown if not is_stub(entry)])
    if not versions:
        return entries
    present = merge_siblings(versions, READER)
    return tuple(
        [
            entry
            if (loss := loss_of(entry)) is None
            else (entry[0], _with(present.value, present.node, loss.pieces), _stamp(entry[2], loss))
            for entry in entries
        ]
    )


def stubs_of_part(entries: Sequence[Entry], part_of: Callable[[Any], Any]) -> list[Stub]:
    """Return the stubs that keep the losers of a dict listed, for a part that gets its own place.

    ``part_of`` returns that part of a whole value, or ``ABSENT``.
    """
    if len(entries) < 2 or all(map(is_stub, entries)):
        return []
    present, losses = losses_among(entries)
    stubs = []
    for entry, (rank, pieces) in losses:
        part = part_of(_with(present.value, present.node, pieces))
        if part is not ABSENT and not is_same(part, part_of(present.value)):
            stubs.append(Stub(*stub_of(Loss(rank, [Piece((), part)]), rank[0]), entry))
    return stubs


def _stamp(stamp: Stamp, loss: Loss) -> Stamp:
    """Return the stamp of a whole stub; its marks still show that it is a stub."""
    region, physical_us = stamp.region, stamp.physical_us
    match stamp.metadata.get(LOST):
        case (str() as region, int() as physical_us):
            pass
    metadata = {**stamp.metadata, MARKS: (*stamp.metadata[MARKS][:-1], ((),))}
    # Regions that each kept the same loser have written copies of one stub.
    metadata[OPERATION_ID] = pack((LOST, loss.rank))
    order = min([*loss.rank[1:2], stamp.order - 1])
    return Stamp(
        stamp.replica, order, physical_us, stamp.author, region, stamp.trust, stamp.expires_at_us,
        metadata,
    )  # fmt: skip


def _with(value: Any, node: Node, pieces: Sequence[Piece]) -> Any:
    """Return a part with some pieces in their places; just the pieces if it has another shape."""
    steps = [piece.path[0] if piece.path else None for piece in pieces]
    if type(value) is dict and all(type(step) is str for step in steps):
        record = dict(value)
        for name in dict.fromkeys(map(str, steps)):
            inner = [Piece(path[1:], part) for path, part in pieces if path[0] == name]
            record[name] = _with(value.get(name, ABSENT), long(node).child(name), inner)
        return {name: record[name] for name in sorted(record) if record[name] is not ABSENT}
    is_text = type(value) is str
    if (is_text or type(value) is tuple) and all(
        isinstance(step, Member) and step.is_line == is_text for step in steps
    ):
        items = _with_members(members(value), node, pieces)
        return "\n".join(items) if is_text else tuple(items)
    return gathered(pieces)[0]


def _with_members(items: Sequence[Any], node: Node, pieces: Sequence[Piece]) -> list[Any]:
    """Return the items or lines of a sequence; pieces whose place is gone come last."""
    contested: dict[Key, list[tuple[Member, list[Piece]]]] = {}
    for step, inner in by_member(pieces):
        contested.setdefault(step.key, []).append((step, inner))
    found: list[Any] = []
    for (key, own), item in zip(long(node).keyed(len(items)), items, strict=True):
        rivals = contested.pop(key, None)
        found += [item] if rivals is None else [_with(item, own, inner) for _, inner in rivals]
    for step, inner in [rival for rivals in contested.values() for rival in rivals]:
        found.append(_with(step.label or ABSENT, READER, inner))
    return [item for item in found if item is not ABSENT]
