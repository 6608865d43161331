"""Lists keys and spaces in order: all, or page by page.

A large table gets a ``LazyOrder`` when its first page is read, and each write from then on notes
its key; tables that are never listed cost writes nothing. Until the order is built, which the
caller does in the background, a page is found by one pass over all keys.

Equal state, time and position give equal pages. A key that is written or deleted while a page of a
large table is read may or may not be on it; a list of all keys is exact at the time of its end.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from itertools import islice
from typing import Any, Final

from sortedcontainers import SortedList

from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.slices import SLICE, sliced, sorted_in_slices
from crdtmem.crdt.table import State, Table
from crdtmem.replica.followed_filters import FollowedFilters
from crdtmem.replica.lazy_order import FEW, LazyOrder, smallest_items_after

_CONTESTED_PART: Final = 100
_PAGES_PER_ORDER: Final = 20
"""Building an order costs about so many passes over all keys: it pays from so many pages on."""


class KeyOrders:
    """The orders of one replica's tables."""

    def __init__(self) -> None:
        self._orders: dict[tuple[SpaceName, int], LazyOrder[str, str]] = {}
        # Keys written since a call of ``all`` began: one dictionary per running call.
        self._written: dict[tuple[SpaceName, int], list[dict[str, None]]] = {}
        self.filters = FollowedFilters()
        self.unbuilt: dict[tuple[SpaceName, int], LazyOrder[str, str]] = {}
        """New orders, to be built between other work."""

    def note(self, segment: Segment) -> None:
        """Note the keys of a published segment as changed."""
        if not (self._orders or self._written or self.filters):
            return
        place = segment.space, segment.datatype
        keys = segment.written_keys
        self.filters.note(place, keys)
        for written in self._written.get(place, ()):
            written.update(dict.fromkeys(keys))
        order = self._orders.get(place)
        if order is not None and not order.note(keys):
            del self._orders[place]

    def drop(self, table: Table) -> None:
        """Drop the order of a table that is packed."""
        for orders in (self._orders, self.unbuilt):
            orders.pop((table.space, table.datatype), None)

    def forget(self) -> None:
        """Drop all orders, after the state was replaced."""
        self._orders.clear()
        self.unbuilt.clear()
        self.filters.forget()

    def all(
        self, table: Table, after: str, is_shown: Callable[[str], bool]
    ) -> Generator[None, None, list[str]]:
        """Return all keys after ``after`` that ``is_shown`` accepts, a slice at a time."""
        if len(table.slots) <= SLICE:
            return sorted([key for key in table.slots if key > after and is_shown(key)])
        place, written = (table.space, table.datatype), dict[str, None]()
        self._written.setdefault(place, []).append(written)
        try:
            shown: list[str] = []
            for part in sliced((yield from self._beyond(table, after))):
                shown += filter(is_shown, part)
                yield
        finally:
            self._written[place] = [one for one in self._written[place] if one is not written]
            if not self._written[place]:
                del self._written[place]
        if written:
            shown = [key for key in shown if key not in written]
            shown += [key for key in written if key > after and is_shown(key)]
            shown.sort()
        return shown

    def _beyond(self, table: Table, after: str) -> Generator[None, None, list[str]]:
        """Return all keys after ``after``, in order."""
        order = self._orders.get((table.space, table.datatype))
        if order is None:
            return (yield from sorted_in_slices([key for key in table.slots if key > after]))
        yield from order.catch_up()
        return list(order.after(after))

    def page(
        self, table: Table, after: str, limit: int, is_shown: Callable[[str], bool]
    ) -> Generator[None, None, list[str]]:
        """Return the first ``limit`` keys after ``after`` that ``is_shown`` accepts, in slices."""
        page: list[str] = []
        if len(table.slots) <= FEW:
            beyond = [key for key in table.slots if key > after]
            return list(islice(filter(is_shown, sorted(beyond)), limit))
        if limit < len(table.slots) // _PAGES_PER_ORDER:
            order = self._order_of(table)
            if not order.is_built and order.passes < _PAGES_PER_ORDER:
                order.passes += 1
                return (yield from smallest_items_after(list(table.slots), after, limit, is_shown))
        part_size = min(limit, SLICE)
        while len(page) < limit:
            order = yield from self._ready(table)
            part = list(islice(order.after(after), part_size))
            page += islice(filter(is_shown, part), limit - len(page))
            # Else a queue whose first keys are deleted would pass all of them again and again.
            order.discard([key for key in part if key not in table.slots])
            if len(part) < part_size:
                break
            # Keys that are not shown, such as expired ones, often lie side by side.
            after, part_size = part[-1], min(2 * part_size, SLICE)
            if len(page) < limit:
                yield
        return page

    def last(
        self,
        table: Table,
        is_shown: Callable[[str], bool],
        *,
        prefix: str,
        before: str,
        limit: int | None,
    ) -> Generator[None, None, list[str]]:
        """Return the same as ``last_of`` for the keys that ``is_shown`` accepts, in slices."""
        if len(table.slots) <= FEW:
            return list(islice(filter(is_shown, last_of(table.slots, prefix, before, None)), limit))
        page: list[str] = []
        position = min(filter(None, (before, _above(prefix))), default=None)
        part_size = SLICE if limit is None else min(limit, SLICE)
        while limit is None or len(page) < limit:
            order = yield from self._ready(table)
            part = list(islice(order.before(position), part_size))
            below = [key for key in part if key.startswith(prefix)]
            page += filter(is_shown, below)
            order.discard([key for key in part if key not in table.slots])
            if len(below) < part_size:
                break
            position, part_size = part[-1], min(2 * part_size, SLICE)
            yield
        return page[:limit]

    def _ready(self, table: Table) -> Generator[None, None, LazyOrder[str, str]]:
        """Return the updated order of a table, a slice at a time."""
        while True:
            order = self._order_of(table)
            yield from order.catch_up()
            # Too many writes may have made ``note`` drop it.
            if self._order_of(table) is order:
                return order

    def _order_of(self, table: Table) -> LazyOrder[str, str]:
        """Return the order of a table, which may be new."""
        place = table.space, table.datatype
        order = self._orders.get(place)
        if order is None:
            # Refers to the table, because its dictionary of slots may be replaced.
            order = self._orders[place] = LazyOrder(
                lambda: table.slots, lambda key: (key,) if key in table.slots else ()
            )
            self.unbuilt[place] = order
        return order


def last_of(keys: Iterable[str], prefix: str, before: str, limit: int | None) -> list[str]:
    """Return the last keys with a prefix, the last one first; ``before`` a key unless it is empty.

    The keys may have any order.
    """
    found = [key for key in keys if key.startswith(prefix) and (not before or key < before)]
    return sorted(found, reverse=True)[:limit]


def _above(prefix: str) -> str | None:
    """Return the first text that sorts after all keys with a prefix; ``None`` if there is none."""
    stem = prefix.rstrip("\U0010ffff")
    if not stem:
        return None
    following = ord(stem[-1]) + 1
    # Skip the surrogates, which are no valid text.
    return stem[:-1] + chr(0xE000 if following == 0xD800 else following)


class ContestedKeys:
    """The keys of one table that may hold conflicts, in order.

    A table appends each place that becomes contested to a dictionary, so only the end of that is
    read to update the order. Keys whose conflicts were resolved stay until the reader has met many
    of them.
    """

    def __init__(self, table: Table) -> None:
        self._table = table
        self._keys: Any = SortedList()
        # Compared by identity: an equal place may have been appended again.
        self._last: object = None
        self._settled = 0

    def note_settled(self) -> None:
        """Count a key that held no conflict; after many, rebuild the order without such keys."""
        self._settled += 1
        if self._settled > FEW:
            self._keys = SortedList(self._table.contested_keys())
            self._last = next(reversed(self._table.contested), None)
            self._settled = 0

    def _catch_up(self) -> None:
        """Add the keys that have become contested since the last call."""
        new: set[str] = set()
        for place in reversed(self._table.contested):
            if place is self._last:
                break
            new.add(place[0])
        self._keys.update([key for key in new if key not in self._keys])
        self._last = next(reversed(self._table.contested), None)

    def since(self, first: str) -> Iterator[str]:
        """Yield the keys in order from ``first`` on; writes may happen meanwhile."""
        is_new = True
        while True:
            self._catch_up()
            part = list(islice(self._keys.irange(first, inclusive=(is_new, True)), _CONTESTED_PART))
            yield from part
            if len(part) < _CONTESTED_PART:
                return
            first, is_new = part[-1], False


class SpaceOrder:
    """The names of one replica's spaces, in order.

    A state never removes the name of a space, so the order only adds new names, and a listing skips
    empty spaces.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._names: Any = SortedList()

    def listed(
        self, after: SpaceName = (), *, hidden: Collection[SpaceName] = ()
    ) -> Iterator[SpaceName]:
        """Yield the spaces after ``after`` that are not empty, in order.

        Valid until the next write. Spaces in ``hidden`` are left out.
        """
        in_space, names = self._state.in_space, self._names
        names.update(islice(reversed(in_space), len(in_space) - len(names)))
        for name in names.irange(after, inclusive=(False, True)):
            if name not in hidden:
                for table in in_space[name].values():
                    if table.size:
                        yield name
                        break
