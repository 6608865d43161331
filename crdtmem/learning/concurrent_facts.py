"""Finds the facts that were learned without knowledge of each other, and asks no model for that.

A *lesson* is the facts that a model has found in one source, such as a turn, together with the
context that was read for the question. Two lessons of one owner are concurrent if neither context
covers the other's facts: their regions were apart, or their learners raced.

The finder follows the change feed, and checks each lesson against those that arrived before it.
Invariant: all concurrent lessons within a saved cursor have been reported. Two cursors must not be
merged, since neither covers the pairs across them; each alone is a valid place to resume.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from cachetools import FIFOCache

from crdtmem.api.backend import ChangeFeed
from crdtmem.api.facts import Fact
from crdtmem.api.facts.conflicts import fact_changes
from crdtmem.api.facts.orphans import versions_of
from crdtmem.api.jobs.following import Follower
from crdtmem.api.jobs.job import Job
from crdtmem.api.jobs.problems import Item
from crdtmem.api.session import Session
from crdtmem.api.shards.tenants import joined_at
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK, parse_dot
from crdtmem.crdt.facts.turns import NO_TURNS, SPEAKERS, text_digest
from crdtmem.crdt.facts.verdicts import other_of
from crdtmem.crdt.folds import awaited_context
from crdtmem.crdt.own_records import COMPARING, FINDER_CURSOR
from crdtmem.crdt.text.spelling import composed
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import InvalidToken
from crdtmem.learning.own_writes import OwnLesson, OwnWrites
from crdtmem.learning.turn_comparer import Lesson, TurnComparer
from crdtmem.replica.changes import Change

_READS_PER_SAVE: Final = 200
"""A finder that starts again reads about so many facts a second time."""

_OWNERS_KEPT: Final = 10_000
_MOST_RELATED: Final = 100
"""So many facts are read at most, along the verdicts of a deleted fact."""

_DELETED_KEPT: Final = 5_000
"""The most deleted facts of a space whose verdicts are remembered."""


Report = Callable[[Lesson, Sequence[Lesson], str], Awaitable[None]]
"""Durably notes that a lesson is concurrent with some that arrived before it.

The text is empty, or the id of a deleted fact because of which they need another comparison.
"""


class ConcurrentFacts:
    """Reports the concurrent lessons of a space, each pair at least once."""

    def __init__(
        self,
        session: Session,
        space: SpaceName,
        lessons: TurnComparer,
        report: Report,
        job: Job,
        own: OwnWrites | None = None,
    ) -> None:
        self.space = space
        self.unsaved_reads = 0
        """The work since the cursor was saved; a report counts as enough for a save."""
        self._backend = session._backend
        self._facts = session.space(space)._facts()
        self._lessons = lessons
        self._report = report
        self._job = job
        self._own = own or OwnWrites()
        self._start = VersionVector()
        self._checked: dict[str, VersionVector] = {}
        self._call: object = None
        self._before_call = VersionVector()
        self._related_to_deleted = FIFOCache[str, tuple[str, ...]](_DELETED_KEPT)

    async def check_present(self) -> None:
        """Check all facts, as if they had arrived in the order of their writing."""
        visited: set[str] = set()
        self._call = None
        async for newest in self._facts.every(where=NO_TURNS, everybody=True):
            self.unsaved_reads += 1
            if newest.evidence and (owner := repr(self._lessons.owner(newest))) not in visited:
                visited.add(owner)
                checked, done = VersionVector(), set[str]()
                for fact in reversed(await self._of_same_owner(newest)):
                    if fact.id not in done:
                        check = partial(self._check, fact, checked, done)
                        await self._job.attempt(Item(self.space, fact.id), check)

    async def start_at(self, cursor: Context) -> None:
        """Take the facts within a cursor as checked. The cursor may cover other shards too."""
        joined = await joined_at(self._backend, self.space)
        self._start, self._checked = cursor.vector.meet(joined.vector), {}
        self._related_to_deleted.clear()

    async def check_changes(self, changes: Sequence[Change], cursor: Context) -> None:
        """Check the facts that got a claim or were deleted by changes that end at ``cursor``."""
        written: dict[str, set[int | None]] = {}
        for change in changes:
            written.setdefault(change.key, set()).add(parse_dot(change.dot))
            self._related_to_deleted.pop(change.key, None)
        done: set[str] = set()
        removed = {change.key for change in changes if change.removed}
        for key, dots in written.items():
            self.unsaved_reads += 1
            if key not in done and (key in removed or key not in self._own.turns):
                check = partial(self._check_change, key, dots, cursor, done)
                await self._job.attempt(Item(self.space, key), check)
        if len(self._checked) > _OWNERS_KEPT:
            await self.start_at(cursor)

    async def _check_change(
        self, key: str, dots: set[int | None], cursor: Context, done: set[str]
    ) -> None:
        if (own := self._own.lessons.pop(key, None)) is not None and await own.has_written(dots):
            # A known fact has only got a verdict.
            if key not in own.fact_ids or own.is_checked or self._pass_own(own):
                return
        if (fact := await self._facts._without_verdicts(key, cursor)) is None:
            await self._check_former_relatives(key)
        elif fact.source in SPEAKERS and not fact.evidence:
            self._own.note_turn(key)
        # Verdicts and labels write no claim, so a comparison causes no further one.
        elif fact.evidence and not dots.isdisjoint(fact.observed.dots):
            await self._check(fact, self._checked_for(fact), done)

    def _checked_for(self, fact: Fact) -> VersionVector:
        return self._checked.setdefault(repr(self._lessons.owner(fact)), self._start.copy())

    def _pass_own(self, lesson: OwnLesson) -> bool:
        """Take a lesson of this process as checked, if it has seen all checked facts."""
        checked, read = self._checked_for(lesson.turn), lesson.turn.context
        if read is None or not read.vector.dominates(checked):
            return False
        self._call, lesson.is_checked = None, True
        _add_dots(checked, lesson.dots[-1:])
        return True

    async def check_again(self, fact_id: str) -> None:
        """Check a fact that was set aside, also against the facts that have arrived since."""
        if (fact := await self._facts._without_verdicts(fact_id)) is None:
            await self._check_former_relatives(fact_id)
        elif fact.evidence:
            self._call = None
            joined = await joined_at(self._backend, self.space)
            await self._check(fact, joined.vector.copy(), set())

    async def _check_former_relatives(self, deleted_id: str, *further_ids: str) -> None:
        """Report the lessons that only a deleted fact has related to each other.

        If Lima replaced Oslo, and Oslo replaced Rome, then Rome holds again once Oslo is undone.
        The model has never seen Rome beside Lima.
        """
        reached, standing = [deleted_id, *further_ids], list[Lesson]()
        for name in reached:
            if (fact := await self._facts.get(name)) is None:
                related = await self._former_relatives(name)
            else:
                related = tuple(fact.replaced_by)
                if not related and (lesson := await self._lessons.lesson_of(fact)):
                    if others := [one for one in standing if one.source.id != lesson.source.id]:
                        await self._report(lesson, others, deleted_id)
                    standing.append(lesson)
            reached += sorted({*related} - {*reached})[: _MOST_RELATED - len(reached)]
        self.unsaved_reads += len(reached) - 1

    async def _former_relatives(self, deleted_id: str) -> tuple[str, ...]:
        """Return the ids that the verdicts of a deleted fact have named.

        They are remembered until the fact changes. Otherwise each deletion in a long line of
        replaced facts would read the histories of all earlier ones again.
        """
        if (related := self._related_to_deleted.get(deleted_id)) is None:
            versions = await versions_of(self._facts, deleted_id)
            related = tuple({other_of(one.field) for one in versions} - {""})
            if versions:
                self._related_to_deleted[deleted_id] = related
        return related

    async def _check(self, fact: Fact, checked: VersionVector, done: set[str]) -> None:
        """Check a fact's lesson against the owner's facts in ``checked``, and add it to them.

        ``done`` gets the ids of the lesson's facts, which need no check of their own.
        """
        if (lesson := await self._lessons.lesson_of(fact)) is None:
            return
        for own_id, known_id in lesson.related:
            # A fact that was deleted during the model's call has got no verdict.
            if await self._facts._without_verdicts(known_id) is None:
                await self._check_former_relatives(known_id, own_id)
        # The lessons of one commit arrive in a row, and are not checked against each other.
        if not lesson.call or self._call != (lesson.call, lesson.read):
            self._call, self._before_call = (lesson.call, lesson.read), checked.copy()
        earlier = self._before_call
        may_lack_facts = lesson.read is not None and not lesson.read.vector.dominates(earlier)
        if may_lack_facts and (others := await self._concurrent(lesson, earlier)):
            await self._report(lesson, others, "")
            self.unsaved_reads += _READS_PER_SAVE
        _add_dots(checked, [dot for one in lesson.facts for dot in one.observed.dots])
        done.update([one.id for one in lesson.facts])

    async def _concurrent(self, lesson: Lesson, checked: VersionVector) -> list[Lesson]:
        """Return the lessons within ``checked`` that are concurrent with one."""
        found: list[Lesson] = []
        visited = {fact.id for fact in lesson.facts}
        for fact in await self._of_same_owner(lesson.source):
            is_earlier = any(map(checked.covers, fact.observed.dots))
            if not is_earlier or fact.id in visited or fact.replaced_by or lesson.has_seen(fact):
                continue
            other = await self._lessons.lesson_of(fact)
            if other is not None and other.source.id != lesson.source.id:
                visited.update([one.id for one in other.facts])
                is_beside = lesson.call and (lesson.call, lesson.read) == (other.call, other.read)
                if not (is_beside or all(map(other.has_seen, lesson.facts))):
                    found.append(other)
        return found

    async def _of_same_owner(self, fact: Fact) -> list[Fact]:
        """Return the facts of a fact's owner that cite a source, newest first."""
        owner = self._lessons.owner(fact)
        facts = self._facts.of(**owner) if owner else self._facts
        listed = facts.every(where=NO_TURNS, everybody=not owner)
        return [one async for one in listed if one.evidence and self._lessons.owner(one) == owner]


def _add_dots(vector: VersionVector, dots: Iterable[int]) -> None:
    for dot in dots:
        vector.join({dot >> SEQUENCE_BITS: dot & SEQUENCE_MASK})


class FollowingFinders(Follower[ChangeFeed]):
    """Runs some finders. Without a usable cursor, they check all facts first.

    They share one feed, since the groups of a space would take all feeds of a connection.
    """

    def __init__(self, job: Job, session: Session, finders: Sequence[ConcurrentFacts]) -> None:
        first, *more = spaces = [finder.space for finder in finders]
        key = f"{FINDER_CURSOR} {text_digest(repr(spaces))}" if more else FINDER_CURSOR
        self._job, self._backend, self._followed = job, session._backend, None if more else first
        self._register = session.space(*first, COMPARING).register(key)
        self._finders = {tuple(map(composed, finder.space)): finder for finder in finders}
        self._has_cursor = False
        self.done: Context | None = None

    async def run(self) -> None:
        """Report the concurrent lessons until the call is cancelled."""
        async with self._job.retrying(self._retry):
            await self.follow_changes()

    async def _retry(self, item: Item) -> None:
        if finder := self._finders.get(tuple(map(composed, item.space))):
            await finder.check_again(item.id)

    async def _saved_cursor(self) -> Context | None:
        for saved in (await self._register.read()).siblings[:1]:
            self._has_cursor = True
            with suppress(InvalidToken):  # Any client may have written the register.
                return awaited_context(Context.of(saved.value))
        return None

    async def _open(self, after: Context | None) -> ChangeFeed:
        return await self._backend.changes(self._followed, after=after, redacted=True, groups=False)

    async def _visit_state(self, feed: ChangeFeed) -> None:
        for finder in self._finders.values():
            await finder.check_present()
            if self._has_cursor:
                finder.unsaved_reads += _READS_PER_SAVE  # The stored cursor has to be replaced.

    async def _read_changes(self, feed: ChangeFeed) -> None:
        finders = self._finders
        for finder in finders.values():
            await finder.start_at(feed.cursor)
        while True:
            if sum(finder.unsaved_reads for finder in finders.values()) >= _READS_PER_SAVE:
                await self._register.set(str(feed.cursor))
                self._has_cursor = True
                for finder in finders.values():
                    finder.unsaved_reads = 0
            self.done = feed.cursor
            changed: dict[SpaceName, list[Change]] = {}
            for change in fact_changes(await feed.next()):
                changed.setdefault(tuple(map(composed, change.space)), []).append(change)
            for space, changes in changed.items():
                if space in finders:
                    await finders[space].check_changes(changes, feed.cursor)
