"""Holds large sets of dots as bitmaps: one bit per dot where a replica's dots are consecutive.

Each page of 256 sequences is one integer, so that sets are combined at the speed of long integers.
A million consecutive dots take half a megabyte; scattered dots take as much as a ``set`` of
integers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from operator import and_, or_
from typing import Final

from crdtmem.crdt.entries import SEQUENCE_BITS

_PAGE_BITS: Final = 8
_PAGE: Final = 1 << _PAGE_BITS
_OFFSET: Final = _PAGE - 1
_FULL: Final = (1 << _PAGE) - 1


class DotBitmap:
    """A set of dots, as a bitmap per page."""

    __slots__ = ("_pages",)

    def __init__(self, dots: Iterable[int] = ()) -> None:
        self._pages: dict[int, int] = {}
        self.update(dots)

    def __contains__(self, dot: int) -> bool:
        return bool(self._pages.get(dot >> _PAGE_BITS, 0) >> (dot & _OFFSET) & 1)

    def __len__(self) -> int:
        return sum(map(int.bit_count, self._pages.values()))

    def __bool__(self) -> bool:
        return bool(self._pages)

    def __iter__(self) -> Iterator[int]:
        for number, page in sorted(self._pages.items()):
            for offset in range(page.bit_length()):
                if page >> offset & 1:
                    yield number << _PAGE_BITS | offset

    def add_run(self, first: int, count: int) -> None:
        """Add ``count`` consecutive dots."""
        pages, end = self._pages, first + count
        while first < end:
            number, offset = first >> _PAGE_BITS, first & _OFFSET
            length = min(end - first, _PAGE - offset)
            pages[number] = pages.get(number, 0) | ((1 << length) - 1) << offset
            first += length

    def has_any(self, first: int, count: int) -> bool:
        """Return whether the set holds any of ``count`` consecutive dots."""
        pages, end = self._pages, first + count
        for number in range(first >> _PAGE_BITS, (end - 1 >> _PAGE_BITS) + 1):
            page, start = pages.get(number, 0), number << _PAGE_BITS
            if page and page >> max(0, first - start) & ((1 << end - max(first, start)) - 1):
                return True
        return False

    def update(self, dots: Iterable[int]) -> None:
        """Add dots."""
        pages = self._pages
        for dot in dots:
            number = dot >> _PAGE_BITS
            pages[number] = pages.get(number, 0) | 1 << (dot & _OFFSET)

    def intersection(self, dots: Iterable[int]) -> set[int]:
        """Return those of some dots that the set holds."""
        page = self._pages.get
        return {dot for dot in dots if page(dot >> _PAGE_BITS, 0) >> (dot & _OFFSET) & 1}

    def difference_update(self, dots: Iterable[int]) -> None:
        """Remove dots; dots that are not in the set are ignored."""
        pages = self._pages
        for dot in dots:
            number = dot >> _PAGE_BITS
            page = pages.get(number, 0)
            left = page & ~(1 << (dot & _OFFSET))
            if left:
                pages[number] = left
            elif page:
                del pages[number]

    def within(self, vector: Mapping[int, int]) -> DotBitmap:
        """Return the dots of the set that a version vector covers."""
        found = DotBitmap()
        for number, page in self._pages.items():
            first = number << _PAGE_BITS
            replica = first >> SEQUENCE_BITS
            covered = vector.get(replica, 0) + 1 - (first - (replica << SEQUENCE_BITS))
            if covered > 0 and (kept := page & (_FULL >> max(0, _PAGE - covered))):
                found._pages[number] = kept
        return found

    def __or__(self, other: DotBitmap) -> DotBitmap:
        return self._combined(other, or_, self._pages.keys() | other._pages.keys())

    def __and__(self, other: DotBitmap) -> DotBitmap:
        return self._combined(other, and_, self._pages.keys() & other._pages.keys())

    def __sub__(self, other: DotBitmap) -> DotBitmap:
        return self._combined(other, lambda ours, theirs: ours & ~theirs, self._pages.keys())

    def _combined(
        self, other: DotBitmap, combine: Callable[[int, int], int], numbers: Iterable[int]
    ) -> DotBitmap:
        found = DotBitmap()
        for number in numbers:
            page = combine(self._pages.get(number, 0), other._pages.get(number, 0))
            if page:
                found._pages[number] = page
        return found
