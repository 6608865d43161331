"""Caches the keys of a large table that a filter selects: only its first use tests all keys.

Writes append the keys that they name to a journal, one for each table with such filters. A filter
tests these keys again before its next use, so a write costs the same however many filters there
are. A filter that was not used while half a journal was written is tested anew.

A key with an entry that expires can stop matching without a write. Such keys stay *open*: they are
tested at each use. Every other input of the test, such as the space's policy, must be part of the
name under which the filter is cached.

The filters used last are kept, with up to ``KEYS_KEPT`` keys in all.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Collection, Generator, Hashable, Iterable, Iterator
from itertools import islice
from typing import Final

from crdtmem.crdt.entries import Slot, as_siblings
from crdtmem.crdt.slices import SLICE, sliced
from crdtmem.crdt.succession import is_upcoming
from crdtmem.replica.lazy_order import FEW, LazyOrder

KEYS_KEPT: Final = 1_000_000
"""Limit of keys in all filters together. The filter that was used last is kept in any case."""

_FILTERS_AT_MOST: Final = 1_000
_LEAST_JOURNAL: Final = 1_000
_CHARACTERS_PER_KEY: Final = 32

Sieve = Callable[[Iterable[str]], tuple[list[str], list[str]]]
"""Returns which of the keys a filter selects, and which are open."""


def is_lasting(slot: Slot) -> bool:
    """Return whether a slot reads alike at all times: nothing in it expires or begins later."""
    return all(one[2].expires_at_us is None and not is_upcoming(one) for one in as_siblings(slot))


class _Journal:
    """The most recently written keys of one table, which cached filters have to test again."""

    __slots__ = ("_first", "_keys", "room")

    def __init__(self) -> None:
        self._first = 0
        self._keys: list[str] = []
        self.room = _LEAST_JOURNAL

    @property
    def end(self) -> int:
        """The position after the last key."""
        return self._first + len(self._keys)

    def note(self, keys: Iterable[str]) -> None:
        """Append written keys; drop the older half of a long journal."""
        self._keys += keys
        if len(self._keys) > self.room:
            dropped = len(self._keys) // 2
            del self._keys[:dropped]
            self._first += dropped

    def after(self, position: int) -> list[str] | None:
        """Return the next keys, at most ``SLICE``; ``None`` if some were dropped."""
        start = position - self._first
        return None if start < 0 else self._keys[start : start + SLICE]


class FollowedFilter:
    """The keys of one table that one filter selects."""

    def __init__(
        self, journal: _Journal, names: Callable[[], Collection[str]], sieve: Sieve, weight: int
    ) -> None:
        self._journal = journal
        self._position = journal.end
        self._sieve = sieve
        self._weight = weight
        self.keys: set[str] = set()
        """The selected keys and the open ones, directly after ``catch_up``."""
        self._open: set[str] = set()
        self._order: LazyOrder[str, str] | None = None
        self._making: Iterator[None] | None = self._make(names)

    @property
    def size(self) -> int:
        """How much of ``KEYS_KEPT`` this filter takes."""
        return len(self.keys) + len(self._open) + self._weight

    @property
    def open_count(self) -> int:
        """The number of keys that have an expiring entry, and so are tested again at each use."""
        return len(self._open)

    def _make(self, names: Callable[[], Collection[str]]) -> Iterator[None]:
        held = list(names())
        self._journal.room = max(_LEAST_JOURNAL, len(held) // 4)
        for part in sliced(held):
            self._test(part)
            yield
        self._making = None

    def _test(self, keys: Iterable[str]) -> None:
        selected, unsettled = self._sieve(keys)
        self.keys.update(selected, unsettled)
        self._open.update(unsettled)

    def catch_up(self) -> Generator[None, None, bool]:
        """Test the keys that were written, a slice at a time; false if the journal lost some.

        Concurrent readers share this work.
        """
        while self._making is not None:
            next(self._making, None)
            yield
        while changed := self._journal.after(self._position):
            self._position += len(changed)
            keys = dict.fromkeys(changed)
            self.keys.difference_update(keys)
            self._open.difference_update(keys)
            self._test(keys)
            if self._order is not None and not self._order.note(keys):
                self._order = None
            if len(changed) == SLICE:
                yield
        return changed is not None

    def count(self, is_selected: Callable[[str], bool]) -> Generator[None, None, int]:
        """Return the number of selected keys, directly after ``catch_up``.

        ``is_selected`` tells of an open key whether the filter selects it now.
        """
        count = len(self.keys) - len(self._open)
        for part in sliced(list(self._open)):
            count += sum(map(is_selected, part))
            if len(part) == SLICE:
                yield
        return count

    def page(
        self, after: str, limit: int, is_selected: Callable[[str], bool]
    ) -> Generator[None, None, list[str]]:
        """Return the first selected keys beyond ``after``; call it directly after ``catch_up``."""
        page: list[str] = []
        while len(page) < limit:
            following = yield from self._sorted_key_reader()
            part = list(islice(following(after), SLICE))
            page += islice(filter(is_selected, part), limit - len(page))
            if len(part) < SLICE:
                break
            after = part[-1]
            yield
        return page

    def _sorted_key_reader(self) -> Generator[None, None, Callable[[str], Iterator[str]]]:
        """Return a function that, given a key, yields the matching keys after it in sorted order.

        The function is valid only until the next write.
        """
        while True:
            if len(self.keys) <= FEW:
                keys = sorted(self.keys)
                return lambda after: islice(keys, bisect_right(keys, after), None)
            if self._order is None:
                self._order = LazyOrder(
                    lambda: self.keys, lambda key: (key,) if key in self.keys else ()
                )
            order = self._order
            yield from order.catch_up()
            if order is self._order:
                return order.after


class FollowedFilters:
    """The filters of one replica's tables."""

    def __init__(self) -> None:
        self._journals: dict[Hashable, _Journal] = {}
        self._filters: OrderedDict[tuple[Hashable, str], FollowedFilter] = OrderedDict()

    def __bool__(self) -> bool:
        """Return whether any table has such filters."""
        return bool(self._journals)

    def note(self, table: Hashable, keys: Iterable[str]) -> None:
        """Note written keys of a table."""
        journal = self._journals.get(table)
        if journal is not None:
            journal.note(keys)

    def forget(self) -> None:
        """Drop all filters, after the state was replaced."""
        self._journals.clear()
        self._filters.clear()

    def holds(self, table: Hashable, name: str) -> bool:
        """Return whether a filter is kept."""
        return (table, name) in self._filters

    def ready(
        self, table: Hashable, name: str, names: Callable[[], Collection[str]], sieve: Sieve
    ) -> Generator[None, None, FollowedFilter]:
        """Return a filter with all changes taken in, a slice at a time."""
        place = table, name
        while True:
            held = self._filters.get(place)
            if held is None:
                journal = self._journals.setdefault(table, _Journal())
                weight = len(name) // _CHARACTERS_PER_KEY
                held = self._filters[place] = FollowedFilter(journal, names, sieve, weight)
            self._filters.move_to_end(place)
            is_current = yield from held.catch_up()
            if self._filters.get(place) is held:
                if is_current:
                    self._drop_oldest()
                    return held
                del self._filters[place]

    def _drop_oldest(self) -> None:
        size = sum([held.size for held in self._filters.values()])
        while len(self._filters) > 1 and (
            size > KEYS_KEPT or len(self._filters) > _FILTERS_AT_MOST
        ):
            (table, _), held = self._filters.popitem(last=False)
            size -= held.size
            if all(table != other for other, _ in self._filters):
                del self._journals[table]
