"""Workers of three regions do many tasks, while links are cut and nodes and workers are killed."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from crdtmem import ConditionFailed, Session, Unreachable, connect
from crdtmem.errors import CrdtmemError
from tests.support.depth import deep
from tests.support.linked import LinkedNodes, linked_nodes
from tests.support.waiting import eventually_answered, every

_REGIONS = ("eu", "us", "ap")
_LEASE_MS = 5_000


class Crew:
    """Workers at all nodes, and what they know: how often each task was done, and what failed."""

    def __init__(self, regions: LinkedNodes) -> None:
        self.regions = regions
        self.done: Counter[str] = Counter()
        self.doubtful: set[str] = set()
        self.refused = self.abandoned = self.strikes = 0

    async def work(self, number: int) -> None:
        """Work at one node. A worker whose node is down waits for it."""
        random, url = Random(number), self.regions.nodes[_REGIONS[number % 3]].url
        async for _ in every(0.1):
            with suppress(CrdtmemError):
                async with connect(url, timeout_ms=3_000) as memory:
                    await self._work_there(memory.session(author=f"w{number}"), random)

    async def _work_there(self, session: Session, random: Random) -> None:
        tasks = session.space("jobs").tasks
        while True:
            task = await tasks.claim(for_ms=_LEASE_MS, timeout_ms=2_000)
            if task is not None and random.random() < 0.05:
                # As if the worker had died.
                self.abandoned += 1
            elif task is not None:
                try:
                    await tasks.done(task)
                    self.done[task.id] += 1
                except ConditionFailed:
                    self.refused += 1
                except Unreachable:
                    self.doubtful.add(task.id)
                    raise

    async def strike(self, pause_s: float) -> None:
        """Cut one region off and kill the node of the next one, in turn."""
        async for _ in every(pause_s):
            self.regions.part(_REGIONS[self.strikes % 3])
            node = self.regions.nodes[_REGIONS[(self.strikes + 1) % 3]]
            await asyncio.to_thread(node.kill)
            await self.regions.start(node)
            self.regions.join()
            self.strikes += 1


async def trial(
    folder: Path, tasks: int, workers: int, patience_s: float, pause_s: float = 1
) -> Crew:
    """Let workers do tasks of all regions; every node must then show all of them as done."""
    async with linked_nodes(folder, _REGIONS) as regions:
        for number, node in enumerate(regions.nodes.values()):
            async with connect(node.url) as memory, memory.transaction() as draft:
                for value in range(number, tasks, 3):
                    await draft.space("jobs").tasks.add(value, max_claims=99)
        crew = Crew(regions)
        running = [asyncio.create_task(crew.work(number)) for number in range(workers)]
        running.append(asyncio.create_task(crew.strike(pause_s)))

        async def are_all_done() -> bool:
            if len(crew.done.keys() | crew.doubtful) < tasks:
                return False
            for node in regions.nodes.values():
                try:
                    async with connect(node.url) as memory:
                        held = await memory.space("jobs").tasks.list("done", limit=tasks + 1)
                except CrdtmemError:
                    return False
                if sorted(task.value for task in held) != list(range(tasks)):
                    return False
                # A call that was cut off may have finished its task nevertheless.
                assert {task.id for task in held} <= crew.done.keys() | crew.doubtful
            return True

        try:
            await eventually_answered(are_all_done, "end of all tasks", timeout_s=patience_s)
        finally:
            for one in running:
                one.cancel()
            await asyncio.gather(*running, return_exceptions=True)
        return crew


@pytest.mark.deep
@pytest.mark.timeout(300)
def test_each_task_is_done_once_by_workers_of_three_regions(short_folder: Path) -> None:
    crew = asyncio.run(trial(short_folder, deep(60), 9, 200))
    assert set(crew.done.values()) == {1}
    assert crew.strikes
