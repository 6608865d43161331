"""The loop in which a user's rule settles conflicts, of values and of facts alike.

Settlers that follow the changes take turns: see ``api.settling_lease``. In a partition, regions
still settle one conflict at once, and write concurrent *settlements*. If the rule got these as a
new conflict, a sum would double and a model would be asked forever. So each settlement records its
*basis*, the dots of the original writes that it stands for:

* A settlement whose basis is part of another one's is removed, without a call of the rule. All
  regions rank settlements alike, so two regions never remove each other's choice.
* If two bases only overlap, the rule gets one settlement and the writes that it lacks, from the
  history. So each write counts once.

A removal opens no conflict, and a call of the rule enlarges the basis. Therefore settling ends once
the application stops writing. The basis is ordinary metadata.
"""

from __future__ import annotations

import asyncio
import inspect
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn

from cachetools import FIFOCache

from crdtmem.api.jobs.following import Follower
from crdtmem.api.settling_lease import SettlingLease
from crdtmem.api.shards.tenants import concerning
from crdtmem.common.callbacks import call_in_thread
from crdtmem.crdt.entries import BASIS, SUBJECTS, parse_dot
from crdtmem.crdt.prolonging import LIFETIME
from crdtmem.crdt.subjects import with_persons
from crdtmem.errors import ConditionFailed, HistoryGap, InvalidValue, NotCovered, UnknownName

if TYPE_CHECKING:
    from crdtmem.api.backend import InternalBackend
    from crdtmem.crdt.batch import SpaceName
    from crdtmem.crdt.version_vector import Context
    from crdtmem.replica.read_results import EntryView
    from crdtmem.replica.transaction import Options


_LARGEST_BASIS: Final = 64
"""Beyond so many dots a basis begins anew, with the dots of the entries that the rule got."""

_ATTEMPTS: Final = 8
"""A conflict that changes during the rule is read again: feeds of facts do not show an erasure."""

_MOST_LEFT_OPEN: Final = 100_000
"""The open conflicts that a loop remembers, so that the rule is not asked about them again."""


def basis_of(side: EntryView) -> frozenset[str]:
    """Return the dots of the writes that an entry stands for: its own, if it is no settlement."""
    basis = side.metadata.get(BASIS)
    is_valid = type(basis) is list and basis and all(map(parse_dot, basis))
    return frozenset(side.metadata[BASIS] if is_valid else [side.dot])


def dots_of(sides: Iterable[EntryView]) -> frozenset[int]:
    """Return the dots of entries, as a write observes them."""
    return frozenset(dot for side in sides if (dot := parse_dot(side.dot)) is not None)


def without_repeated(sides: Iterable[EntryView]) -> list[EntryView]:
    """Return the entries for which no entry of higher rank stands, the highest first."""
    kept: list[EntryView] = []
    ranked = sorted(sides, key=lambda side: (side.trust, len(basis_of(side)), side.dot))
    for side in reversed(ranked):
        if not any(basis_of(side) <= basis_of(other) for other in kept):
            kept.append(side)
    return kept


def settlement_options(
    options: Options, shown: Sequence[EntryView], chosen: Sequence[EntryView]
) -> Options:
    """Return a write's options with the basis, the persons and the expiry of a settlement.

    ``chosen`` are the entries that equal the rule's answer. Any other answer may contain parts of
    all ``shown`` entries. It lasts as long as the last of them, as under the resolver ``merge``.
    """
    basis = {dot for side in shown for dot in basis_of(side)}
    if len(basis) > _LARGEST_BASIS:
        basis = {side.dot for side in shown}
    sources = chosen or shown
    persons = {name for side in sources for name in side.metadata.get(SUBJECTS, ())}
    ends_us = [side.expires_at_us for side in sources if side.expires_at_us is not None]
    end_us = max(ends_us) if len(ends_us) == len(sources) else None
    metadata = {**options.metadata, BASIS: sorted(basis)}
    for side in sources:
        if side.expires_at_us == end_us and LIFETIME in side.metadata:
            metadata[LIFETIME] = side.metadata[LIFETIME]
    return replace(
        options, metadata=with_persons(metadata, persons), expires_at_us=end_us, ttl_ms=None
    )


@dataclass(frozen=True, slots=True)
class Contest[C]:
    """A conflict as a settler has read it."""

    conflict: C
    sides: list[EntryView]
    context: Context
    is_outranked: bool
    """Whether the settler has too little trust to end the conflict."""
    is_one_place: bool = True
    """False if the sides are separate facts, of which a settlement removes none."""
    is_merged: bool = False
    """Whether each side holds the edits of the others too."""


class Settler[P, C](Follower[Any]):
    """Settles the conflicts of a space. ``P`` names a conflict, and the rule gets it as ``C``."""

    def __init__(
        self, backend: InternalBackend, space: SpaceName, trust: int, rule: Callable[[C], Any]
    ) -> None:
        if not callable(rule):
            raise InvalidValue(
                f"a rule must be a function, not {rule!r:.60}",
                hint="pass a function that takes a conflict; set_policy takes a resolver's name",
            )
        self._backend, self._space, self._trust, self._rule = backend, space, trust, rule
        self._left_open = FIFOCache[frozenset[int], None](_MOST_LEFT_OPEN)
        self._lease: SettlingLease | None = None

    async def keep_settling(self) -> NoReturn:
        """Settle present and future conflicts, in turn with the settlers that are alike."""
        kind = type(self).__name__, self._selection(), self._trust, _name_of(self._rule)
        self._lease = SettlingLease(self._backend, self._space, kind)
        try:
            await self.follow_changes()
        finally:
            await self._lease.release_in_time()

    async def settle_present(self) -> int:
        """Settle the conflicts that are open now; return the number that were settled."""
        return sum([await self._settle(place) for place in await self._present()])

    async def _visit_state(self, feed: Any) -> None:
        await self._visit(await self._present(), feed)

    async def _read_changes(self, feed: Any) -> None:
        while True:
            await self._visit(await self._changed(feed), feed)

    async def _visit(self, places: list[P], feed: Any) -> None:
        if self._lease is not None and await self._has_remote_side(places):
            # A third region's side may be under way, or after a cut the other side's settlement.
            await asyncio.sleep(self._lease.pause_s)
            places = await self._refreshed(places)
        for place in places:
            await self._work_on(place)
        if self._lease is not None:
            await self._lease.note_visited(self._listed_up_to(feed))

    async def _refreshed(self, places: list[P]) -> list[P]:
        """Return the names that some conflicts have after a pause."""
        return places

    async def _work_on(self, place: P) -> None:
        await self._settle(place)

    async def _settle(self, place: P) -> bool:
        """Settle a conflict as it is now; return whether a write has ended it."""
        tried: frozenset[int] | None = None
        for _ in range(_ATTEMPTS):
            if (contest := await self._read(place)) is None:
                break
            causes = await self._causes(place, contest)
            if causes == tried or dots_of(contest.sides) in self._left_open:
                break
            if await self._try(place, contest):
                return not contest.is_outranked
            tried = causes
        return False

    async def _try(self, place: P, contest: Contest[C]) -> bool:
        """Decide a conflict; return false if the rule leaves it open, or if it has changed."""
        kept = without_repeated(contest.sides) if contest.is_one_place else contest.sides
        if len(kept) == 1 or (contest.is_outranked and _was_decided(kept)):
            return await unless_stale(self._keep_only(contest, kept))
        if self._lease is not None and not await self._lease.wait_for_turn(
            partial(self._causes, place, contest), partial(self._is_unchanged, place, contest)
        ):
            return False
        shown = await self._each_write_once(place, kept) if contest.is_one_place else kept
        ask = partial(self._ask, self._question(contest, shown))
        answer = await (ask() if self._lease is None else self._lease.answer_of(ask))
        if answer is None:
            self._left_open[dots_of(contest.sides)] = None
            return False
        now = await self._read(place)
        if now is None or not dots_of(contest.sides) <= dots_of(now.sides):
            # The answer would bring back a side that was deleted or erased, or has expired.
            return False
        is_written = await unless_stale(self._write(contest, shown, answer))
        if is_written and contest.is_outranked:
            self._left_open[dots_of(contest.sides)] = None
        return is_written

    async def _is_unchanged(self, place: P, contest: Contest[C]) -> bool:
        now = await self._read(place)
        return now is not None and dots_of(now.sides) == dots_of(contest.sides)

    async def _causes(self, place: P, contest: Contest[C]) -> frozenset[int]:
        """Return the dots of the writes without which a settler would not see a conflict."""
        return dots_of(contest.sides)

    async def _ask(self, conflict: C) -> Any:
        rule = self._rule
        is_async = any(map(inspect.iscoroutinefunction, (rule, type(rule).__call__)))
        answer = rule(conflict) if is_async else await call_in_thread(rule, conflict)
        return await answer if inspect.isawaitable(answer) else answer

    async def _each_write_once(self, place: P, ranked: list[EntryView]) -> list[EntryView]:
        """Replace each settlement that overlaps a higher one by the writes that only it has."""
        shown: list[EntryView] = []
        counted: set[str] = set()
        for side in ranked:
            basis = basis_of(side)
            writes = await self._past_writes(place, basis - counted) if basis & counted else None
            shown += [side] if writes is None else writes
            counted |= basis
        return sorted(shown, key=lambda side: parse_dot(side.dot) or 0)

    async def _past_writes(self, place: P, dots: frozenset[str]) -> list[EntryView] | None:
        """Return superseded entries of a place; ``None`` if the history lacks any of them."""
        found: list[EntryView] = []
        try:
            for dot in sorted(dots):
                with concerning([self._space]):
                    moment = await self._backend.moment(dot=dot)
                found += [one for one in await self._sides_at(place, moment) if one.dot == dot]
        except HistoryGap, NotCovered, UnknownName:
            return None
        return found if len(found) == len(dots) else None

    @abstractmethod
    def _selection(self) -> object:
        """Return a value that is equal for settlers that select the same conflicts."""

    @abstractmethod
    async def _has_remote_side(self, places: list[P]) -> bool:
        """Return whether another region has written a side of some conflicts."""

    @abstractmethod
    def _listed_up_to(self, feed: Any) -> Context:
        """Return a context whose conflicts ``_present`` and ``_changed`` have all returned."""

    @abstractmethod
    async def _present(self) -> list[P]:
        """List the open conflicts."""

    @abstractmethod
    async def _changed(self, feed: Any) -> list[P]:
        """Wait for the next part of the feed; return the conflicts that it may have changed."""

    @abstractmethod
    async def _read(self, place: P) -> Contest[C] | None:
        """Read a conflict; ``None`` if it has ended."""

    @abstractmethod
    async def _sides_at(self, place: P, moment: Context) -> list[EntryView]:
        """Return the entries that a place held at an earlier context."""

    @abstractmethod
    def _question(self, contest: Contest[C], shown: list[EntryView]) -> C:
        """Return the argument of the rule, with ``shown`` as its sides."""

    @abstractmethod
    async def _write(self, contest: Contest[C], shown: list[EntryView], answer: Any) -> None:
        """Write the rule's answer over the sides of a conflict."""

    @abstractmethod
    async def _keep_only(self, contest: Contest[C], kept: list[EntryView]) -> None:
        """Remove the other sides of a conflict, as far as the settler's trust allows."""


def _name_of(rule: object) -> str:
    """Return the name of a rule's function or class, which is the same in every process."""
    while isinstance(rule, partial):
        rule = rule.func
    return str(getattr(rule, "__qualname__", type(rule).__qualname__))


def _was_decided(sides: list[EntryView]) -> bool:
    """Return whether a rule has already seen each original write among the sides."""
    seen = {dot for side in sides if BASIS in side.metadata for dot in (side.dot, *basis_of(side))}
    return all(side.dot in seen for side in sides)


async def unless_stale(write: Awaitable[object]) -> bool:
    """Await a write; return false if its conflict was changed, deleted or erased just before."""
    try:
        await write
    except UnknownName:
        return False
    except ConditionFailed as error:
        if error.details.keys().isdisjoint({"observed", "is_erased"}):
            raise
        return False
    return True
