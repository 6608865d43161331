"""An SQLite connection that a forked child never closes, and the check of SQLite's version.

SQLite writes the log back into the file, and deletes it, when a connection is closed. In a child
that inherited the connection, this would damage the parent's open database.
"""

from __future__ import annotations

import os
import sqlite3
from pathlib import Path
from typing import Any, Final

from crdtmem.common.ownership import forget_forever, in_children
from crdtmem.errors import ConfigError
from crdtmem.system.files import open_file

_OLDEST: Final = (3, 37, 0)
"""The first version with ``STRICT`` tables, which refuse values of the wrong type."""


def require_sqlite() -> None:
    """Raise ``ConfigError`` if Python was built with an SQLite that is too old."""
    if sqlite3.sqlite_version_info < _OLDEST:
        wanted = ".".join(map(str, _OLDEST[:2]))
        raise ConfigError(
            f"this Python has SQLite {sqlite3.sqlite_version}, and crdtmem needs {wanted}",
            hint="use a Python that brings a newer one, or update the system's libsqlite3",
        )


class SqliteConnection(sqlite3.Connection):
    """A SQLite connection that a forked child never closes.

    Pass the class to ``sqlite3.connect`` as ``factory``.
    """

    _is_in_memory = False

    def __init__(self, database: str | Path, *args: Any, **kwargs: Any) -> None:
        require_sqlite()
        super().__init__(database, *args, **kwargs)
        self._descriptor: int | None = None
        self._is_in_memory = database == ":memory:"
        in_children(self)

    def __del__(self) -> None:
        """Close a database in memory quietly; Python 3.13 and later warn of an unclosed file.

        A simulated machine that crashes closes nothing, and its disk outlives all its stores.
        """
        if self._is_in_memory:
            self.close()
        else:
            getattr(super(), "__del__", lambda: None)()

    def descriptor(self, path: Path) -> int:
        """Return a descriptor of the database file, for reading and writing. Raises ``OSError``.

        It stays open with the connection: closing it would release SQLite's locks on the file.
        """
        if self._descriptor is None:
            self._descriptor = open_file(path, os.O_RDWR)
        return self._descriptor

    def close(self) -> None:
        """Close the connection, and then the descriptor."""
        super().close()
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def after_fork(self) -> None:
        """Never close this connection in a child."""
        forget_forever(self)
