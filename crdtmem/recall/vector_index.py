"""The vector index: finds the nearest of 100,000 vectors in about a millisecond, without training.

Every search looks at all vectors, first at the signs of 254 components each: four machine words.
Counting the signs in which two vectors differ runs at memory speed. The vectors that differ least
are then compared exactly. Of the ten nearest among 100,000 sentences with 256 components, 98 % are
among the first 460; for longer vectors more are compared. If there are few vectors, or short ones,
all are compared exactly. Graphs, trees and clusters would depend on the order of arrival, take
minutes to build, or have to be agreed on by all nodes.

Invariants: the answer is a function of the vectors with their dots, the question and the filter,
not of slots, order, threads or machine. Vectors that tie with the last one selected by signs are
also compared; equal cosines are ordered by dot. Vectors that the filter excludes are not looked at.

Sources: Charikar, "Similarity Estimation Techniques from Rounding Algorithms"; Jégou et al.,
"Searching in one billion vectors", for binary codes with exact comparison of the best.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from crdtmem.crdt.entries import pack_dot
from crdtmem.errors import InvalidValue
from crdtmem.recall.documents import Slots, dot_rows, grown, highest, ranked, room_for
from crdtmem.recall.vectors import Rows, alike, cosines, inverse_lengths

COMPARED: Final = 400
"""At least so many vectors are compared exactly, and six more for each requested hit.

The number doubles or triples for vectors of over 256 or 512 components, and is at least one in 500
of the vectors.
"""

_COMPARED_PER_HIT: Final = 6
_EXACT_FACTOR: Final = 4  # up to so many times as many, exact comparison alone is faster
_MIN_SIGNS: Final = 128
_BASE_DIMENSIONS: Final = 256
_SHARE: Final = 500
_SIGNS: Final = 254  # the most that a byte can count if 255 marks excluded vectors
_SAMPLE_STEP: Final = 31
_BLOCK: Final = 1 << 15  # vectors per step, so that the counts stay in the processor's cache
_WORD: Final = 64


class VectorIndex:
    """The vectors of one model by slot: a byte per dimension, and up to 57 more, for each."""

    def __init__(self, dimensions: int) -> None:
        self.dimensions = dimensions
        self._times = min(-(-dimensions // _BASE_DIMENSIONS), 3)
        self._rows: Rows = np.zeros((1, dimensions), np.int8)
        self._inverse: NDArray[np.float64] = np.zeros(1)
        self._held: NDArray[np.bool_] = np.zeros(1, np.bool_)
        self._dots: NDArray[np.uint64] = np.zeros((1, 2), np.uint64)
        # Indexed by word, then by slot, so that a search reads memory in sequence.
        self._signs: NDArray[np.uint64] = np.zeros((_word_count(dimensions), 1), np.uint64)
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, slot: int) -> bool:
        return 0 <= slot < len(self._inverse) - 1 and bool(self._held[slot])

    @property
    def size_bytes(self) -> int:
        """The memory that it takes, with the room for further vectors."""
        held = (self._rows, self._inverse, self._held, self._dots, self._signs)
        return sum(array.nbytes for array in held)

    def add(self, slots: Sequence[int] | Slots, dots: Sequence[int], rows: Rows) -> None:
        """Write vectors into slots, replacing earlier ones.

        Raises ``InvalidValue`` for vectors of another type or shape, and for a vector of zeros.
        """
        if rows.dtype != np.int8 or rows.shape != (len(dots), self.dimensions):
            raise InvalidValue(
                f"{rows.dtype} vectors of shape {rows.shape}, where int8 of "
                f"{(len(dots), self.dimensions)} were expected",
                hint="an index holds vectors of one model",
            )
        if not len(dots):
            return
        at = np.asarray(slots, np.int64)
        inverse = inverse_lengths(rows)
        if not inverse.all():
            raise InvalidValue("a vector of zeros has no direction", hint="leave it out")
        self._make_room(int(at.max()) + 1)
        self._count += len(at) - int(np.count_nonzero(self._held[at]))
        self._held[at] = True
        self._rows[at] = rows
        self._inverse[at] = inverse
        self._dots[at] = dot_rows(dots)
        self._signs[:, at] = _signs(rows).T

    def remove(self, slots: Iterable[int]) -> None:
        """Remove and overwrite the vectors in slots; empty slots are skipped."""
        at = np.array([*{slot for slot in slots if slot in self}], np.int64)
        self._count -= len(at)
        self._held[at] = False
        self._rows[at] = 0
        self._inverse[at] = 0
        self._dots[at] = 0
        self._signs[:, at] = 0

    def keep(self, live: NDArray[np.bool_], dots: NDArray[np.uint64]) -> None:
        """Remove every vector whose slot is not live or now has another dot."""
        width = min(len(live), len(self._held))
        same = live[:width] & (self._dots[:width] == dots[:width]).all(axis=1)
        kept = np.zeros(len(self._held), np.bool_)
        kept[:width] = same
        self.remove(np.flatnonzero(self._held & ~kept).tolist())

    def row(self, slot: int) -> Rows | None:
        """Return a copy of the vector in a slot, ``None`` if the slot is empty."""
        return np.array(self._rows[slot]) if slot in self else None

    def slots_by_dot(self) -> dict[int, int]:
        """Return the slots of all vectors, by the dots of their documents."""
        slots = np.flatnonzero(self._held)
        dots = [pack_dot(*halves) for halves in self._dots[slots].tolist()]
        return dict(zip(dots, slots.tolist(), strict=True))

    def cosines(self, slots: Slots, question: Rows) -> NDArray[np.int64]:
        """Return the cosines of the vectors in slots with a question, in millionths.

        An empty slot has 0.
        """
        return cosines(*self._taken(slots), question)

    def cosines_of_all(self, slots: Slots, questions: Rows) -> NDArray[np.int64]:
        """Return a row of ``cosines`` for each of some questions, by one matrix product."""
        return cosines(*self._taken(slots), questions, inverse_lengths(questions))

    def alike(self, slots: Slots, some: Sequence[int]) -> NDArray[np.int64]:
        """Return a matrix of cosines: a column for each slot, a row for ``some`` indexes."""
        return alike(*self._taken(slots), some)

    def _taken(self, slots: Slots) -> tuple[Rows, NDArray[np.float64]]:
        """Return vectors and inverse lengths; a slot beyond the last has the zeros of ``NONE``."""
        return self._rows.take(slots, 0, None, "clip"), self._inverse.take(slots, 0, None, "clip")

    def nearest(
        self, question: Rows, count: int, allowed: NDArray[np.bool_], *, in_order: bool = True
    ) -> Slots:
        """Return the slots of the ``count`` nearest vectors; with ``in_order``, the nearest first.

        Searches only the slots that are true in ``allowed``. Raises ``InvalidValue`` for a question
        of another length.
        """
        if question.shape != (self.dimensions,):
            raise InvalidValue(
                f"a question of shape {question.shape}, where {self.dimensions} dimensions "
                "were expected",
                hint="embed it by the model that the index was made with",
            )
        width = min(len(allowed), len(self._inverse)) - 1
        candidates = allowed[:width] & self._held[:width]
        among = int(np.count_nonzero(candidates))
        enough = max((COMPARED + _COMPARED_PER_HIT * count) * self._times, among // _SHARE)
        if self.dimensions < _MIN_SIGNS or among <= _EXACT_FACTOR * enough:
            (slots,) = candidates.nonzero()
        else:
            slots = _least(self._differing(question, candidates), enough)
        if among <= count and not in_order:
            return slots
        best = ranked if in_order else highest
        return slots[best(slots, self.cosines(slots, question), self._dots, count)]

    def arrays(self) -> tuple[NDArray[Any], ...]:
        """Return the arrays that a file of the index holds."""
        return self._rows, self._dots

    @classmethod
    def of_arrays(cls, dimensions: int, arrays: Sequence[NDArray[Any]]) -> VectorIndex:
        """Return an index of these ``arrays``, which it uses and changes in place."""
        index = cls(dimensions)
        index._rows, index._dots = arrays
        index._inverse = inverse_lengths(index._rows)
        index._held = index._inverse > 0
        index._signs = np.ascontiguousarray(_signs(index._rows).T)
        index._count = int(np.count_nonzero(index._held))
        return index

    def _differing(self, question: Rows, candidates: NDArray[np.bool_]) -> NDArray[np.uint8]:
        """Return by slot the number of signs that differ from the question; 255 if excluded."""
        asked = _signs(question[None])[0]
        differing = np.zeros(len(candidates), np.uint8)
        bits, counted = np.empty(_BLOCK, np.uint64), np.empty(_BLOCK, np.uint8)
        for first in range(0, len(differing), _BLOCK):
            block = differing[first : first + _BLOCK]
            width = len(block)
            for held, word in zip(self._signs, asked, strict=True):
                np.bitwise_xor(held[first : first + width], word, out=bits[:width])
                np.bitwise_count(bits[:width], out=counted[:width])
                block += counted[:width]
        # Sets excluded slots to 255 and leaves the others unchanged.
        differing |= candidates.view(np.uint8) - np.uint8(1)
        return differing

    def _make_room(self, needed: int) -> None:
        if needed < len(self._inverse):
            return
        capacity = room_for(needed, len(self._inverse) - 1)
        self._rows = grown(self._rows, capacity)
        self._inverse = grown(self._inverse, capacity)
        self._held = grown(self._held, capacity)
        self._dots = grown(self._dots, capacity)
        self._signs = np.ascontiguousarray(grown(self._signs.T, capacity).T)


def _least(differing: NDArray[np.uint8], enough: int) -> Slots:
    """Return the indices of the ``enough`` lowest numbers, and of all that equal the last of them.

    Including ties makes the result independent of the order. A sample estimates the last number, so
    that only a few more than needed are examined. At least ``enough`` slots must be candidates.
    """
    sampled = np.bincount(differing[::_SAMPLE_STEP], minlength=_SIGNS).cumsum()
    guess, step = int(np.searchsorted(sampled, 3 + 1.15 * enough / _SAMPLE_STEP)), 1
    while True:
        found = np.flatnonzero(differing <= min(guess, _SIGNS))
        if len(found) >= enough:
            break
        guess += step
        step *= 2
    numbers = differing[found]
    last = np.searchsorted(np.bincount(numbers).cumsum(), enough)
    return found[numbers <= last]


def _word_count(dimensions: int) -> int:
    return -(-min(dimensions, _SIGNS) // _WORD)


def _signs(rows: Rows) -> NDArray[np.uint64]:
    """Return for each row whether its first 254 components are positive, as 64-bit words."""
    packed = np.packbits(rows[:, :_SIGNS] > 0, axis=1)
    padded = np.zeros((len(rows), _word_count(rows.shape[1]) * 8), np.uint8)
    padded[:, : packed.shape[1]] = packed
    return padded.view(np.uint64)
