"""History expiry: removes old versions from the disk once a space's policy no longer keeps them.

A policy may keep a space's history for fewer days than the node does, and the log mixes all spaces.
About once a day, ``live_dots`` joins the log again without values, up to the end of each space's
limit. Entries that were dead there are redacted (``crdt.redaction``), oldest record first, so that
no removal disappears before the entry that it removed.

Before the first record is redacted, both stored checkpoints are newer than the expired part, the
space's new *beginning* is durable, and the sync log is cut up to it. So peers never receive a
redacted batch. A read of an earlier moment raises ``HistoryGap``; later moments read as before.

After a crash at any step the store recovers the same state, and the expiry starts again. It runs
only if a policy limits a history, and only when more entries can be old enough.

The erasure of a subject (``subjects.scrub``) chooses other entries, and removes them by the same
steps: ``renew_checkpoints``, ``redact`` and ``scrub``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from hashlib import blake2b
from typing import Final, NamedTuple

from crdtmem.crdt.batch import SpaceName, decode_batch
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.policy import ERASURES_SPACE, HIDDEN_SPACES
from crdtmem.crdt.redaction import LiveDots, redact_batch
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.units import DAY_US
from crdtmem.crdt.version_vector import Beginning, VersionVector
from crdtmem.errors import CrdtmemError, HistoryGap
from crdtmem.replica.effects import Alarm
from crdtmem.replica.id_digests import SEVERAL_LABELS, label_tag, tag_in
from crdtmem.replica.install_snapshot import redacted_marker
from crdtmem.replica.known_operations import Known
from crdtmem.replica.live_dots import LiveDotsSurvey
from crdtmem.runtime.executor import Executor, InStore, Pause, Procedure, Rewritten
from crdtmem.store import LogRecord, Store
from crdtmem.store.arrivals import Arrivals
from crdtmem.store.base import KIND_BATCH
from crdtmem.store.log_slice import LogSlice

SPACES_BEGIN: Final = "spaces begin"
"""The metadata with the beginning of each shortened space's history."""

_LAST_EXPIRY: Final = "erased"
"""The metadata with the result of the last complete expiry; absent while the log is redacted."""

_HASHED: Final = ("crdtmem", "hashed")
_HASH_BYTES: Final = 12

_REST_US: Final = DAY_US - 2 * 3_600 * 1_000_000
"""Least time between two expiries: with hourly checks, one expiry per day."""
_NEVER_US: Final = 1 << 62
_RETRY_US: Final = 3_600 * 1_000_000
"""The time until the next expiry, if the store could not be scrubbed."""
_POLL_US: Final = 50_000
_SHORTEST_WAIT_US: Final = 250_000
_LONGEST_WAIT_US: Final = 60_000_000
_QUIET_WAIT_US: Final = 1_000_000
"""A scrub that is blocked for less time, as by another program's query, reports no reason."""

_SLICE_RECORDS: Final = 200
_SLICE_BYTES: Final = 1 << 20
_REDACTED_AT_ONCE: Final = 16

SpaceBeginnings = Mapping[SpaceName, VersionVector]
"""The version vector at which the history begins, for each shortened space.

The erasure of a subject adds entries named ``(*ERASURES_SPACE, *space)``. Each has a vector that
covers the removals which the erasure redacted in ``space``: a change feed that starts before that
vector would miss them. The name of a space may be a person's, so an erasure also replaces all names
by their ``hashed_name``. Look a space up with ``beginning_of``.
"""


class ExpiryPoint(NamedTuple):
    """The log position up to which a space's history is removed, as ordinal and version vector."""

    ordinal: int
    vector: VersionVector


class _LastExpiry(NamedTuple):
    """The last complete expiry: when the next one is due, and the policies' ``days`` by space.

    ``reached`` holds, for each number of days, the last ordinal that was old enough.
    """

    next_us: int
    reached: tuple[tuple[int, int], ...]
    days: tuple[tuple[SpaceName, int, bool], ...]


# ------------------------------------------------------------------ what the store says


def read_space_beginnings(store: Store) -> SpaceBeginnings:
    """Return the beginning of each shortened space's history."""
    return {space: end.vector for space, end in _ends(store).items()}


def hashed_name(name: SpaceName) -> SpaceName:
    """Return a name in ``SpaceBeginnings`` with a hash for its space; a hashed one is unchanged."""
    depth = len(ERASURES_SPACE) if name[: len(ERASURES_SPACE)] == ERASURES_SPACE else 0
    if len(name) == depth or name[depth:-1] == _HASHED:
        return name
    return *name[:depth], *_HASHED, blake2b(pack(name[depth:]), digest_size=_HASH_BYTES).hexdigest()


def beginning_of(beginnings: SpaceBeginnings, name: SpaceName) -> VersionVector:
    """Return the vector of a name in either form, which is empty if the name has none."""
    vector = VersionVector()
    for form in (name, hashed_name(name)) if beginnings else ():
        vector.join(beginnings.get(form, {}))
    return vector


def redacted_through(store: Store) -> int:
    """Return the last ordinal that may be redacted.

    Redacted records lead to a correct state only together with all records up to this ordinal, so
    recovery must not join them if the log ends before it.
    """
    return max((end.ordinal for end in _ends(store).values()), default=0)


def drop_lost_beginnings(store: Store, joined: VersionVector) -> None:
    """Remove the beginnings that the recovered vector ``joined`` does not cover.

    Such a store has lost the end of its log, including all redacted records.
    """
    ends = _ends(store)
    kept = {space: end for space, end in ends.items() if joined.dominates(end.vector)}
    if len(kept) < len(ends):
        store.put_metadata({SPACES_BEGIN: _packed(kept), _LAST_EXPIRY: None})
        store.sync()


def _ends(store: Store) -> dict[SpaceName, ExpiryPoint]:
    """Return the stored position at which each shortened space is cut."""
    packed = store.metadata().get(SPACES_BEGIN)
    listed = () if packed is None else unpack(packed)
    return {
        space: ExpiryPoint(ordinal, vector)
        for ordinal, flat, spaces in listed
        for vector in (VersionVector.from_flat(flat),)
        for space in spaces
    }


def note_ends(
    store: Store,
    new: Mapping[SpaceName, ExpiryPoint],
    renamed: Callable[[SpaceName], SpaceName] = lambda name: name,
) -> SpaceBeginnings:
    """Record durably the new beginnings of some spaces, and that a redaction is in progress.

    All names are stored as they are ``renamed``; names that become equal keep the latest.
    """
    ends: dict[SpaceName, ExpiryPoint] = {}
    for space, end in [*_ends(store).items(), *[one for one in new.items() if one[1].ordinal]]:
        held = ends.get(name := renamed(space), ExpiryPoint(0, VersionVector()))
        ends[name] = ExpiryPoint(max(end.ordinal, held.ordinal), end.vector.copy())
        ends[name].vector.join(held.vector)
    store.put_metadata({SPACES_BEGIN: _packed(ends), _LAST_EXPIRY: None})
    store.sync()
    return read_space_beginnings(store)


def expire_again(store: Store) -> None:
    """Make the next expiry due, in the open transaction: the log has got older records."""
    store.put_metadata({_LAST_EXPIRY: None})


def _packed(ends: Mapping[SpaceName, ExpiryPoint]) -> bytes:
    # Many spaces share few positions, so each vector is written once.
    groups: dict[tuple[int, tuple[int, ...]], list[SpaceName]] = {}
    for space, end in sorted(ends.items()):
        groups.setdefault((end.ordinal, tuple(end.vector.flat())), []).append(space)
    return pack([(at, vector, spaces) for (at, vector), spaces in sorted(groups.items())])


def _last(store: Store) -> _LastExpiry | None:
    packed = store.metadata().get(_LAST_EXPIRY)
    return None if packed is None else _LastExpiry(*unpack(packed))


def _note_last(store: Store, last: _LastExpiry) -> None:
    store.put_metadata({_LAST_EXPIRY: pack(last)})
    store.sync()


# ------------------------------------------------------------------ finding what has expired


class _Survey:
    """Finds the position to cut each space at, its live dots there, and the records to redact."""

    def __init__(
        self,
        days: Mapping[SpaceName, int],
        days_of: Callable[[SpaceName], int | None],
        now_us: int,
        begins: Beginning,
    ) -> None:
        """``days`` are those of the policies, ``days_of`` also returns those of spaces below."""
        self.dots = LiveDotsSurvey(days, begins.vector, self._followed_as)
        self._days_of = days_of
        # For each space that was met: the space with a policy that holds its live dots, or itself.
        self._leaders = {space: space for space in days}
        self.ends: dict[SpaceName, ExpiryPoint] = {}
        self.ordinals: list[int] = []
        self.next_us = min(now_us + DAY_US * min(days.values()), _NEVER_US)
        """The earliest time at which another record will be old enough."""
        # Spaces by days to keep: many spaces share few limits.
        self._following: dict[int, list[SpaceName]] = {}
        for space, kept in days.items():
            self._following.setdefault(kept, []).append(space)
        self._cuts: dict[int, int] = {}
        self._live: dict[int, LiveDots] = {}
        self._now_us = now_us
        self._position = 0
        self.arrived_at_us = begins.at_us
        """The arrival of the last record that is old enough for some space."""

    def _followed_as(self, space: SpaceName) -> SpaceName:
        """Return the space that holds the live dots of a space which inherits a history limit.

        Any other space is returned itself, also if the survey has passed the position of its limit.
        """
        leader = self._leaders.get(space)
        if leader is None:
            following = self._following.get(self._days_of(space) or 0, [])
            following.append(space)
            leader = self._leaders[space] = following[0]
        return leader

    def step(self, store: Store) -> bool:
        """Read a slice of the log; return whether it was the last one. Raises ``StoreError``s."""
        arrivals = Arrivals(store)
        log = LogSlice(store, self._position, _SLICE_RECORDS, _SLICE_BYTES)
        for record in log:
            arrived_at_us = arrivals.corrected_us(record.ordinal, record.arrived_at_us)
            self._stop_before(arrived_at_us)
            if not self._following:
                return True
            if self._feed(record):
                self.ordinals.append(record.ordinal)
            self._position, self.arrived_at_us = record.ordinal, arrived_at_us
        if log.is_full:
            return False
        for days in list(self._following):
            self._stop(days)
        return True

    def _feed(self, record: LogRecord) -> bool:
        if record.kind == KIND_BATCH:
            return self.dots.feed_batch(record.replica, record.last_sequence, record.data)
        return self.dots.feed_marker(record.data)

    def _stop_before(self, arrived_at_us: int) -> None:
        """Cut the spaces for which the record that arrived at this time is too new."""
        for days in list(self._following):
            of_age_us = arrived_at_us + days * DAY_US
            if of_age_us > self._now_us:
                self.next_us = min(self.next_us, of_age_us)
                self._stop(days)

    def _stop(self, days: int) -> None:
        end = ExpiryPoint(self._position, self.dots.vector.copy())
        self._cuts[days] = end.ordinal
        for space in self._following.pop(days):
            self.dots.stop(space)
            self.ends[space] = end

    @property
    def last(self) -> ExpiryPoint:
        """The latest position at which a space is cut."""
        return max(self.ends.values(), key=lambda end: end.ordinal)

    @property
    def reached(self) -> tuple[tuple[int, int], ...]:
        """For each number of days, the last ordinal that is old enough."""
        return tuple(sorted(self._cuts.items()))

    @cached_property
    def _cut_by_tag(self) -> dict[bytes, VersionVector]:
        """What is old enough in the spaces with each ``label_tag``, once all are cut."""
        vectors: dict[bytes, VersionVector] = {}
        for space, end in self.ends.items():
            for tag in (label_tag(space[0]), SEVERAL_LABELS):
                vectors.setdefault(tag, VersionVector()).join(end.vector)
        return vectors

    def loses_digest(self, known: Known) -> bool:
        """Return whether the digest of an id may cover a key whose history has expired."""
        cut = self._cut_by_tag.get(tag_in(known.digest))
        return cut is not None and cut.covers(known.first)

    def redacted(self, store: Store, ordinals: Sequence[int]) -> dict[int, bytes]:
        """Return the redacted data of some records by ordinal, without those that stay the same."""
        changed: dict[int, bytes] = {}
        for record in store.read_ordinals(ordinals):
            live = self._live_beyond(record.ordinal)
            if record.kind == KIND_BATCH:
                data = redact_batch(record.data, live)
            else:
                data = redacted_marker(record.data, live, loses_digest=self.loses_digest)
            if data is not None:
                changed[record.ordinal] = data
        return changed

    def _live_beyond(self, ordinal: int) -> LiveDots:
        """Return the live dots of the spaces that are cut at or after an ordinal."""
        at = min((cut for cut in self._cuts.values() if cut >= ordinal), default=0)
        if at not in self._live:
            ended = [space for space, end in self.ends.items() if end.ordinal >= at > 0]
            self._live[at] = {space: self.dots.live[self._leaders[space]] for space in ended}
        return self._live[at]


def order_at(store: Store, vector: VersionVector, begins: Beginning) -> int:
    """Return the highest order of the transactions that a vector covers, as far as stored."""
    order = begins.order
    for replica, last in vector.items():
        try:
            run = store.read_history(replica, last, limit_bytes=1)
        except HistoryGap:
            # The batch came within a snapshot, or lies before the beginning.
            continue
        for record in run[:1]:
            batch = decode_batch(record.data, known_fields=NESTED, from_log=True)
            order = max(order, batch.transactions[-1][0])
    return order


# ------------------------------------------------------------------ removing it


class HistoryExpiry:
    """Expires the history of one executor's store: see the module."""

    def __init__(
        self,
        executor: Executor,
        renew_checkpoints: Callable[[int], Procedure[None]],
        cut_sync_log: Callable[[Beginning], Procedure[None]],
        begins: Callable[[Store], Beginning],
    ) -> None:
        """``renew_checkpoints`` replaces the checkpoints that began before an ordinal.

        ``begins`` returns the beginning of a store's history, for all spaces.
        """
        self._executor = executor
        self._is_running = False
        self.is_waiting = False
        """Whether ``scrub`` waits for another program; checkpoints may be written meanwhile."""
        self._begins = begins
        self.renew_checkpoints = renew_checkpoints
        self._cut_sync_log = cut_sync_log

    @property
    def is_wanted(self) -> bool:
        """Whether any policy limits the history of its space."""
        return bool(self._executor.engine.replica.policies.with_history_limit)

    def run(self) -> Procedure[None]:
        """Run an expiry if one is due and none is running. Raises ``StoreError``s."""
        if self._is_running or not self.is_wanted:
            return
        self._is_running = True
        try:
            yield from self._run()
        finally:
            self._is_running = False

    def _run(self) -> Procedure[None]:
        executor = self._executor
        store, now_us = executor.store, executor.believed_us()
        policies = executor.engine.replica.policies
        limited = {s: policy.history_days or 0 for s, policy in policies.with_history_limit.items()}
        asked = tuple(sorted((s, days, policies.of(s).below) for s, days in limited.items()))
        last: _LastExpiry | None = yield InStore(partial(_last, store))
        if last is not None and last.days == asked and now_us < last.next_us:
            return
        beginning: Beginning = yield InStore(partial(self._begins, store))

        def days_of(space: SpaceName) -> int | None:
            # Reads of the past need all policies that ever counted.
            return None if space in HIDDEN_SPACES else policies.of(space).history_days

        survey = _Survey(limited, days_of, now_us, beginning)
        while not (yield InStore(partial(survey.step, store))):
            continue
        if last is None or (last.days, last.reached) != (asked, survey.reached):
            end = survey.last
            for _ in executor.engine.forget_traces(survey.loses_digest):
                yield Pause(0)
            yield from self.renew_checkpoints(end.ordinal)
            order = yield InStore(partial(order_at, store, end.vector, beginning))
            point = Beginning(end.vector, order, survey.arrived_at_us)
            ends = {main_space_of(space): at for space, at in survey.ends.items()}
            yield from self.redact(survey.ordinals, survey.redacted, ends, point)
            if reason := (yield from _scrub_until_blocked(self._begin_scrub(end.ordinal))):
                words = f"history beyond a policy stays in the files for now: {reason}"
                executor.alarm(Alarm("checkpoint", words, {}))
                yield InStore(
                    partial(_note_last, store, _LastExpiry(now_us + _RETRY_US, (), asked))
                )
                return
            yield from self._await_indexes()
        next_us = max(now_us + _REST_US, survey.next_us)
        yield InStore(partial(_note_last, store, _LastExpiry(next_us, survey.reached, asked)))

    def redact(
        self,
        ordinals: Sequence[int],
        redacted: Callable[[Store, Sequence[int]], dict[int, bytes]],
        ends: Mapping[SpaceName, ExpiryPoint],
        point: Beginning,
    ) -> Procedure[None]:
        """Rewrite the log records at ``ordinals`` in their redacted form, a slice at a time.

        ``redacted`` returns the new data, by ordinal, of those records of a slice that change.
        Before the first record is rewritten, ``ends`` is stored as the new beginning of each
        space's history, and the sync log is cut at ``point``, so that no peer receives a redacted
        record.
        """
        executor = self._executor
        store = executor.store
        number = executor.rewritten.round + 1
        is_noted = False
        for some in sliced(ordinals, _REDACTED_AT_ONCE):
            changed = yield InStore(partial(redacted, store, some))
            if not changed:
                continue
            if not is_noted:
                is_noted = True
                executor.space_beginnings = yield InStore(partial(note_ends, store, ends))
                yield from self._cut_sync_log(point)
            yield InStore(partial(store.rewrite, changed))
            executor.rewritten = Rewritten(number, max(changed))

    def scrub(self, ordinal: int, note_wait: Callable[[str], None]) -> Procedure[int]:
        """Notify the indexes of a redaction, and overwrite its remains in the store's files.

        While another program prevents that, for example by a long query, this waits and passes the
        reason to ``note_wait``. Returns the microseconds that it has waited.
        """
        steps, waited_us = self._begin_scrub(ordinal), 0
        try:
            while reason := (yield from _scrub_until_blocked(steps)):
                self.is_waiting = True
                if waited_us >= _QUIET_WAIT_US:
                    note_wait(reason)
                pause_us = min(max(_SHORTEST_WAIT_US, waited_us // 4), _LONGEST_WAIT_US)
                yield Pause(pause_us)
                waited_us += pause_us
            yield from self._await_indexes()
        except CrdtmemError as error:
            note_wait(error.message)
            raise
        finally:
            self.is_waiting = False
        return waited_us

    def _await_indexes(self) -> Procedure[None]:
        """Wait until the indexes have purged their files; raises the error of one that failed."""
        while self._executor.running_purges:
            yield Pause(_POLL_US)
        if self._executor.purge_failure is not None:
            raise self._executor.purge_failure

    def _begin_scrub(self, ordinal: int) -> Iterator[str | None]:
        self._executor.purge_failure = None
        for notify in self._executor.on_redacted:
            notify(ordinal)
        return self._executor.store.scrub()


def _scrub_until_blocked(steps: Iterator[str | None]) -> Procedure[str]:
    """Run a scrub until it ends or is blocked; return why it is blocked, or ``""`` at its end."""
    reason: str | None = None
    while reason is None:
        reason = yield InStore(partial(next, steps, ""))
    return reason
