"""Does for a killed program what the operating system would: it ends what the process has left."""

from __future__ import annotations

import atexit
import sqlite3
import sys
from contextlib import ExitStack, suppress
from typing import Any
from weakref import ref

from crdtmem.testing.process import calling_program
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


def end_with_programs(undo: ExitStack) -> None:
    """Replace ``sqlite3.connect`` and ``atexit.register`` until ``undo`` closes."""
    wrap(undo, sqlite3, "connect", _connect)
    wrap(undo, sqlite3.dbapi2, "connect", _connect)
    wrap(undo, atexit, "register", _register)
