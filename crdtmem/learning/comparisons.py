"""Compares concurrent lessons (``concurrent_facts``) by durable tasks.

The key and the home of a task follow from its facts, so all learners that find a comparison add one
task. A comparison that fails waits in the queue, and holds up no other. A worker runs only while
the queue has tasks, so a space without concurrent facts gets no claims.

``docs/learning.md#concurrent-facts`` has the limits and the retries.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

from crdtmem.api.facts import Fact
from crdtmem.api.facts.reader import place_of
from crdtmem.api.jobs.job import Job, running
from crdtmem.api.jobs.problems import Item
from crdtmem.api.session import Session
from crdtmem.api.tasks.tasks import Task
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.entries import SEQUENCE_BITS
from crdtmem.crdt.facts.turns import text_digest
from crdtmem.crdt.own_records import COMPARING
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.subjects import is_refused_as_erased
from crdtmem.errors import CrdtmemError, Unreachable
from crdtmem.learning.authors import derived_from
from crdtmem.learning.concurrent_facts import ConcurrentFacts, FollowingFinders
from crdtmem.learning.feed_lease import Following, Progress
from crdtmem.learning.jobs import job_of
from crdtmem.learning.own_writes import OwnWrites
from crdtmem.learning.turn_comparer import Lesson, TurnComparer

_log = logging.getLogger("crdtmem.learning")

_CONCURRENCY: Final = 2
_FACTS_PER_TASK: Final = 500
_MOST_CLAIMS: Final = 20
_RETRY_MS, _LONGEST_RETRY_MS = 1_000, 86_400_000
"""With these pauses, the claims of a task last for three days."""

_BUSY_CHECK_S, _IDLE_CHECK_S = 5.0, 60.0
"""How often the queue is counted, which also finds a task that an operator has retried."""


@asynccontextmanager
async def comparing(
    session: Session, comparers: Mapping[SpaceName, TurnComparer], own: OwnWrites
) -> AsyncIterator[Following]:
    """Work on the comparisons of some spaces in the background, until the block ends.

    Yields the follower that finds the concurrent lessons.
    """
    session, slots = session.session(author=""), asyncio.Semaphore(_CONCURRENCY)
    queues, tasks = {}, []
    for space, comparer in comparers.items():
        job = job_of(session, "comparer", space, _log)
        queue = queues[space] = _Queue(job, session, space, comparer, slots)
        tasks.append(asyncio.create_task(job.run(queue.work)))

    @asynccontextmanager
    async def finding() -> AsyncIterator[Progress]:
        job = job_of(session, "search for concurrent facts", next(iter(comparers)), _log)
        finders = [
            ConcurrentFacts(session, space, comparer, queues[space].add, job, own)
            for space, comparer in comparers.items()
        ]
        following = FollowingFinders(job, session, finders)
        async with running(asyncio.create_task(job.run(following.run))):
            yield following

    async with running(*tasks):
        yield finding


class _Queue:
    """Adds the tasks for the concurrent lessons of a space, and works on them."""

    def __init__(
        self,
        job: Job,
        session: Session,
        space: SpaceName,
        comparer: TurnComparer,
        slots: asyncio.Semaphore,
    ) -> None:
        self._job = job
        self._session = session
        self._space = space
        self._comparer = comparer
        self._slots = slots
        self._tasks = session.space(*space, COMPARING).tasks
        self._added = asyncio.Event()

    async def add(self, lesson: Lesson, others: Sequence[Lesson], deleted_id: str) -> None:
        """Add the tasks that compare a lesson with some concurrent ones."""
        for asked, shown in self._comparer.questions(lesson, others):
            for facts in sliced(sorted(shown, key=place_of), _FACTS_PER_TASK):
                await self._add_task(asked, facts, deleted_id)

    async def _add_task(self, lesson: Lesson, facts: Sequence[Fact], deleted_id: str) -> None:
        source, compared = lesson.source, (*lesson.facts, *facts)
        await (
            derived_from(self._session, source)
            .space(*self._space, COMPARING)
            .tasks.add(
                {"source": source.id, "facts": [fact.id for fact in facts]},
                key=text_digest(" ".join([fact.dot for fact in compared]) + deleted_id),
                # These facts were here first, so their replica is usually the nearest.
                home=facts[-1].order[1] >> SEQUENCE_BITS,
                max_claims=_MOST_CLAIMS,
                retry_ms=_RETRY_MS,
                longest_retry_ms=_LONGEST_RETRY_MS,
            )
        )
        self._added.set()

    async def work(self) -> None:
        """Run a worker whenever the queue has tasks."""
        while True:
            if await self._has_tasks():
                worker = asyncio.create_task(
                    self._tasks.work(self._work_on, concurrency=_CONCURRENCY, stop=asyncio.Event())
                )
                async with running(worker):
                    while not worker.done() and await self._has_tasks():
                        await asyncio.wait([worker], timeout=_BUSY_CHECK_S)
                    if worker.done():
                        worker.result()
            with suppress(TimeoutError):
                async with asyncio.timeout(_IDLE_CHECK_S):
                    await self._added.wait()

    async def _has_tasks(self) -> bool:
        self._added.clear()
        counts = await self._tasks.counts()
        return bool(counts.waiting or counts.claimed)

    async def _work_on(self, task: Task) -> None:
        source = Item(self._space, task.value["source"])
        try:
            async with self._slots, self._job.reporting(source, has_failed=task.claims > 1):
                await self._compare(task)
        except CrdtmemError:
            raise
        except Exception as error:
            # The task stores its error, and those of other libraries may quote a turn or a key.
            raise Unreachable(
                f"the comparison raised {type(error).__name__}", hint="see the learner's log"
            ) from error

    async def _compare(self, task: Task) -> None:
        try:
            await self._comparer.compare(task.value["source"], task.value["facts"], task.claims)
        except CrdtmemError as error:
            if not is_refused_as_erased(error):
                raise
