"""Keeps the figures about all spaces that status and metrics show: keys, conflicts and quotas.

A walk through a hundred thousand spaces takes too long for each scrape. The keys, siblings and
entries of a space change only with its dots, and the digests record in which spaces that happened.
So the census counts only these spaces again when it is read, and writes do nothing for it. It never
reads the content of a table.
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterator
from heapq import merge, nlargest
from itertools import islice, takewhile
from typing import Any, Final

from sortedcontainers import SortedList

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.digest import SpaceDigests
from crdtmem.crdt.slices import finish
from crdtmem.crdt.spelling import composed
from crdtmem.crdt.table import State, Table
from crdtmem.replica.derived_state import Policies

_SLICE: Final = 200
_CLOSED: Final = "closed"
"""Stands for the quotas of a space that are all 0: these close it on purpose, and have no share."""

_Shares = tuple[tuple[str, float], ...]


class Census:
    """The figures of one replica. Each method catches up first; ``catch_up`` does so in slices."""

    def __init__(self, state: State, policies: Policies) -> None:
        self._state = state
        self._policies = policies
        self._digests: SpaceDigests | None = None
        self._quota_changes = 0
        self._stale: dict[SpaceName, None] = {}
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

    def catch_up(self) -> Generator[None, None, None]:
        """Count the spaces that have changed by now, a slice at a time."""
        state, stale, policies = self._state, self._stale, self._policies
        stale.update(state.digests.take_changed())
        if self._digests is not state.digests or self._quota_changes != policies.quota_changes:
            self._digests, self._quota_changes = state.digests, policies.quota_changes
            for spaces in (self._shares, state.in_space, policies.with_quota):
                stale.update(dict.fromkeys(spaces))
        for number in range(len(stale)):
            if number % _SLICE == _SLICE - 1:
                yield
            # Another caller may have counted the rest meanwhile.
            if stale:
                self._count(stale.popitem()[0])
        if not stale:
            stale.clear()  # Frees its memory.

    def _count(self, space: SpaceName) -> None:
        tables = self._state.in_space.get(space, {}).values()
        keys = sum([table.size for table in tables])
        if tables:
            if space not in self._keys:
                self._unlisted.append(space)
                if not "".join(space).isascii() and composed(space) != space:
                    self._decomposed.append(space)
            self._total += keys - self._keys.get(space, 0)
            self._keys[space] = keys
        if any(table.contested for table in tables):
            self._contested[space] = None
        if self._shares or self._policies.has_quotas:
            self._count_shares(space, keys)

    def _count_shares(self, space: SpaceName, keys: int) -> None:
        for counted, share in self._shares.pop(space, ()):
            self._fullest[counted].remove((share, space))
        policy, digest = self._policies.of(space), self._state.digests.get(space)
        if not policy.has_quota:
            return
        used = (
            ("keys", keys, policy.quota_keys),
            ("entries", 0 if digest is None else digest.count, policy.quota_entries),
        )
        shares = [(counted, held / quota) for counted, held, quota in used if quota]
        self._shares[space] = tuple(shares or [(_CLOSED, 0.0)])
        for counted, share in self._shares[space]:
            self._fullest[counted].add((share, space))

    def keys(self, spaces: Collection[SpaceName] | None = None) -> int:
        """Return the number of keys in some spaces, or in all."""
        finish(self.catch_up())
        return self._total if spaces is None else sum([self._keys.get(one, 0) for one in spaces])

    def names(self) -> Collection[SpaceName]:
        """Return all spaces that have a table, in order; valid until the next call."""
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

    def fullest(self, most: int, spaces: Collection[SpaceName] | None = None) -> list[SpaceName]:
        """Return the spaces that have used most of a quota, among some spaces or among all."""
        finish(self.catch_up())
        if spaces is not None:
            shares = self._shares
            limited = [space for space in spaces if space in shares]
            return nlargest(most, limited, lambda space: max([one for _, one in shares[space]]))
        ranked = merge(*map(reversed, self._fullest.values()), reverse=True)
        # A space is in two lists at most.
        return list(dict.fromkeys([space for _, space in islice(ranked, 2 * most)]))[:most]
