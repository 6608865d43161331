"""Erases the bytes of erased subjects from the store: log, checkpoints, events and free pages.

A *pass* begins once the entries have left the state (``replica.subjects.eraser``). It finds the
erased entries in the log (``log_survey``), and redacts them by the steps of ``history_expiry``.
Then the replica writes a signed *report* into the space of the erasures. Data of the subject that
arrives later, from a member that was offline, leads to another pass, and the erasure is not
complete until that is reported too: see ``replica.subjects.reports``.

After a crash at any step the pass starts again. Its end is durable before it is reported.

An erasure removes the bytes from each location as follows:

- The state, the log, checkpoints, and PostgreSQL's tables and statistics are rewritten.
- Packed tables are replaced, and the old chunks' encryption keys are dropped.
- Late writes, snapshots and the quarantine get another pass.
- SQLite's free space and WAL are overwritten with zeros.
- Indexes and views are purged or rebuilt. A failed purge leaves the erasure pending.
- Every file of the archive is checked. A missing file leaves the erasure pending.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import copy
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.operation_ids import is_generated
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.streams.event import EventRow
from crdtmem.crdt.streams.topic import notes_of_erased
from crdtmem.crdt.subjects import DONE, RECORD_TIME
from crdtmem.crdt.version_vector import Beginning, VersionVector
from crdtmem.engine import Engine
from crdtmem.replica.subjects.erased import ErasedSubjects, drop_operation_ids
from crdtmem.replica.subjects.eraser import LATE
from crdtmem.replica.subjects.reports import FOUND, SEARCHED, Reports
from crdtmem.replica.transaction import Operation, Transaction
from crdtmem.runtime.archive_record import is_given_up
from crdtmem.runtime.executor import Executor, InStore, Pause, Procedure, Quiet
from crdtmem.runtime.history_expiry import (
    ExpiryPoint,
    HistoryExpiry,
    hashed_name,
    note_ends,
)
from crdtmem.runtime.subjects.dropped_names import is_dropped
from crdtmem.runtime.subjects.log_survey import LogSurvey
from crdtmem.runtime.subjects.receipts import acknowledgement
from crdtmem.runtime.subjects.waits import STORE, note_wait
from crdtmem.store import Store
from crdtmem.store.streams.table import EventTable

_REPORT_POLLS: Final = 200
_POLL_US: Final = 50_000
_SOON_US: Final = 1_000_000
_REST: Final = 9
"""After a pass, a replica with writes waits this many times its duration before the next one."""


class Coverage(NamedTuple):
    """The vectors of a report: the deltas that a replica has searched, and the erased ones."""

    searched: VersionVector
    found: VersionVector


class SubjectScrub:
    """Runs the passes of one executor: see the module."""

    def __init__(self, executor: Executor, expiry: HistoryExpiry) -> None:
        self._executor = executor
        self._expiry = expiry
        self._rests_until_us = 0
        self._seen = VersionVector()
        # Whether all that earlier passes have redacted is reported; unknown after a start.
        self._has_reported_all = False
        # The dots of the erasures that the last pass served, its end in the log, and its owner.
        self._last_pass: tuple[frozenset[int], int, tuple[int, int]] = frozenset(), 0, (0, 0)

    @property
    def delay_us(self) -> int:
        """The time between two checks for a due pass; erasures within it share one pass."""
        return _SOON_US

    def is_resting(self) -> bool:
        """Return whether to postpone the next pass, so that passes use at most a tenth of the time.

        A replica that has joined nothing since the last call is idle, and never postpones a pass.
        """
        seen, self._seen = self._seen, self._executor.engine.state.vector.copy()
        return seen != self._seen and self._executor.elapsed_us() < self._rests_until_us

    def end_rest(self) -> None:
        """Let the next pass begin at once."""
        self._rests_until_us = 0

    def _searched_through(self, erased: ErasedSubjects, now: tuple[int, int]) -> int:
        """Return the ordinal up to which the log need not be searched again for erased places.

        That is where the last pass ended, or 0 if an erasure of places has arrived since. It is
        0 too if ``now``, the replica id and the count of records that were put back, has changed.
        """
        served, through, owner = self._last_pass
        of_places = [one for one in erased.erasures.values() if one.places or one.keeps]
        is_served = all(one.dot in served for one in of_places)
        return through if is_served and owner == now else 0

    @property
    def is_wanted(self) -> bool:
        """Whether erased entries may still be on the disk."""
        replica = self._executor.engine.replica
        erased = replica.erased
        return erased.late_arrivals > erased.scrubbed_arrivals or erased.has_unreported(
            replica.identity.replica
        )

    def run(self) -> Procedure[bool]:
        """Make a pass if one is wanted; return ``False`` if entries have yet to leave the state.

        Raises ``StoreError``s.
        """
        executor = self._executor
        if not self.is_wanted or executor.engine.eraser.has_work:
            return not self.is_wanted
        store, began_us = executor.store, executor.elapsed_us()
        hold = yield Quiet()
        try:
            engine = executor.engine
            # The flight that was out may have brought an erasure. Checkpoints must not get its
            # entries, and the log has to hold their removals, which name the erased keys.
            if engine.eraser.has_work or engine.replica.has_queued_removals:
                return False
            held, late = engine.replica.erased, engine.replica.erased.late_arrivals
            erased, joined = copy(engine.replica.erased), engine.state.vector.copy()
            known = {identity: reports.found for identity, reports in held.reports.items()}
            order = engine.replica.latest_order
            through = yield InStore(store.last_ordinal)
        finally:
            executor.release(hold)
        is_resumed, self._has_reported_all = not self._has_reported_all, False
        yield from self._erase_events(erased)
        owner = engine.replica_id, store.boot.put_back
        searched = self._searched_through(erased, owner)
        survey = LogSurvey(erased, joined, searched)
        yield from survey.read(store, through)
        live = yield from survey.live_parts(engine.state)
        if live or survey.removed_parts:
            survey = LogSurvey(erased, joined, searched, live=live, removed=survey.removed_parts)
            yield from survey.read(store, through)
        ordinals: list[int] = []
        for stretch in survey.stretches:
            ordinals += stretch.markers
            if any(map(survey.changes, stretch.dots.values())):
                ordinals += yield InStore(partial(survey.ordinals_to_redact, store, stretch))
        ordinals.sort()
        yield from _forget_in_memory(engine, erased, survey)
        yield from self._expiry.renew_checkpoints(through)
        ends = {
            (*ERASURES_SPACE, *space): ExpiryPoint(through, covered)
            for space, covered in survey.removals.items()
        }
        ends[ERASURES_SPACE] = ExpiryPoint(through, joined)
        point = Beginning(joined, order, executor.date_us())
        yield from self._expiry.redact(ordinals, survey.redacted, ends, point)
        if erased.erasures:
            renamed = partial(_name_to_keep, erased, is_upgraded=engine.epoch.is_upgraded)
            executor.space_beginnings = yield InStore(partial(note_ends, store, {}, renamed))
        kept = LogSurvey(copy(erased), joined)
        yield InStore(partial(kept.feed_quarantine, store, survey.gone))
        steps = store.rewrite_quarantined(kept.redact_quarantined_record)
        while not (yield InStore(partial(_step_and_check_done, steps))):
            continue
        on_wait = partial(note_wait, executor, STORE, again=set(survey.found))
        began_us += yield from self._expiry.scrub(through, on_wait)
        ended_us = executor.elapsed_us()
        self._rests_until_us = ended_us + _REST * (ended_us - began_us)
        held.scrubbed_arrivals = late
        served = frozenset([one.dot for one in erased.erasures.values()])
        self._last_pass = served, through, owner
        if held.late_arrivals == late:
            yield InStore(partial(_clear_late_flag, store))
        coverage = dict(_due_reports(engine, erased, survey, joined, known, is_resumed=is_resumed))
        yield from self._report(engine, coverage)
        return True

    def _report(self, engine: Engine, coverage: Mapping[str, Coverage]) -> Procedure[None]:
        """Write the reports, and wait for them: until then the same pass would be wanted again."""
        executor, held = self._executor, engine.replica.erased

        def own_report(identity: str) -> Any:
            return held.reports.get(identity, Reports()).of_record.get(engine.replica_id)

        before = {identity: own_report(identity) for identity in coverage}
        for report in (yield from signed_reports(executor, engine, coverage)):
            executor.attempt(partial(engine.submit, None, report, executor.steady_us()))
        for _ in range(_REPORT_POLLS):
            if all(own_report(identity) is not report for identity, report in before.items()):
                self._has_reported_all = True
                break
            yield Pause(_POLL_US)

    def _erase_events(self, erased: ErasedSubjects) -> Procedure[None]:
        """Delete the events of the subjects, and the names of erased authors, in slices."""
        store, position = self._executor.store, 0
        while position is not None:
            every = erased.has_places or erased.has_authors
            walk = partial(EventTable.walk, after=position, every=every)
            rows, position = yield InStore(partial(store.read_events, walk))
            shown = [(row, erased.shown_event(row)) for row in rows]
            gone = [row for row, left in shown if left is None]
            changed = [left for row, left in shown if left is not None and left is not row]
            self._keep_ends(gone)
            if gone or changed:
                yield InStore(partial(_change_rows, store, gone, changed))

    def _keep_ends(self, rows: Iterable[EventRow]) -> None:
        """Note the places of events that go, so that the ends of Kafka's partitions stay."""
        executor, engine = self._executor, self._executor.engine
        for (space, stream), gone in list(notes_of_erased(engine.state, rows)):
            name, *given = gone.as_step()
            note = Transaction()
            note.add(Operation(space, StreamType.code, stream, name, tuple(given)))
            note.finalize(engine.limits)
            executor.attempt(partial(engine.submit, None, note, executor.steady_us()))


def _name_to_keep(erased: ErasedSubjects, name: SpaceName, *, is_upgraded: bool) -> SpaceName:
    """Return the name under which the beginning of a space's history stays after an erasure."""
    if is_upgraded:
        return hashed_name(name)
    # Members of the previous release ask for these names, and know no hashes.
    return ERASURES_SPACE if is_dropped(erased, name) else name


def _forget_in_memory(engine: Engine, erased: ErasedSubjects, survey: LogSurvey) -> Procedure[None]:
    """Remove what ids, copies and views hold of erased data, before checkpoints are written."""
    operations = engine.replica.operations

    def names_nobody(identity: bytes) -> bool:
        known = operations.find(identity)
        if known is None or is_generated(identity):
            return is_generated(identity)
        if known.mark:
            return not survey.loses_digest(known)
        return not survey.gone.has_any(known.first, known.deltas)

    if erased.secrets:
        dropping = drop_operation_ids(engine.state, erased.secrets, names_nobody)
        for _ in chain(operations.hide(), dropping):
            yield Pause(0)
    for _ in engine.forget_traces(survey.loses_digest) if erased.erasures else ():
        yield Pause(0)
    engine.replica.views.forget()


def _due_reports(
    engine: Engine,
    erased: ErasedSubjects,
    survey: LogSurvey,
    joined: VersionVector,
    known: Mapping[str, VersionVector],
    *,
    is_resumed: bool,
) -> Iterator[tuple[str, Coverage]]:
    """Yield the erasures to report after a pass, each with the vectors of its report.

    ``erased``, ``joined`` and ``known`` are from the beginning of the pass; ``known`` has by
    erasure what all reports had found.
    """
    held = engine.replica.erased
    for identity, erasure in sorted(erased.erasures.items()):
        # A record that has arrived during the pass may name other places.
        if held.erasures[identity] != erasure:
            continue
        if identity in survey.found or not held.is_done(identity, engine.replica_id):
            found = _found_for(engine, identity, survey, is_resumed=is_resumed)
            # Former members are many, so they are listed only if erased deltas are theirs.
            present = sorted(engine.epoch.present & joined.keys())
            searched = VersionVector({member: joined[member] for member in present})
            searched.join(found)
            searched.join(known.get(identity, {}))
            yield identity, Coverage(searched, found)


def _found_for(
    engine: Engine, identity: str, survey: LogSurvey, *, is_resumed: bool
) -> VersionVector:
    """Return a vector that covers the deltas of an erasure which this replica has ever held.

    Removals and redacted deltas do not tell their erasure, so all own ones count. They are left out
    if the replica only repeats its report: otherwise a steady stream of other erasures would keep
    outdating the reports of this one. ``is_resumed`` says that an earlier pass may have redacted
    entries without reporting them.
    """
    own, reports = engine.replica_id, engine.replica.erased.reports.get(identity, Reports())
    found = reports.found_by(own)
    found.join(survey.found.get(identity, {}))
    if is_resumed or identity in survey.found or own not in reports.of_record:
        found.join({own: survey.touched.get(own, 0)})
    return found


def signed_reports(
    executor: Executor, engine: Engine, coverage: Mapping[str, Coverage]
) -> Procedure[list[Transaction]]:
    """Return the writes of a signed report for each erasure, that the store lacks its bytes."""
    erased, own, present = engine.replica.erased, engine.replica_id, sorted(engine.epoch.present)
    now_us, reports = executor.date_us(), dict[str, Any]()
    outside = [
        *(yield InStore(executor.store.unscrubbed_locations)),
        *executor.archive.unerasable_locations(),
        *(["the archive of streams, which was given up"] if is_given_up(engine.state) else []),
    ]
    for identity, (searched, found) in coverage.items():
        # A receipt needs the signature of each member that a report names. Exempt members may have
        # received the erased deltas that no report has covered yet.
        has_news = not erased.reports.get(identity, Reports()).found.dominates(found)
        members = [
            member
            for member in present
            if member == own or has_news or not erased.owes_no_report(identity, member)
        ]
        said = acknowledgement(engine.cluster_id, erased.erasures[identity], own, now_us, members)
        key, signature = yield InStore(partial(executor.sign, said))
        reports[identity] = {
            "at_us": now_us,
            RECORD_TIME: erased.erasures[identity].at_us,
            "key": key,
            "members": [f"{member:016x}" for member in members],
            "signature": signature,
            "archive": executor.archive.storage is not None,
            "outside": outside,
            SEARCHED: searched.flat(),
            FOUND: found.flat(),
        }
    return erased.record_transactions(DONE, reports) if engine is executor.engine else []


def _step_and_check_done(steps: Iterator[None]) -> bool:
    return next(steps, True) is True


def _clear_late_flag(store: Store) -> None:
    store.put_metadata({LATE: None})
    store.sync()


def _change_rows(store: Store, gone: Sequence[EventRow], changed: Sequence[EventRow]) -> None:
    # Two transactions: in one, a changed event could reuse a page of an erased event, and leave
    # some of the erased bytes in it.
    for change in (partial(EventTable.erase, rows=gone), partial(EventTable.rewrite, rows=changed)):
        store.change_events(change)
        store.sync()
