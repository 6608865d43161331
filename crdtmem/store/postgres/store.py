"""``PostgresStore``: a store in a schema of a PostgreSQL server.

``postgresql://user@host/database?schema=NAME`` is a URL of libpq with the added parameter
``schema``. The server keeps a second writer out: see ``database``.

There is no mark file, so the checks of ``identity_check`` use other evidence. The token of the last
opening is in the database, and the last acknowledged position is in the memory of this process. A
process that reconnects after a failover can therefore tell whether the server lost writes. A new
process cannot, and takes a new replica id. If another process has opened the store meanwhile, this
process stops, because its state is outdated.

A backup is an SQLite file, which any node can start from.

If a managed server forbids ``pg_current_wal_lsn()`` or ``pg_control_system()``, a new process also
takes a new replica id after a mere database restart.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote, unquote_to_bytes

import psycopg

from crdtmem.errors import ConfigError, StoreError, StoreFailed, StoreLocked, without_passwords
from crdtmem.store.backup_file import write_backup
from crdtmem.store.base import BootReport, Progress
from crdtmem.store.error_translation import translated
from crdtmem.store.identity_check import (
    FRESH,
    TOKEN_BYTES,
    BootState,
    IdentityVerdict,
    StorePosition,
)
from crdtmem.store.identity_file import SECRET_BYTES
from crdtmem.store.open_transaction import PendingWrites
from crdtmem.store.postgres.backup import copy_tables
from crdtmem.store.postgres.connection import PostgresConnection, application_name
from crdtmem.store.postgres.database import PostgresDatabase, StorePlace
from crdtmem.store.postgres.scrub import scrub_tables, unscrubbed_locations
from crdtmem.store.sql.checkpoint import SqlCheckpoints
from crdtmem.store.sql.database import BOOT, REVISION
from crdtmem.store.sql.log import SqlLog
from crdtmem.store.sql.store import SqlStore
from crdtmem.store.verify import RecordCheck, no_progress

DEFAULT_SCHEMA: Final = "crdtmem_store"
_CLOSED: Final = "store.closed"
_CLUSTERED: Final = "store.clustered"
"""The metadata that replaces the mark's flags: closed cleanly, and in a cluster of several nodes.
"""

_SECRET: Final = re.compile(r"\w*(password|secret|scram_\w+_key)=")
"""The parameters of libpq that are never shown."""


class PostgresStore(SqlStore):
    """A ``Store`` in a schema of PostgreSQL; see there for the meaning of every method."""

    _database: PostgresDatabase

    def __init__(
        self,
        url: str,
        *,
        read_only: bool = False,
        before_lock: Callable[[PostgresConnection], None] | None = None,
    ) -> None:
        """Lock and open the store, and create its schema unless it exists.

        ``before_lock`` is called with each new session, before that asks for the lock.

        Raises ``ConfigError`` for a malformed URL, ``StoreLocked`` while another process has the
        store, and other ``StoreError``s.
        """
        shown, self._parameters, self._schema = parts_of(url)
        super().__init__(shown, read_only=read_only)
        self.where = shown
        self._before_lock = before_lock
        # The tokens that this process wrote, and what the server has acknowledged to it.
        self._tokens: set[bytes] = set()
        self._acknowledged = StorePosition()
        with translated("opening", self.where):
            self._open()

    def _open(self) -> None:
        """Connect, check the identity, and record the opening."""
        try:
            self._database = PostgresDatabase(
                self._parameters,
                self._schema,
                self.where,
                read_only=self.read_only,
                before_lock=self._before_lock,
            )
        except StoreLocked as error:
            # The server may not have noticed yet that this process lost its former session.
            name = str(self._parameters.get("application_name", application_name()))[:63]
            if self._tokens and error.details.get("holder") not in (None, name):
                raise self._taken_over_error() from error
            raise
        try:
            self._log = SqlLog(self._database)
            self._checkpoints = SqlCheckpoints(self._database, self._guard)
            self._boot()
        except BaseException:
            self._database.close()
            raise
        self._pending = PendingWrites(self._log.heads(), self._position.ordinal)

    def _require_usable(self) -> None:
        """Also reconnect if the session ended between two calls.

        So the first write after a restart of the server succeeds, unless the store has changed.
        """
        super()._require_usable()
        if self._database.connection.is_lost:
            pending, position, owed = self._pending, self._position, self.boot.reason
            self._end_checkpoint()
            with translated("connecting again", self.where):
                self._open()
            if self._position == position and self.boot.reason in ("", owed):
                self._pending = pending
            else:
                self._break(StoreFailed(f"{self.where} has changed: {self.boot.reason}"))

    def _boot(self) -> None:
        metadata, place = self._database.get_metadata(), self._database.place()
        if self._tokens and place.token not in self._tokens:
            raise self._taken_over_error()
        self._state = BootState.decode(metadata[BOOT]) if BOOT in metadata else BootState()
        self._position = StorePosition(self._log.last_ordinal(), int(metadata.get(REVISION, b"0")))
        verdict = self._judge(place)
        damage = self._checkpoints.load()
        self._log.load_floors()
        self.boot = BootReport(
            fresh=verdict.reason == FRESH and not self._position.ordinal,
            continuous=verdict.continuous,
            reason=verdict.reason,
            boot=self._state.boot,
            clean=_CLOSED in metadata,
            cut_records=verdict.lost_records,
            damage=damage,
            clustered=_CLUSTERED in metadata,
            is_copy=verdict.is_copy,
        )
        if not self.read_only:
            self._record_boot(place if place.is_same else StorePlace())

    def _taken_over_error(self) -> StoreLocked:
        return StoreLocked(
            f"another process has taken over {self.where}",
            hint="start this one again: it then waits for the store",
            taken_over=True,
        )

    def _judge(self, place: StorePlace) -> IdentityVerdict:
        """Return whether this is the store that made the last acknowledgement."""
        if not self._state.boot:
            return IdentityVerdict(FRESH)
        if not place.is_same:
            return IdentityVerdict("the store was copied, or restored from a dump")
        known, found = self._acknowledged, self._position
        if known.ordinal > found.ordinal or known.revision > found.revision:
            lost = max(known.ordinal - found.ordinal, 0)
            return IdentityVerdict("the server has lost acknowledged writes", lost, lost_tail=True)
        if not (place.same_timeline or self._tokens):
            did = "failed over or was restored" if place.has_timeline else "may have failed over"
            return IdentityVerdict(f"the server {did} since the store was last open")
        return IdentityVerdict(self._state.owed)

    def _record_boot(self, place: StorePlace) -> None:
        """Record this opening of the store: a new token, and any reason for a new replica id."""
        token = os.urandom(TOKEN_BYTES)
        held = self._database.held.at_boot(self._state.boot, self._state.boot + 1)
        self._state = BootState(self._state.boot + 1, token, owed=self.boot.reason)
        # The outcome of the commit may stay unknown.
        self._tokens.add(token)
        with self._database.transaction():
            self._log.raise_ordinal_floor(self._acknowledged.ordinal)
            self._database.put_metadata([(BOOT, self._state.encode()), (_CLOSED, None)])
            self._database.record_place(token, place.secret or os.urandom(SECRET_BYTES))
            self._database.put_features(held)
        self._database.held = held
        self._checkpoints.discard_leftovers()
        self._position = replace(self._position, ordinal=self._log.last_ordinal())
        self._acknowledged = self._position
        self.boot = replace(self.boot, boot=self._state.boot)

    def note_clustered(self, clustered: bool) -> None:
        """Record at once whether the store's cluster has other nodes."""
        self._require_writable()
        with self._guard("noting the cluster"), self._database.transaction():
            self._database.put_metadata([(_CLUSTERED, b"1" if clustered else None)])

    def _committed(self) -> None:
        self._acknowledged = self._position

    def tidy(self) -> None:
        """Do nothing: the server maintains itself."""
        self._require_usable()

    def reopen(self) -> None:
        """Connect again, and read back what the server holds."""
        self._require_open()
        self._end_checkpoint()
        self._database.close()
        try:
            with translated("reopening", self.where):
                self._open()
        except StoreError as error:
            self.broken = error
            raise
        self.broken = None

    def beside(self, suffix: str) -> None:
        """Return ``None``: a server has no place for files."""

    def secret(self) -> bytes:
        """Return the secret, which lies in the database."""
        self._require_usable()
        return self._database.place().secret

    def scrub(self) -> Iterator[str | None]:
        """Delete discarded checkpoints, and write the tables anew: see ``postgres.scrub``."""
        begun_in = None
        while True:
            self._require_writable()
            if begun_in is not self._database:
                # A new session may be one of another server.
                begun_in = self._database
                steps = chain(self._checkpoints.drop_retired(), scrub_tables(begun_in))
            with self._guard("scrubbing"):
                reason = next(steps, True)
            if isinstance(reason, bool):
                return
            yield reason

    def unscrubbed_locations(self) -> list[str]:
        """Return the places of the server that may keep deleted rows."""
        with self._guard("reading metadata"):
            return unscrubbed_locations(self._database)

    def _verify_engine(self, check: RecordCheck) -> None:
        """Do nothing: the server checks its own files."""

    def backup(self, path: str, *, progress: Progress | None = None) -> None:
        """Write a copy as a file of SQLite, as of now."""
        self._require_usable()
        fill = partial(copy_tables, self._database, progress=progress or no_progress)
        write_backup(Path(path), fill, self.size_bytes)

    def size_bytes(self) -> int:
        """Return the bytes of the tables on the server."""
        return sum(self.sizes().values())

    def sizes(self) -> dict[str, int]:
        """Return the bytes of the tables by kind, with the rows that await a vacuum."""
        with self._guard("measuring"):
            return self._database.sizes()

    def close(self) -> None:
        """Close the store, and record a clean end unless it is broken."""
        if self._closed:
            return
        self._closed = True
        self._end_checkpoint()
        try:
            if not (self.broken or self.read_only or self._database.connection.is_lost):
                with translated("closing", self.where), self._database.transaction():
                    self._database.put_metadata([(_CLOSED, b"1")])
        finally:
            self._database.close()


def parts_of(url: str) -> tuple[str, Mapping[str, Any], str]:
    """Return the URL without passwords, its parameters for libpq, and the schema.

    Raises ``ConfigError``, which never quotes the URL: a malformed one may show a password.
    """
    # For libpq a ? before the @ is part of the password; people also write an @ in a parameter.
    with_user = re.match(r"\w+://[^/@]*@", url)
    for begin in (0, with_user.end() if with_user else 0):
        end, _, query = url[begin:].partition("?")
        place = url[:begin] + end
        parameters = _parameters_of(place, query)
        if parameters is not None:
            break
    else:
        raise ConfigError(
            "the URL of the store is malformed",
            hint="write postgresql://user@host:5432/database?schema=NAME, and quote what is "
            "special in a URL: %40 for @, %2F for /",
        )
    options = dict(parse_qsl(query, keep_blank_values=True))
    schema = options.get("schema", DEFAULT_SCHEMA)
    if not 0 < len(schema.encode(errors="replace")) < 64 or "\0" in schema:
        raise ConfigError("a schema has a name of 1 to 63 bytes", hint="write ?schema=NAME")
    shown = "&".join(pair for pair in query.split("&") if pair and not _SECRET.match(unquote(pair)))
    place = without_passwords(place).replace(":***@", "@")
    return (f"{place}?{shown}" if shown else place), parameters, schema


def _parameters_of(place: str, query: str) -> Mapping[str, Any] | None:
    """Return what libpq reads in the two parts of a URL; ``None`` if they are malformed."""
    pairs = [pair.partition("=") for pair in query.split("&") if pair]
    try:
        # For libpq a + is no space, and an = or a space within a value has to be quoted.
        given = [
            f"{name}={quote(unquote_to_bytes(value))}"
            for name, _, value in pairs
            if unquote(name) != "schema"
        ]
        parameters = psycopg.conninfo.conninfo_to_dict(f"{place}?{'&'.join(given)}")
    except (psycopg.Error, UnicodeError):
        return None
    # An @ or a / in a password would otherwise be shown as part of a host or a port.
    ports = str(parameters.get("port", "")).replace(",", "")
    is_sound = re.match(r"\w+://[^/]*@[^/]*@", place) is None and (ports.isdecimal() or not ports)
    return parameters if is_sound else None
