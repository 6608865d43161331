"""Learns from the turns that ``turn_worker`` chooses, and tells an outage from a bad turn.

An error seldom says which of the two it is: a time-out may be either. So a failure is a *strike*
against its turn only if the model answers other questions meanwhile. After two failed calls in a
row, a greeting finds that out. An outage pauses all users and sets no turn aside. Any other failure
pauses only the turn's user, and after some strikes the turn goes to ``failed_turns``.

A failed call about several turns is not a strike. Each of these turns is then asked alone.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from cachetools import FIFOCache

from crdtmem.api.facts import Fact
from crdtmem.api.facts.model_calls import CallBudget
from crdtmem.api.lost_writes import goes_on
from crdtmem.api.session import Session
from crdtmem.api.tasks.tasks import Task
from crdtmem.api.working import StopFlag
from crdtmem.common.backoff import Backoff
from crdtmem.common.callbacks import await_callback
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.turns import LEARNING
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.subjects import is_refused_as_erased
from crdtmem.errors import CrdtmemError, InvalidValue, LimitExceeded
from crdtmem.learning.authors import PreferredAuthor
from crdtmem.learning.backlog import FAILED_TURNS, Lane, QueuedTurn, lane_of
from crdtmem.learning.comparisons import comparing
from crdtmem.learning.counts import Learned
from crdtmem.learning.extractor import (
    MOST_TURNS,
    Answers,
    Extractor,
    NewFact,
    extract_many_of,
    lent_to,
)
from crdtmem.learning.failed_turns import set_aside
from crdtmem.learning.feed_lease import following_in_turn
from crdtmem.learning.jobs import job_of, tolerating
from crdtmem.learning.old_turns import FurtherFacts, OldTurnFacts, ShareUsedUp
from crdtmem.learning.own_turns import ClocksDiffer, FreeSlot, NotAlone
from crdtmem.learning.own_writes import OwnWrites
from crdtmem.learning.pacing import Pacing
from crdtmem.learning.presence import AGAIN, LOOK_S, FindSpaces, keep_signs, renew_signs
from crdtmem.learning.turn_comparer import TurnComparer
from crdtmem.learning.turn_facts import AUTHOR, TurnFacts
from crdtmem.learning.turn_worker import Outcome, Outcomes, Postponed, TurnWorker

_log = logging.getLogger("crdtmem.learning")

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 1.0, 60.0
_STRIKES: Final = 3
_STRIKES_LIKE_OUTAGE: Final = 5
"""An error that names an outage gets more attempts, since a busy service fails at random."""

_MOST_TRIALS: Final = 10_000
_TASKS_PER_GROUP: Final = 2
_WARNING_S: Final = 600
_GREETING: Final = "Hello."


@dataclass(slots=True)
class _Trial:
    """The failures of one turn at this learner."""

    pauses: Backoff = field(default_factory=lambda: Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S))
    strikes: int = 0
    answers: int | None = None
    """The number of the model's answers at the turn's last failure."""
    is_last: bool = False


class _Attempt:
    """The extractor of one attempt at a turn, which notes the outcome of its calls."""

    def __init__(
        self, extractor: Extractor, note_call: Callable[[], None], *, is_last: bool
    ) -> None:
        self._extractor, self._note_call, self._is_last = extractor, note_call, is_last
        self.name, self.version = getattr(extractor, "name", ""), getattr(extractor, "version", "")
        self.unanswered: Fact | None = None
        self.has_called = self.has_context = False
        self.together: set[str] = set()
        """The ids of the messages of a call about several turns."""

    async def extract(
        self, turn: Fact, before: Sequence[Fact], known: Sequence[Fact]
    ) -> Sequence[NewFact]:
        self._note_call()
        self.has_called, self.has_context = True, bool(before)
        try:
            # A filter that refuses one turn also refuses the questions that quote it as context.
            context, known = () if self._is_last else before, lent_to(self._extractor, known, turn)
            return await await_callback(self._extractor.extract, turn, context, known)
        except Exception as error:
            self.unanswered = None if isinstance(error, InvalidValue) else turn
            raise

    async def extract_many(
        self, turns: Sequence[Fact], before: Sequence[Fact], known: Sequence[Fact]
    ) -> Answers:
        extract_many = extract_many_of(self._extractor)
        assert extract_many is not None
        self._note_call()
        self.has_called, self.together = True, {turn.id for turn in turns}
        known = lent_to(self._extractor, known, turns[0])
        return await await_callback(extract_many, turns, before, known)


class Learner:
    """Learns from the turns of a space, and writes with the trust of ``session`` at most."""

    def __init__(
        self,
        session: Session,
        space: SpaceName,
        extractor: Extractor,
        *,
        calls_per_hour: int = 1_000,
        progress: Callable[[Learned], object] = lambda _: None,
        grace_ms: int = 5_000,
    ) -> None:
        self.counts = Learned()
        self.own_writes = OwnWrites()
        self._session = session
        self._space = space
        self._extractor = extractor
        self._budget = CallBudget(calls_per_hour)
        self._progress = progress
        self._grace_ms = grace_ms
        self._author = PreferredAuthor(AUTHOR)
        self._pacing = Pacing(self._budget)
        self._trials = FIFOCache[str, _Trial](_MOST_TRIALS)
        self._outage_pauses = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)
        self._answers = self._failures_in_row = 0
        self._is_greeting = False
        self._width = MOST_TURNS if extract_many_of(extractor) else 1
        self._held_back: dict[SpaceName, int] = {}
        self._warned_s = float("-inf")
        self._workers: dict[SpaceName, TurnWorker] = {}
        self._attempts: dict[_Attempt, Lane] = {}
        """The attempts that are under way, one for each slot at most."""
        self._breakdown = ""
        """The failure after which ``keep_running`` pauses."""

    @goes_on
    async def run(
        self,
        *,
        concurrency: int = 4,
        stop: StopFlag | None = None,
        groups: Sequence[SpaceName] = (),
    ) -> None:
        """Learn until the call is cancelled, or ends as ``Tasks.work`` does.

        With ``groups``, it learns in these spaces instead: see ``crdt.facts.user_groups``. They
        share the counts, the budget of calls and ``concurrency``, and each has two tasks at work at
        most.
        """
        spaces, self._breakdown = groups or [self._space], ""
        parts = self._extractor, self.counts, self._budget, self._author
        comparers = {one: TurnComparer(self._session, one, *parts) for one in spaces}
        slots = asyncio.Semaphore(concurrency)
        each = min(concurrency, _TASKS_PER_GROUP) if len(spaces) > 1 else concurrency
        workers = [asyncio.create_task(self._work(space, slots, each, stop)) for space in spaces]
        tasks = [*workers, asyncio.create_task(keep_signs(self._session, spaces))]
        try:
            async with (
                comparing(self._session, comparers, self.own_writes) as finding,
                following_in_turn(self._session, spaces, finding),
            ):
                try:
                    ended, _ = await asyncio.wait(workers, return_when=asyncio.FIRST_EXCEPTION)
                finally:
                    _cancel(workers)  # The release of the lease may wait for a node that is away.
            for worker in ended:
                worker.result()
        finally:
            _cancel(tasks)
            await asyncio.gather(*tasks, return_exceptions=True)

    async def keep_running(self, stop: StopFlag, groups: Sequence[SpaceName] = ()) -> None:
        """Do as ``run`` for a process that nobody watches, and begin again after any failure."""
        job = job_of(self._session, "learner", (groups or [self._space])[0], _log)
        job.on_failure = self._report_breakdown
        await job.run(partial(self.run, stop=stop, groups=groups))

    async def serve(
        self,
        find_spaces: FindSpaces,
        *,
        concurrency: int = 4,
        stop: StopFlag | None = None,
        on_start: Callable[[], object] = lambda: None,
    ) -> None:
        """Do as ``run``, and begin again when a space has been spread.

        Turns that are stored after the call of ``on_start`` get tasks.
        """
        while True:
            spaces = await find_spaces()
            await renew_signs(self._session, spaces)
            on_start()
            running = asyncio.create_task(
                self.run(concurrency=concurrency, stop=stop, groups=spaces)
            )
            try:
                while not (await asyncio.wait([running], timeout=LOOK_S))[0]:
                    present = await tolerating(AGAIN, find_spaces) if len(spaces) == 1 else None
                    if present not in (None, spaces):
                        break
                else:
                    return running.result()
            finally:
                running.cancel()
                await asyncio.wait([running])

    @contextmanager
    def free_slot(self, session: Session, space: SpaceName, user: str) -> Iterator[FreeSlot | None]:
        """Keep a slot free while a block stores a user's turn, if that could be learned at once."""
        worker = self._workers.get(space) if session._backend is self._session._backend else None
        slot = None if worker is None else worker.keep_slot(user)
        try:
            yield slot
        finally:
            if worker is not None and slot is not None:
                worker.start_slot(slot)

    def own_slots(self) -> dict[tuple[SpaceName, str], FreeSlot]:
        """Return the slots that work on turns of this process, by the space and id of the task."""
        workers = self._workers.items()
        return {(space, name): slot for space, one in workers for name, slot in one.own.items()}

    def obstacle(self, space: SpaceName, lane: Lane) -> str:
        """Return why a lane's turns have to wait; it is empty while they are being learned."""
        if self._breakdown or self._pacing.allows(lane):
            return self._breakdown
        # The call that has used up the budget may still be under way.
        worker = self._workers.get(space)
        has_called = all(one.has_called for one, its in self._attempts.items() if its == lane)
        if worker is not None and worker.works_for(lane.user) and has_called:
            return ""
        if self._pacing.is_paused(lane):
            return self.counts.failure or "the learner pauses after a failure"
        return "calls_per_hour holds them back"

    async def _work(
        self, space: SpaceName, slots: asyncio.Semaphore, concurrency: int, stop: StopFlag | None
    ) -> None:
        async def learn(queued: Sequence[Task], slot: FreeSlot | None) -> Outcomes:
            async with slots:
                return await self._work_on(space, *queued, slot=slot)

        tasks = self._session.session(author="").space(*space, LEARNING).tasks
        held_back = partial(self._note_held_back, space)
        worker = self._workers[space] = TurnWorker(
            tasks, learn, lambda: self._width, self._pacing, concurrency, held_back, self._grace_ms,
            self._session.options.author,
        )  # fmt: skip
        await worker.run(stop)

    async def _work_on(
        self, space: SpaceName, task: Task, *following: Task, slot: FreeSlot | None = None
    ) -> Outcomes:
        """Make one attempt at a task's turn; a result has the ids of its turn's ``facts``."""
        turn = QueuedTurn.of(task.value)
        if not self._pacing.allows(lane_of(task)):
            return {task.id: Postponed()}
        if not turn.id:
            return {task.id: {"facts": [], "error": "the task names no turn"}}
        was_tried = task.id in self._trials
        later = {} if was_tried else self._later_turns(turn, following)
        trial = self._trials.pop(task.id, None) or _Trial()
        note_call = partial(self._pacing.note_call, lane_of(task))
        attempt = _Attempt(self._extractor, note_call, is_last=trial.is_last)
        reader = self._reader(space, task, attempt)
        reader.slot, reader.own_writes = slot, self.own_writes
        self._attempts[attempt] = lane_of(task)
        try:
            try:
                facts = await reader.learn(turn.id, turn.owner, [*later])
            finally:
                del self._attempts[attempt]
        except ShareUsedUp, ClocksDiffer, NotAlone:
            if was_tried:
                self._trials[task.id] = trial
            return {task.id: Postponed()}
        except Exception as error:  # noqa: BLE001 - an extractor may raise anything
            if is_refused_as_erased(error):
                return {task.id: {"facts": []}}
            if not attempt.together:
                return {task.id: await self._after_failure(space, task, trial, attempt, error)}
            if _named_pause_s(error) is None:
                _log.info("some turns in %s are asked alone: %s", space_text(space), _reason(error))
                for name in [task.id, *[later[one] for one in later if one in attempt.together]]:
                    self._trials[name] = _Trial()
            else:
                self._report(_reason(error))
                self._pause_all(error)
            return await self._work_on(space, task)
        if attempt.has_called:
            self._note_answer()
        if attempt.together:
            # A model that answers only the first turn is not sent many turns in vain.
            has_all = attempt.together & later.keys() <= facts.keys()
            self._width = min(MOST_TURNS, 2 * (self._width if has_all else len(facts)))
        self._report("")
        return {later.get(name, task.id): {"facts": ids} for name, ids in facts.items()}

    def _reader(self, space: SpaceName, task: Task, attempt: _Attempt) -> TurnFacts:
        turn = QueuedTurn.of(task.value)
        parts = self._session, space, attempt, self.counts, self._budget, self._author
        if not turn.relearn:
            return TurnFacts(*parts)
        return (FurtherFacts if turn.is_again else OldTurnFacts)(
            *parts,
            lacks_calls=partial(self._pacing.lacks_calls, lane_of(task)),
            may_conflict=turn.relearn == FAILED_TURNS,
        )

    def _later_turns(self, first: QueuedTurn, following: Sequence[Task]) -> dict[str, str]:
        """Return the ids of the turns that may share a call with a turn, with their tasks' ids."""
        later: dict[str, str] = {}
        for task in following:
            turn = QueuedTurn.of(task.value)
            is_new = not (turn.is_again or turn.id in ("", first.id) or task.id in self._trials)
            if not is_new or (turn.scopes, turn.relearn) != (first.scopes, first.relearn):
                break
            later[turn.id] = task.id
        return later

    async def _after_failure(
        self, space: SpaceName, task: Task, trial: _Trial, attempt: _Attempt, error: Exception
    ) -> Outcome:
        """Postpone a turn, or set it aside after its last strike."""
        reason, most, is_ours = _reason(error), _STRIKES, isinstance(error, CrdtmemError)
        if attempt.unanswered is None and (
            isinstance(error, InvalidValue | LimitExceeded) or not is_ours
        ):
            self._note_answer()
            trial.strikes += 1
            most -= not attempt.has_context
        else:
            self._report(reason)
            if attempt.unanswered is not None:
                await self._weigh(trial, attempt.unanswered, error, lane_of(task))
            most = _STRIKES_LIKE_OUTAGE if is_ours else _STRIKES
            if trial.strikes < most:
                self._pacing.pause(lane_of(task), trial.pauses.take_s())
                _log.warning(
                    "a turn in %s is tried again after a pause: %s", space_text(space), reason,
                    exc_info=None if is_ours else error,
                )  # fmt: skip
        if trial.strikes >= most:
            return await self._set_aside(space, task, reason)
        # Each noted error uses up one of the task's claims, which no outage may exhaust.
        noted = reason if trial.answers is None else ""
        trial.answers, trial.is_last = self._answers, trial.strikes == most - 1
        self._trials[task.id] = trial
        return Postponed(noted)

    async def _set_aside(self, space: SpaceName, task: Task, reason: str) -> Outcome:
        try:
            await set_aside(self._session, space, task)
        except CrdtmemError as error:
            if is_refused_as_erased(error):
                return {"facts": []}
            self._report(str(error))
            self._pacing.pause(lane_of(task), _LONGEST_PAUSE_S)
            return Postponed(str(error))
        _log.warning("a turn in %s is set aside without facts: %s", space_text(space), reason)
        self.counts.invalid += 1
        self._report("")
        return {"facts": [], "error": reason}

    async def _weigh(self, trial: _Trial, turn: Fact, error: Exception, lane: Lane) -> None:
        """Count a failed call as a strike against its turn, or as a sign of an outage."""
        self._failures_in_row += 1
        if _named_pause_s(error) is not None:
            self._pause_all(error)
        elif self._failures_in_row > 1 or trial.answers == self._answers:
            await self._greet(turn, lane)
        if self._pacing.is_paused(None):
            trial.strikes = 0
        elif trial.answers is not None and self._answers > trial.answers:
            trial.strikes += 1

    async def _greet(self, turn: Fact, lane: Lane) -> None:
        """Ask the extractor about a harmless text, and pause all users if that fails too."""
        if self._is_greeting or not self._pacing.allows(lane):
            return
        greeting = replace(turn, text=_GREETING, claims=())
        self._budget.spend()
        self._pacing.note_call(lane)
        self.counts.calls += 1
        self._is_greeting = True
        try:
            with suppress(InvalidValue):  # An unreadable answer shows too that the model is up.
                await await_callback(self._extractor.extract, greeting, (), ())
        except Exception as error:  # noqa: BLE001 - an extractor may raise anything
            self._report(_reason(error))
            self._pause_all(error)
        else:
            self._note_answer()
        finally:
            self._is_greeting = False

    def _pause_all(self, error: Exception) -> None:
        own_s = 0 if self._pacing.is_paused(None) else self._outage_pauses.take_s()
        self._pacing.pause(None, max(own_s, _named_pause_s(error) or 0))

    def _note_answer(self) -> None:
        self._answers += 1
        self._failures_in_row = 0
        self._outage_pauses.reset()

    def _note_held_back(self, space: SpaceName, turns: int) -> None:
        if change := turns - self._held_back.get(space, 0):
            self._held_back[space] = turns
            self.counts.held_back += change
            self._progress(self.counts)
        now_s = asyncio.get_running_loop().time()
        if turns and now_s > self._warned_s + _WARNING_S:
            self._warned_s = now_s
            _log.warning("%s in %s", self.counts.backlog_text(), space_text(self._space))

    def _report_breakdown(self, failure: str) -> None:
        self._breakdown = failure
        self._report(failure)

    def _report(self, failure: str) -> None:
        self.counts.failure = failure
        self._progress(self.counts)


def _cancel(workers: Sequence[asyncio.Task[None]]) -> None:
    for worker in workers:
        if not worker.cancelling():
            worker.cancel()


def _reason(error: Exception) -> str:
    """Return the text of an error; those of other libraries may quote a turn, or a key."""
    if isinstance(error, CrdtmemError):
        return str(error)
    return f"the extractor raised {type(error).__name__}"


def _named_pause_s(error: Exception) -> float | None:
    """Return the pause that a rate limit asks for; ``None`` for any other error."""
    named_ms = error.details.get("retry_after_ms") if isinstance(error, CrdtmemError) else None
    return None if named_ms is None else named_ms / 1_000
