"""Lists the items below a prefix newest first, by an order that is kept up to date.

An order is built by the first page of its prefix and datatype, and brought up to date by the keys
that published batches name. Few orders are kept, the last ones in use. An order has no places of
the tables that were packed when it was built: ``_PackedTables`` finds those for each page.

An item's place is that of its latest write. If the item is written again while a reader turns the
pages, it moves to the top, where the reader has already been. So a cursor also names the
latest write at the first page, and what was written since follows at the end, the oldest first. A
listing shows each item that existed when it began, and shows an item again that has changed since.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator
from heapq import merge
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from sortedcontainers import SortedList

from crdtmem.crdt.batch import Batch, SpaceName
from crdtmem.crdt.entries import SEQUENCE_BITS, Siblings, as_siblings
from crdtmem.crdt.packed import Packed
from crdtmem.crdt.slices import SLICE, sliced, sorted_in_slices
from crdtmem.crdt.table_walks import TABLES_PER_SLICE
from crdtmem.replica.lazy_order import OrderedItems
from crdtmem.replica.select.cache import CacheEntry, ItemName, PrefixCache
from crdtmem.replica.select.cursor import time_position, time_text
from crdtmem.replica.select.selection import Page, Scan

if TYPE_CHECKING:
    from crdtmem.replica.reader import ReadSide
    from crdtmem.replica.select.meanings import ItemMeanings
    from crdtmem.replica.select.vectors import NearestItems

ITEMS_KEPT: Final = 1_000_000
"""Limit of items in all orders together. The order that was used last is kept in any case."""

_SortKey = tuple[int, int, SpaceName, str]
"""Order and dot of an item's latest write, and its space and key."""

_BEYOND_DOTS: Final = 1 << 2 * SEQUENCE_BITS
_LEAST_BEHIND: Final = 10_000
_TESTED_FIRST: Final = 2_000
"""So many of the newest items are tested before the filter's cached keys are used instead."""
_FEW_SELECTED: Final = 5_000
"""Up to so many selected items are sorted for each page, instead of being sought among all."""


def _place_of(name: ItemName, slot: Any) -> _SortKey:
    order, dot = max([(entry[2].order, entry[0]) for entry in as_siblings(slot)])
    return order, dot, *name


def _follows(place: _SortKey, position: tuple[int, int], *, is_late: bool) -> bool:
    """Return whether a listing reaches a place after a position."""
    return place[:2] > position if is_late else place[:2] < position


class _PackedTables:
    """The tables of an order that were packed when it was built, by the times of their writes.

    The order itself lists each item that was written since, so the bounds here stay valid.
    """

    def __init__(self) -> None:
        # The latest order of each table, negated and sorted, with its earliest order and space.
        self.bounds: list[tuple[int, int, SpaceName]] = []
        # By space: where a page last read its table, and the highest order before that position.
        self._passed: dict[SpaceName, tuple[tuple[int, int], int]] = {}

    def places(
        self, scan: Scan, position: tuple[int, int], count: int, *, is_late: bool
    ) -> Generator[None, None, list[_SortKey]]:
        """Return the first ``count`` places after a position whose items a scan wants."""
        found: list[_SortKey] = []
        reached = bisect_left(self.bounds, (1 - position[0],))
        begun: list[tuple[int, int, SpaceName]] = []
        for some in sliced(islice(self.bounds, reached)):
            begun += some if is_late else self._before(some, position)
            yield
        begun = yield from sorted_in_slices(begun)
        tables = begun if is_late else merge(begun, islice(self.bounds, reached, None))
        for number, (negated, _, space) in enumerate(tables, 1):
            if not is_late and len(found) == count and -negated < found[-1][0]:
                break
            if scan.is_below(space):
                found += yield from self._wanted(scan, space, position, is_late=is_late)
                found.sort(reverse=not is_late)
                del found[count:]
            if number % TABLES_PER_SLICE == 0:
                yield
        return found

    def _before(
        self, bounds: list[tuple[int, int, SpaceName]], position: tuple[int, int]
    ) -> Iterator[tuple[int, int, SpaceName]]:
        """Yield the bounds of the tables' writes before a position, as far as they are known."""
        for _, earliest, space in bounds:
            passed, latest = self._passed.get(space, (position, position[0]))
            latest = min(latest, position[0]) if position <= passed else position[0]
            if earliest <= latest:
                yield -latest, earliest, space

    def _wanted(
        self, scan: Scan, space: SpaceName, position: tuple[int, int], *, is_late: bool
    ) -> Generator[None, None, list[_SortKey]]:
        """Return the places of one table after a position whose items a scan wants."""
        table = scan.replica.state.table(space, scan.query.datatype)
        slots = list((yield from scan.slots_of(table)).items())
        is_whole = len(slots) == table.size > 0
        is_wanted, found, latest = scan.tester(table), list[_SortKey](), -1
        for some in sliced(slots):
            for key, slot in some:
                place = _place_of((space, key), slot)
                if _follows(place, position, is_late=is_late):
                    latest = max(latest, place[0])
                    found += (place,) if is_wanted(key, slot) else ()
            yield
        # Other filters use this bound too, so it needs all slots.
        if is_whole and not is_late:
            self._passed[space] = position, latest
        return found


class _Newest(CacheEntry):
    """The items of one datatype below one prefix, by their latest write.

    Places of earlier writes stay in the order, so a reader must check each with ``holds``.
    """

    def __init__(self, replica: ReadSide, prefix: SpaceName, datatype: int) -> None:
        super().__init__(replica, prefix, datatype)
        self._built = 0
        self._changed: dict[ItemName, None] = {}
        self._places: Any = None
        self.packed = _PackedTables()
        self._making = self._make()

    @classmethod
    def from_names(cls, scan: Scan, names: Iterable[ItemName]) -> _Newest:
        """Return a temporary newest-first order of only the named items, to serve one page."""
        order = cls(scan.replica, scan.query.prefix, scan.query.datatype)
        order._places = SortedList([place for name in names for place in order._places_of(name)])
        return order

    @property
    def size(self) -> int:
        """The number of items and packed tables when the order was built."""
        return self._built + len(self.packed.bounds)

    def is_listed(self, space: SpaceName, packed: Packed) -> bool:
        """Note the bounds of a packed table in place of its items."""
        self.packed.bounds.append((-packed.latest_order, packed.earliest_order, space))
        return False

    def wanted(self, scan: Scan, places: list[_SortKey]) -> Generator[None, None, list[_SortKey]]:
        """Return the places of latest writes whose items a scan wants, in their order.

        Few items of a search may be wanted, so this loop decides how long it takes.
        """
        by_space: defaultdict[SpaceName, list[_SortKey]] = defaultdict(list)
        for place in places:
            by_space[place[2]].append(place)
        found: set[_SortKey] = set()
        for space in filter(scan.is_below, by_space):
            table = scan.replica.state.table(space, self._datatype)
            slot_of, is_wanted = (yield from scan.slots_of(table)).get, scan.tester(table)
            for place in by_space[space]:
                slot = slot_of(place[3])
                if slot is None:
                    continue
                if type(slot) is Siblings:
                    if place != _place_of(place[2:], slot):
                        continue
                elif slot[0] != place[1]:
                    continue
                if is_wanted(place[3], slot):
                    found.add(place)
        return [place for place in places if place in found]

    def _places_of(self, name: ItemName) -> list[_SortKey]:
        """Return the place of an item, if it holds anything."""
        slot = self.slot(name)
        return [] if slot is None else [_place_of(name, slot)]

    def note(self, names: Iterable[ItemName]) -> bool:
        """Note items as changed; return false if the order should be built again."""
        self._changed.update(dict.fromkeys(names))
        if len(self._changed) > max(_LEAST_BEHIND, self._built // 4):
            return False
        return self._places is None or len(self._places) <= 2 * self._built + _LEAST_BEHIND

    def _make(self) -> Iterator[None]:
        places: list[_SortKey] = []
        for names in self.names():
            places += [place for name in names for place in self._places_of(name)]
            yield
        self.packed.bounds = yield from sorted_in_slices(self.packed.bounds)
        ordered = OrderedItems()
        yield from ordered.fill((yield from sorted_in_slices(places)))
        self._places = ordered
        self._built = len(places)

    def catch_up(self) -> Iterator[None]:
        """Build or update the order, a slice at a time."""
        while self._places is None:
            next(self._making, None)
            yield
        while self._changed:
            for name in self.take_slice(self._changed, SLICE):
                for place in self._places_of(name):
                    if place not in self._places:
                        self._places.add(place)
            if self._changed:
                yield

    def part(self, position: tuple[int, int], count: int, *, is_late: bool) -> list[_SortKey]:
        """Return the next places after a position: later ones if ``is_late``, else earlier ones."""
        if is_late:
            # Dots are unique, so the next one excludes the item at the position.
            later = position[0], position[1] + 1, (), ""
            return list(islice(self._places.irange(later), count))
        earlier = self._places.irange(None, (*position, (), ""), reverse=True)
        return list(islice(earlier, count))


class _MergedPlaces:
    """The places for one page: those that an order lists, and those of its packed tables."""

    def __init__(self, scan: Scan) -> None:
        self._scan = scan
        # The next wanted places of packed tables, and the order and direction that they are of.
        self._packed: list[_SortKey] = []
        self._read_for: tuple[_Newest, bool] | None = None

    def next_part(
        self, order: _Newest, position: tuple[int, int], count: int, *, is_late: bool
    ) -> Generator[None, None, tuple[list[_SortKey], tuple[tuple[int, int], bool]]]:
        """Return the next wanted places, then the position after them and whether it is the end."""
        scan, most = self._scan, self._scan.query.limit + 1
        is_used_up = len(self._packed) == most and not _follows(
            self._packed[-1], position, is_late=is_late
        )
        if is_used_up or self._read_for != (order, is_late):
            self._packed = yield from order.packed.places(scan, position, most, is_late=is_late)
            self._read_for = order, is_late
        listed = order.part(position, count, is_late=is_late)
        packed = [place for place in self._packed if _follows(place, position, is_late=is_late)]
        # Beyond the last place of a full list, the other list alone would leave gaps.
        ends = [
            some[-1][:2]
            for some, full in ((listed, count), (self._packed, most))
            if len(some) == full
        ]
        if ends:
            position = min(ends) if is_late else max(ends)
            listed, packed = [
                [place for place in some if not _follows(place, position, is_late=is_late)]
                for some in (listed, packed)
            ]
        elif is_late:
            position = max([position, *[place[:2] for place in (*listed[-1:], *packed[-1:])]])
        wanted = yield from order.wanted(scan, listed)
        if packed:
            wanted = sorted({*wanted, *packed}, reverse=not is_late)
        return wanted, (position, not ends)


def _candidates_if_few(scan: Scan) -> Generator[None, None, list[ItemName] | None]:
    """Return the cached candidates of the scan's filter; ``None`` if there are many or no cache.

    If few items match, walking through all items newest first would take as long as testing every
    item, so the caller sorts these candidates instead.
    """
    while scan.test is not None:
        vector, found = scan.replica.state.vector, list[ItemName]()
        for table in scan.tables():
            if table is None:
                yield
            elif not scan.is_followed(table):
                return None
            else:
                followed = yield from scan.followed(table)
                if len(found) + len(followed.keys) > _FEW_SELECTED:
                    return None
                found += [(table.space, key) for key in followed.keys]
        if vector is scan.replica.state.vector:
            return found
    return None


class NewestOrders:
    """The orders of one replica."""

    def __init__(self) -> None:
        self.cache = PrefixCache(_Newest, ITEMS_KEPT)

    def select(self, scan: Scan) -> Generator[None, None, Page]:
        """Return a page, newest first, a slice at a time."""
        yield from scan.use_few_spaces()
        if scan.query.after is None:
            begun = scan.replica.latest_order
            position: tuple[int, int] = (begun, _BEYOND_DOTS)
        else:
            begun, *last = time_position(scan.query.after)
            position = last[0], last[1]
        shown: dict[ItemName, tuple[int, int]] = {}
        is_late, asked, tested = position[0] > begun, min(scan.query.limit + 1, SLICE), 0
        places = _MergedPlaces(scan)
        while True:
            few = None
            if tested >= _TESTED_FIRST or not self.cache.holds(scan.query):
                few = yield from _candidates_if_few(scan)
            if few is None:
                order = yield from self.cache.ready(scan.replica, scan.query)
            else:
                order, asked = _Newest.from_names(scan, few), _FEW_SELECTED
            vector = scan.replica.state.vector
            wanted, end = yield from places.next_part(order, position, asked, is_late=is_late)
            for place in wanted:
                if not (yield from self._take(scan, place, shown)):
                    return scan.items, time_text(begun, *shown[scan.items[-1][:2]])
            position, is_end = end
            if is_end:
                if not is_late:
                    is_late, position = True, (begun, _BEYOND_DOTS)
                elif vector is scan.replica.state.vector:
                    return scan.items, None
            tested += 0 if is_end else asked
            asked = min(2 * asked, SLICE)
            yield

    def _take(
        self, scan: Scan, place: _SortKey, shown: dict[ItemName, tuple[int, int]]
    ) -> Generator[None, None, bool]:
        """Add the item of a place, if it is still there; return false if the page is full."""
        order_of_write, dot, space, key = place
        if (space, key) in shown:
            # Written again while this page was read.
            scan.items[:] = [item for item in scan.items if item[:2] != (space, key)]
        count = len(scan.items)
        if not (yield from scan.take(space, key)):
            return False
        if len(scan.items) > count:
            shown[space, key] = order_of_write, dot
        return True


class SelectOrders:
    """A subscription to published batches that only notes which keys they name."""

    def __init__(self) -> None:
        self.newest = NewestOrders()
        # Made with the first such query, since it needs numpy.
        self._nearest: NearestItems | None = None
        self.meanings: ItemMeanings | None = None
        """Set once the model is loaded."""

    def push(self, batches: Iterable[Batch]) -> None:
        """Note published batches; none means that a whole state was joined."""
        published = list(batches)
        if not published:
            self.forget()
            return
        for order in self.newest, self._nearest, self.meanings:
            if order is not None:
                order.cache.published(published)

    @property
    def nearest(self) -> NearestItems:
        """The vectors of items."""
        if self._nearest is None:
            from crdtmem.replica.select.vectors import NearestItems

            self._nearest = NearestItems()
        return self._nearest

    def forget(self) -> None:
        """Drop all orders, after the engine was replaced."""
        for order in self.newest, self._nearest, self.meanings:
            if order is not None:
                order.cache.forget()

    def close(self) -> None:
        """Do nothing: there is nothing to release."""
