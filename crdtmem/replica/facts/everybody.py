"""Searches the facts of all users' spaces of a main space, a table at a time, unpacking none.

A page needs the newest facts of all users. Each table has a *bound*, an order that none of its
remaining facts exceeds: at first the latest order of the packed table. Tables are read in the order
of their bounds, until the page is full of facts that are newer than the next bound. Reading a table
lowers its bound to its newest match below the cursor, and the bounds are kept for the next page. So
a page reads about as many tables as it has facts, unless its filter matches few.

A fact that is updated during a listing may lie above its table's bound. The caller finds it among
the earlier claims that ``index`` keeps for each listing.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import heappush, heappushpop
from typing import Final

from cachetools import FIFOCache

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.entries import Slot
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.table import State
from crdtmem.replica.facts.users import UserSpaces
from crdtmem.replica.facts.views import FactView, FactViews, Lookup, Position
from crdtmem.replica.read_results import SpaceReader

Viewed = list[tuple[str, FactView]]
"""Some facts, each with its id."""

_FACTS_PER_SLICE: Final = 500
_LISTINGS_KEPT: Final = 4
"""The most listings whose bounds are kept; each takes up to 40 bytes a user."""

_UNKNOWN: Final = 1 << 128
_EXHAUSTED: Final = -1


def views_in(
    state: State,
    users: UserSpaces,
    space: SpaceName,
    scopes: Mapping[str, str] | None,
    reader_of: Callable[[], SpaceReader],
) -> Iterator[Viewed]:
    """Yield the facts of a user's space that have claims in some scopes, in slices."""
    table = state.find(space, FACT)
    if table is None or not table.size:
        return
    content = table.view()
    for part in sliced(list(content.slots), _FACTS_PER_SLICE):
        if table.packed is None:
            content = table.view()
        views = FactViews(users.finder(main_space_of(space), scopes, content), scopes, reader_of())
        yield [(key, view) for key in part if (view := views.of(key)) is not None]


@dataclass(slots=True)
class UserScan:
    """The search for one page.

    ``former`` has the claims that updated facts had when the listing began, and ``name`` is equal
    for all pages of one listing. ``bounds`` has one item for each of ``spaces``, which are those of
    the users whose facts may match.
    """

    main_space: SpaceName
    spaces: Sequence[SpaceName]
    scopes: Mapping[str, str] | None
    wanted: Callable[[Lookup], bool]
    only_contested: bool
    former: Mapping[str, Slot]
    name: str
    reader_of: Callable[[], SpaceReader]
    bounds: list[int] = field(default_factory=list)


class NewestOfUsers:
    """Finds the newest facts in the users' spaces of one replica."""

    def __init__(self, state: State, users: UserSpaces) -> None:
        self._state = state
        self._users = users
        self._kept = FIFOCache[tuple[SpaceName, str, Position | None], list[int]](_LISTINGS_KEPT)

    def keep(self, scan: UserScan, after: Position) -> None:
        """Keep the bounds of a finished search for the page that follows a position."""
        self._kept[scan.main_space, scan.name, after] = scan.bounds

    def forget(self) -> None:
        """Drop the kept bounds: a move has brought old facts to a table, which may exceed them."""
        self._kept.clear()

    def find(
        self, scan: UserScan, after: Position | None, count: int
    ) -> Generator[None, None, dict[str, tuple[Position, FactView]]]:
        """Return the newest ``count`` matching facts below a position, by id, in slices."""
        spaces = scan.spaces
        bounds = scan.bounds = self._kept.pop((scan.main_space, scan.name, after), [])
        shared: set[SpaceName] | None = None
        if scan.only_contested:
            keys = self._users.shared(scan.main_space)
            shared = {
                space for key in keys for space in self._users.candidates(scan.main_space, key)
            }
        for part in sliced(spaces[len(bounds) :]):
            bounds += [self._first_bound(space, shared) for space in part]
            yield
        newest: list[tuple[Position, str]] = []
        found: dict[str, tuple[Position, FactView]] = {}
        for index in sorted(range(len(bounds)), key=bounds.__getitem__, reverse=True):
            if bounds[index] == _EXHAUSTED or (
                len(newest) == count and bounds[index] < newest[0][0][0]
            ):
                break
            bounds[index] = _EXHAUSTED
            for matches in self._matches(scan, spaces[index], after):
                for position, key, view in matches:
                    bounds[index] = max(bounds[index], position[0])
                    if key in found or (len(newest) == count and position < newest[0][0]):
                        continue
                    view.keep()
                    found[key] = position, view
                    if len(newest) < count:
                        heappush(newest, (position, key))
                    else:
                        del found[heappushpop(newest, (position, key))[1]]
                yield
        return found

    def _matches(
        self, scan: UserScan, space: SpaceName, after: Position | None
    ) -> Iterator[list[tuple[Position, str, FactView]]]:
        """Yield the matching facts of a user's space that lie below a position, in slices."""
        for part in views_in(self._state, self._users, space, scan.scopes, scan.reader_of):
            views = FactViews(lambda _: None, scan.scopes, scan.reader_of())
            placed = [(views.listed_at(one, scan.former.get(key)), key, one) for key, one in part]
            below = placed if after is None else [one for one in placed if one[0] < after]
            yield [one for one in below if scan.wanted(one[2].look)]

    def _first_bound(self, space: SpaceName, shared: set[SpaceName] | None) -> int:
        """Return the bound of a table that was not read. With ``shared``, only conflicts count."""
        table = self._state.find(space, FACT)
        if table is None or not table.size:
            return _EXHAUSTED
        if shared is not None and not table.contested and space not in shared:
            return _EXHAUSTED
        return _UNKNOWN if table.packed is None else table.packed.latest_order
