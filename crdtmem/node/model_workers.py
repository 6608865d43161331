"""Runs the models of the settings ``judge.*`` and ``learn.*`` for their spaces, if the node may."""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.user_groups import groups_of
from crdtmem.crdt.space_names import parse_space
from crdtmem.learning.model_judge import ModelJudge
from crdtmem.node.health.alarms import WARNING, Finding
from crdtmem.node.settings import JudgeSettings, LearnSettings

if TYPE_CHECKING:
    from crdtmem.api.facts.judging import Judged, Screen
    from crdtmem.api.jobs.job import Job
    from crdtmem.learning.counts import Learned
    from crdtmem.memory.memory import Memory

AUTHOR: Final = "judge"
"""The author of a node's verdicts, by which ``undo`` takes them back."""

_CHECK_S: Final = 1.0
_COUNT_S: Final = 5.0


class _SpaceWorkers(ABC):
    """A worker for each of some spaces, and their failures."""

    job_name: str
    log: logging.Logger

    def __init__(self, memory: Memory, spaces: Iterable[SpaceName]) -> None:
        self._memory = memory
        self.spaces = sorted(spaces)
        self._running: dict[SpaceName, asyncio.Task[None]] = {}
        self._failures: dict[SpaceName, str] = {}
        self._supervisor: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the workers, if the settings name any space."""
        if self.spaces:
            self._supervisor = asyncio.create_task(self._supervise())

    async def stop(self) -> None:
        """End all workers, which give their leases up. Idempotent."""
        tasks = [task for task in (self._supervisor, *self._running.values()) if task is not None]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def _supervise(self) -> None:
        """Let each worker run while the node may run it."""
        while True:
            for space in self.spaces:
                task = self._running.get(space)
                if task is not None and task.done():
                    del self._running[space]
                elif not (self._holds(space) and self._is_ready()):
                    if task is not None:
                        task.cancel()
                elif task is None:
                    self._running[space] = asyncio.create_task(self._keep_working(space))
            await asyncio.sleep(_CHECK_S)

    async def _keep_working(self, space: SpaceName) -> None:
        # Imported late, so that a node is ready sooner.
        from crdtmem.learning.jobs import job_of

        self._failures.pop(space, None)
        job = job_of(self._memory, self.job_name, self._own_spaces(space)[0], self.log)
        job.on_failure = partial(self._failures.__setitem__, space)
        await job.run(partial(self._work, space, job))

    def _own_spaces(self, space: SpaceName) -> list[SpaceName]:
        """Return the spaces in which the worker of a space works."""
        return [space]

    def _is_ready(self) -> bool:
        """Return whether the node writes, and has caught up."""
        engine = self._memory.engine
        return engine.replica.writable and not engine.membership.state_wait.is_waiting

    def _failure(self) -> str:
        """Return the error of a worker; it names no space, since ``/readyz`` is public."""
        return next(filter(None, self._failures.values()), "")

    @abstractmethod
    def _holds(self, space: SpaceName) -> bool:
        """Return whether the node's shard has all that the worker of a space needs."""

    @abstractmethod
    async def _work(self, space: SpaceName, job: Job) -> None:
        """Run the worker of a space until it is cancelled."""


class NodeJudges(_SpaceWorkers):
    """The judges of one node."""

    job_name, log = "judge", logging.getLogger("crdtmem.judge")

    def __init__(self, memory: Memory, settings: JudgeSettings) -> None:
        spaces = {parse_space(name) for name in settings.spaces}
        # A space below another one is judged with that.
        tops = [one for one in spaces if not any(one[:end] in spaces for end in range(len(one)))]
        super().__init__(memory, tops)
        self._settings = settings
        self._key, self._headers = settings.key(), settings.headers()

    def _holds(self, space: SpaceName) -> bool:
        if (shard := self._memory.engine.replica.shard) is None:
            return True
        owners = set(shard.map.placement.owners_below(space))
        if shard.number in owners and len(owners) > 1:
            self._failures[space] = "its tenants are on several shards: use `crdtmem judge`"
        return owners == {shard.number}

    async def _work(self, space: SpaceName, job: Job) -> None:
        # Imported late, so that a node is ready sooner.
        from crdtmem.api.jobs.lease import takeover_after

        settings = self._settings

        def note(counts: Judged) -> None:
            self._failures[space] = counts.failure

        facts = self._memory.session(author=AUTHOR, trust=settings.trust).space(space)._facts()
        judge = ModelJudge(
            settings.url,
            settings.model,
            key=self._key,
            timeout_ms=settings.timeout_ms,
            headers=self._headers,
        )
        screen = await asyncio.to_thread(_new_screen) if settings.screen else None
        judging = facts._judging(judge, settings.nearest_facts, screen, below=True, everybody=True)
        takeover_ms = takeover_after(settings.timeout_ms)
        await facts._keep_judging(job, judging, settings.calls_per_hour, takeover_ms, note)

    def findings(self) -> Iterator[Finding]:
        """Yield a finding if a judge fails."""
        if failure := self._failure():
            yield Finding(
                "judge", WARNING, f"new facts are not judged: {failure}",
                "see the settings judge.* and the model's server; the facts are judged afterwards",
            )  # fmt: skip


class NodeLearners(_SpaceWorkers):
    """The learners of one node."""

    job_name, log = "learner", logging.getLogger("crdtmem.learning")

    def __init__(self, memory: Memory, settings: LearnSettings) -> None:
        super().__init__(memory, set(map(parse_space, settings.spaces)))
        self._counts: dict[SpaceName, Learned] = {}
        self._set_aside: dict[SpaceName, str] = {}
        self._settings = settings
        self._key, self._headers = settings.key(), settings.headers()

    def _holds(self, space: SpaceName) -> bool:
        return bool(self._own_spaces(space))

    def _own_spaces(self, space: SpaceName) -> list[SpaceName]:
        return self._on_this_shard([space, *groups_of(space)])

    def _on_this_shard(self, spaces: list[SpaceName]) -> list[SpaceName]:
        """Return the spaces on this shard. A worker ends when one leaves, and is started again."""
        shard = self._memory.engine.replica.shard
        return [one for one in spaces if shard is None or shard.owns(one)]

    async def _spaces_with_turns(self, space: SpaceName) -> list[SpaceName]:
        from crdtmem.learning.presence import spaces_with_turns

        found = await spaces_with_turns(self._memory, space, spread=self._settings.spread)
        return self._on_this_shard(found) or [space]

    async def announce(self) -> None:
        """Mark the spaces now if the node can write, so that its first turns get tasks."""
        for space in filter(self._holds, self.spaces if self._is_ready() else ()):
            # Imported late, so that a node without learners is ready sooner.
            from crdtmem.learning.presence import announce

            await announce(self._memory, partial(self._spaces_with_turns, space))

    async def _work(self, space: SpaceName, job: Job) -> None:
        # Imported late, so that a node is ready sooner.
        from crdtmem.learning.failed_turns import failed_summary
        from crdtmem.learning.learner import Learner
        from crdtmem.learning.model_extractor import ModelExtractor

        settings = self._settings
        learner = Learner(
            self._memory.session(trust=settings.trust),
            space,
            ModelExtractor(
                settings.url,
                settings.model,
                key=self._key,
                timeout_ms=settings.timeout_ms,
                headers=self._headers,
                temperature=None if settings.provider_temperature else 0,
            ),
            calls_per_hour=settings.calls_per_hour,
            progress=lambda counts: self._failures.update({space: counts.failure}),
        )
        find_spaces = partial(self._spaces_with_turns, space)
        self._counts[space] = learner.counts
        running = asyncio.create_task(learner.serve(find_spaces, stop=asyncio.Event()))
        try:
            while not running.done():
                self._set_aside[space] = await failed_summary(self._memory, await find_spaces())
                await asyncio.wait([running], timeout=_COUNT_S)
        finally:
            del self._counts[space]
            self._set_aside.pop(space, None)
            running.cancel()
            await asyncio.wait([running])
        running.result()

    def findings(self) -> Iterator[Finding]:
        """Yield the most urgent finding: a learner fails, lacks calls, or has set turns aside."""
        if failure := self._failure():
            yield Finding(
                "learning", WARNING, f"no facts are learned from new turns: {failure}",
                "see the settings learn.* and the model's server; the turns are learned afterwards",
            )  # fmt: skip
        elif backlog := max((one.backlog_text() for one in self._counts.values()), default=""):
            yield Finding("learning", WARNING, backlog, "raise learn.calls_per_hour, or wait")
        elif set_aside := max(self._set_aside.values(), default=""):
            yield Finding("learning", WARNING, set_aside, "see `crdtmem relearn SPACE --list`")


def _new_screen() -> Screen:
    # Imported late, and on a thread: it loads numpy.
    from crdtmem.recall.pair_screen import PairScreen

    return PairScreen()
