"""Fetches from other members the batches that an installation has skipped, a page at a time.

A snapshot has only what was live at its end. This module asks a member for the batches in between
(``history_source``), and ``hole_filler`` stores them where the log has left room. It stays with one
member while that has more, and asks a member that lacks the next batch again after growing pauses.

If every member has a gap there too, the snapshot of that gap is copied, and fetching goes on after
it. If the history of every member begins later, the history here begins where the longest one does.
An older part that this replica holds is given up for that only once it is beyond the retention, and
an absent member that has announced more of the retention is waited for.

The work is bounded: one page is under way at a time, smaller on a thin link. A pause after it
keeps the rate in bytes, and leaves most of the time to writes if there are any. Without a hole,
nothing is scheduled.

``docs/past.md`` describes how calls behave at a gap, and when a gap stays.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from crdtmem.crdt.entries import unpack_dot
from crdtmem.crdt.units import SECOND_US
from crdtmem.crdt.version_vector import Beginning, VersionVector
from crdtmem.errors import Closed, CrdtmemError
from crdtmem.replica.effects import Alarm, FillHistory
from crdtmem.replication.messages import HistoryAnswer, HistoryPart, HistoryRequest
from crdtmem.replication.session import PeerSession
from crdtmem.runtime.checkpoints import Checkpointer
from crdtmem.runtime.executor import Executor, InStore, Pause, Procedure
from crdtmem.runtime.history_source import PAGE_BYTES, has_erasure_due, redactions_hash
from crdtmem.runtime.hole_filler import HoleFiller, MarkerCopy, Redactions
from crdtmem.runtime.holes import Hole, read_holes

BYTES_PER_S: Final = 8 << 20

_POLL_US: Final = 2_000
_LONGEST_PAUSE_US: Final = 600 * SECOND_US
_SKIP_US: Final = 8 * SECOND_US
_RETRY_US: Final = 60 * SECOND_US

_LEAST_PAGE_BYTES: Final = 4 << 10
_PAGE_US: Final = 250_000
"""About how long a page may take beyond the round trip, since new writes may wait behind it."""

_REST: Final = 5
"""While writes arrive, the pause after a page is so many times as long as it took to store."""


@dataclass(slots=True)
class _Source:
    """What a connected member has answered about one hole, and when it is asked again."""

    session: PeerSession
    due_us: int = 0
    pause_us: int = SECOND_US
    is_exhausted: bool = False
    """Whether its last answer was that it lacks the next batches."""
    begins: Beginning | None = None
    """Where its history begins, if that is the reason."""
    was_asked_to_skip: bool = False
    """Whether it was asked for the snapshot of its own gap, since that answer."""
    page_bytes: int = 4 * _LEAST_PAGE_BYTES
    redactions: Redactions = ()
    redactions_hash: bytes = b""


class HistoryFetch:
    """Fills the holes in the log of one executor's store: see the module."""

    def __init__(
        self, executor: Executor, checkpointer: Checkpointer, bytes_per_s: int = BYTES_PER_S
    ) -> None:
        self._executor, self._checkpointer = executor, checkpointer
        self._bytes_per_s = bytes_per_s
        self._filler = HoleFiller(executor, checkpointer)
        # By the marker of a hole: the sources by replica.
        self._sources: dict[int, dict[int, _Source]] = {}
        # By the marker of a hole: its first free ordinal, which shows whether a page was stored.
        self._free: dict[int, int] = {}
        self._serial = 0
        self._asked: PeerSession | None = None
        self._answer: HistoryPart | None = None
        self._joined = VersionVector()
        self._is_running = self._is_due = self._has_news = False
        self.held_since_us: Callable[[int], int] = lambda _: 0
        """Returns since when a member has announced an unbroken history; 0 for all of it."""
        self.lacking_deltas = 0
        """The deltas that are still to be fetched."""
        self.fetched_bytes = 0
        """The bytes of the batches that this process has fetched."""

    def start(self) -> None:
        """Fill the holes that the log has, and those of later installations."""
        self._executor.handlers[FillHistory] = self._received
        self._executor.on_installed = self._wake
        self._wake()

    def _wake(self) -> None:
        self._is_due = True
        if not self._is_running:
            self._is_running = True
            self._executor.start(self._run())

    def _received(self, effect: FillHistory) -> None:
        asked = self._asked
        if asked is not None and (effect.peer, effect.part.serial) == (asked.peer, self._serial):
            self._answer = effect.part

    def _run(self) -> Procedure[None]:
        executor = self._executor
        while self._is_due and not executor.closed and executor.defect is None:
            try:
                has_worked = executor.broken is None and (yield from self._work())
            except Closed:
                break
            except CrdtmemError as error:
                words = f"fetching history failed and will be repeated: {error}"
                executor.alarm(Alarm("history", words, {"code": error.code}))
                self._is_due, has_worked = True, False
                yield Pause(_RETRY_US)
            if not has_worked:
                self._tell_news()
            if self._is_due and not has_worked:
                yield Pause(SECOND_US)
        self._is_running = False

    def _tell_news(self) -> None:
        """Let the index read what was fetched: not after each page, since it has to go back."""
        has_news, self._has_news = self._has_news, False
        for notify in self._executor.on_history_changed if has_news else ():
            notify()

    def _work(self) -> Procedure[bool]:
        """Ask one source for one hole; return ``False`` if none is due."""
        executor = self._executor
        self._is_due = False
        holes: list[Hole] = yield InStore(partial(read_holes, executor.store))
        self._is_due |= bool(holes)
        now_us = executor.elapsed_us()
        spans = [span for hole in holes for span in hole.lacking.values()]
        self.lacking_deltas = sum([last - first + 1 for first, last in spans])
        self._sources = {hole.marker: self._sources_of(hole) for hole in holes}
        self._free = {hole.marker: hole.free for hole in holes}
        for hole in [] if has_erasure_due(executor) else holes[::-1]:
            sources = [*self._sources[hole.marker].values()]
            up = [one for one in sources if not one.session.is_doubted]
            able = sources if all(one.is_exhausted for one in up) else up
            if due := [one for one in able if one.due_us <= now_us]:
                # The source of the last page has the lowest pause, and then the nearest one.
                source = min(due, key=lambda one: (one.pause_us, one.session.round_trip_us or 0))
                yield from self._fetch(hole, source)
                return True
            if (longest := self._longest(hole, sources)) is not None:
                if (yield from self._filler.may_clear(hole)):
                    yield from self._begin_later(hole, longest)
                    return True
                longest.begins = None
            # A source may be fetching these batches itself, so it is asked a few times first.
            is_lacking = all(one.is_exhausted and one.pause_us >= _SKIP_US for one in sources)
            untried = [one for one in sources if not one.was_asked_to_skip]
            if is_lacking and untried:
                yield from self._skip(hole, untried[0])
                return True
        return False

    def _sources_of(self, hole: Hole) -> dict[int, _Source]:
        """Return a source for each connected member."""
        engine, known = self._executor.engine, self._sources.get(hole.marker, {})
        return {
            replica: held if held is not None and held.session is session else _Source(session)
            for replica, session in sorted(engine.sync.by_replica.items())
            if session.hello is not None
            for held in (known.get(replica),)
        }

    def _longest(self, hole: Hole, sources: list[_Source]) -> _Source | None:
        """Return the source with the longest history, once it is clear that all begin later."""
        later = [
            (sum(one.begins.vector.values()), one.pause_us, number, one.begins.at_us)
            for number, one in enumerate(sources)
            if one.begins is not None and one.begins.vector.dominates(hole.filled)
        ]
        if not later or not all(one.is_exhausted for one in sources):
            return None
        *_, number, at_us = min(later)
        engine, cuts = self._executor.engine, self._checkpointer.cuts
        absent = engine.epoch.present - engine.epoch.leaving - {engine.replica_id}
        absent -= engine.sync.by_replica.keys()
        has_more = any(self.held_since_us(one) < at_us - cuts.spacing_us for one in absent)
        return None if has_more and not cuts.has_expired(at_us) else sources[number]

    def _fetch(self, hole: Hole, source: _Source) -> Procedure[None]:
        """Ask a source for the next page of a hole, and store it."""
        # The source need not have what only this replica had.
        through = VersionVector({replica: last for replica, (_, last) in hole.lacking.items()})
        erasures = self._erasures()
        part = yield from self._ask(source, hole.filled, through, 0)
        source.begins = None if part.begins is None else Beginning(*part.begins)
        source.is_exhausted, source.was_asked_to_skip = part.answer != HistoryAnswer.BUSY, False
        if part.batches and part.answer == HistoryAnswer.BATCHES:
            add = self._filler.add_history(hole, part.batches, source.redactions)
            stored = yield from self._store(add, part, source, erasures)
            source.is_exhausted = stored == hole
            if stored not in (None, hole):
                source.pause_us = 0
                return
        self._put_off(source)

    def _begin_later(self, hole: Hole, source: _Source) -> Procedure[None]:
        """Give up what lies before a hole, and fetch what the source keeps from before its own."""
        position, first = 1, None
        current: Hole | None = hole
        source.begins, source.is_exhausted = None, False
        while position and current is not None:
            erasures = self._erasures()
            part = yield from self._ask(source, VersionVector(), hole.through, position)
            if part.answer != HistoryAnswer.KEPT or part.begins is None:
                break
            if first is not None and (first.edition, first.begins) != (part.edition, part.begins):
                break
            add = self._filler.add_kept(current, part, source.redactions, is_first=first is None)
            current = yield from self._store(add, part, source, erasures)
            position, first = part.position, first or part
        if position or current is None:
            self._put_off(source)
        else:
            source.pause_us = source.due_us = 0

    def _skip(self, hole: Hole, source: _Source) -> Procedure[None]:
        """Copy the snapshot of a gap that the source has too, to get the history after it."""
        source.was_asked_to_skip = True
        position, copy, executor = 1, MarkerCopy(hole), self._executor
        current: Hole | None = hole
        while position and current is not None:
            erasures = self._erasures()
            part = yield from self._ask(source, hole.filled, hole.through, position, skips=True)
            if part.answer != HistoryAnswer.MARKERS or not part.batches:
                break
            add = self._filler.add_markers(current, part.batches, source.redactions, copy)
            current, position = (yield from self._store(add, part, source, erasures)), part.position
        if copy.ordinals:
            yield from self._checkpointer.alone(_discard(executor, copy.ordinals))
        elif current not in (None, hole):
            del self._sources[hole.marker]

    def _put_off(self, source: _Source) -> None:
        """Ask a source again in a second, or if it lacks the batches, after a growing pause."""
        longer_us = min(2 * source.pause_us, _LONGEST_PAUSE_US) if source.is_exhausted else 0
        source.pause_us = max(longer_us, SECOND_US)
        source.due_us = self._executor.elapsed_us() + source.pause_us

    def _erasures(self) -> VersionVector:
        """Return a vector that covers the erasures which this replica knows."""
        dots = [one.dot for one in self._executor.engine.replica.erased.erasures.values()]
        return VersionVector(map(unpack_dot, sorted(dots)))

    def _ask(
        self,
        source: _Source,
        after: VersionVector,
        through: VersionVector,
        kept_from: int,
        skips: bool = False,
    ) -> Procedure[HistoryPart]:
        """Return the answer of a source to a request; ``BUSY`` if none comes in time."""
        part = yield from self._request(source, after, through, kept_from, skips)
        if part.answer == HistoryAnswer.REDACTIONS:
            source.redactions, source.redactions_hash = part.redactions, redactions_hash(part)
            part = yield from self._request(source, after, through, kept_from, skips)
        is_changing = part.answer == HistoryAnswer.REDACTIONS
        return HistoryPart(part.serial, HistoryAnswer.BUSY) if is_changing else part

    def _request(
        self,
        source: _Source,
        after: VersionVector,
        through: VersionVector,
        kept_from: int,
        skips: bool = False,
    ) -> Procedure[HistoryPart]:
        executor, session, engine = self._executor, source.session, self._executor.engine
        self._serial, self._asked, self._answer = self._serial + 1, session, None
        asked = after, through, self._erasures(), kept_from, source.redactions_hash
        began_us = executor.elapsed_us()
        request = HistoryRequest(self._serial, *asked, source.page_bytes, skips)
        wait_us = engine.sync.config.request_us
        due_us, pause_us = executor.steady_us() + wait_us, _POLL_US
        executor.attempt(lambda: [session.send(request)] if _is_open(executor, session) else [])
        while self._answer is None and _is_open(executor, session):
            if executor.steady_us() >= session.patient(due_us, wait_us):
                break
            yield Pause(pause_us)
            pause_us = min(pause_us + pause_us // 4, SECOND_US)
        part = self._take_answer()
        took_us = executor.elapsed_us() - began_us - 2 * (session.round_trip_us or 0)
        if took_us > _PAGE_US:
            source.page_bytes = max(source.page_bytes // 2, _LEAST_PAGE_BYTES)
        elif took_us < _PAGE_US // 2 and part is not None and part.batches:
            source.page_bytes = min(2 * source.page_bytes, PAGE_BYTES)
        return part or HistoryPart(request.serial, HistoryAnswer.BUSY)

    def _take_answer(self) -> HistoryPart | None:
        part, self._asked, self._answer = self._answer, None, None
        return part

    def _store(
        self, add: Procedure[Hole | None], part: HistoryPart, source: _Source, known: VersionVector
    ) -> Procedure[Hole | None]:
        """Store a page, unless an erasure beyond ``known`` has come meanwhile; then rest."""
        executor = self._executor

        def add_unless_erased() -> Procedure[tuple[Hole | None, int]]:
            began_us = executor.elapsed_us()
            if self._erasures() != known or not _is_open(executor, source.session):
                return None, 0
            return (yield from add), executor.elapsed_us() - began_us

        try:
            hole, busy_us = yield from self._checkpointer.alone(add_unless_erased())
        except CrdtmemError:
            # The page may be at fault, so the other sources go first.
            source.pause_us = _LONGEST_PAUSE_US
            raise
        size = sum([len(data) for _, data in part.batches])
        if hole is not None and hole.free != self._free.get(hole.marker):
            self._free[hole.marker] = hole.free
            self.fetched_bytes += size
            self._has_news = True
            if not hole.lacking:
                self._tell_news()
        elif hole is None and (yield InStore(executor.store.checkpoint)) is None:
            # A change of the replica id drops all checkpoints, and only covered records may change.
            yield from self._checkpointer.checkpoint_when_free()
        joined, self._joined = self._joined, executor.engine.state.vector.copy()
        rest_us = 0 if joined == self._joined else min(_REST * busy_us, 10 * SECOND_US)
        yield Pause(max(rest_us, size * SECOND_US // self._bytes_per_s))
        return hole


def _discard(executor: Executor, ordinals: list[int]) -> Procedure[None]:
    yield InStore(partial(executor.store.discard, ordinals))


def _is_open(executor: Executor, session: PeerSession) -> bool:
    return not executor.closed and executor.engine.sync.sessions.get(session.peer) is session
