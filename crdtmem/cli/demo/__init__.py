"""The demo: three regions write concurrently, one is partitioned, and no write is lost.

``run_demo`` starts a ``Cluster``, runs a ``Story`` in it and returns a report. The demo passes if
all three regions have equal digests and equal lists of conflicts, and hold every acknowledged
write. The exit code says so to programs.

However the demo ends, it leaves no process behind, and no file unless that was requested.
"""

from __future__ import annotations

import asyncio
import random
import shutil
import signal
import tempfile
import time
from pathlib import Path

from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.known import ImportPlanner, Planned
from crdtmem.api.transfer.importing.writing import EVENTS_PER_PART
from crdtmem.cli.demo.agents import MEMORY
from crdtmem.cli.demo.cluster import REGIONS, Cluster
from crdtmem.cli.demo.picture import Picture
from crdtmem.cli.demo.report import DemoOptions, DemoReport
from crdtmem.cli.demo.story import Story
from crdtmem.crdt.slices import sliced
from crdtmem.errors import CrdtmemError, InvalidValue
from crdtmem.memory.memory import Memory
from crdtmem.system.process import on_signal

__all__ = ["DemoOptions", "DemoReport", "run_demo"]


async def run_demo(options: DemoOptions, picture: Picture) -> DemoReport:
    """Run the demo, stop all processes, and return the report.

    Raises ``InvalidValue`` for invalid input (before any process starts), ``Unreachable`` if a node
    died, and ``NotCovered`` if an expected state was not reached in time.
    """
    planned = None if options.input is None else await _read_input(options.input)
    folder = Path(tempfile.mkdtemp(prefix="crdtmem-demo-"))
    chance = random.Random(options.seed)  # noqa: S311 - a story, not a secret
    report = DemoReport(options.seed, chance.choice(REGIONS))
    began_s = time.monotonic()
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None
    on_signal(loop, signal.SIGTERM, task.cancel)
    try:
        with picture:
            async with Cluster(folder, options.seed) as cluster:
                await _watched(Story(cluster, picture, report, planned))
    finally:
        on_signal(loop, signal.SIGTERM, None)
        if options.keep:
            report.data = str(folder)
        else:
            shutil.rmtree(folder, ignore_errors=True)
    report.elapsed_s = time.monotonic() - began_s
    return report


async def _read_input(path: Path) -> list[Planned]:
    """Return the transactions that would import a file into an empty memory."""
    planned: list[Planned] = []
    async with Memory.open("memory:", tune_gc=False) as empty:
        planner = ImportPlanner(empty, MEMORY, redirect=False, restore=False, spread=False)
        for events in sliced(read_events(path), EVENTS_PER_PART):
            part = await planner.plan(events)
            if part.refused:
                raise part.refused[0]
            planned += part.planned
    if not planned:
        raise InvalidValue(f"{path} holds no events", hint="give a file of JSON lines")
    return planned


async def _watched(story: Story) -> None:
    """Run the story and refresh the picture meanwhile; a dead node ends both."""
    try:
        async with asyncio.TaskGroup() as group:
            watching = group.create_task(story.watch())
            await story.run()
            watching.cancel()
    except BaseExceptionGroup as group_error:
        raise _first_of_ours(group_error) from group_error


def _first_of_ours(error: BaseException) -> BaseException:
    """Return the first ``CrdtmemError`` of a group, or else its first error."""
    while isinstance(error, BaseExceptionGroup):
        ours = error.subgroup(CrdtmemError)
        error = (ours or error).exceptions[0]
    return error
