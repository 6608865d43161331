"""Unwinds the stacks of dead programs, since a search starts thousands of tasks and threads.

Python cannot drop a stack without running its ``finally`` blocks, and a killed process runs none.
So each line of the application raises at once while a killed program is unwound.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import AsyncGenerator, Sequence
from contextlib import ExitStack, nullcontext
from dis import opmap
from types import CodeType
from typing import Any, Final

from crdtmem.testing.process import CURRENT, Process
from crdtmem.testing.replacements import Replacements
from crdtmem.testing.sources import source_of_frame
from crdtmem.testing.threads.jobs import Scheduler

_CANCELLATIONS: Final = 1_000
"""How often a task of a dead process is cancelled before it counts as deaf to that."""

_END_OF_WITH: Final = bytes([opmap["WITH_EXCEPT_START"]])
_TOOL_IDS: Final = (5, 3, 4, 2)
"""The ids of ``sys.monitoring``, but for those of debuggers and coverage; the rarest first."""

_log = logging.getLogger("crdtmem.testing")


async def unwind(programs: Sequence[Process], scheduler: Scheduler) -> None:
    """Cancel the tasks and jobs of dead programs again at each wait, until all have ended."""
    with SILENCE if any(program.is_killed for program in programs) else nullcontext():
        for program in programs:
            program.is_unwinding = True
            program.resume()
        for _ in range(_CANCELLATIONS):
            if not any([_cancel(program, scheduler) for program in programs]):  # noqa: C419 - all
                break
            await asyncio.sleep(0)
        for program in programs:
            program.release_all()
            program.new_context().run(program.own.clear)
        await asyncio.sleep(0)


def _cancel(program: Process, scheduler: Scheduler) -> bool:
    """Cancel what is left of a program, and return whether anything is."""
    jobs = [job for job in scheduler.of(program) if job not in scheduler.loose]
    for job in jobs:
        job.give_turn()
    program.cancel_tasks()
    if not program.tasks:
        generators, program.generators = [*program.generators], type(program.generators)()
        for generator in generators:
            program.new_context().run(_close, generator)
    return bool(program.tasks or jobs)


def _close(generator: AsyncGenerator[Any]) -> None:
    """Close a generator, and end each ``await`` of its clean-up by an error."""
    try:
        (closing := generator.aclose()).send(None)
        for _ in range(_CANCELLATIONS):
            closing.throw(asyncio.CancelledError())
    except (asyncio.CancelledError, Exception) as end:  # noqa: BLE001 - it has no node
        _log.debug("the generator of a dead program has ended with %r", end)


def _silence(undo: ExitStack) -> None:
    monitoring = sys.monitoring
    tool = next(one for one in _TOOL_IDS if monitoring.get_tool(one) is None)
    monitoring.use_tool_id(tool, "crdtmem.testing")
    undo.callback(monitoring.free_tool_id, tool)
    # A function of one line, such as a lambda, may have no event for that line.
    for event in monitoring.events.PY_START, monitoring.events.LINE:
        monitoring.register_callback(tool, event, _refuse_line)
    monitoring.set_events(tool, monitoring.events.PY_START | monitoring.events.LINE)
    undo.callback(monitoring.set_events, tool, monitoring.events.NO_EVENTS)


SILENCE: Final = Replacements(_silence)
"""Within this context manager, no line of a killed application runs."""


def _refuse_line(code: CodeType, _place: int) -> object:
    frame = sys._getframe(1)
    if source_of_frame(frame) != "application":
        return sys.monitoring.DISABLE
    process = CURRENT.get()
    # A ``with`` block may end: its manager would otherwise be finalised at some later time.
    ends_block = _END_OF_WITH in code.co_code[frame.f_lasti : frame.f_lasti + 4 : 2]
    if process is not None and process.is_killed and not ends_block:
        raise GeneratorExit  # The finaliser of a generator accepts only this error.
    return None
