"""Carries out the rare effects on the whole store or engine: retirement and the steps of repair.

``Retire`` changes the replica id without a restart of the node. While no flight is out, the
retirement is written durably and the connections to peers are closed. Then the store is opened
again as after a crash, which quarantines the records beyond the cuts and draws a new id (see
``replica_id_change``), and a new engine replaces the old one. Until then, reads are served from the
old state. Requests that wait in the old engine are refused, and its subscriptions are closed;
change feeds continue where they can (see ``change_feed``).

Nothing else is written between the retirement and the new id. If a step fails, it is repeated with
growing pauses until the store works or the node stops; the next start then completes it.

``Rederive`` compares the published state with the store's, and corrects it. ``FindEvidence`` and
``FindCopies`` read the log in slices, between commits. ``ReadEvents`` and ``FillGap`` exchange the
events that a peer lacks after a snapshot. An answer is dropped if its engine was replaced.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any, Final

from crdtmem.crdt.batch import SpaceName, Tips, decode_batch
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.datatypes.stream import begin_of
from crdtmem.crdt.redaction import is_redacted
from crdtmem.crdt.streams.event import EventGap, EventPage, EventRow, with_variants
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.engine import Engine
from crdtmem.errors import CrdtmemError, ReplicaHalted, StoreError
from crdtmem.replica.effects import (
    Alarm,
    Effect,
    FillGap,
    FillHistory,
    FindCopies,
    FindEvidence,
    ReadEvents,
    ReadHistory,
    Rederive,
    Retire,
)
from crdtmem.replica.install_snapshot import Assembler
from crdtmem.runtime.checkpoints import shelve_all
from crdtmem.runtime.executor import Executor, InStore, Pause, Procedure, Quiet
from crdtmem.runtime.find_copies import CopySearch
from crdtmem.runtime.history_source import HistorySource
from crdtmem.runtime.recovery import open_engine, rederive
from crdtmem.runtime.replica_id_change import LOST, RETIRED, WHOLE, Retirement, add_lost
from crdtmem.runtime.rescuer import Rescuer
from crdtmem.store import LogRecord, Store
from crdtmem.store.base import KIND_MARKER
from crdtmem.store.streams.distinct import without_copies_of
from crdtmem.store.streams.table import EventTable

_SLICE_RECORDS: Final = 500
_PAUSE_US: Final = 50_000
_PAUSE_MAXIMUM_US: Final = 5_000_000


class Services:
    """Carries out ``Retire``, ``Rederive``, ``FindEvidence``, and a peer's requests for the past.

    ``before_restart`` and ``after_restart`` are called around the change of engines, to close the
    connections to peers and to open them again.
    """

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self.before_restart: list[Callable[[], None]] = []
        self.after_restart: list[Callable[[], None]] = []
        executor.handlers.update(
            {
                Retire: lambda effect: executor.start(self._retire(effect)),
                Rederive: lambda effect: executor.start(self._rederive(effect)),
                FindEvidence: lambda effect: executor.start(self._find_evidence(effect)),
                FindCopies: lambda effect: executor.start(self._find_copies(effect)),
                ReadEvents: lambda effect: executor.start(self._read_events(effect)),
                FillGap: lambda effect: executor.start(self._fill_gap(effect)),
                ReadHistory: HistorySource(executor).requested,
            }
        )
        # Without a ``HistoryFetch``, nothing was requested.
        executor.handlers.setdefault(FillHistory, lambda _: None)
        self.rescuer = Rescuer(executor)
        self.rescuer.start()
        self.after_restart.append(self.rescuer.start)

    # ------------------------------------------------------------------ retiring

    def _retire(self, effect: Retire) -> Procedure[None]:
        """Retire this replica's id, and continue under a new one."""
        executor = self._executor
        yield from shelve_all(executor.engine.state)
        hold = yield Quiet()
        try:
            old = executor.engine
            if old.replica.halted is None:
                return
            retirement = Retirement(effect.reason, effect.cuts, old.replica.state.vector)
            note = partial(
                _note_verdict, executor.store, retirement, old.tips, is_whole=effect.is_whole
            )
            yield from self._retry(note)
            if old.departure.ends_process:
                # Under a new id the node would be admitted again. A later start takes one.
                return
            for prepare in self.before_restart:
                prepare()
            new = yield from self._retry(
                partial(_open_again, executor.store, old, executor.draw_id)
            )
            self._replace(old, new)
            for resume in self.after_restart:
                resume()
            # These effects are staged after the executor is released.
            executor.apply(new.start(executor.steady_us()))
        finally:
            executor.release(hold)

    def _replace(self, old: Engine, new: Engine) -> None:
        """Replace the engine, in one step of the event loop."""
        executor = self._executor
        error = ReplicaHalted(
            f"this replica continues under a new id: {old.replica.halted}",
            hint="repeat the request; 'crdtmem rescue list' shows the quarantined writes",
        )
        executor.apply(old.refuse_everyone(error))
        for subscription in executor.subscriptions:
            subscription.close()
        executor.subscriptions.clear()
        _keep_tables(old.replica.state, new.replica.state)
        # Its indexes refer to the table objects that were just dropped.
        new.replica.replaced()
        new.replica.packer.take_over_from(old.replica.packer)
        new.replica.policies.take_over_from(old.replica.policies)
        new.take_times_from(old)
        executor.engine = new
        # Some redacted records may have been quarantined.
        executor.space_beginnings = None
        executor.broken = None

    def _retry[T](self, work: Callable[[], T]) -> Procedure[T]:
        """Do work with the store, and repeat it until the store does not fail."""
        executor = self._executor
        pause_us = _PAUSE_US
        while True:
            try:
                done: T = yield InStore(work)
                return done
            except StoreError as error:
                if error.details.get("taken_over"):
                    raise
                if executor.broken is None:
                    executor.alarm(Alarm("store", str(error), {"code": error.code}))
                executor.broken = error
            yield Pause(pause_us)
            pause_us = min(2 * pause_us, _PAUSE_MAXIMUM_US)

    # ------------------------------------------------------------------ repair

    def _answer(self, engine: Engine, effects: Callable[[int], list[Effect]]) -> None:
        """Pass an answer to the engine that requested it, unless it was replaced."""
        executor = self._executor
        if engine is executor.engine and not executor.closed:
            executor.attempt(lambda: effects(executor.steady_us()))

    def _rederive(self, effect: Rederive) -> Procedure[None]:
        """Compare the published state with the store's, and answer ``rederived``."""
        executor = self._executor
        yield from shelve_all(executor.engine.state)
        hold = yield Quiet()
        try:
            engine = executor.engine
            sound = False
            try:
                again = yield InStore(partial(rederive, executor.store, _packing_like(engine)))
            except CrdtmemError as error:
                words = f"the state cannot be derived: {error}"
                executor.alarm(Alarm("rederive", words, {"code": error.code}))
            else:
                sound = self._compare(engine.replica.state, again)
                engine.replica.replaced()
        finally:
            executor.release(hold)
        request = effect.request
        self._answer(engine, lambda now: engine.sync.rederived(request, sound, now))

    def _compare(self, live: State, again: State) -> bool:
        """Return whether a state equals the one from the store; if not, correct it.

        With different version vectors, an alarm is raised and the state is not changed.
        """
        if again.vector != live.vector:
            words = "the store leads to another version vector than the one in memory"
            self._executor.alarm(Alarm("rederive", words, {}))
            return False
        if space_digests(again) == space_digests(live):
            return True
        _take_over(live, again)
        return False

    def _find_evidence(self, effect: FindEvidence) -> Procedure[None]:
        executor = self._executor
        engine = executor.engine
        search = _Search(effect.dots)
        try:
            while search.wanted and not search.ended:
                yield InStore(partial(search.step, executor.store))
        except CrdtmemError as error:
            words = f"the search of the log ended early: {error}"
            executor.alarm(Alarm("evidence", words, {"code": error.code}))
        request = effect.request
        self._answer(engine, lambda now: engine.sync.evidence_found(request, search.found, now))

    def _find_copies(self, effect: FindCopies) -> Procedure[None]:
        executor = self._executor
        engine = executor.engine
        search = CopySearch(effect.dots)
        try:
            while not search.ended:
                yield InStore(partial(search.step, executor.store))
        except CrdtmemError as error:
            words = f"the search of the log for retried writes ended early: {error}"
            executor.alarm(Alarm("evidence", words, {"code": error.code}))
        self._answer(engine, lambda _: engine.copies_found(search.writes))

    # ------------------------------------------------------------------ events

    def _read_events(self, effect: ReadEvents) -> Procedure[None]:
        """Read the events that a peer lacks. If that fails, the peer asks another one."""
        executor, gap = self._executor, effect.gap
        engine = executor.engine
        stable = engine.epoch.stable_vector(engine.state.vector)
        begin = begin_of(engine.state, gap.space, gap.stream, "", "archive", stable=stable)
        read = partial(_read_for_peer, gap=gap, begin=begin, limit_bytes=effect.limit_bytes)
        try:
            page = yield InStore(partial(executor.store.read_events, read))
        except CrdtmemError as error:
            executor.alarm(Alarm("events", str(error), {"code": error.code}))
            return
        self._answer(engine, lambda _: engine.sync.events_read(effect.request, gap, page))

    def _fill_gap(self, effect: FillGap) -> Procedure[None]:
        """Store events that a peer sent; if that fails, they are requested again."""
        executor, gap = self._executor, effect.gap
        engine = executor.engine
        rest: EventGap | None = gap
        # The peer may not have joined an erasure yet.
        erased = copy(engine.replica.erased)
        if (known := engine.replica.operations).has_rivals:
            variants = known.variants([row.operation for row in effect.rows])
            effect = replace(effect, rows=list(with_variants(effect.rows, variants)))
        try:
            rest = yield InStore(partial(_fill, executor.store, effect, erased.shown_event))
        except CrdtmemError as error:
            executor.alarm(Alarm("events", str(error), {"code": error.code}))
            yield Pause(_PAUSE_MAXIMUM_US)
        self._answer(engine, lambda now: engine.sync.events.filled(gap.position, rest, now))
        if executor.on_gap_filled is not None:
            executor.on_gap_filled(gap.space, gap.stream)


def _read_for_peer(
    table: EventTable, *, gap: EventGap, begin: VersionVector, limit_bytes: int
) -> EventPage:
    """Read the next events that a peer lacks.

    Events that were cut are not sent. An empty row stands for the last of them of each replica, so
    that the peer can tell its readers whether they have missed any. Nor are their copies sent.

    The cursor of a page that is stuck without rows covers the writes that are known to add nothing.
    """
    place = gap.space, gap.stream
    after = gap.after.copy()
    after.join(begin.meet(gap.through))
    last = table.cut_heads(*place, after).beyond(gap.after)
    heads = [EventRow(*place, replica, end, b"") for replica, (_, end) in last.items()]
    limits: dict[str, Any] = {"limit": _SLICE_RECORDS, "limit_bytes": limit_bytes}
    while True:
        page = table.read(*place, after, through=gap.through, **limits)
        rows = [*heads, *without_copies_of(table, begin, page.rows)]
        if page.stuck and not rows:
            passed = table.before_next_events(*place, page.cursor, gap.through)
            return replace(page, rows=[], cursor=table.before_gaps(*place, gap.after, passed))
        if rows or page.ended:
            return replace(page, rows=rows)
        after = page.cursor


def _fill(
    store: Store, effect: FillGap, shown: Callable[[EventRow], EventRow | None]
) -> EventGap | None:
    """Store the events of a gap durably; return what it still lacks.

    ``shown`` returns an event as readers see it, ``None`` if it is erased.
    """
    gap = effect.gap
    fill = partial(EventTable.fill, gap=gap, rows=effect.rows, ended=effect.ended, shown=shown)
    store.change_events(fill)
    store.sync()
    left = store.read_events(EventTable.gaps)
    return next((one for one in left if one.position == gap.position), None)


class _Search:
    """Searches the log for batches that supersede some dots, a slice at a time."""

    def __init__(self, dots: frozenset[int]) -> None:
        self.wanted = set(dots)
        self.found: list[bytes] = []
        self.ended = False
        self._after = 0
        self._assembler = Assembler(None)

    def step(self, store: Store) -> None:
        """Search the next slice of the log. Raises ``StoreError``s and ``MalformedFrame``."""
        records = list(islice(store.replay(after_ordinal=self._after), _SLICE_RECORDS))
        self.ended = len(records) < _SLICE_RECORDS
        for record in records:
            self._after = record.ordinal
            for data in self._batches(record):
                self._examine(data)

    def _batches(self, record: LogRecord) -> list[bytes]:
        if record.kind != KIND_MARKER:
            return [record.data]
        installation = self._assembler.feed(record.data)
        return [] if installation is None else [batch.data for batch in installation.batches]

    def _examine(self, data: bytes) -> None:
        """Keep a batch as evidence if it supersedes any of the wanted dots."""
        if is_redacted(data):
            # No evidence: peers cannot check the hash of a redacted batch.
            return
        gone = {
            dot
            for segment in decode_batch(data, known_fields=NESTED).segments
            if segment.superseded is not None
            for delta in segment.deltas()
            for dot in delta[4]
        }
        if self.wanted & gone:
            self.wanted -= gone
            self.found.append(data)


def _note_verdict(store: Store, retirement: Retirement, tips: Tips, *, is_whole: bool) -> None:
    """Record a retirement durably, with the ends of the histories that it gives up."""
    if store.broken is not None:
        store.reopen()
    lost = add_lost(store.metadata().get(LOST), retirement.cuts, tips)
    store.put_metadata({RETIRED: retirement.encode(), LOST: lost, WHOLE: b"" if is_whole else None})
    store.sync()


def _open_again(store: Store, old: Engine, draw_id: Callable[[], int]) -> Engine:
    store.reopen()
    return open_engine(
        store,
        region=old.identity.region,
        node=old.node,
        limits=old.limits,
        sync=old.sync.config,
        draw_id=draw_id,
        packing=_packing_like(old),
    )


def _packing_like(engine: Engine) -> Callable[[State], None]:
    """Return a function that gives a new state the shelf and the allowance of an engine."""
    return lambda state: state.packing.follow(engine.state.packing)


def space_digests(state: State) -> dict[SpaceName, tuple[int, int]]:
    """Return the digest of every space that is not empty."""
    values = {space: digest.value() for space, digest in state.digests.items()}
    return {space: value for space, value in values.items() if value != (0, 0)}


def _keep_tables(old: State, new: State) -> None:
    """Move the new state's content into the old table objects, to which readers hold references."""
    for place, table in old.tables.items():
        table.take_over(new.table(*place))
        new.keep(*place, table)


def _take_over(live: State, again: State) -> None:
    """Replace the content of a state by that of another; the table objects stay."""
    for space, datatype in again.tables:
        live.table(space, datatype)
    for place, table in live.tables.items():
        table.take_over(again.table(*place))
    live.digests = again.digests
    live.expiring |= again.expiring
    live.prolonged |= again.prolonged
