"""The methods of ``AgentMemory`` that wait for its learner, and queue turns for it again."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from weakref import finalize

from crdtmem.agent.background_work import BackgroundWork
from crdtmem.agent.team_state import TeamState
from crdtmem.api.facts.model_calls import CallBudget
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.user_groups import groups_of
from crdtmem.learning.counts import Learned
from crdtmem.learning.extractor import Extractor
from crdtmem.learning.failed_turns import FailedTurn, failed_turns
from crdtmem.learning.relearning import relearn
from crdtmem.synchronous.reach import AdapterMemory, sync_method


class BackgroundLearning:
    """The part of ``AgentMemory`` that learns."""

    def __init__(
        self,
        memory: AdapterMemory,
        space: SpaceName,
        spread: bool,
        extractor: Extractor | None,
        calls_per_hour: int,
        team: TeamState | None = None,
    ) -> None:
        CallBudget(calls_per_hour)
        self._memory = memory
        self._space = space
        self._groups = groups_of(space) if spread else []
        self._spaces = self._groups or [space]
        self._work = BackgroundWork(memory, space, self._groups, extractor, calls_per_hour, team)
        self._tasks = self._work.tasks
        if memory.has_own_thread:  # In virtual time, no run may depend on the garbage collector.
            finalize(self, self._work.retire).atexit = False

    async def await_learning(self, *, timeout_ms: int = 60_000) -> bool:
        """Wait until the turns that are stored so far are learned; return whether they are.

        That includes the waiting turns of other programs. If one of those fails, or a turn that was
        stored or queued here, the result is false once; ``failed_turns`` goes on listing that turn.
        After 1,000 turns without a wait, any failed turn of the space counts for the next wait.
        """

        async def wait(memory: Any) -> bool:
            self._work.start(memory)
            return await self._work.wait(timeout_ms, memory, self._spaces)

        return await self._memory.ask(wait)

    wait_for_learning = sync_method(await_learning)
    """Do the same as ``await_learning``, and block."""

    async def afailed_turns(self, *, limit: int = 1_000) -> list[FailedTurn]:
        """Return at most ``limit`` turns that any learner has set aside, with the reasons.

        A turn that the model refuses or answers unreadably is set aside after two attempts, or
        three if other turns precede it: the last attempt omits those, in case a content filter
        objects to them. Other failures pause that user, and set the turn aside after four attempts,
        or six if they resemble an outage. Each learner counts its own attempts.

        After two consecutive failures the learner probes the model with "Hello.". If the model is
        down, all users pause for up to a minute at a time, or as long as the service asks.
        """
        return await self._memory.ask(lambda memory: failed_turns(memory, self._spaces, limit))

    failed_turns = sync_method(afailed_turns)
    """Do the same as ``afailed_turns``, and block."""

    async def arelearn(self, *, user: str | None = None, all_turns: bool = False) -> int:
        """Queue the failed turns of a ``user`` or of everybody again; return their number.

        With ``all_turns`` the other turns are read again too, and get the facts that an earlier
        model has missed. A turn is left alone if it was replaced, or if one of its facts was
        deleted, undone, corrected or replaced. A fact whose matter has ended since is not added.

        New turns go first, and queued turns use about half of the calls that new turns leave.
        """

        async def queue(memory: Any) -> int:
            self._work.start(memory)
            session = self._memory.writer(memory)
            return await relearn(
                session,
                self._spaces,
                user=user,
                all_turns=all_turns,
                note_task=self._work.old_tasks.append,
            )

        return await self._memory.ask(queue)

    relearn = sync_method(arelearn)
    """Do the same as ``arelearn``, and block."""

    @property
    def learned(self) -> Learned:
        """The counts of this program's learner, with its present failure and backlog."""
        return replace(self._work.counts)
