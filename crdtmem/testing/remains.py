"""Unwinds the stacks of dead programs, since a search starts thousands of tasks and threads.

Python cannot drop a stack without running its ``finally`` blocks, and a killed process runs none.
So each line of the application raises at once while a killed program is unwound.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import logging
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dis import opmap
from types import CodeType, CoroutineType
from typing import Any, Final

from crdtmem.testing.process import CURRENT, Process, calling_program
from crdtmem.testing.replacements import Replacements, wrap
from crdtmem.testing.sources import source_of_frame
from crdtmem.testing.threads.jobs import Scheduler

_ROUNDS: Final = 200
"""How often a task or job of a dead process is cancelled before it counts as deaf to that."""

_END_OF_WITH: Final = bytes([opmap["WITH_EXCEPT_START"]])
_TOOL_IDS: Final = (5, 3, 4, 2)
"""The ids of ``sys.monitoring``, but for those of debuggers and coverage; the rarest first."""

_log = logging.getLogger("crdtmem.testing")


async def unwind(programs: Sequence[Process], scheduler: Scheduler) -> None:
    """Cancel the tasks and jobs of dead programs again at each wait, until all have ended.

    A program that ignores this, as a loop with a bare ``except`` does, is then killed.
    """
    for program in programs:
        program.is_unwinding = True
        for task in program.tasks if program.is_killed else ():
            program.suspended.update(dict.fromkeys(_wrapped_by(task.get_coro())))
        program.resume()
    if any(program.is_killed for program in programs) or not await _ended(programs, scheduler):
        for program in programs:
            program.is_killed = True
        with SILENCE:
            await _ended(programs, scheduler)


def _wrapped_by(coroutine: Any) -> list[Any]:
    """Return the coroutines that an unstarted one would await, or Python would warn of them."""
    if not _is_unstarted(coroutine):
        return []
    arguments = [*coroutine.cr_frame.f_locals.values()]
    return [one for one in (*arguments, *gc.get_referents(*arguments)) if _is_unstarted(one)]


def _is_unstarted(value: object) -> bool:
    return type(value) is CoroutineType and inspect.getcoroutinestate(value) == inspect.CORO_CREATED


async def _ended(programs: Sequence[Process], scheduler: Scheduler) -> bool:
    """Unwind programs, and return whether nothing is left of them."""
    for _ in range(_ROUNDS):
        if not any([_cancel(program, scheduler) for program in programs]):  # noqa: C419 - all
            for program in programs:
                program.release_all()
                program.new_context().run(program.own.clear)
            await asyncio.sleep(0)
            return True
        await asyncio.sleep(0)
    return False


def _cancel(program: Process, scheduler: Scheduler) -> bool:
    """Cancel what is left of a program, and return whether anything is."""
    jobs = [job for job in scheduler.of(program) if job not in scheduler.loose]
    for job in jobs:
        job.cancel()
    program.cancel_tasks()
    while program.suspended and not (program.tasks or jobs):
        program.new_context().run(_close, program.suspended.popitem()[0])
    return bool(program.tasks or jobs)


def _close(suspended: Any) -> None:
    """End a generator or coroutine, and each ``await`` of its clean-up by an error."""
    try:
        if inspect.isasyncgen(suspended):
            (suspended := suspended.aclose()).send(None)
        for _ in range(_ROUNDS):
            suspended.throw(asyncio.CancelledError())
    except (asyncio.CancelledError, GeneratorExit, Exception) as end:  # noqa: BLE001 - it is dead
        _log.debug("the generator of a dead program has ended with %r", end)


def _note_generator(real: Any, manager: Any) -> Any:
    """Keep the generator of a ``contextmanager``: a framework may enter it and never leave it."""
    program, frame = calling_program(), getattr(manager.gen, "gi_frame", None)
    if program is not None and frame is not None and source_of_frame(frame) == "application":
        program.suspended[manager.gen] = None
    return real(manager)


def note_generators(undo: ExitStack) -> None:
    """Let the context managers of programs be unwound with them, until ``undo`` closes."""
    wrap(undo, vars(contextlib)["_GeneratorContextManager"], "__enter__", _note_generator)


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
