"""Hashes many dots at once with numpy, and sums the hashes to a digest.

A dot takes ten nanoseconds. Importing numpy takes longer than a client's read of a key, so
``digest`` imports this module only when there are dots to hash.

The hashes belong to the wire format, since peers compare their sums.

The mixer is the finaliser of SplitMix64 by Steele, Lea and Flood.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import chain, repeat
from operator import sub
from typing import Final

import numpy as np
import numpy.typing as npt

from crdtmem.crdt.columns import Distances
from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK

_Array = npt.NDArray[np.uint64]

_LANE_SEEDS: Final = np.array(((0x243F6A8885A308D3,), (0x13198A2E03707344,)), np.uint64)
_GOLDEN: Final = np.uint64(0x9E3779B97F4A7C15)
_MIX_1: Final = np.uint64(0xBF58476D1CE4E5B9)
_MIX_2: Final = np.uint64(0x94D049BB133111EB)
_SHIFTS: Final = (np.uint64(30), np.uint64(27), np.uint64(31))
_MASK: Final = (1 << 64) - 1
_SLICE: Final = 4_096
"""Dots that are hashed at once: their arrays stay in the processor's cache."""


def _mix(numbers: _Array) -> _Array:
    """Mix an array in place, and return it."""
    shifted = numbers >> _SHIFTS[0]
    numbers ^= shifted
    numbers *= _MIX_1
    np.right_shift(numbers, _SHIFTS[1], out=shifted)
    numbers ^= shifted
    numbers *= _MIX_2
    np.right_shift(numbers, _SHIFTS[2], out=shifted)
    numbers ^= shifted
    return numbers


def dot_lanes(replicas: _Array, sequences: _Array) -> _Array:
    """Return both 64-bit hash lanes as rows, for dots that are given as two arrays of one length.

    ``replicas`` may have length one if all dots belong to one replica.
    """
    seeds = _seeds_of(int(replicas[0])) if len(replicas) == 1 else _mix(replicas ^ _LANE_SEEDS)
    return _mix(sequences * _GOLDEN + seeds)


@lru_cache(maxsize=256)
def _seeds_of(replica: int) -> _Array:
    return _mix(np.uint64(replica) ^ _LANE_SEEDS)


def hash_dots(dots: Iterable[int]) -> tuple[int, int]:
    """Return the digest of a set of integer dots: the sum of their hashes, per lane."""
    listed = list(dots)
    return _sums(*_columns(listed)) if listed else (0, 0)


def hash_groups(groups: Sequence[list[int]]) -> list[tuple[int, int]]:
    """Return ``hash_dots`` of each list, in one pass: a call takes as long as hundreds of dots."""
    dots = list(chain.from_iterable(groups))
    if not dots:
        return [(0, 0)] * len(groups)
    ends = np.cumsum([0, *map(len, groups)])
    # The sum of a group is the difference of two running sums, which wrap around alike.
    running = np.zeros((2, len(dots) + 1), np.uint64)
    np.cumsum(dot_lanes(*_columns(dots)), axis=1, out=running[:, 1:])
    first, second = np.diff(running[:, ends]).tolist()
    return list(zip(first, second, strict=True))


def _sums(replicas: _Array, sequences: _Array) -> tuple[int, int]:
    """Return the sums of both lanes of some dots, which are given like those of ``dot_lanes``."""
    first = second = 0
    for at in range(0, len(sequences), _SLICE):
        part = slice(at, at + _SLICE)
        lanes = dot_lanes(replicas if len(replicas) == 1 else replicas[part], sequences[part])
        one, other = lanes.sum(axis=1).tolist()
        first, second = first + one, second + other
    return first & _MASK, second & _MASK


def _columns(dots: list[int]) -> tuple[_Array, _Array]:
    """Return the replicas and the sequences of dots as arrays."""
    # Most often all dots belong to one replica. Subtracting its id is the fastest way from
    # wide integers to an array; a dot of another replica overflows or becomes negative.
    shared = dots[0] & ~SEQUENCE_MASK
    try:
        own = np.fromiter(map(sub, dots, repeat(shared)), np.int64, len(dots))
    except OverflowError:
        own = None
    if own is not None and own.min() >= 0:
        return np.array((shared >> SEQUENCE_BITS,), np.uint64), own.view(np.uint64)
    replicas = np.fromiter((dot >> SEQUENCE_BITS for dot in dots), np.uint64, len(dots))
    sequences = np.fromiter((dot & SEQUENCE_MASK for dot in dots), np.uint64, len(dots))
    return replicas, sequences


def hash_runs(
    replica: int, runs: Sequence[tuple[int, int]], before: Iterable[Distances[int]] = ()
) -> tuple[int, int]:
    """Return the digest of runs of dots of one replica, each given as first sequence and count.

    ``before`` holds a column of distances for each run: then the digest is that of the dots which
    lie these distances before the dots of the runs.
    """
    counts = np.array([count for _, count in runs], np.int64)
    sequences = _sequences([first for first, _ in runs], counts)
    columns = list(before)
    if columns:
        sequences -= np.frombuffer(b"".join(columns), columns[0].typecode)
    return _sums(np.array((replica,), np.uint64), sequences)


def _sequences(firsts: list[int], counts: npt.NDArray[np.int64]) -> _Array:
    """Return the sequences of several runs as one array."""
    begins = (np.cumsum(counts) - counts).astype(np.uint64)
    starts = np.array(firsts, np.uint64) - begins
    offsets = np.arange(int(counts.sum()), dtype=np.uint64)
    offsets += starts[0] if len(firsts) == 1 else np.repeat(starts, counts)
    return offsets
