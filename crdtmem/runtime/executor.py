"""Carries out an engine's effects in order, on any clock, store thread and scheduler.

A subclass provides two clocks, random ids, timers, a thread for the store, and a log. The runtime
uses asyncio and a thread, the simulator a heap of events, so both run this code. One flight is out
at a time; writes that arrive meanwhile form the next one. Work of several turns is a *procedure*: a
generator that yields steps and is sent their results.

A commit that failed is read back from the reopened store before the engine goes on: it counts
exactly if the store holds it. From the second failure in a row, commits pause for ``PAUSE_US`` to
``PAUSE_MAXIMUM_US``, doubling. Meanwhile reads are served, writes are refused with the store's
error, and callers are answered by their deadline. An exception in the engine stops it for good.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable, Generator, Iterable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, replace
from functools import partial
from inspect import GEN_RUNNING, getgeneratorstate
from typing import Any, Final, NamedTuple, Protocol

from crdtmem.crdt.batch import Batch, SpaceName
from crdtmem.crdt.streams.event import event_rows, with_variants
from crdtmem.crdt.table import Table
from crdtmem.crdt.version_vector import Beginning, VersionVector
from crdtmem.engine import Engine
from crdtmem.errors import Closed, CrdtmemError, Defect, StoreError, StoreLocked, Undecided
from crdtmem.replica.effects import Alarm, Effect, Notify, Persist, ReadLog, Reply, SetTimer
from crdtmem.replica.group_commit import Flight
from crdtmem.replica.transaction import Transaction
from crdtmem.runtime.checkpoint_due import CheckpointDue
from crdtmem.runtime.commit_pace import CommitPace
from crdtmem.runtime.histogram import Histogram
from crdtmem.runtime.holes import open_hole
from crdtmem.store import LogRecord, Store
from crdtmem.store.arrivals import note_step_back
from crdtmem.store.streams.archive import Archive
from crdtmem.store.streams.table import EventTable


@dataclass(slots=True, unsafe_hash=True)
class InStore:
    """A step that runs blocking work with the store, or ``apart`` from it, such as an upload."""

    work: Callable[[], Any]
    apart: bool = False


@dataclass(slots=True, unsafe_hash=True)
class Pause:
    """A step that resumes the procedure after a delay."""

    delay_us: int


@dataclass(slots=True, unsafe_hash=True)
class Quiet:
    """A step that holds back new flights and waits until none is out; log and state then agree.

    The procedure receives a ``Hold``, which it passes to ``Executor.release`` at the end.
    """


@dataclass(slots=True, unsafe_hash=True)
class Commit:
    """A step that submits a finalized transaction; it results in ``Committed``, or the refusal."""

    transaction: Transaction
    timeout_us: int


Step = InStore | Pause | Quiet | Commit
type Procedure[T] = Generator[Step, Any, T]
"""Work of several turns: a generator that yields steps and is sent the result of each."""


class Hold:
    """The right to run without a flight, from its grant to its release."""

    __slots__ = ("granted",)

    def __init__(self, granted: Callable[[Hold], None]) -> None:
        self.granted = granted


class Rewritten(NamedTuple):
    """The progress of rewriting the log; each round begins at the first record."""

    round: int = 0
    ordinal: int = 0

    def may_have_changed(self, before: Rewritten, ordinals: Iterable[int]) -> bool:
        """Return whether any of these log records may have been rewritten since ``before``."""
        if self == before:
            return False
        if self.round == before.round:
            return any(before.ordinal < ordinal <= self.ordinal for ordinal in ordinals)
        return self.round > before.round + 1 or any(
            ordinal <= self.ordinal or ordinal > before.ordinal for ordinal in ordinals
        )


PAUSE_US: Final = 50_000
PAUSE_MAXIMUM_US: Final = 5_000_000
_SHORTEST_US: Final = 1_000


@dataclass(slots=True, unsafe_hash=True)
class Trouble:
    """Consecutive failed commits: the last error, the date of the first failure, their number."""

    error: StoreError
    since_us: int
    failures: int


class Mender:
    """Reopens an executor's store after a failed commit, and counts consecutive failures."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._pause_us = PAUSE_US
        self.trouble: Trouble | None = None

    def succeeded(self) -> None:
        """Reset the count of failures after a successful commit."""
        trouble, self.trouble, self._pause_us = self.trouble, None, PAUSE_US
        if trouble is not None and trouble.failures > 1:
            self._tell_mended(f"after {trouble.failures} failures in a row", kept=False)

    @property
    def failure(self) -> StoreError | None:
        """The error that has closed the store, else that of several failed commits in a row."""
        lasting = None if self.trouble is None or self._is_first else self.trouble.error
        return self._executor.broken or lasting

    @property
    def _is_first(self) -> bool:
        return self.trouble is None or self.trouble.failures < 2

    def _failed(self, error: StoreError) -> None:
        executor, before = self._executor, self.trouble
        since_us = executor.date_us() if before is None else before.since_us
        failures = 1 if before is None else before.failures + 1
        self.trouble = Trouble(error, since_us, failures)
        executor.broken = error
        if before is None or before.error.code != error.code:
            executor.alarm(Alarm("store", str(error), {"code": error.code}))

    def mend(self, flight: Flight, error: StoreError) -> Procedure[None]:
        """Reopen the store, and publish the flight if the store holds it; else drop it."""
        executor = self._executor
        self._failed(error)
        heads = yield from self._read_back(flight, error)
        survived = all(
            heads.get(batch.header.replica, 0) >= batch.header.last for batch in flight.batches
        )
        kept = survived and bool(flight.batches)
        held_back = None if kept or self._is_first else error
        executor.broken = held_back
        if kept:
            self.trouble, self._pause_us = None, PAUSE_US
        if held_back is None:
            self._tell_mended("", kept=survived)
        if kept:
            executor.attempt(lambda: executor.engine.persisted(flight, executor.steady_us()))
        else:
            executor.attempt(lambda: executor.engine.persist_failed(flight, error))
        if held_back is not None:
            executor.apply(executor.engine.refuse_queued(error))
        executor.landed()
        if not executor.store.boot.continuous:
            # Acknowledged deltas are lost, so this replica id must not be used again.
            own = executor.engine.identity.replica
            reason = f"the store lost what it had acknowledged: {executor.store.boot.reason}"
            executor.apply(executor.engine.membership.retire(reason, {own: heads.get(own, 0)}))
        if held_back is not None:
            yield Pause(self._next_pause_us())
            if executor.broken is held_back:
                executor.broken = None
            executor.apply([])

    def _tell_mended(self, words: str, *, kept: bool) -> None:
        message = f"the store accepts writes again {words}".rstrip()
        self._executor.alarm(Alarm("store mended", message, {"kept": kept}))

    def _next_pause_us(self) -> int:
        pause_us = self._pause_us
        self._pause_us = min(2 * pause_us, PAUSE_MAXIMUM_US)
        return pause_us

    def _read_back(self, flight: Flight, error: StoreError) -> Procedure[dict[int, int]]:
        """Reopen the store, with as many attempts as needed, and return its heads."""
        executor = self._executor
        refused = False
        while True:
            try:
                yield InStore(executor.store.reopen)
                heads: dict[int, int] = yield InStore(executor.store.heads)
                return heads
            except CrdtmemError as again:
                if again.details.get("taken_over"):
                    # Another process writes the store, and this state is outdated.
                    raise
                if not refused:
                    refused = True
                    executor.apply(executor.engine.refuse_queued(error))
                executor.broken = again if isinstance(again, StoreError) else error
            yield from self._wait(flight)

    def _wait(self, flight: Flight) -> Procedure[None]:
        """Wait for the next attempt, and answer callers of the flight at their deadlines."""
        executor = self._executor
        until_us = executor.steady_us() + self._next_pause_us()
        while (now_us := executor.steady_us()) < until_us:
            next_us = self._answer_overdue(flight, now_us, until_us)
            yield Pause(max(_SHORTEST_US, next_us - now_us))

    def _answer_overdue(self, flight: Flight, now_us: int, until_us: int) -> int:
        """Answer overdue callers with ``Undecided``; return the next deadline."""
        replies: list[Reply] = []
        for staged in (*flight.local, *flight.repeated):
            if staged.ticket is None or not staged.deadline_us or staged.ticket.done():
                continue
            if staged.deadline_us > now_us:
                until_us = min(until_us, staged.deadline_us)
                continue
            error = Undecided(
                f"the store cannot tell yet whether this was written: {self._executor.broken}",
                hint="ask again with the same operation_id, and it counts once",
            )
            replies.append(Reply(staged.ticket, error=error))
        self._executor.apply(replies)
        return until_us


_DATED_US: Final = 100_000
"""``date_us`` reads the monotonic clock only once the wall clock has moved by this much."""

_ALARMS_KEPT: Final = 1_000

Done = Callable[[Any, BaseException | None], None]


class Timer(Protocol):
    """A scheduled call."""

    def cancel(self) -> None:
        """Cancel the call."""


class CheckpointScheduler(Protocol):
    """The writer of an executor's checkpoints: see ``checkpoints.Checkpointer``."""

    due: CheckpointDue
    written: int
    written_at_us: int | None

    @property
    def has_to_scrub(self) -> bool:
        """Whether the store may still hold the bytes of erased subjects."""

    def scrub_now(self) -> None:
        """Start erasing the store, or else the archive, without the usual delay and rest."""

    def note_written(self, batches: Iterable[Batch] = ()) -> None:
        """Note that the log grew."""

    def note_idle(self, tables: Iterable[Table]) -> None:
        """Note tables that were packed as idle."""

    def checkpoint(self) -> Procedure[None]:
        """Write one checkpoint now."""

    def checkpoint_when_free(self) -> Procedure[None]:
        """Write one checkpoint as soon as a running one has ended."""

    def close(self) -> None:
        """Cancel what is scheduled."""


class Executor(ABC):
    """Runs one engine over one store. Subclasses implement the abstract methods."""

    def __init__(self, engine: Engine, store: Store) -> None:
        self.engine = engine
        self.store = store
        self.alarms: deque[Alarm] = deque(maxlen=_ALARMS_KEPT)
        self.broken: StoreError | None = None
        self.closed = False
        self.mender = Mender(self)
        # Set by the first exception in the engine; see ``stop_for``.
        self.defect: Defect | None = None
        self.on_defect: list[Callable[[], None]] = []
        self.subscriptions: list[Any] = []
        self.handlers: dict[type, Callable[[Any], None]] = {ReadLog: self._read_log}
        self.checkpointer: CheckpointScheduler | None = None
        self.archive = Archive()
        # Called after each checkpoint.
        self.on_checkpoint: Callable[[], None] | None = None
        # Called with the space and name of a stream after a gap was filled.
        self.on_gap_filled: Callable[[SpaceName, str], None] | None = None
        # The beginning of the history, if this process has cut it: see ``checkpoints``.
        self.history_begins: Beginning | None = None
        # The same for each space whose policy limits its history, the progress of the rewriting,
        # and callbacks that get the ordinal reached: see ``history_expiry``.
        self.space_beginnings: Mapping[SpaceName, VersionVector] | None = None
        self.rewritten = Rewritten()
        self.on_redacted: list[Callable[[int], None]] = []
        # Called after the log was compacted, or has got history from a member.
        self.on_history_changed: list[Callable[[], None]] = []
        # Counts the steps in which records were compacted: see ``history_source``.
        self.compaction_steps = 0
        # Called after an installation was published.
        self.on_installed: Callable[[], None] | None = None
        # How many indexes still remove redacted data from their files, and the last failure.
        self.running_purges = 0
        self.purge_failure: CrdtmemError | None = None
        # Why this replica cannot finish an erasure now: see ``subjects.waits``.
        self.erasure_wait_reason = ""
        # How long a commit waits for further writes to share its fsync.
        self.linger_us = 0
        self.commit_times = Histogram()
        # The bytes of the batches that this run has published, by the replica that wrote them.
        self.written_bytes: Counter[int] = Counter()
        self._pace = CommitPace()
        self._persisted_at_us = 0
        self.clocks = engine.clocks
        # The wall clock at the last reading of both clocks by ``date_us``.
        self._dated_us = 0
        self._advancing = False
        self._next: Timer | None = None
        # Whether nothing happened since ``apply`` has last looked for work and deadlines.
        self._has_looked = False
        self._timer: Timer | None = None
        self._armed_us = 0
        self._rushed = False
        self._flying = False
        self._holds: deque[Hold] = deque()
        self._holder: Hold | None = None
        self._procedures: dict[Any, Done | None] = {}

    # ------------------------------------------------------------------ provided by subclasses
    @abstractmethod
    def wall_us(self) -> int:
        """Return the machine's wall clock, in microseconds; only ``clocks`` is to rely on it."""

    @abstractmethod
    def elapsed_us(self) -> int:
        """Return a monotonic time in microseconds, which goes on during a suspension."""

    @abstractmethod
    def draw_id(self) -> int:
        """Return a new random replica id."""

    @abstractmethod
    def after(self, delay_us: int, work: Callable[[], None]) -> Timer:
        """Schedule a call; without a delay it runs in a later turn, never immediately."""

    @abstractmethod
    def run_in_store(self, work: Callable[[], Any], done: Done) -> None:
        """Run blocking work with the store, one piece after another; then call ``done``."""

    @abstractmethod
    def run_at_once(self, work: Callable[[], Any], done: Done) -> None:
        """Like ``run_in_store``, but may run the work synchronously if the store is idle."""

    def sign(self, statement: bytes) -> tuple[bytes, bytes]:
        """Return the replica's public key and its signature of a statement: see ``signing``.

        Both are empty in an executor that has no key, such as the simulator's. May block.
        """
        return b"", b""

    def run_apart(self, work: Callable[[], Any], done: Done) -> None:
        """Run blocking work that does not use the store; then call ``done``."""
        self.run_in_store(work, done)

    @abstractmethod
    def log(self, alarm: Alarm, fault: BaseException | None = None) -> None:
        """Write an alarm to the log, with the exception that caused it, if any."""

    def note_landed(self, flight: Flight) -> None:  # noqa: B027 - few subclasses need it
        """Note that the commit of a flight has succeeded or failed."""

    # ------------------------------------------------------------------ times: ``replica.clocks``

    def steady_us(self) -> int:
        """Return the steady time, for timers, deadlines and the inputs of the engine."""
        return self.clocks.read(self.wall_us(), self.elapsed_us())

    def date_us(self) -> int:
        """Return the date, for reads and records: the wall clock, unless that is known as wrong."""
        wall_us = self.wall_us()
        if not 0 <= wall_us - self._dated_us < _DATED_US:
            self._dated_us = wall_us
            self.clocks.read(wall_us, self.elapsed_us())
            if self.clocks.needs_witness and self._timer is not None:
                self.after(0, self._arm)
        return wall_us + self.clocks.correction_us

    def believed_us(self) -> int:
        """Return the believed time, for deletions."""
        return self.steady_us() + self.clocks.believed_lead_us

    # ------------------------------------------------------------------ effects

    def apply(self, effects: Iterable[Effect]) -> None:
        """Carry out effects in order, then schedule ``advance`` if the engine has work."""
        if self.defect is not None:
            return
        try:
            self._has_looked = False
            for effect in effects:
                self.carry_out(effect)
            if self._has_looked:
                # The last effect was a commit, and it is published already.
                return
            self._has_looked = True
            if not self._advancing:
                if self.engine.idle:
                    self._arm()
                else:
                    self._advancing = True
                    staging = self.engine.replica.is_staging
                    self._next = self.after(0 if staging else self.linger_us, self._advance)
        except Exception as fault:  # noqa: BLE001 - whatever it is, nothing goes on after it
            self.stop_for(fault)

    def queued(self, effects: list[Effect], writer: int = 0, now_us: int = 0) -> None:
        """Do what ``apply`` does, after a write was queued.

        Without effects, this does nothing while the engine is to advance anyway: in the next turn,
        or when the flight lands that is out. ``writer`` is the id of the writing task, or 0: see
        ``CommitPace.is_due``.
        """
        if effects:
            self.apply(effects)
        elif self._flying or self._advancing:
            return
        elif self._pace.is_due(writer, now_us) and not self.linger_us:
            self._advance()
        else:
            self._advancing = True
            self._next = self.after(self.linger_us, self._advance)

    def advance_now(self) -> None:
        """Stage the queued writes in this turn instead of the next, unless ``linger_us`` is set."""
        if self._advancing and not self.linger_us and self._next is not None:
            self._next.cancel()
            self._advance()

    def carry_out(self, effect: Effect) -> None:
        """Carry out one effect."""
        kind = type(effect)
        if kind is Reply:
            answer(effect)  # type: ignore[arg-type]
        elif kind is Notify:
            for subscription in self.subscriptions:
                subscription.push(effect.batches)  # type: ignore[union-attr]
        elif kind is Persist:
            self._persist(effect.flight)  # type: ignore[union-attr]
        elif kind is SetTimer:
            pass  # Deadlines are asked for after every turn: see _arm.
        elif kind is Alarm:
            self.alarm(effect)  # type: ignore[arg-type]
        else:
            self.handlers[kind](effect)

    def alarm(self, alarm: Alarm) -> None:
        """Add an alarm to ``alarms`` and to the log."""
        self.alarms.append(replace(alarm, at_us=self.date_us()))
        self.log(alarm)

    def attempt(self, step: Callable[[], Iterable[Effect]]) -> None:
        """Call the engine, and carry out the effects. An exception stops the executor."""
        if self.defect is not None:
            return
        try:
            effects = step()
        except Exception as fault:  # noqa: BLE001 - whatever it is, nothing goes on after it
            self.stop_for(fault)
        else:
            self.apply(effects)

    def stop_for(self, fault: BaseException) -> None:
        """Stop for good after an exception in the engine, whose state may be inconsistent.

        All callers get the error, nothing is written any more, and ``on_defect`` is called. The
        store holds everything that was acknowledged, so a restart recovers.
        """
        if self.defect is not None:
            return
        defect = (
            Defect(f"this replica has stopped: {fault.message}", hint=fault.hint)
            if isinstance(fault, StoreLocked)
            or (isinstance(fault, StoreError) and "shelf" in fault.details)
            else Defect(
                f"a defect of this program: {fault!r:.500}",
                hint="it has stopped; start it again, and please report what its log says",
            )
        )
        self.defect = defect
        if isinstance(fault, StoreLocked):
            # Another process takes over the store: a failover, which needs no traceback.
            self.alarm(Alarm("store", str(defect), {"code": fault.code}))
        else:
            alarm = Alarm("defect", str(defect), {"code": defect.code})
            self.alarms.append(alarm)
            self.log(alarm, fault)
        self._tell_everyone(defect)
        for subscription in self.subscriptions:
            subscription.close()
        self.give_up_procedures(defect)
        # Procedures that wait for a hold are resumed, and find the defect.
        self._flying = False
        self._grant()
        for tell in self.on_defect:
            tell()

    def _tell_everyone(self, defect: Defect) -> None:
        """Answer all callers that the engine still knows with the defect."""
        try:
            engine, flight = self.engine, self.engine.replica.flight
            staged = [] if flight is None else engine.persist_failed(flight, defect)
            for reply in (*engine.refuse_everyone(defect), *staged):
                if type(reply) is Reply:
                    answer(reply)
        except Exception as fault:  # noqa: BLE001 - the first fault is the one that counts
            self.log(Alarm("defect", "not everyone could be told", {}), fault)

    def _advance(self) -> None:
        self._advancing = False
        if self.closed or self.defect is not None:
            return
        try:
            # A flight that is staged in part is completed; a hold waits until it has landed.
            free = self._holder is None and not self._holds
            effects: list[Effect] = []
            if self.broken is None and (free or self.engine.replica.is_staging):
                effects = self.engine.advance(self.steady_us())
            if effects:
                # Sets the timer, too, unless there is more to stage.
                self.apply(effects)
            if self._advancing or not effects:
                self._arm()
            self._grant()
        except Exception as fault:  # noqa: BLE001 - whatever it is, nothing goes on after it
            self.stop_for(fault)

    def _arm(self) -> None:
        """Set the timer to the next deadline, or leave it at an earlier time.

        Most deadlines are postponed before they are reached, and an unchanged timer costs nothing.
        """
        if self.closed or self.defect is not None:
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            return
        deadline_us = self.engine.next_deadline_us()
        if deadline_us is None:
            return
        now_us = self.steady_us()
        if self._timer is not None:
            # The clock may have been set forward, so an overdue deadline needs a new timer. A timer
            # that is due at once stays, or a busy engine would postpone it for ever.
            if self._rushed or self._armed_us <= deadline_us > now_us:
                return
            self._timer.cancel()
        self._armed_us = deadline_us
        self._rushed = deadline_us <= now_us
        self._timer = self.after(max(1, deadline_us - now_us), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        now_us = self.steady_us()
        self.attempt(lambda: self._due(now_us))

    def _due(self, now_us: int) -> list[Effect]:
        engine = self.engine
        deadline_us = engine.next_deadline_us()
        if deadline_us is None or now_us < deadline_us:
            return []
        return engine.handle_timeout(now_us)

    # ------------------------------------------------------------------ flights

    def _persist(self, flight: Flight) -> None:
        self._flying = True
        self._persisted_at_us = self.elapsed_us()
        run = self.run_at_once if self._pace.fits_turn(flight) else self.run_in_store
        arrived_at_us = self.clocks.stamp_us(self.steady_us())
        flight.stepped_back_us = self.clocks.stepped_back_us
        run(partial(self._write, flight, arrived_at_us), partial(self._written, flight))

    def _write(self, flight: Flight, arrived_at_us: int) -> None:
        began_us = self.elapsed_us()
        try:
            write_flight(self.store, flight, arrived_at_us)
        finally:
            self._pace.note(self.elapsed_us() - began_us)

    def _written(self, flight: Flight, _: None, error: BaseException | None) -> None:
        self.note_landed(flight)
        self.commit_times.note(self.elapsed_us() - self._persisted_at_us)
        if self.defect is not None:
            return
        if error is None:
            if flight.stepped_back_us == self.clocks.stepped_back_us:
                self.clocks.stepped_back_us = 0
            self.attempt(partial(self.engine.persisted, flight, self.steady_us()))
            if self.mender.trouble is not None:
                self.mender.succeeded()
            # A hold is granted only after publication, when log and state agree.
            self.landed()
            for batch in flight.batches:
                self.written_bytes[batch.header.replica] += len(batch.data)
            if self.checkpointer is not None:
                self.checkpointer.note_written(flight.batches)
            if flight.installation is not None and self.on_installed is not None:
                self.on_installed()
            return
        if not isinstance(error, StoreError):
            error = StoreError(f"the store failed unexpectedly: {error!r}")
        self.broken = error
        self.start(self._mend(flight, error))

    def _mend(self, flight: Flight, error: StoreError) -> Procedure[None]:
        """Recover the store after a failed commit: see ``Mender``."""
        return self.mender.mend(flight, error)

    def landed(self) -> None:
        """Note that no flight is out, and that log and state agree."""
        self._flying = False
        self._grant()

    def _read_log(self, effect: ReadLog) -> None:
        read = partial(
            self.store.read,
            effect.replica,
            effect.first,
            limit_bytes=effect.limit_bytes,
            through_sequence=effect.last,
        )
        self.run_in_store(read, partial(self._log_read, self.engine, effect.request))

    def _log_read(
        self, engine: Engine, request: Any, result: Any, error: BaseException | None
    ) -> None:
        if self.closed or engine is not self.engine:
            return
        if error is not None and not isinstance(error, CrdtmemError):
            words = f"reading the log failed unexpectedly: {error!r}"
            self.alarm(Alarm("store", words, {}))
            error = CrdtmemError(words, hint="see the node's log")
        found = result if error is None else error
        self.attempt(lambda: engine.log_read(request, found, self.steady_us()))

    # ------------------------------------------------------------------ procedures

    def start(self, procedure: Procedure[Any], done: Done | None = None) -> None:
        """Run a procedure, and call ``done`` with its result or error.

        Without ``done``, an error that the procedure does not handle is a defect.
        """
        self._procedures[procedure] = done
        self._resume(procedure, None, None)

    def give_up(self, procedure: Procedure[Any]) -> None:
        """Stop a procedure; its ``finally`` blocks run, and ``done`` is not called."""
        if procedure in self._procedures:
            del self._procedures[procedure]
            if getgeneratorstate(procedure) != GEN_RUNNING:
                procedure.close()

    def give_up_procedures(self, error: CrdtmemError) -> None:
        """Stop all procedures, and call each ``done`` with the error."""
        for procedure, done in list(self._procedures.items()):
            self.give_up(procedure)
            if done is not None:
                done(None, error)

    def _resume(self, procedure: Procedure[Any], outcome: Any, error: BaseException | None) -> None:
        if procedure not in self._procedures:
            return
        try:
            step = procedure.send(outcome) if error is None else procedure.throw(error)
        except StopIteration as stop:
            self._finish(procedure, stop.value, None)
        except Exception as fault:  # noqa: BLE001 - passed to ``done``, else a defect
            self._finish(procedure, None, fault)
        else:
            if procedure in self._procedures:
                self._wait_for(procedure, step)
            else:
                # The procedure's own step has stopped it.
                procedure.close()

    def _finish(self, procedure: Procedure[Any], value: Any, fault: BaseException | None) -> None:
        done = self._procedures.pop(procedure, None)
        if done is not None:
            done(value, fault)
        elif fault is not None:
            self.stop_for(fault)

    def _wait_for(self, procedure: Procedure[Any], step: Step) -> None:
        if type(step) is InStore:
            run = self.run_apart if step.apart else self.run_in_store
            run(step.work, partial(self._resume, procedure))
        elif type(step) is Pause:
            self.after(step.delay_us, partial(self._resume, procedure, None, None))
        elif type(step) is Commit:
            self._commit_for(procedure, step)
        else:
            self.hold(partial(self._granted, procedure))

    def _commit_for(self, procedure: Procedure[Any], step: Commit) -> None:
        def resume() -> None:
            error = ticket.exception()
            self._resume(procedure, ticket.result() if error is None else None, error)

        ticket: Future[Any] = Future()
        # In a later turn, since the answer is one of several effects.
        ticket.add_done_callback(lambda _: self.after(0, resume))
        now_us = self.steady_us()
        submit = partial(self.engine.submit, deadline_us=now_us + step.timeout_us)
        self.attempt(partial(submit, ticket, step.transaction, now_us))

    def _granted(self, procedure: Procedure[Any], hold: Hold) -> None:
        if procedure in self._procedures:
            self._resume(procedure, hold, None)
        else:
            self.release(hold)

    # ------------------------------------------------------------------ quiet

    def hold(self, granted: Callable[[Hold], None]) -> Hold:
        """Hold back new flights; ``granted`` is called when none is out, for one hold at a time."""
        hold = Hold(granted)
        self._holds.append(hold)
        self._grant()
        return hold

    def release(self, hold: Hold) -> None:
        """End a hold, granted or not, so that flights can start. Idempotent."""
        if self._holder is hold:
            self._holder = None
        elif hold in self._holds:
            self._holds.remove(hold)
        else:
            return
        self._grant()
        self.apply([])

    def _grant(self) -> None:
        if self._holder is not None or not self._holds or self._flying:
            return
        if self.defect is not None or not self.engine.replica.is_staging:
            self._holder = hold = self._holds.popleft()
            hold.granted(hold)

    # ------------------------------------------------------------------ life

    def check_open(self) -> None:
        """Raise ``Closed`` after ``close``, ``Defect``, or the store's error while it is broken."""
        self.check_alive()
        if self.broken is not None:
            raise self.broken

    def check_alive(self) -> None:
        """Raise ``Closed`` after ``close``, and ``Defect`` after the machine broke."""
        if self.defect is not None:
            raise self.defect
        if self.closed:
            raise Closed("this memory is closed", hint="open it again")


def answer(reply: Reply) -> None:
    """Answer a ticket, unless it is ``None`` or was answered before."""
    ticket = reply.ticket
    if ticket is None or ticket.done():
        return
    if reply.error is not None:
        ticket.set_exception(reply.error)
    else:
        ticket.set_result(reply.result)


def write_flight(store: Store, flight: Flight, arrived_at_us: int) -> None:
    """Make a flight durable: one transaction, one fsync. Raises ``StoreError``s."""
    if flight.stepped_back_us:
        note_step_back(store, flight.stepped_back_us)
    if flight.batches:
        store.append(
            [
                LogRecord(
                    batch.header.replica,
                    batch.header.first,
                    batch.header.last,
                    batch.hash,
                    batch.data,
                )
                for batch in flight.batches
            ],
            arrived_at_us=arrived_at_us,
        )
    if rows := list(event_rows(flight.batches)):
        store.change_events(partial(EventTable.insert, rows=with_variants(rows, flight.variants)))
    if flight.installation is not None:
        open_hole(store, flight.overlay.state.vector, flight.vector, arrived_at_us)
        store.append_markers(flight.markers, arrived_at_us=arrived_at_us)
        _open_gaps(store, flight)
    if flight.is_upgraded and not store.is_upgraded:
        store.note_upgraded()
    if flight.metadata:
        store.put_metadata(flight.metadata)
    if flight.clustered is not None:
        store.note_clustered(flight.clustered)
    store.sync()
    if flight.installation is not None:
        flight.event_gaps = store.read_events(EventTable.gaps)
    flight.last_ordinal, flight.arrived_at_us = store.last_ordinal(), arrived_at_us


def _open_gaps(store: Store, flight: Flight) -> None:
    """Note that the store lacks the events that an installation covers."""
    before = flight.overlay.state.vector.copy()
    for space, stream in sorted(flight.installation.streams()):
        gap = partial(
            EventTable.open_gap, space=space, stream=stream, after=before, through=flight.vector
        )
        store.change_events(gap)
