"""Shortens version vectors without loss: one entry stands for the cuts of many former members.

A vector keeps an entry for every replica that ever wrote, which soon outgrows an HTTP header. The
cut of a former member never changes, so a member lists such cuts in a *fold*: a record in the
system space that extends an earlier fold, and is never changed or removed. In a folded vector, one
*mark* replaces all entries that equal the cuts of a fold. Entries beyond a cut stay.

A context is folded by the largest fold of each shard whose cuts *and record* it includes. So a
later fold never changes its text, and a node that has joined the context can unfold it.

A mark is the dot of the record and a checksum of the cuts, as an entry that no replica has:

* A folded token has the form of any other, so every client can pass it on.
* Each fold includes the earlier ones of its writer. So a client that merges tokens by the highest
  sequence of each id gets the exact union, without knowing any fold.
* The writer had joined all cuts. So a replica that lacks the record can wait for its dot instead.
* A fold lists only replicas of its writer's shard, and its mark has that shard too.
* The checksum tells apart the folds of simulated clusters, whose dots may be equal.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from operator import attrgetter
from typing import Final
from zlib import crc32

import msgpack

from crdtmem.crdt.entries import SEQUENCE_BITS, shard_of_replica

FIRST_CUTS: Final = 8
"""The fewest cuts of a fold without a base."""

LAST_SEQUENCE: Final = (1 << 40) - 1
"""The highest sequence of a record that a mark has room for."""

_ID_BIT: Final = 1 << 63
_TAG: Final = 0xF1
_TAG_SHIFT: Final = 56
_CHECK_BITS: Final = 16
_RANK: Final = attrgetter("size", "mark")


class LinkedFold:
    """A fold with its ``base``. ``size`` and ``checksum`` include the cuts of all bases."""

    __slots__ = ("base", "checksum", "cuts", "mark", "sequence", "size", "writer")

    def __init__(
        self, writer: int, sequence: int, cuts: Mapping[int, int], base: LinkedFold | None
    ) -> None:
        self.writer, self.sequence, self.cuts, self.base = writer, sequence, cuts, base
        self.size: int = len(cuts) + (base.size if base else 0)
        packed = msgpack.packb((writer, sequence, sorted(cuts.items())))
        self.checksum: int = crc32(packed, base.checksum if base else 0)
        check = self.checksum % (1 << _CHECK_BITS)
        self.mark = writer ^ _ID_BIT, _TAG << _TAG_SHIFT | sequence << _CHECK_BITS | check

    def chain(self) -> list[LinkedFold]:
        """Return this fold after its bases."""
        chain = [self]
        while chain[-1].base is not None:
            chain.append(chain[-1].base)
        return chain[::-1]

    def own_entries(self) -> dict[int, int]:
        """Return the entries that a vector must include beside those of the bases."""
        return {**self.cuts, self.writer: self.sequence}


@lru_cache(maxsize=32)
def all_cuts(fold: LinkedFold) -> Mapping[int, int]:
    """Return the cuts of a fold and its bases."""
    return {name: cut for one in fold.chain() for name, cut in one.cuts.items()}


def marks_in(vector: Mapping[int, int]) -> dict[int, int]:
    """Return the id of each mark in a vector, with the dot of its fold."""
    if not vector or max(vector.values()) >> _TAG_SHIFT < _TAG:
        return {}
    return {
        name: (name ^ _ID_BIT) << SEQUENCE_BITS | last >> _CHECK_BITS & LAST_SEQUENCE
        for name, last in vector.items()
        if last >> _TAG_SHIFT == _TAG
    }


class FoldIndex:
    """Folds by their marks. Beyond ``most_writers``, those of the earliest writer are forgotten.

    Threads may share an index: each change, and each copy that a read takes, is one step.
    """

    def __init__(self, most_writers: int | None = None) -> None:
        self._most_writers = most_writers
        # ``None`` stands for different folds with one mark, of which neither may be used.
        self._by_writer: dict[int, dict[int, LinkedFold | None]] = {}

    def add(self, fold: LinkedFold) -> None:
        """Note a fold."""
        held = self._by_writer.setdefault(fold.writer, {})
        first = held.setdefault(fold.mark[1], fold)
        if first is not None and first.checksum != fold.checksum:
            held[fold.mark[1]] = None
        if self._most_writers is not None:
            for writer in [*self._by_writer][: -self._most_writers]:
                self._by_writer.pop(writer, None)

    def find(self, name: int, last: int) -> LinkedFold | None:
        """Return the fold of a mark, if it is known."""
        return self._by_writer.get(name ^ _ID_BIT, {}).get(last)

    def included(
        self, vector: Mapping[int, int], records: Mapping[int, int]
    ) -> Iterator[LinkedFold]:
        """Yield each shard's largest fold with cuts in ``vector`` and a dot in ``records``."""
        covered: dict[int, list[LinkedFold]] = {}
        for writer in sorted(self._by_writer.keys() & records.keys()):
            held, last = [*self._by_writer.get(writer, {}).values()], records[writer]
            if found := [fold for fold in held if fold and fold.sequence <= last]:
                covered.setdefault(shard_of_replica(writer), []).extend(found)
        for found in covered.values():
            largest = max(found, key=_RANK)
            if all_cuts(largest).items() <= vector.items():
                yield largest
            elif best := _best_included(found, vector):
                yield best

    def fold(self, vector: Mapping[int, int], records: Mapping[int, int]) -> dict[int, int] | None:
        """Return a vector with the marks of the ``included`` folds; ``None`` if there is none."""
        short = None
        for fold in self.included(vector, records):
            cut_of = all_cuts(fold).get
            short = {name: last for name, last in (short or vector).items() if last != cut_of(name)}
            # The vector may hold the mark of a later, unknown fold of this writer.
            short[fold.mark[0]] = max(short.get(fold.mark[0], 0), fold.mark[1])
        return short

    def unfold(self, vector: Mapping[int, int]) -> dict[int, int]:
        """Return a vector with the cuts of each known fold in place of its mark."""
        whole = dict(vector)
        for mark in marks_in(vector):
            if fold := self.find(mark, vector[mark]):
                del whole[mark]
                cuts = all_cuts(fold)
                whole = {**cuts, **{one: n for one, n in whole.items() if n > cuts.get(one, 0)}}
        return whole


def _best_included(folds: Iterable[LinkedFold], vector: Mapping[int, int]) -> LinkedFold | None:
    """Return the fold that replaces the most entries, of those whose cuts a vector includes."""
    best, most, replaced = None, 0, dict[tuple[int, int], int]()
    for fold in sorted(folds, key=_RANK):
        count = replaced.get(fold.base.mark) if fold.base else 0
        if count is not None and all(vector.get(one, 0) >= cut for one, cut in fold.cuts.items()):
            replaced[fold.mark] = count + len(fold.cuts.items() & vector.items())
            if replaced[fold.mark] > most:
                best, most = fold, replaced[fold.mark]
    return best


KNOWN_FOLDS: Final = FoldIndex(most_writers=4_096)
"""The folds that this process has met in its replicas and connections, for the text of contexts.

A cluster has one writer of folds at a time. A replica uses only its own folds for its records.
"""
