"""Holds the live dots of a state at one moment, with the fingerprint of any range of them.

A comparison (``set_reconciliation``) needs all dots in order, also those of packed tables. They are
held in two bytes each, as in roaring bitmaps (Chambi et al. 2016): a *block* has the dots of one
replica whose sequences differ only in the lowest 16 bits. Fingerprints are additive (AdHash,
Bellare and Micciancio), so that of a range is the difference of two prefix sums. These sums are
stored for whole blocks, and computed within the block in which a range begins or ends.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Container, Generator, Iterable, Iterator, Mapping
from itertools import chain
from operator import methodcaller
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.dot_hashes import dot_lanes
from crdtmem.crdt.entries import SEQUENCE_MASK, Siblings, Slot
from crdtmem.crdt.packed import Packed
from crdtmem.crdt.slices import finish, sliced
from crdtmem.crdt.table import State
from crdtmem.replication.differing_spaces import ALL_SPACES

DotRange = tuple[int, int, int]
"""A replica, and the first and last sequence of a range."""

Sequences = npt.NDArray[np.uint64]

NO_SEQUENCES: Final[Sequences] = np.zeros(0, np.uint64)

STEP_DOTS: Final = 20_000
"""About how many dots one step of ``PinnedDots`` processes."""

_LOW_BITS: Final = 16
_LOW_MASK: Final = (1 << _LOW_BITS) - 1
_FIXED_DOTS: Final = 100
"""Taking up a block or a packed table takes as long as processing so many dots."""

_as_bytes: Final = methodcaller("to_bytes", 16, "little")

_Unsorted = dict[tuple[int, int], bytearray]
"""The low bits of sequences, by replica and number of the block."""


class _Blocks:
    """The dots of one replica, in ascending blocks."""

    __slots__ = ("_counts", "_lows", "_numbers", "_opened", "_replica", "_sums")

    def __init__(self, replica: int) -> None:
        self._replica = np.array((replica,), np.uint64)
        self._numbers: list[int] = []
        self._lows: list[npt.NDArray[np.uint16]] = []
        # The number of dots before each block and after the last, and the sum of their hashes.
        self._counts = [0]
        self._sums = [0]
        # The prefix sums within one block: a comparison asks for ranges in ascending order.
        self._opened = -1, NO_SEQUENCES

    def __len__(self) -> int:
        return self._counts[-1]

    def append(self, number: int, lows: bytearray) -> None:
        """Add a block above all others."""
        self._numbers.append(number)
        self._lows.append(np.sort(np.frombuffer(lows, np.uint16)))
        self._counts.append(len(self) + len(self._lows[-1]))
        self._sums.append(self._sums[-1] + int(self._hashes(-1).sum(dtype=np.uint64)))

    def rank(self, sequence: int) -> int:
        """Return how many dots have at most this sequence."""
        number = sequence >> _LOW_BITS
        at = bisect_left(self._numbers, number)
        if at == len(self._numbers) or self._numbers[at] != number:
            return self._counts[at]
        low = np.uint16(sequence & _LOW_MASK)
        return self._counts[at] + int(self._lows[at].searchsorted(low, "right"))

    def sum_of_first(self, count: int) -> int:
        """Return the sum of the hashes of the lowest dots."""
        at = bisect_right(self._counts, count) - 1
        within = count - self._counts[at]
        if not within:
            return self._sums[at]
        if self._opened[0] != at:
            self._opened = at, np.cumsum(self._hashes(at), dtype=np.uint64)
        return self._sums[at] + int(self._opened[1][within - 1])

    def between(self, start: int, end: int) -> Sequences:
        """Return the sequences of the dots from position ``start`` to before ``end``."""
        parts = [NO_SEQUENCES]
        for at in range(bisect_right(self._counts, start) - 1, bisect_left(self._counts, end)):
            before = self._counts[at]
            parts.append(self._sequences(at, slice(max(0, start - before), end - before)))
        return np.concatenate(parts)

    def _sequences(self, at: int, part: slice) -> Sequences:
        return self._lows[at][part].astype(np.uint64) + np.uint64(self._numbers[at] << _LOW_BITS)

    def _hashes(self, at: int) -> Sequences:
        hashes: Sequences = dot_lanes(self._replica, self._sequences(at, slice(None)))[0]
        return hashes


_NO_BLOCKS: Final = _Blocks(0)


class DotSet:
    """A fixed set of dots, in order."""

    __slots__ = ("_blocks",)

    def __init__(self, sequences: Mapping[int, Sequences]) -> None:
        """``sequences`` holds the sequences of each replica, in any order."""
        self._blocks: dict[int, _Blocks] = {}
        unsorted: _Unsorted = {}
        for replica, held in sequences.items():
            _distribute(unsorted, np.full(len(held), replica, np.uint64), held)
        finish(self.fill(unsorted))

    def fill(self, unsorted: _Unsorted) -> Generator[None]:
        """Move blocks into an empty set, in slices."""
        done = 0
        for replica, number in sorted(unsorted):
            lows = unsorted.pop((replica, number))
            if replica not in self._blocks:
                self._blocks[replica] = _Blocks(replica)
            self._blocks[replica].append(number, lows)
            done += _FIXED_DOTS + len(lows) // 2
            if done >= STEP_DOTS:
                done = 0
                yield

    def __len__(self) -> int:
        return sum(map(len, self._blocks.values()))

    def tops(self, through: Mapping[int, int]) -> dict[int, int]:
        """Return the fingerprint of each replica's dots from 1 through the given sequence."""
        return {
            replica: self.fingerprint((replica, 1, last))
            for replica, last in through.items()
            if last > 0
        }

    def fingerprint(self, dots: DotRange) -> int:
        """Return the fingerprint of a range: 64 bits, 0 where it is empty."""
        blocks, start, end = self._positions(dots)
        before = blocks.sum_of_first(start)
        return (blocks.sum_of_first(end) - before) & SEQUENCE_MASK

    def count(self, dots: DotRange) -> int:
        """Return how many dots lie in a range."""
        _, start, end = self._positions(dots)
        return end - start

    def sequences(self, dots: DotRange) -> Sequences:
        """Return the sequences that lie in a range, sorted."""
        blocks, start, end = self._positions(dots)
        return blocks.between(start, end)

    def divided(self, dots: DotRange, parts: int) -> list[DotRange]:
        """Divide a range into equally full parts; it must hold a dot for each."""
        replica, first, last = dots
        blocks, start, end = self._positions(dots)
        cuts = [start + part * (end - start) // parts for part in range(1, parts)]
        firsts = [first, *(int(blocks.between(cut, cut + 1)[0]) for cut in cuts)]
        lasts = [*(following - 1 for following in firsts[1:]), last]
        return [(replica, low, high) for low, high in zip(firsts, lasts, strict=True)]

    def _positions(self, dots: DotRange) -> tuple[_Blocks, int, int]:
        replica, first, last = dots
        blocks = self._blocks.get(replica, _NO_BLOCKS)
        return blocks, blocks.rank(first - 1), blocks.rank(last)


class PinnedDots:
    """Builds a ``DotSet`` from the live dots of a state at one moment, step by step.

    Pinning the dots is quick, and unpacks no table. Sorting and summing a million takes a part of a
    second, so it is done in steps, while the state changes.
    """

    def __init__(self, state: State) -> None:
        # Slots and packed contents are immutable, so references to them pin their dots.
        self._slots: list[tuple[SpaceName, list[Slot]]] = []
        self._packed: list[tuple[SpaceName, Packed]] = []
        for table in state.tables.values():
            if table.packed is not None:
                self._packed.append((table.space, table.packed))
            elif table.size:
                held = table.view().slots.values()
                slots = chain.from_iterable(map(dict.values, held)) if table.nested else held
                self._slots.append((table.space, list(slots)))
        self._done = DotSet({})
        self._work: Iterator[None] | None = None

    def step(self, spaces: Container[SpaceName] = ALL_SPACES) -> DotSet | None:
        """Do the next step; return the set after the last one, before that ``None``.

        The set has only the dots of ``spaces``, which must be the same in all calls.
        """
        if self._work is None:
            slots = [held for space, held in self._slots if space in spaces]
            packed = [held for space, held in self._packed if space in spaces]
            self._work = _sort(self._done, chain.from_iterable(slots), packed)
            self._slots, self._packed = [], []
        return None if next(self._work, self) is None else self._done


def _sort(done: DotSet, slots: Iterable[Slot], packed: list[Packed]) -> Iterator[None]:
    unsorted: _Unsorted = {}
    for some in sliced(slots, STEP_DOTS):
        # Not ``as_siblings``, which would read the entries that lie on the shelf.
        dots: list[Any] = [slot[0] for slot in some if type(slot) is not Siblings]
        dots += [entry[0] for slot in some if type(slot) is Siblings for entry in slot]
        pairs = np.frombuffer(b"".join(map(_as_bytes, dots)), "<u8").astype(np.uint64)
        _distribute(unsorted, pairs[1::2], pairs[::2])
        yield
    while packed:
        columns: list[tuple[bytes, bytes]] = []
        count = 0
        while packed and count < STEP_DOTS:
            count += _FIXED_DOTS + packed[-1].entries
            columns.append(packed.pop().dot_columns())
        joined = [b"".join(column) for column in zip(*columns, strict=True)]
        _distribute(unsorted, *[np.frombuffer(column, np.uint64) for column in joined])
        yield
    yield from done.fill(unsorted)


def _distribute(unsorted: _Unsorted, replicas: Sequences, sequences: Sequences) -> None:
    """Add dots, given as two columns, to their blocks."""
    for replica in np.unique(replicas).tolist():
        held = np.sort(sequences[replicas == np.uint64(replica)])
        numbers, starts = np.unique(held >> np.uint64(_LOW_BITS), return_index=True)
        lows, ends = held.astype(np.uint16).tobytes(), [*starts[1:].tolist(), len(held)]
        for number, start, end in zip(numbers.tolist(), starts.tolist(), ends, strict=True):
            unsorted.setdefault((replica, number), bytearray()).extend(lows[2 * start : 2 * end])
