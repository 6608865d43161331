"""Stores large numbers of index entries in sorted runs: fast to add, and found with few reads.

Each write adds a few entries at random places of the index, and a tree that is ordered at every
step would cost far more than the write itself. Instead, entries are collected, sorted in memory and
written as a *run* of pages. Runs of similar size are merged, so that there are never many. An entry
is the hash of a place in the upper 32 bits, and the ordinal of a record, relative to the run's
first, in the lower ones.

Invariants: a written run never changes; an entry is in one run; memory holds only the first entry
of each page.

Source: the log-structured merge tree, O'Neil et al. (1996).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from crdtmem.crdt.codec import pack, unpack
from crdtmem.history.checksummed_rows import ChecksummedRows

Entries = npt.NDArray[np.uint64]

LOW_BITS: Final = np.uint64(32)
"""The number of bits below the hash in an entry."""

_MAX_NUMBER: Final = (1 << 63) - 1
_SPAN: Final = 1 << 32
_PAGE_ENTRIES: Final = 1 << 12
_RUNS_PER_TIER: Final = 8
_LARGEST_RUN: Final = 1 << 22


class _Run:
    """A sorted run of entries in pages, with the first entry of each page."""

    __slots__ = ("base", "count", "firsts", "last", "name")

    def __init__(self, name: int, base: int, last: int, count: int, firsts: Entries) -> None:
        self.name = name
        self.base = base
        self.last = last
        self.count = count
        self.firsts = firsts

    @property
    def tier(self) -> int:
        """The size class of the run; each is about eight times the one below."""
        return self.count.bit_length() // 3


class LogRuns:
    """The runs of an index, in rows that the owner commits."""

    def __init__(self, rows: ChecksummedRows, run_kind: int, page_kind: int) -> None:
        """Load the runs from two kinds of rows. Raises ``StoreCorrupt``, like every method."""
        self._rows = rows
        self._run_kind = run_kind
        self._page_kind = page_kind
        self._runs: list[_Run] = []
        for name, data in rows.through(run_kind, 0, _MAX_NUMBER):
            base, last, count, firsts = unpack(data)
            self._runs.append(_Run(name, base, last, count, np.frombuffer(firsts, np.uint64)))

    def names(self) -> tuple[int, ...]:
        """Return the names of all runs, ascending."""
        return tuple(sorted(run.name for run in self._runs))

    def add(self, base: int, last: int, entries: Entries) -> None:
        """Write a run of sorted entries with ordinals from ``base`` to ``last``; merge runs."""
        self._write(base, last, entries)
        while merged := self._full_tier():
            base, last = min(run.base for run in merged), max(run.last for run in merged)
            parts = [self._entries(run) + np.uint64(run.base - base) for run in merged]
            for run in merged:
                self._drop(run)
            self._write(base, last, np.sort(np.concatenate(parts)))

    def sift(
        self, first: int, last: int, stays: Callable[[Entries], npt.NDArray[np.bool_]]
    ) -> None:
        """Remove the ordinals from ``first`` to ``last`` for which ``stays`` is false."""
        for run in [one for one in self._runs if one.base <= last and first <= one.last]:
            entries = self._entries(run)
            ordinals = (entries & np.uint64(_SPAN - 1)) + np.uint64(run.base)
            kept = (ordinals < first) | (ordinals > last) | stays(ordinals)
            if not kept.all():
                self._drop(run)
                if kept.any():
                    self._write(run.base, int(ordinals[kept].max()), entries[kept])

    def _drop(self, run: _Run) -> None:
        self._runs.remove(run)
        self._rows.drop(self._run_kind, 0, run.name)
        self._rows.drop(self._page_kind, run.name)

    def _write(self, base: int, last: int, entries: Entries) -> None:
        name = 1 + max((run.name for run in self._runs), default=0)
        for number, start in enumerate(range(0, len(entries), _PAGE_ENTRIES)):
            page = entries[start : start + _PAGE_ENTRIES]
            self._rows.put(self._page_kind, name, number, page.tobytes())
        run = _Run(name, base, last, len(entries), entries[::_PAGE_ENTRIES].copy())
        self._runs.append(run)
        row = pack((run.base, run.last, run.count, run.firsts.tobytes()))
        self._rows.put(self._run_kind, 0, name, row)

    def _full_tier(self) -> list[_Run] | None:
        """Return the runs of a tier with too many of them, if they may be merged."""
        tiers: dict[tuple[int, int], list[_Run]] = {}
        for run in self._runs:
            # Runs whose ordinals lie too far apart must not keep the others from merging.
            tiers.setdefault((run.tier, 2 * run.base // _SPAN), []).append(run)
        full = (runs for runs in tiers.values() if len(runs) >= _RUNS_PER_TIER)
        return next((runs for runs in full if _may_merge(runs)), None)

    def _entries(self, run: _Run) -> Entries:
        """Return all entries of a run."""
        entries = np.concatenate([self._page(run, number) for number in range(len(run.firsts))])
        if len(entries) != run.count:
            raise self._rows.damaged("a run is incomplete")
        return entries

    def _page(self, run: _Run, number: int) -> Entries:
        data = self._rows.get(self._page_kind, run.name, number)
        if data is None:
            raise self._rows.damaged("a page of a run is missing")
        return np.frombuffer(data, np.uint64)

    def find(self, hashes: Sequence[int], after: int) -> list[list[int]]:
        """Return the ordinals under each hash, from the runs that reach beyond ``after``.

        The hashes ascend, so that each page is read once.
        """
        found: list[list[int]] = [[] for _ in hashes]
        lows = np.array(hashes, np.uint64) << LOW_BITS
        highs = lows | np.uint64(_SPAN - 1)
        for run in self._runs if hashes else ():
            if run.last <= after:
                continue
            firsts = np.maximum(np.searchsorted(run.firsts, lows, "right"), 1) - 1
            ends = np.searchsorted(run.firsts, highs, "right")
            for number in range(int(firsts[0]), int(ends[-1])):
                # The hashes that this page may hold are successive.
                one = int(np.searchsorted(ends, number, "right"))
                other = int(np.searchsorted(firsts, number, "right"))
                if one >= other:
                    continue
                page = self._page(run, number)
                begins = np.searchsorted(page, lows[one:other])
                stops = np.searchsorted(page, highs[one:other], "right")
                for at in np.flatnonzero(stops > begins).tolist():
                    steps = page[begins[at] : stops[at]] & np.uint64(_SPAN - 1)
                    found[one + at] += (steps + np.uint64(run.base)).tolist()
        return found


def starts_of(ascending: Entries) -> npt.NDArray[np.bool_]:
    """Return for each number whether it differs from the one before it."""
    return np.concatenate(([True], ascending[1:] != ascending[:-1]))


def _may_merge(runs: list[_Run]) -> bool:
    spans = max(run.last for run in runs) - min(run.base for run in runs) < _SPAN
    return spans and sum(run.count for run in runs) <= _LARGEST_RUN
