"""Keeps the figures about all spaces that status and metrics show: keys, conflicts and quotas.

A walk through a hundred thousand spaces takes too long for each scrape. The keys, siblings and
entries of a space change only with its dots, and the digests record in which spaces that happened.
So the census counts only these spaces again when it is read, and writes do nothing for it. It never
reads the content of a table, but asks ``prolongation_counts`` about a space with a quota.

A main space stands for its users' spaces (``crdt.facts.user_spaces``): its figures include theirs,
and only ``contested`` names them. A write that a quota of such a main space binds reads the census
too.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from heapq import merge, nlargest
from itertools import filterfalse, islice, takewhile
from operator import add, sub
from typing import Any, Final, cast

from sortedcontainers import SortedList

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.digest import Lanes, SpaceDigests
from crdtmem.crdt.facts.user_spaces import is_user_space, main_space_of
from crdtmem.crdt.slices import finish
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.text.spelling import composed
from crdtmem.replica.derived_state import Policies

_SLICE: Final = 200
_CLOSED: Final = "closed"
"""Stands for the quotas of a space that are all 0: these close it on purpose, and have no share."""

_Shares = tuple[tuple[str, float], ...]
_Figures = tuple[int, int, int, int]
"""The numbers of keys and of entries, and the two lanes of a digest."""

_NOTHING: Final[_Figures] = (0, 0, 0, 0)
_LANE: Final = (1 << 64) - 1


def keys_of(state: State, space: SpaceName) -> int:
    """Return how many keys a space holds; a key with two datatypes counts twice."""
    return sum([table.size for table in state.in_space.get(space, {}).values()])


def entries_of(state: State, space: SpaceName) -> int:
    """Return how many live entries a space holds."""
    digest = state.digests.get(space)
    return 0 if digest is None else digest.count


def _drain(stale: dict[SpaceName, None], count: Callable[[SpaceName], None]) -> Iterator[None]:
    """Count as many spaces as are stale now, a slice at a time."""
    for number in range(len(stale)):
        if number % _SLICE == _SLICE - 1:
            yield
        # Another caller may have counted the rest meanwhile.
        if stale:
            count(stale.popitem()[0])
    if not stale:
        stale.clear()  # Frees its memory.


class Census:
    """The figures of one replica. Each method catches up first; ``catch_up`` does so in slices."""

    def __init__(
        self, state: State, policies: Policies, prolongations_of: Callable[[SpaceName], int]
    ) -> None:
        self._state = state
        self._prolongations_of = prolongations_of
        self._policies = policies
        self._digests: SpaceDigests | None = None
        self._quota_changes = 0
        self._stale: dict[SpaceName, None] = {}
        # The spaces, as callers name them, whose keys and shares are out of date.
        self._unranked: dict[SpaceName, None] = {}
        self._of_user: dict[SpaceName, _Figures] = {}
        # By main space, the sums over its users' spaces.
        self._of_users: dict[SpaceName, _Figures] = {}
        self._keys: dict[SpaceName, int] = {}
        self._total = 0
        self._names: Any = SortedList()
        self._unlisted: list[SpaceName] = []
        # The names that are not in the Unicode form NFC, and so may sort apart from their prefix.
        self._decomposed: list[SpaceName] = []
        self._contested: dict[SpaceName, None] = {}
        self._shares: dict[SpaceName, _Shares] = {}
        self._fullest: dict[str, Any] = {
            counted: SortedList() for counted in ("keys", "entries", _CLOSED)
        }

    def catch_up(self) -> Generator[None]:
        """Count the spaces that have changed by now, a slice at a time."""
        policies = self._policies
        if self._quota_changes != policies.quota_changes:
            self._quota_changes = policies.quota_changes
            named = filterfalse(is_user_space, self._state.in_space)
            for spaces in (self._shares, named, policies.with_quota):
                self._unranked.update(dict.fromkeys(spaces))
        yield from self._count_changed()
        yield from _drain(self._unranked, self._rank)

    def _count_changed(self) -> Generator[None]:
        """Update the sums of the main spaces, and the list of contested spaces."""
        state = self._state
        self._stale.update(state.digests.take_changed())
        if self._digests is not state.digests:
            self._digests = state.digests
            for spaces in (self._shares, state.in_space, self._policies.with_quota):
                self._stale.update(dict.fromkeys(spaces))
        yield from _drain(self._stale, self._count)

    def _count(self, space: SpaceName) -> None:
        if any(table.contested for table in self._state.in_space.get(space, {}).values()):
            self._contested[space] = None
        main_space = main_space_of(space)
        self._unranked[main_space] = None
        if main_space != space:
            now, before = self._own_figures(space), self._of_user.get(space, _NOTHING)
            sums: Any = tuple(
                map(
                    add,
                    self._of_users.get(main_space, _NOTHING),
                    map(sub, now, before, strict=False),
                    strict=False,
                )
            )
            self._of_user[space], self._of_users[main_space] = now, sums

    def _own_figures(self, space: SpaceName) -> _Figures:
        keys, digest = keys_of(self._state, space), self._state.digests.get(space)
        return (keys, 0, 0, 0) if digest is None else (keys, digest.count, *digest.value())

    def _figures(self, space: SpaceName) -> _Figures:
        own, of_users = self._own_figures(space), self._of_users.get(space)
        figures: Any = own if of_users is None else tuple(map(add, own, of_users, strict=False))
        return cast("_Figures", figures)

    def _rank(self, space: SpaceName) -> None:
        keys, entries, _, _ = self._figures(space)
        if space in self._state.in_space or space in self._of_users:
            if space not in self._keys:
                self._unlisted.append(space)
                if not "".join(space).isascii() and composed(space) != space:
                    self._decomposed.append(space)
            self._total += keys - self._keys.get(space, 0)
            self._keys[space] = keys
        if self._shares or self._policies.has_quotas:
            self._count_shares(space, keys, entries)

    def _count_shares(self, space: SpaceName, keys: int, entries: int) -> None:
        for counted, share in self._shares.pop(space, ()):
            self._fullest[counted].remove((share, space))
        policy = self._policies.of(space)
        if not policy.has_quota:
            return
        entries -= self._prolongations_of(space) if policy.quota_entries else 0
        used = (("keys", keys, policy.quota_keys), ("entries", entries, policy.quota_entries))
        shares = [(counted, held / quota) for counted, held, quota in used if quota]
        self._shares[space] = tuple(shares or [(_CLOSED, 0.0)])
        for counted, share in self._shares[space]:
            self._fullest[counted].add((share, space))

    def keys(self, spaces: Collection[SpaceName] | None = None) -> int:
        """Return the number of keys in some spaces, or in all."""
        finish(self.catch_up())
        return self._total if spaces is None else sum([self._keys.get(one, 0) for one in spaces])

    def held_by_users(self, main_space: SpaceName) -> tuple[int, int]:
        """Return the numbers of keys and of entries in the users' spaces of a main space."""
        finish(self._count_changed())
        return self._of_users.get(main_space, _NOTHING)[:2]

    def digests(self, spaces: Iterable[SpaceName]) -> dict[SpaceName, Lanes]:
        """Return the digests of those of some spaces that ever held an entry."""
        finish(self.catch_up())
        held = [one for one in spaces if one in self._state.digests or one in self._of_users]
        figures = zip(held, map(self._figures, held), strict=True)
        return {space: (first & _LANE, second & _LANE) for space, (_, _, first, second) in figures}

    def names(self) -> Collection[SpaceName]:
        """Return all spaces that have a table or users, in order; valid until the next call."""
        finish(self.catch_up())
        # Many names are sorted in far quicker than one by one.
        self._names.update(self._unlisted)
        self._unlisted = []
        names: Collection[SpaceName] = self._names
        return names

    def below(self, prefixes: Collection[SpaceName]) -> list[SpaceName]:
        """Return the spaces with a table or a quota that begin with some prefixes, in order.

        The prefixes are in the form NFC, and match any form of a name.
        """
        self.names()
        found: set[SpaceName] = set()
        for prefix in prefixes:
            found.update(self._beginning_with(prefix))
            for others in (self._decomposed, self._policies.with_quota):
                found.update([one for one in others if composed(one[: len(prefix)]) == prefix])
        return sorted(found)

    def _beginning_with(self, prefix: SpaceName) -> Iterator[SpaceName]:
        return takewhile(lambda name: name[: len(prefix)] == prefix, self._names.irange(prefix))

    def contested(self) -> list[Table]:
        """Return the tables in which some place may hold siblings."""
        finish(self.catch_up())
        spaces = map(self._state.in_space.__getitem__, self._contested)
        found = [table for tables in spaces for table in tables.values() if table.contested]
        self._contested = dict.fromkeys([table.space for table in found])
        return found

    def greatest_shares(self) -> dict[str, float]:
        """Return the greatest used share of any quota of keys and of entries, if there are some."""
        finish(self.catch_up())
        lists = self._fullest.items()
        return {counted: held[-1][0] for counted, held in lists if held and counted != _CLOSED}

    def fullest(
        self, most: int | None, spaces: Collection[SpaceName] | None = None
    ) -> list[SpaceName]:
        """Return the spaces that have used most of a quota, among some spaces or among all.

        Without ``most``, return all that have a quota, in no order.
        """
        finish(self.catch_up())
        shares = self._shares
        if most is None or spaces is not None:
            limited = [space for space in (shares if spaces is None else spaces) if space in shares]
            if most is None:
                return limited
            return nlargest(most, limited, lambda space: max([one for _, one in shares[space]]))
        ranked = merge(*map(reversed, self._fullest.values()), reverse=True)
        # A space is in two lists at most.
        return list(dict.fromkeys([space for _, space in islice(ranked, 2 * most)]))[:most]
