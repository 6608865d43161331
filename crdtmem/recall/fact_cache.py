"""Keeps the facts that a user's prompts have read, with all that was derived from them.

A prompt considers some two hundred facts, and a turn changes three. A write drops only the results
that depend on its facts. All facts of a user go when the user's table is packed, when one of them
expires, and when the policy or the whole state is replaced. Beyond the limit, the user with the
oldest prompt goes.

Invariant: a cached result equals the one that would be computed now.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes.fact import claim_digest
from crdtmem.crdt.moves import first_dot
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.verdicts import Rulings, Value
from crdtmem.replica.facts.index import FactIndex
from crdtmem.replica.facts.views import FactViews

_MOST_SCOPES: Final = 32
"""Each write of a fact visits all cached scopes."""

_BYTES_PER_ENCODED: Final = 4
_RESULT_BYTES: Final = 500
_ITEM_BYTES: Final = 60


class _Source:
    """Reads the values for a ``Rulings``, to which it has no reference: a cycle is freed late."""

    def __init__(self) -> None:
        self.views: FactViews | None = None
        self.dots: dict[str, tuple[int, ...]] = {}
        self.encoded_bytes = 0

    def value(self, key: str) -> Value | None:
        assert self.views is not None
        if (view := self.views.of(key)) is None:
            return self.views.unseen(key)
        value, self.dots[key] = view.stored(), tuple(map(first_dot, view.claims))
        self.encoded_bytes += len(pack(value))
        return value


class ReadFacts:
    """The facts of one scope that searches have read, valid from ``since_us`` to ``until_us``."""

    def __init__(self, policy: Policy) -> None:
        self.policy = policy
        self.since_us = 0
        self.until_us: int | None = None
        self._source = _Source()
        self.rulings = Rulings(self._source.value, claim_digest)

    def read_from(self, views: FactViews | None) -> None:
        """Set the views of the present moment, or release them and their tables."""
        self._source.views = views

    def with_claim(self, key: str, dot: int) -> Value | None:
        """Return a fact as it is stored, or ``None`` if it lacks a claim."""
        fact = self.rulings.fact(key)
        return fact if fact is not None and dot in self._source.dots[key] else None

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
        return _BYTES_PER_ENCODED * self._source.encoded_bytes + results


class FactCache:
    """The ``ReadFacts`` of the scopes with the latest prompts, by their searched tables."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self._scopes: dict[tuple[SpaceName, str], ReadFacts] = {}

    @property
    def size_bytes(self) -> int:
        """The estimated size of all scopes."""
        return sum([one.size_bytes for one in self._scopes.values()])

    def take(
        self, index: FactIndex, space: SpaceName, scopes: Mapping[str, str] | None
    ) -> ReadFacts | None:
        """Remove and return the facts of a scope; ``put`` them back before the next write."""
        if self._note_change not in index.on_change:
            self.clear()  # The replica is new.
            index.on_change.append(self._note_change)
        return self._scopes.pop((space, repr(scopes)), None)

    def put(self, space: SpaceName, scopes: Mapping[str, str] | None, facts: ReadFacts) -> None:
        """Keep the facts of a scope, unless they exceed the limit."""
        if facts.size_bytes < self.limit_bytes:
            self._scopes[space, repr(scopes)] = facts
        while len(self._scopes) > _MOST_SCOPES or self.size_bytes > self.limit_bytes:
            del self._scopes[next(iter(self._scopes))]

    def clear(self) -> None:
        """Drop all scopes."""
        self._scopes.clear()

    def _note_change(self, space: SpaceName | None, keys: Collection[str] | None) -> None:
        for name, facts in [*self._scopes.items()]:
            if keys is not None:
                # A fact may lie both in a main space and in its user's space.
                facts.forget(keys)
            elif space in (None, name[0]):
                del self._scopes[name]
