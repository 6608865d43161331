"""Keeps the facts that a user's prompts and searches have read, and what follows from them.

A prompt reads some fifty facts, and a turn changes three. A write drops only the results
that depend on its facts. All facts of a user go when the user's table is packed, when one of them
expires, and when the policy or the whole state is replaced. Beyond the limit, the user who
was read longest ago goes.

Invariant: a cached result equals the one that would be computed now.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Hashable, Mapping
from typing import Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes.fact import claim_digest
from crdtmem.crdt.facts.user_spaces import is_user_space, main_space_of
from crdtmem.crdt.facts.verdicts import Rulings, Value
from crdtmem.crdt.policy import Policy
from crdtmem.replica.facts.index import FactIndex
from crdtmem.replica.facts.views import FactViews

_MOST_SCOPES: Final = 32
"""The most scopes of one table, since each write of a fact to that table visits them all."""

_BYTES_PER_ENCODED: Final = 4
_EMPTY_BYTES: Final = 1_000
_RESULT_BYTES: Final = 500
_ITEM_BYTES: Final = 60


class _Source:
    """Reads the values for a ``Rulings``, to which it has no reference: a cycle is freed late."""

    def __init__(self, *, is_measured: bool) -> None:
        self._is_measured = is_measured
        self.make_views: Callable[[], FactViews] | None = None
        self.views: FactViews | None = None
        self.claims: dict[str, tuple[int, ...]] = {}
        self.encoded_bytes = 0

    def value(self, key: str) -> Value | None:
        if self.views is None:
            assert self.make_views is not None
            self.views = self.make_views()
        if (found := self.views.stored(key)) is None:
            return self.views.unseen(key)
        value, self.claims[key] = found
        if self._is_measured:
            self.encoded_bytes += len(pack(value))
        return value


class ReadFacts:
    """The facts of one scope that searches have read, valid from ``since_us`` to ``until_us``."""

    def __init__(self, policy: Policy, *, is_kept: bool) -> None:
        self.policy = policy
        self.since_us = 0
        self.until_us: int | None = None
        self.counted_bytes = 0
        """The size with which these facts count in their cache."""
        self._source = _Source(is_measured=is_kept)
        self.rulings = Rulings(self._source.value, claim_digest)

    def read_from(self, make_views: Callable[[], FactViews] | None) -> None:
        """Say how to view the present moment if a fact is not kept, or release the tables."""
        self._source.make_views, self._source.views = make_views, None

    def with_claim(self, key: str, dot: int) -> Value | None:
        """Return a fact as it is stored, or ``None`` if it lacks a claim."""
        fact = self.rulings.fact(key)
        return fact if fact is not None and dot in self._source.claims[key] else None

    def forget(self, keys: Collection[str]) -> None:
        """Drop some facts, and all results that depend on them."""
        self.rulings.forget(keys)

    def holds_at(self, time_us: int, policy: Policy) -> bool:
        """Return whether a reader with a time and a policy would see these facts."""
        has_expired = self.until_us is not None and self.until_us <= time_us
        return self.since_us <= time_us and not has_expired and self.policy == policy

    @property
    def size_bytes(self) -> int:
        """An estimate of the size, in which forgotten facts still count."""
        results = _RESULT_BYTES * self.rulings.computed + _ITEM_BYTES * self.rulings.links
        return _EMPTY_BYTES + _BYTES_PER_ENCODED * self._source.encoded_bytes + results


class FactCache:
    """The ``ReadFacts`` of the scopes that were read last, by their searched tables."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.size_bytes = 0
        """The estimated size of all scopes."""
        self._index: FactIndex | None = None
        self._tables: OrderedDict[SpaceName, dict[Hashable, ReadFacts]] = OrderedDict()

    def take(
        self, index: FactIndex, space: SpaceName, scopes: Mapping[str, str] | None
    ) -> ReadFacts | None:
        """Remove and return the facts of a scope; ``put`` them back before the next write."""
        if index is not self._index:
            self.clear()  # The replica is new.
            self._index = index
            index.on_change.append(self._note_change)
        facts = self._tables.get(space, {}).pop(_name_of(scopes), None)
        self.size_bytes -= 0 if facts is None else facts.counted_bytes
        return facts

    def put(self, space: SpaceName, scopes: Mapping[str, str] | None, facts: ReadFacts) -> None:
        """Keep the facts of a scope, unless they exceed the limit."""
        facts.counted_bytes = facts.size_bytes
        if facts.counted_bytes >= self.limit_bytes:
            return
        held = self._tables.setdefault(space, {})
        self._tables.move_to_end(space)
        held[_name_of(scopes)] = facts
        self.size_bytes += facts.counted_bytes
        if len(held) > _MOST_SCOPES:
            self._drop_oldest(space)
        while self.size_bytes > self.limit_bytes:
            self._drop_oldest(next(iter(self._tables)))

    def _drop_oldest(self, space: SpaceName) -> None:
        if held := self._tables[space]:
            self.size_bytes -= held.pop(next(iter(held))).counted_bytes
        if not held:
            del self._tables[space]

    def clear(self) -> None:
        """Drop all scopes."""
        self._tables.clear()
        self.size_bytes = 0

    def _note_change(self, space: SpaceName | None, keys: Collection[str] | None) -> None:
        if space is None:
            self.clear()
        elif keys is None:
            self.size_bytes -= sum(
                [one.counted_bytes for one in self._tables.pop(space, {}).values()]
            )
        elif self._tables:
            for table in self._reading(space):
                for facts in self._tables.get(table, {}).values():
                    facts.forget(keys)

    def _reading(self, space: SpaceName) -> Collection[SpaceName]:
        """Return the tables whose scopes may have read a fact of a space.

        A fact may lie both in a main space and in its user's space.
        """
        if is_user_space(space):
            return space, main_space_of(space)
        assert self._index is not None
        if not self._index.users.of(space):
            return (space,)
        return [table for table in self._tables if main_space_of(table) == space]


def _name_of(scopes: Mapping[str, str] | None) -> Hashable:
    return None if scopes is None else tuple(scopes.items())
