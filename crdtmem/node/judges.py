"""Runs the judge of the settings ``judge.*`` for each of their spaces, while the node may."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.space_names import parse_space
from crdtmem.node.health.alarms import WARNING, Finding
from crdtmem.node.settings import JudgeSettings
from crdtmem.recall.model_judge import ModelJudge

if TYPE_CHECKING:
    from crdtmem.api.facts.judging import Judged, Screen
    from crdtmem.memory import Memory

AUTHOR: Final = "judge"
"""The author of a node's verdicts, by which ``undo`` takes them back."""

_CHECK_S: Final = 1.0


class NodeJudges:
    """The judges of one node, and their failures."""

    def __init__(self, memory: Memory, settings: JudgeSettings) -> None:
        self._memory = memory
        self._settings = settings
        self._key = settings.key()
        spaces = {parse_space(name) for name in settings.spaces}
        # A space below another one is judged with that.
        self._spaces = sorted(
            [one for one in spaces if not any(one[:end] in spaces for end in range(len(one)))]
        )
        self._running: dict[SpaceName, asyncio.Task[None]] = {}
        self._failures: dict[SpaceName, str] = {}
        self._supervisor: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to judge, if the settings name a judge."""
        if self._spaces:
            self._supervisor = asyncio.create_task(self._supervise())

    async def stop(self) -> None:
        """End all judges, which give their leases up. Idempotent."""
        tasks = [task for task in (self._supervisor, *self._running.values()) if task is not None]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def _supervise(self) -> None:
        """Start each judge once the node may run it, and again after it has ended."""
        while True:
            for space in self._spaces:
                task = self._running.get(space)
                if task is not None and task.done():
                    del self._running[space]
                    if not task.cancelled():
                        self._failures[space] = repr(task.exception())
                elif not self._may_judge(space):
                    if task is not None:
                        task.cancel()
                elif task is None:
                    self._running[space] = asyncio.create_task(self._judge(space))
            await asyncio.sleep(_CHECK_S)

    def _may_judge(self, space: SpaceName) -> bool:
        """Return whether the node writes, has caught up, and holds all spaces below a space."""
        engine = self._memory.engine
        if (shard := engine.replica.shard) is not None:
            owners = set(shard.map.placement.owners_below(space))
            if shard.number in owners and len(owners) > 1:
                self._failures[space] = "its tenants are on several shards: use `crdtmem judge`"
            if owners != {shard.number}:
                return False
        return engine.replica.writable and not engine.membership.state_wait.is_waiting

    async def _judge(self, space: SpaceName) -> None:
        # Imported late, so that a node is ready sooner.
        from crdtmem.api.facts.judge_lease import takeover_after

        settings = self._settings

        def note(counts: Judged) -> None:
            self._failures[space] = counts.failure

        self._failures.pop(space, None)
        session = self._memory.session(author=AUTHOR, trust=settings.trust)
        await session.space(*space).facts.keep_judging(
            ModelJudge(settings.url, settings.model, key=self._key, timeout_ms=settings.timeout_ms),
            takeover_ms=takeover_after(settings.timeout_ms),
            nearest=settings.nearest_facts,
            calls_per_hour=settings.calls_per_hour,
            screen=await asyncio.to_thread(_new_screen) if settings.screen else None,
            below=True,
            everybody=True,
            progress=note,
        )

    def findings(self) -> Iterator[Finding]:
        """Yield a finding if a judge fails. It names no space, since ``/readyz`` is public."""
        if failure := next(filter(None, self._failures.values()), ""):
            yield Finding(
                "judge", WARNING, f"new facts are not judged: {failure}",
                "see the settings judge.* and the model's server; the facts are judged afterwards",
            )  # fmt: skip


def _new_screen() -> Screen:
    # Imported late, and on a thread: it loads numpy.
    from crdtmem.recall.pair_screen import PairScreen

    return PairScreen()
