"""Opens stores: durable logs with metadata and checkpoints, in an engine chosen by URL.

``sqlite:///relative/path.db`` and ``sqlite:////absolute/path.db`` keep a store in one SQLite file.
``postgresql://user@host/database`` keeps it on a server. ``memory:`` is private and gone when
closed; ``memory:NAME`` is shared within the process, so that a test can crash it and open it again.

An engine is one entry in ``ENGINES``, imported when a URL names it. The conformance suite runs over
that table. ``docs/formats/store.md`` specifies the disk format.
"""

from __future__ import annotations

import importlib
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from types import MappingProxyType

from crdtmem.common.addresses import NOT_SHOWN, check_store_path, mistake_in
from crdtmem.common.store_urls import is_postgres
from crdtmem.errors import ConfigError, UnknownName
from crdtmem.store.base import (
    BootReport,
    Checkpoint,
    CheckpointWriter,
    LogRecord,
    Progress,
    Store,
    VerifyReport,
    content_digest,
)
from crdtmem.system import require_posix

__all__ = [
    "ENGINES",
    "BootReport",
    "Checkpoint",
    "CheckpointWriter",
    "LogRecord",
    "Progress",
    "Store",
    "VerifyReport",
    "content_digest",
    "file_of",
    "open_store",
    "shown_store",
]


Engine = Callable[[str, str, bool], Store]
"""Opens a store; takes the URL, the part after its scheme, and ``read_only``."""


def _open_sqlite(url: str, rest: str, read_only: bool) -> Store:
    from crdtmem.store.sqlite.store import SqliteStore

    return SqliteStore(url, _sqlite_file(rest), read_only=read_only)


def _sqlite_file(rest: str) -> Path:
    path = rest.removeprefix("///")
    if not rest.startswith("///") or not path or path.endswith("/"):
        raise ConfigError(
            "the URL of the store names no file",
            hint="write sqlite:///relative/path.db or sqlite:////absolute/path.db",
        )
    check_store_path(path)
    if path == ":memory:":
        raise ConfigError(
            "the store would be a file called :memory:",
            hint="write memory: for a store that is gone when closed; such a file is "
            "sqlite:///./:memory:",
        )
    return Path(path)


def _open_memory(_url: str, rest: str, read_only: bool) -> Store:
    from crdtmem.store.memory import open_memory_store

    return open_memory_store(rest or None, read_only=read_only)


def require_psycopg() -> None:
    """Raise ``ConfigError`` if this system or installation cannot use a store on PostgreSQL."""
    require_posix("a store on PostgreSQL")
    try:
        importlib.import_module("crdtmem.store.postgres.store")
    except ImportError:
        raise ConfigError(
            "a store on PostgreSQL needs psycopg, which is not installed",
            hint="in the clone of crdtmem: pip install '.[postgres]'",
        ) from None


def _open_postgres(url: str, _rest: str, read_only: bool) -> Store:
    require_psycopg()
    from crdtmem.store.postgres.store import PostgresStore

    return PostgresStore(url, read_only=read_only)


ENGINES: Mapping[str, Engine] = MappingProxyType(
    {"sqlite": _open_sqlite, "memory": _open_memory, "postgresql": _open_postgres}
)


def open_store(url: str | os.PathLike[str], *, read_only: bool = False) -> Store:
    """Open the store at ``url``, and create it unless ``read_only``; it is locked until closed.

    A ``Path`` names a SQLite file.

    ``read_only`` opens an existing store for inspection: nothing is changed, writing methods raise
    ``StoreReadOnly``, and other readers may open it too.

    Raises ``UnknownName`` for another scheme, ``ConfigError`` for a malformed URL, ``StoreLocked``
    while another process has it open, ``StoreVersion`` for a newer format, ``StoreCorrupt``,
    ``StoreReadOnly``, ``StoreFull`` or ``StoreFailed``.
    """
    url = url if isinstance(url, str) else f"sqlite:///{os.fspath(url)}"
    engine, rest = _engine_of(url)
    return engine(url, rest, read_only)


def file_of(url: str) -> Path | None:
    """Return the file of a store, ``None`` for a store in memory; raises as ``open_store`` does."""
    engine, rest = _engine_of(url)
    return _sqlite_file(rest) if engine is _open_sqlite else None


def shown_store(url: str) -> str:
    """Return a store's URL without its passwords; a malformed one is not shown at all."""
    try:
        if not is_postgres(url):
            file_of(url)
            return url
        require_psycopg()
        from crdtmem.store.postgres.address import parse_database

        shown, parameters, *_ = parse_database(url)
        return shown.replace("@", ":***@", 1) if "password" in parameters else shown
    except ConfigError, UnknownName:
        return NOT_SHOWN


def _engine_of(url: str) -> tuple[Engine, str]:
    """Return the engine that a URL names, and the part after its scheme."""
    scheme, separator, rest = url.partition(":")
    engine = ENGINES.get("postgresql" if is_postgres(url) else scheme if separator else "")
    if engine is None:
        known = ", ".join(f"{name}:" for name in sorted(ENGINES))
        is_file = re.fullmatch(r"[\w./-]+\.(db|sqlite3?)", url) is not None
        named = repr(url) if is_file else f"the address: {mistake_in(url, ())}"
        raise UnknownName(
            f"no store engine for {named}",
            hint=f"known: {known}; a file is sqlite:///{url if is_file else 'PATH'}",
        )
    return engine, rest
