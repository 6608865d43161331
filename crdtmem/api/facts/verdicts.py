"""Reads and writes verdicts through a backend: see ``crdt.verdicts`` for their form and rule."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

from crdtmem.api.facts.fact import Claim
from crdtmem.crdt.datatypes.fact import claim_digest
from crdtmem.crdt.spelling import is_within
from crdtmem.crdt.subjects import with_persons
from crdtmem.crdt.verdicts import (
    COMPATIBLE,
    JUDGED,
    MOST_VERDICTS,
    VERDICTS,
    Rulings,
    Value,
    allowed,
    opposite,
)
from crdtmem.replica.transaction import Options

if TYPE_CHECKING:
    from crdtmem.replica.read_results import Reading

T = TypeVar("T")

Side = tuple[str, Claim]
"""The id of a fact, and the claim of it that is judged."""


class _Unread(Exception):
    """A rule needs a fact that has not been read yet; the argument is its id."""


class StoredFacts:
    """The facts of a scope with their stored verdicts; each is read once, when a rule needs it."""

    def __init__(
        self, read: Callable[[str], Awaitable[Reading]], scopes: Mapping[str, str]
    ) -> None:
        self._read = read
        self._scopes = scopes
        self._values: dict[str, Value | None] = {}
        self._rulings = Rulings(self._find, claim_digest)

    def _find(self, key: str) -> Value | None:
        if key not in self._values:
            raise _Unread(key)
        return self._values[key]

    async def ruled(self, rule: Callable[[Rulings], T]) -> T:
        """Return the result of a pure function, which is run again after each fact it lacked."""
        while True:
            try:
                return rule(self._rulings)
            except _Unread as unread:
                (key,) = unread.args
            reading = await self._read(key)
            is_shown = reading.exists and is_within(self._scopes, reading.value)
            self._values[key] = reading.value if is_shown else None

    async def ended(self, key: str) -> dict[str, None]:
        """Return the removals of a fact's verdicts that have ended, once it has no room for more.

        Until then they stay, since the undo of a change of the other fact revives them.
        """

        def find(rulings: Rulings) -> dict[str, None]:
            others = {one["fact_id"] for one in (rulings.fact(key) or {}).get(JUDGED, ())}
            if len(others) < MOST_VERDICTS:
                return {}
            return {other: None for other in sorted(others) if not rulings.between(key, other)}

        return await self.ruled(find)


def verdict_writes(
    first: Side, second: Side, relation: str, *, trust: int, judge: str = "", version: str = ""
) -> Iterator[tuple[str, dict[str, Any], Options]]:
    """Yield the id, the changes and the options with which each of two facts stores a verdict.

    The verdict is about the persons of both claims, so that an erasure of either takes it. The
    second write of ``compatible`` removes the twin of an earlier verdict, and fails if its fact was
    deleted or erased meanwhile.
    """
    relation = allowed(relation, trust, first[1].trust, second[1].trust)
    options = Options(metadata=with_persons({}, {*first[1].about, *second[1].about}))
    own, other = (claim_digest(claim.as_value()) for _, claim in (first, second))
    verdict = {"relation": relation, "own": own, "other": other, "judge": judge, "version": version}
    twin = {**verdict, "relation": opposite(relation), "own": other, "other": own}
    yield first[0], {VERDICTS: {second[0]: verdict}}, options
    yield second[0], {VERDICTS: {first[0]: None if relation == COMPATIBLE else twin}}, options
