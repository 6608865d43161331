"""``PostgresStore``: a store in a schema of a PostgreSQL server.

``address`` reads its URL, such as ``postgresql://user@host/database?schema=NAME``. The server keeps
a second writer out: see ``database``.

There is no mark file, so the checks of ``identity_check`` use other evidence. The token of the last
opening is in the database, and the last acknowledged position is in the memory of this process. A
process that reconnects after a failover can therefore tell whether the server lost writes, and puts
them back (``recent``), unless an operator has restored a dump or a point in time. If another
process has opened the store meanwhile, this process stops, because its state is outdated.

A new process cannot tell by itself. It asks the ``witness`` that it was given, or else leaves the
store to the former process for ``RETURN_S``. Without evidence it takes a new replica id.

A backup is an SQLite file, from which any node can be restored.

If a managed server forbids ``pg_current_wal_lsn()`` or ``pg_control_system()``, a new process also
takes a new replica id after a mere database restart.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

from crdtmem.common.wall_clock import now_us
from crdtmem.errors import StoreCorrupt, StoreError, StoreFailed, StoreLocked
from crdtmem.store.backup_file import write_backup
from crdtmem.store.base import BootReport, Progress, content_digest
from crdtmem.store.engine import HISTORY
from crdtmem.store.error_translation import translated
from crdtmem.store.identity_check import (
    FRESH,
    TOKEN_BYTES,
    BootState,
    IdentityVerdict,
    StorePosition,
)
from crdtmem.store.identity_file import SECRET_BYTES
from crdtmem.store.migrations import migrate_postgres
from crdtmem.store.open_transaction import PendingWrites
from crdtmem.store.postgres.address import parse_store
from crdtmem.store.postgres.backup import copy_tables
from crdtmem.store.postgres.connection import PostgresConnection, application_name
from crdtmem.store.postgres.database import PostgresDatabase, StorePlace
from crdtmem.store.postgres.recent import RecentCommits, Tail, put_back
from crdtmem.store.postgres.scrub import scrub_tables, unscrubbed_locations
from crdtmem.store.sql.checkpoint import SqlCheckpoints
from crdtmem.store.sql.database import BOOT, REVISION
from crdtmem.store.sql.log import SqlLog
from crdtmem.store.sql.store import SqlStore
from crdtmem.store.verify import RecordCheck, no_progress

RETURN_S: Final = 5.0
"""How long after a failover a new process waits for the process that had the store before."""

_PING_S: Final = 60.0
_OWNER: Final = "replica"
"""The caller's metadata with the replica id."""

_CLOSED: Final = "store.closed"
_CLUSTERED: Final = "store.clustered"
"""The metadata that replaces the mark's flags: closed cleanly, and in a cluster of several nodes.
"""


class Found(NamedTuple):
    """A store as it is found: its last boot, whether that ended cleanly, and the end of its log."""

    state: BootState
    is_clean: bool
    has_failed_over: bool
    position: StorePosition
    heads: Mapping[int, int]


class Witnessed(NamedTuple):
    """What other processes know of a store: its latest ``boot``, and a position acknowledged in it.

    ``is_last`` says that no process can have acknowledged more. ``tails`` may continue its log.
    """

    boot: int
    position: StorePosition
    is_last: bool
    tails: Sequence[Tail] = ()


type Witness = Callable[[Found], Witnessed]


class _FormerProcessFirst(Exception):
    """The process that had the store before a failover may be about to reconnect."""


class PostgresStore(SqlStore):
    """A ``Store`` in a schema of PostgreSQL; see there for the meaning of every method."""

    _database: PostgresDatabase

    def __init__(
        self,
        url: str,
        *,
        read_only: bool = False,
        before_lock: Callable[[PostgresConnection], None] | None = None,
        witness: Witness | None = None,
    ) -> None:
        """Lock and open the store, and create its schema unless it exists.

        ``before_lock`` is called with each new session, before that asks for the lock. ``witness``
        is called once under the lock, unless the store is new or a copy.

        Raises ``ConfigError`` for a malformed URL, ``StoreLocked`` while another process has the
        store, and other ``StoreError``s.
        """
        self._address = parse_store(url)
        self.where = self._address.shown
        super().__init__(self.where, read_only=read_only)
        self._before_lock = before_lock
        # The tokens that this process wrote, and what the server has acknowledged to it.
        self._tokens: set[bytes] = set()
        self._first_boot = 0
        self._acknowledged = StorePosition()
        self.recent = RecentCommits()
        """The end of the log, which outlasts the store's session."""
        self._put_back = 0
        self._witness = witness
        self._gives_way = witness is None and not read_only
        self._pinged_s = time.monotonic()
        with translated("opening", self.where):
            try:
                self._open()
            except _FormerProcessFirst:
                time.sleep(RETURN_S)
                self._open()

    def _open(self) -> None:
        """Connect, check the identity, and record the opening."""
        try:
            self._database = PostgresDatabase(
                self._address, read_only=self.read_only, before_lock=self._before_lock
            )
        except StoreLocked as error:
            # The server may not have noticed yet that this process lost its former session.
            name = str(self._address.parameters.get("application_name", application_name()))[:63]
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
            self._reconnect()

    def _reconnect(self) -> None:
        """Open a new session, and go on in it if the store is unchanged; else break the store."""
        pending, position, owed = self._pending, self._position, self.boot.reason
        self._end_checkpoint()
        with translated("connecting again", self.where):
            self._open()
        if self._position != position or self.boot.reason not in ("", owed):
            self._break(StoreFailed(f"{self.where} has changed: {self.boot.reason}", changed=True))
        self._pending, self.broken = pending, None

    def _boot(self) -> None:
        metadata, place = self._database.get_metadata(), self._database.place()
        state = BootState.decode(metadata[BOOT]) if BOOT in metadata else BootState()
        if self._tokens and place.token not in self._tokens:
            # The server may have lost this process's openings too.
            is_own = content_digest(place.secret) == self.recent.known.lineage
            if not (is_own and state.boot < self._first_boot):
                raise self._taken_over_error()
        self._state = state
        self._position = StorePosition(self._log.last_ordinal(), int(metadata.get(REVISION, b"0")))
        self._log.load_floors()
        witnessed = self._ask_witness(place, is_clean=_CLOSED in metadata)
        if tail := self._missing_tail(witnessed.tails, metadata):
            self._append_again(tail)
            metadata = self._database.get_metadata()
        verdict = self._judge(place, witnessed)
        damage = self._checkpoints.load()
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
            put_back=self._put_back,
        )
        if not self.read_only:
            self._record_boot(place if place.is_same else StorePlace(), witnessed.boot + 1)
            self._begin_keeping(metadata)

    def may_take(self, tail: Tail) -> bool:
        """Return whether a tail is of this store, and no operator has restored the store since."""
        with self._guard("reading metadata"):
            return self._may_take(tail)

    def _may_take(self, tail: Tail) -> bool:
        # A store that was restored from a dump has another secret.
        is_same = tail.lineage == content_digest(self._database.place().secret)
        return is_same and not self._database.has_recovery_target()

    def _missing_tail(self, tails: Sequence[Tail], metadata: Mapping[str, bytes]) -> Tail | None:
        """Return the latest tail that continues the log, if the store lacks anything of it."""
        found = self._position
        for tail in sorted(tails, key=lambda one: -one.boot):
            is_later = tail.boot > self._state.boot or tail.revision > found.revision
            if (
                (tail.records or is_later)
                and tail.anchor is not None
                and tail.anchor.ordinal == found.ordinal
                and tail.owner == metadata.get(_OWNER)
                and tail.is_anchored(self._log.heads(), self._log.at([found.ordinal], self.where))
                and self._may_take(tail)
            ):
                return tail
        return None

    def _append_again(self, tail: Tail) -> None:
        """Put a tail back, durably. The store then counts as that of the tail's last commit."""
        database, revision = self._database, max(self._position.revision, tail.revision)
        with database.transaction():
            put_back(tail, database, self._log, revision)
        database.format = max(database.format, tail.format)
        self._log.load_floors()
        self._state = replace(self._state, boot=max(self._state.boot, tail.boot))
        self._position = StorePosition(self._log.last_ordinal(), revision)
        self._put_back += len(tail.records)
        if not self._tokens:
            self._read_recent(self._position.ordinal - len(tail.records))
            self.recent.add(tail.records)
            self.recent.known.metadata |= tail.metadata

    def _begin_keeping(self, metadata: Mapping[str, bytes]) -> None:
        """Let ``recent`` mirror the store as it was opened."""
        recent, database = self.recent, self._database
        if recent.last_ordinal != self._position.ordinal or not self.boot.continuous:
            self._read_recent(self._position.ordinal)
        known = recent.known
        database.events.variants.extend(known.variants)
        recent.known = Tail(
            content_digest(database.place().secret),
            metadata.get(_OWNER, b""),
            self._state.boot,
            self._position.revision,
            database.format,
            {name: metadata.get(name) for name in known.metadata},
            database.events.variants,
            None,
            [],
        )

    def _read_recent(self, last_ordinal: int) -> None:
        self.recent.clear()
        with suppress(StoreCorrupt):  # Recovery reports a damaged record.
            self.recent.read(self._log, last_ordinal, now_us(), self.where)

    def _taken_over_error(self) -> StoreLocked:
        return StoreLocked(
            f"another process has taken over {self.where}",
            hint="start this one again: it then waits for the store",
            taken_over=True,
        )

    def _ask_witness(self, place: StorePlace, *, is_clean: bool) -> Witnessed:
        """Return what this process, or else its witness, knows of the store."""
        gives_way, self._gives_way = self._gives_way, False
        if self._state.boot and place.is_same and self._tokens:
            tail = self.recent.beyond(self._log.heads())
            return Witnessed(max(self._state.boot, tail.boot), self._acknowledged, True, [tail])
        if self._state.boot and place.is_same:
            if self._witness is not None:
                end = self._position, self._log.heads()
                witnessed = self._witness(
                    Found(self._state, is_clean, not place.same_timeline, *end)
                )
                self._acknowledged = witnessed.position
                return witnessed
            if gives_way and not (place.same_timeline or is_clean):
                raise _FormerProcessFirst
        return Witnessed(self._state.boot, self._acknowledged, is_last=bool(self._tokens))

    def _judge(self, place: StorePlace, witnessed: Witnessed) -> IdentityVerdict:
        """Return whether this is the store that made the last acknowledgement."""
        if not self._state.boot:
            return IdentityVerdict(FRESH)
        if not place.is_same:
            return IdentityVerdict("the store was copied, or restored from a dump")
        known, found = witnessed.position, self._position
        if known.is_beyond(found) or witnessed.boot > self._state.boot:
            lost = max(known.ordinal - found.ordinal, 0)
            return IdentityVerdict("the server has lost acknowledged writes", lost, lost_tail=True)
        if not (place.same_timeline or witnessed.is_last):
            did = "failed over or was restored" if place.has_timeline else "may have failed over"
            return IdentityVerdict(f"the server {did} since the store was last open")
        return IdentityVerdict(self._state.owed)

    def _record_boot(self, place: StorePlace, boot: int) -> None:
        """Record this opening of the store: a new token, and any reason for a new replica id."""
        token = os.urandom(TOKEN_BYTES)
        self._state = BootState(boot, token, owed=self.boot.reason)
        # The outcome of the commit may stay unknown.
        self._tokens.add(token)
        self._first_boot = self._first_boot or boot
        with self._database.transaction():
            migrate_postgres(self._database)
            self._log.raise_ordinal_floor(self._acknowledged.ordinal)
            self._database.put_metadata([(BOOT, self._state.encode()), (_CLOSED, None)])
            self._database.record_place(token, place.secret or os.urandom(SECRET_BYTES))
        self._database.format = max(self._database.format, self._database.FORMAT)
        self._checkpoints.discard_leftovers()
        self._position = replace(self._position, ordinal=self._log.last_ordinal())
        self._acknowledged = self._position
        self.boot = replace(self.boot, boot=self._state.boot)

    def note_clustered(self, clustered: bool) -> None:
        """Record at once whether the store's cluster has other nodes."""
        self._require_writable()
        with self._guard("noting the cluster"), self._database.transaction():
            self._database.put_metadata([(_CLUSTERED, b"1" if clustered else None)])
        self.recent.known.metadata[_CLUSTERED] = b"1" if clustered else None

    def sync(self) -> None:
        """Make the open transaction durable, and keep its batches."""
        pending, recent = self._pending, self.recent
        records, metadata, is_new = pending.records, pending.metadata, pending.claims_identity
        super().sync()
        known = recent.known
        known.revision, known.format = self._position.revision, self._database.format
        if metadata:
            known.owner = metadata.get(_OWNER) or known.owner
            # Other metadata describes work on the log, such as a redaction, that is not put back.
            names = metadata.keys() if records else metadata.keys() & known.metadata.keys()
            known.metadata |= {name: metadata[name] for name in names}
        if is_new or recent.last_ordinal + len(records) != self._position.ordinal:
            # A snapshot is too large to keep, and a new id follows changes of the log.
            recent.clear()
        if records and records[-1].ordinal == self._position.ordinal:
            recent.add(records)

    def rewrite(self, contents: Mapping[int, bytes]) -> None:
        """Replace the data of some records, also in ``recent``."""
        super().rewrite(contents)
        # A history expires after a day or more, and leaves events that the log no longer shows.
        self.recent.forget_older(now_us())
        self.recent.rewrite(contents)

    def _cut(self, which: int, replica: int, below: int, deletes: bool) -> int:
        floor = super()._cut(which, replica, below, deletes)
        if which == HISTORY:
            self.recent.forget_below({replica: floor})
        return floor

    def _committed(self) -> None:
        self._acknowledged = self._position

    def acknowledged(self) -> tuple[BootState, StorePosition]:
        """Return this opening, and the position of its last commit. Any thread may call it."""
        return self._state, self._acknowledged

    def tidy(self) -> None:
        """Reconnect if the session has ended, and keep a proxy from ending it as idle."""
        self._require_open()
        # A read that met the end of the session has broken the store. A failed commit and a changed
        # store are left to the writer, which has to read the store back.
        is_harmless = type(self.broken) is StoreFailed and "changed" not in self.broken.details
        if is_harmless and not self._pending and self._database.connection.is_lost:
            self._reconnect()
        self._require_usable()
        if time.monotonic() > self._pinged_s + _PING_S:
            self._pinged_s = time.monotonic()
            # A failure leaves no commit in doubt, so it does not break the store.
            with translated("checking the session", self.where):
                self._database.value("SELECT 1")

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
