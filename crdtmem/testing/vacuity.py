"""Fails a run whose programs have not done their work, since its checks would mean nothing."""

from __future__ import annotations

import inspect
import re
import sys
import warnings
from collections import Counter
from collections.abc import Awaitable, Iterable, Sequence
from contextlib import ExitStack
from dis import opmap
from typing import Any, Final

from crdtmem.api.tasks.tasks import Task, Tasks
from crdtmem.api.working import TRANSIENT
from crdtmem.crdt.facts.turns import LEARNING
from crdtmem.crdt.space_names import space_text
from crdtmem.memory.memory import Memory
from crdtmem.replica.tasks import SPACE_LABEL
from crdtmem.testing.failures import ProgramFailed
from crdtmem.testing.machine import Machine
from crdtmem.testing.process import calling_program
from crdtmem.testing.replacements import replace, wrap
from crdtmem.testing.sources import source_of_frame
from crdtmem.testing.threads.jobs import scheduler_of_caller

__tracebackhide__ = True  # pytest shows only the frames of the application.

_ENDED_LEASE: Final = re.compile("the lease of .* ended")
_HANDLER: Final = "a worker's handler"
_TELLING_FAILURES: Final = 3
_WAY_OUT: Final = "If the test expects that, pass allow_failed_tasks=True to run."
_DROPS_A_RESULT: Final = opmap["POP_TOP"]


def require_run(result: object, function: str) -> None:
    """Raise ``ProgramFailed`` if a function has only made a generator, without running its body."""
    if inspect.isasyncgen(result) or inspect.isgenerator(result):
        raise ProgramFailed(
            f"{function} has returned the generator {getattr(result, '__qualname__', '')}, whose "
            "body never ran. Iterate over it in a function of the test; a start with yield needs "
            "the decorator contextmanager or asynccontextmanager."
        )


def refuse_missing_awaits(undo: ExitStack) -> None:
    """Fail the test if a program's statement makes a coroutine and drops it, until ``undo``."""
    real = vars(warnings)["_warn_unawaited_coroutine"]

    def warn(coroutine: Any) -> None:
        program, scheduler, frame = calling_program(), scheduler_of_caller(), sys._getframe(1)
        is_dropped = frame.f_code.co_code[frame.f_lasti] == _DROPS_A_RESULT
        if program and scheduler and is_dropped and source_of_frame(frame) == "application":
            line = f"{frame.f_code.co_filename}:{frame.f_lineno}"
            text = f"{coroutine.__qualname__} never ran, since its call at {line} lacks an await"
            scheduler.failed(ProgramFailed(text), program)
        elif program is None or not program.is_dead:
            real(coroutine)

    replace(undo, warnings, "_warn_unawaited_coroutine", warn)


class Handlers:
    """The outcomes of the functions that crdtmem calls in one run: handlers, models and rules."""

    def __init__(self) -> None:
        self._returned: set[str] = set()
        self._failures = Counter[str]()
        self._last: dict[str, BaseException] = {}
        self._failed_before: set[tuple[str, str]] = set()
        self._served: set[str] = set()

    def watch_claims(self, undo: ExitStack) -> None:
        """Note the spaces in which the application claims tasks, until ``undo`` closes."""

        def claim(real: Any, tasks: Tasks[Any], **options: Any) -> Any:
            if calling_program() is not None and not _is_of_learner(tasks._space[:-1]):
                self._served.add(space_text(tasks._space[:-1]))
            return real(tasks, **options)

        wrap(undo, Tasks, "claim", claim)

    def note_end(self, running: Any, is_outage: bool) -> None:
        """Count the task of a worker's handler."""
        if not (running.process is None or running.process.is_dead or running.cancelled()):
            self.count(_HANDLER, running._exception, is_outage)
            if running._exception is None:
                require_run(running.result(), _HANDLER)

    def count(self, name: str, error: BaseException | None, is_outage: bool) -> None:
        """Count a call. With ``is_outage``, a fault explains that a node has failed it."""
        if error is None:
            self._returned.add(name)
        elif not (is_outage and _is_transient(error)):
            self._failures[name] += 1
            self._last[name] = error

    async def note_start(self, machine: Machine) -> None:
        """Set the tasks aside that have failed before the run."""
        self._failed_before = {*await tasks_at(machine, "failed")}

    async def check(self, machine: Machine, *, had_faults: bool) -> None:
        """Raise ``ProgramFailed`` if errors have used up a task's attempts, or failed all calls."""
        outages = _names_of(TRANSIENT) if had_faults else set()
        for (space, name), task in (await tasks_at(machine, "failed")).items():
            is_excused = _ENDED_LEASE.fullmatch(task.error) or task.error.split(":")[0] in outages
            if not (is_excused or (space, name) in self._failed_before):
                raise ProgramFailed(
                    f"the task {task.value!r:.60} in {space} has used up its {task.max_claims} "
                    f"attempts, the last by {task.error}. {_WAY_OUT}"
                ) from self._last.get(_HANDLER)
        for name, failures in self._failures.items():
            if failures >= _TELLING_FAILURES and name not in self._returned:
                raise ProgramFailed(
                    f"{name} has failed all its {failures} calls, the last by "
                    f"{self._last[name]!r}. {_WAY_OUT}"
                ) from self._last[name]
        if self._served and _HANDLER not in self._returned:
            await self._require_served_queue(machine)

    async def _require_served_queue(self, machine: Machine) -> None:
        """Raise ``ProgramFailed`` if the workers wait in spaces that never had a task."""
        spaces = {space for space, _ in await tasks_at(machine, "")}
        unserved = sorted(one for one in spaces if not _is_of_learner(one.split("/")))
        if unserved and self._served.isdisjoint(spaces):
            raise ProgramFailed(
                f"no worker got a task: the workers claim in {min(self._served)}, but the tasks "
                f"are in {unserved[0]}. {_WAY_OUT}"
            )


def _is_of_learner(space: Sequence[str]) -> bool:
    return LEARNING in space[1:]


def _is_transient(error: BaseException) -> bool:
    return BaseExceptionGroup("", [error]).split(TRANSIENT)[1] is None


def tasks_at(machine: Machine, state: str) -> Awaitable[dict[tuple[str, str], Task]]:
    """Read tasks in the node's process, so that no report lists the call."""
    return machine.process.spawn(_tasks_in(machine.memory, state))


async def _tasks_in(memory: Memory, state: str) -> dict[tuple[str, str], Task]:
    """Return the tasks in a state, or all, by the text of their space and their id."""
    spaces = {table.space for table in memory.engine.state.tables.values()}
    queues = sorted(space[:-1] for space in spaces if space[-1:] == (SPACE_LABEL,))
    return {
        (space_text(space), task.id): task
        for space in queues
        for task in await memory.space(space).tasks.list(state)
    }


def _names_of(kinds: Iterable[type]) -> set[str]:
    return {name for kind in kinds for name in (kind.__name__, *_names_of(kind.__subclasses__()))}
