"""Finds the live dots that differ between two replicas, at a cost that grows with the difference.

This is range-based set reconciliation (Meyer 2022, negentropy); ``dot_set`` has the fingerprints.

The *responder* sends the fingerprint of each replica's whole range. The *requester* asks for the
ranges whose fingerprint differs from its own. Each answer splits a range into sixteen equally full
parts with their fingerprints or, once that costs less, lists its dots. The responder keeps nothing
but its pinned dots.

An answer is one of::

    0 · a varint per dot: the step from the one before (the first from before the range)
    1 · a bitmap of the range, lowest sequence in the lowest bit
    2 · n (one byte) · n fingerprints of 8 bytes · n - 1 varints: the sizes of all but the last

A comparison ends after at most 16 rounds. It overlooks a difference with a probability of 2^-64 per
range; the digests find that afterwards. Decoded dots always lie within the requested range.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import numpy as np

from crdtmem.crdt.codec import varint
from crdtmem.crdt.dot_bitmap import DotBitmap
from crdtmem.crdt.entries import SEQUENCE_MASK, pack_dot
from crdtmem.replication.dot_set import NO_SEQUENCES, DotRange, DotSet, Sequences

_FANOUT: Final = 16
_LIST_UP_TO: Final = 32
_BITMAP_BYTES: Final = 128
_LIST, _BITMAP, _SPLIT = 0, 1, 2
_DOTS_AT_ONCE: Final = 1 << 16


def encode_answer(held: DotSet, dots: DotRange) -> bytes:
    """Return the responder's answer for a range, in its cheapest form."""
    _, first, last = dots
    span_bytes = (last - first) // 8 + 1
    if span_bytes > _BITMAP_BYTES and held.count(dots) > _LIST_UP_TO:
        parts = held.divided(dots, _FANOUT)
        prints = b"".join(held.fingerprint(part).to_bytes(8, "big") for part in parts)
        sizes = b"".join(varint(high - low + 1) for _, low, high in parts[:-1])
        return bytes((_SPLIT, _FANOUT)) + prints + sizes
    sequences = held.sequences(dots)
    # Each listed dot takes at least a byte.
    if len(sequences) <= span_bytes and len(listed := _steps(first, sequences)) <= span_bytes:
        return bytes((_LIST,)) + listed
    bits = np.zeros(span_bytes * 8, np.uint8)
    bits[(sequences - np.uint64(first)).astype(np.int64)] = 1
    return bytes((_BITMAP,)) + np.packbits(bits, bitorder="little").tobytes()


class Comparison:
    """The requester's side of a comparison: open ranges, and the differences found."""

    def __init__(self, mine: DotSet, tops: Mapping[int, int], *, both: bool) -> None:
        """``tops`` are the responder's fingerprints of the ranges that ``start`` names.

        With ``both``, find also the dots that only the responder holds, not only those that only
        this side holds.
        """
        self._mine = mine
        self._both = both
        self._pending: list[DotRange] = []
        self._asked: list[DotRange] = []
        self.surplus = DotBitmap()
        """Dots that only this side holds."""
        self.lacking = DotBitmap()
        """Dots that only the responder holds; empty unless ``both``."""
        self._tops = dict(tops)

    def start(self, through: Mapping[int, int]) -> None:
        """Compare each replica's range from 1 through the given sequence."""
        for replica, last in sorted(through.items()):
            if last > 0:
                self._compare((replica, 1, last), self._tops.get(replica, 0))

    @property
    def done(self) -> bool:
        """Whether no range is left to compare."""
        return not self._pending and not self._asked

    def ask(self, limit: int) -> list[DotRange]:
        """Return the next ranges to request; ``take`` their answers before the next call."""
        assert not self._asked
        self._asked, self._pending = self._pending[:limit], self._pending[limit:]
        return self._asked

    def take(self, answers: Sequence[bytes]) -> None:
        """Process the answers to the requested ranges, in order.

        Raises ``ValueError`` for malformed answers, or a wrong number of them.
        """
        if len(answers) != len(self._asked):
            raise ValueError("the number of answers differs from the number of requested ranges")
        asked, self._asked = self._asked, []
        for dots, answer in zip(asked, answers, strict=True):
            decoded = decode_answer(dots, answer)
            if isinstance(decoded, list):
                for part, fingerprint in decoded:
                    self._compare(part, fingerprint)
            else:
                self._settle(dots, decoded)

    def _compare(self, dots: DotRange, fingerprint: int) -> None:
        """Queue a range to be requested, if its fingerprint differs from ours."""
        if self._mine.fingerprint(dots) == fingerprint:
            return
        if fingerprint == 0:
            self._settle(dots, NO_SEQUENCES)
        elif self._both or self._mine.count(dots):
            self._pending.append(dots)

    def _settle(self, dots: DotRange, theirs: Sequences) -> None:
        """Record the differences in a range whose dots are all known."""
        mine = self._mine.sequences(dots)
        _add(self.surplus, dots[0], np.setdiff1d(mine, theirs, assume_unique=True))
        if self._both:
            _add(self.lacking, dots[0], np.setdiff1d(theirs, mine, assume_unique=True))


def _add(dots: DotBitmap, replica: int, sequences: Sequences) -> None:
    for start in range(0, len(sequences), _DOTS_AT_ONCE):
        part = sequences[start : start + _DOTS_AT_ONCE].tolist()
        dots.update([pack_dot(replica, sequence) for sequence in part])


def decode_answer(dots: DotRange, answer: bytes) -> list[tuple[DotRange, int]] | Sequences:
    """Return the parts of a split range with their fingerprints, or the sequences in it.

    Raises ``ValueError`` for an answer that is malformed or leaves the range.
    """
    replica, first, last = dots
    kind, body = (answer[0], answer[1:]) if answer else (-1, b"")
    if kind == _LIST:
        steps = list(_varints(body))
        _check(sum(steps) <= last - first + 1, "the steps")
        return np.cumsum(np.array(steps, np.uint64), dtype=np.uint64) + np.uint64(first - 1)
    if kind == _BITMAP:
        _check(len(body) == (last - first) // 8 + 1, "the bitmap")
        bits = np.unpackbits(np.frombuffer(body, np.uint8), bitorder="little")
        numbers = np.nonzero(bits)[0].astype(np.uint64) + np.uint64(first)
        _check(not len(numbers) or int(numbers[-1]) <= last, "the bitmap")
        return numbers
    _check(kind == _SPLIT and len(body) > 0, "the answer")
    count = body[0]
    prints, sizes = body[1 : 1 + 8 * count], list(_varints(body[1 + 8 * count :]))
    _check(count > 1 and len(prints) == 8 * count and len(sizes) == count - 1, "the parts")
    parts: list[tuple[DotRange, int]] = []
    for index in range(count):
        end = last if index == count - 1 else first + sizes[index] - 1
        _check(first <= end <= last, "the parts")
        fingerprint = int.from_bytes(prints[8 * index : 8 * index + 8], "big")
        parts.append(((replica, first, end), fingerprint))
        first = end + 1
    return parts


def _steps(first: int, sequences: Sequences) -> bytes:
    previous = first - 1
    steps: list[bytes] = []
    for number in map(int, sequences):
        steps.append(varint(number - previous))
        previous = number
    return b"".join(steps)


def _varints(data: bytes) -> Iterator[int]:
    number = shift = 0
    for byte in data:
        number |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            _check(0 < number <= SEQUENCE_MASK, "a number")
            yield number
            number = shift = 0
        else:
            _check(shift < 70, "a number")
    _check(shift == 0, "a number")


def _check(fine: Any, what: str) -> None:
    if not fine:
        raise ValueError(f"{what} of an answer: malformed")
