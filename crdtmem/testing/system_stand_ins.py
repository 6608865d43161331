"""Does for a program what its own process would: ends what a kill leaves, and hides the others."""

from __future__ import annotations

import asyncio
import atexit
import signal
import sqlite3
import sys
from contextlib import ExitStack, suppress
from typing import Any
from weakref import ref

from crdtmem.testing.loop import NumberedTask
from crdtmem.testing.process import Process, calling_program
from crdtmem.testing.replacements import wrap
from crdtmem.testing.sources import source_of_frame


class _Connection(sqlite3.Connection):
    """A connection that allows a weak reference, so that dropping it still closes it."""


def _connect(real: Any, *given: Any, **options: Any) -> Any:
    """Open an SQLite database, whose open transaction ends with the calling program."""
    program = calling_program()
    if program is None or given[4:] or source_of_frame(sys._getframe(2)) == "crdtmem":
        return real(*given, **options)
    connection = real(*given, **{"factory": _Connection, **options, "check_same_thread": False})
    if type(connection) is not sqlite3.Connection:
        held = ref(connection, lambda _: program.releases.pop(held, None))
        program.releases[held] = lambda: _roll_back(held())
    return connection


def _roll_back(connection: sqlite3.Connection | None) -> None:
    if connection is not None:
        with suppress(sqlite3.ProgrammingError):  # It is closed.
            connection.rollback()


def _register(real: Any, function: Any, /, *given: Any, **options: Any) -> Any:
    """Leave out a program's function, which would run at the end of the test's process."""
    if calling_program() is not None and source_of_frame(sys._getframe(2)) == "application":
        return function
    return real(function, *given, **options)


def _all_tasks(real: Any, loop: Any = None) -> set[Any]:
    """Return a program's own tasks, which it may cancel or await when it shuts down."""
    tasks: set[Any] = real(loop)
    program = calling_program()
    if program is None or source_of_frame(sys._getframe(2)) == "crdtmem":
        return tasks
    current = asyncio.current_task() if asyncio._get_running_loop() else None
    return {task for task in tasks if task is current or _is_started_by(program, task)}


def _is_started_by(program: Process, task: Any) -> bool:
    if not isinstance(task, NumberedTask):  # The loop of a thread has only its program's tasks.
        return True
    frame = getattr(task.get_coro(), "cr_frame", None)
    is_of_memory = frame is not None and source_of_frame(frame) == "crdtmem"
    is_of_call = task.origin is not None and not task.origin.method
    is_own_code = frame is not None and source_of_frame(frame) == "application"
    return task.process is program and not is_of_memory and (is_own_code or is_of_call)


def _signal(real: Any, number: int, handler: Any) -> Any:
    """Leave out a program's handler: no signal is sent to a program, and the test's must stay."""
    return real(number, handler) if calling_program() is None else signal.getsignal(number)


def end_with_programs(undo: ExitStack) -> None:
    """Replace the functions that concern a whole process, until ``undo`` closes."""
    wrap(undo, asyncio, "all_tasks", _all_tasks)
    wrap(undo, signal, "signal", _signal)
    wrap(undo, sqlite3, "connect", _connect)
    wrap(undo, sqlite3.dbapi2, "connect", _connect)
    wrap(undo, atexit, "register", _register)
