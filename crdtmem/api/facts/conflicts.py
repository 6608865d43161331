"""A feed of conflicts between claims.

Each changed fact is read again and compared with its claims at the feed's cursor. A conflict is
*opened* when claims begin to differ, *changed* when a contested fact gets other claims, and
*settled* when all claims agree again. A conflict that opens and settles within one part of the feed
is not reported. A feed that resumes at a cursor repeats nothing.

A conflict by verdicts is reported for the fact that heads it. A write of another fact may open or
end it, so the facts that verdicts link to a changed one are compared too.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Any, Final, Literal, Protocol, Self

from crdtmem.api.backend import ChangeFeed
from crdtmem.api.facts.fact import Fact
from crdtmem.crdt.version_vector import AnyContext, Context
from crdtmem.errors import LimitExceeded
from crdtmem.replica.changes import Change, Lagging, Part

_MOST_CHANGED: Final = 100_000
"""The most facts that may have changed since the moment of ``as_of``."""


class ReadsFacts(Protocol):
    """The part of the ``FactsRead`` interface that a conflict feed uses."""

    @property
    def _has_all_users(self) -> bool: ...

    async def get(self, fact_id: str, *, as_of: AnyContext | None = None) -> Fact | None:
        """Return a fact, now or as of an earlier context."""


@dataclass(frozen=True, slots=True)
class Disagreement:
    """One step of a conflict between claims, as ``Facts.disagreements`` reports it."""

    kind: Literal["opened", "changed", "settled"]
    """The claims began to differ, a contested fact got other claims, or all agree again."""
    id: str
    """The id of the fact."""
    fact: Fact | None
    """The fact as it is now; ``None`` if it was deleted."""

    def as_value(self) -> dict[str, Any]:
        """Return the step as a plain dict."""
        fact = None if self.fact is None else self.fact.as_value()
        return {"kind": self.kind, "id": self.id, "fact": fact}


class Disagreements:
    """A feed of ``Disagreement`` steps: iterate over it, in one task at a time.

    A conflict that opens and is settled before the feed has read it may go unreported. Reading
    raises the errors of ``ChangeFeed``.
    """

    cursor: Context
    """Covers all delivered steps: a feed that is opened ``after`` it continues there."""

    def __init__(self, facts: ReadsFacts, feed: ChangeFeed) -> None:
        self._facts = facts
        self._begin(feed)

    def _begin(self, feed: ChangeFeed) -> None:
        self._feed = feed
        # The facts of the last part that regions may have settled by different new facts.
        self._replaced_by_several: list[Fact] = []
        self._known: dict[str, Fact] = {}
        self._undelivered: deque[Disagreement] = deque()
        self._next_cursor: Context | None = None
        self.cursor = feed.cursor

    async def _continue_with(self, feed: ChangeFeed) -> None:
        """Skip to the cursor of another feed of changes, and close the former one."""
        former = self._feed
        self._begin(feed)
        await former.close()

    def __aiter__(self) -> Self:
        return self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    async def __anext__(self) -> Disagreement:
        while not self._undelivered:
            await self._read_part()
        event = self._undelivered.popleft()
        self._advance_cursor()
        return event

    async def following(self) -> list[Disagreement]:
        """Wait for the next part of the changes, and return its conflicts, often none.

        The cursor then covers that part. Raises the errors of ``ChangeFeed``.
        """
        if not self._undelivered:
            await self._read_part()
        steps = [*self._undelivered]
        self._undelivered.clear()
        self._advance_cursor()
        return steps

    async def _read_part(self) -> None:
        """Read the next part of the feed, and compare every fact in it."""
        part = await self._feed.next()
        self._replaced_by_several = []
        if isinstance(part, Lagging):
            return
        changed = list(dict.fromkeys(change.key for change in fact_changes(part)))
        listed = set(changed)
        for identity in changed:
            linked = [one for one in await self._compare(identity) if one not in listed]
            listed.update(linked)
            changed += linked
        self._next_cursor = part.cursor or self._next_cursor
        self._advance_cursor()

    def _advance_cursor(self) -> None:
        if not self._undelivered and self._next_cursor is not None:
            self.cursor = self._next_cursor

    async def _compare(self, identity: str) -> list[str]:
        """Compare a fact with its last known claims, and note a step if the conflict changed.

        Returns the ids of the facts whose conflicts may have changed with it.
        """
        if identity in self._known:
            before: Fact | None = self._known.pop(identity)
        else:
            before = await self._facts.get(identity, as_of=self.cursor)
        fact = await self._facts.get(identity)
        if fact is not None and fact.heads_conflict:
            fact = fact.as_conflict()
        if fact is not None and len(fact.replaced_by) > 1:
            self._replaced_by_several.append(fact)
        was, now = _contested(before), _contested(fact)
        if fact is not None and now:
            self._known[identity] = fact
        if was != now:
            step = Disagreement(
                ("changed" if was else "opened") if now else "settled", identity, fact
            )
            self._undelivered.append(step)
        return sorted({other for other, *_ in _links(before) ^ _links(fact)})

    async def close(self) -> None:
        """Close the feed. Closing it again does nothing."""
        await self._feed.close()


def fact_changes(part: Part | Lagging) -> list[Change]:
    """Return the changes of facts in a part of a feed."""
    changes = () if isinstance(part, Lagging) else part.changes
    return [change for change in changes if change.datatype == "fact"]


async def changed_facts(feed: ChangeFeed, until: Context) -> dict[str, None]:
    """Return the ids of the facts that a feed has changes of, at least up to a context."""
    changed: dict[str, None] = {}
    while not feed.cursor.vector.dominates(until.vector):
        changed |= {change.key: None for change in fact_changes(await feed.next())}
        if len(changed) > _MOST_CHANGED:
            raise LimitExceeded(
                f"over {_MOST_CHANGED} facts have changed since this moment",
                hint="ask for a later moment, or for single facts that are no team's topics",
            )
    return changed


def _contested(fact: Fact | None) -> frozenset[int]:
    """Return the dots of the claims of the conflict that a fact stands for, else an empty set."""
    if fact is not None and fact.heads_conflict:
        fact = fact.as_conflict()
    return fact.observed.dots if fact is not None and fact.contested else frozenset()


def _links(fact: Fact | None) -> set[tuple[str, str, str]]:
    """Return the other fact, the relation and the fact's own claim for each verdict of a fact."""
    return {(one.fact_id, one.relation, fact.dot) for one in fact.verdicts} if fact else set()
