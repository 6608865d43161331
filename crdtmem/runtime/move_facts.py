"""Carries out the move of a main space's facts to their users' spaces: see ``replica.fact_move``.

One step is in the queue at a time, so the writes of clients are served between two steps.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator, Sequence
from typing import Any, Final

from crdtmem.api.backend import InternalBackend
from crdtmem.api.moved_facts import MovedFacts
from crdtmem.api.policies import turn_on_facts_per_user
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.policy import HIDDEN_SPACES
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import ConditionFailed, InvalidValue
from crdtmem.replica.fact_move import FactMove, Step, Survey
from crdtmem.replica.transaction import Committed, Transaction
from crdtmem.runtime.admission import AdmissionControl
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.slices import Slicer

Report = Callable[[int, int | None, Sequence[str]], Awaitable[None]]
"""Takes the arguments of ``MoveProgress``."""

_POLL_S: Final = 0.02
_POLLS_PER_REPORT: Final = 50
"""Members are named as delaying the move after about a second."""


class MoveRun:
    """One call of ``move_facts``. ``admission`` is that of a node, which watches its memory."""

    def __init__(
        self,
        runtime: Runtime,
        slicer: Slicer,
        admission: AdmissionControl | None,
        main_space: SpaceName,
    ) -> None:
        if main_space in HIDDEN_SPACES:
            raise InvalidValue(
                f"{space_text(main_space)} cannot have a space for each user below it",
                hint="name the space that programs write facts to",
            )
        self._runtime, self._slicer, self._admission, self._main_space = (
            runtime,
            slicer,
            admission,
            main_space,
        )
        self._move = FactMove(lambda: runtime.engine.replica, main_space, runtime.steady_us)

    async def count(self) -> MovedFacts:
        """Return what a move would do, by the facts that this replica holds."""
        survey = await self._slicer.run(self._move.survey())
        return MovedFacts(survey.movable, len(survey.ids), survey.without_user, survey.movable)

    async def run(self, backend: InternalBackend, report: Report) -> MovedFacts:
        """Turn the policy on through ``backend``, and move the facts."""
        await turn_on_facts_per_user(backend, self._main_space)
        move, answer = self._move, None
        steps = move.steps()
        while True:
            step = await self._slicer.run(_next_step(steps, answer))
            if isinstance(step, Survey):
                return MovedFacts(move.moved, len(move.users), step.without_user, step.movable)
            if isinstance(step, VersionVector):
                answer = None
                await self._await_stability(step, report)
            else:
                answer = await self._commit(step)
            await report(move.moved, move.total, ())

    async def _await_stability(self, vector: VersionVector, report: Report) -> None:
        """Wait until all members have joined a vector, and their earlier writes have arrived.

        Also waits until this replica has carried out all erasures, whose facts cannot be moved.
        """
        runtime, polls = self._runtime, 0
        while True:
            runtime.check_open()
            engine = runtime.engine
            epoch, joined = engine.epoch, engine.state.vector
            # Deltas beyond the cut of an evicted replica are given up, and never become stable.
            wanted = vector.meet(joined)
            if epoch.stable_vector(joined).dominates(wanted) and not engine.eraser.has_work:
                return
            runtime.apply(engine.sync.acknowledger.request_expedited_all(runtime.steady_us()))
            polls += 1
            if not polls % _POLLS_PER_REPORT:
                late = [m for m in epoch.members if not epoch.counted(m, joined).dominates(wanted)]
                names = sorted([epoch.name_or_id(member) for member in late])
                await report(self._move.moved, self._move.total, names)
            await asyncio.sleep(_POLL_S)

    async def _commit(self, transactions: list[Transaction]) -> list[Committed | None]:
        """Commit transactions in their order; ``None`` stands for one that met an erasure."""
        runtime, tickets = self._runtime, list[asyncio.Future[Committed]]()
        runtime.check_open()
        if not runtime.engine.replica.policy(self._main_space).facts_per_user:
            raise ConditionFailed(
                f"facts_per_user was turned off in {space_text(self._main_space)} during the move",
                hint="all facts can be read as before; to continue, start the move again",
            )
        if self._admission is not None:
            self._admission.require_memory()
        for transaction in transactions:
            tickets.append(runtime.ticket())
            runtime.queued(runtime.engine.submit(tickets[-1], transaction, runtime.steady_us()))
        outcomes = await asyncio.gather(*tickets, return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, BaseException) and not _is_about_erasure(outcome):
                raise outcome
        return [outcome if isinstance(outcome, Committed) else None for outcome in outcomes]


def _is_about_erasure(error: BaseException) -> bool:
    return isinstance(error, ConditionFailed) and "erased" in error.details


def _next_step(
    steps: Generator[Step, Any, Survey], answer: Any
) -> Generator[None, None, list[Transaction] | VersionVector | Survey]:
    """Send the answer to the last step; return the next one that is no pause, or the result."""
    try:
        step = steps.send(answer)
        while step is None:
            yield
            step = next(steps)
    except StopIteration as done:
        survey: Survey = done.value
        return survey
    return step
