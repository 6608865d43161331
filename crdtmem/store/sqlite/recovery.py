"""Opens a SQLite store: recovers the log, checks its tail, and checks the identity.

The order of the steps matters:

1. The readable content of the WAL is written over itself and fsynced, since after a failed fsync
   some of it may be in the page cache only.
2. SQLite recovers whole transactions up to the first torn one.
3. The records after the last settled ordinal are verified; the first unsound one and all after it
   are a torn tail.
4. The newest whole checkpoint is verified.
5. The identity is checked (see ``identity_check``). Nothing was changed so far, and a read-only
   open ends here.
6. If acknowledged writes are missing, a copy of the WAL is kept for inspection.
7. The boot is announced in the mark. One transaction then commits it, migrates the store, cuts the
   tail, and records whether the replica needs a new id. It is moved out of the WAL, which may get
   lost on its own, and confirmed in the mark.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from pathlib import Path

from crdtmem.errors import StoreCorrupt
from crdtmem.store.base import BootReport
from crdtmem.store.files import copy_durably, create_private, rewrite_durably
from crdtmem.store.identity_check import (
    FRESH,
    FROM_BACKUP,
    TOKEN_BYTES,
    BootState,
    Fingerprint,
    Mark,
    MarkFile,
    StorePosition,
    judge,
    take_fingerprint,
)
from crdtmem.store.migrations import migrate_sqlite
from crdtmem.store.new_store import require_own_wal
from crdtmem.store.sql.checkpoint import SqlCheckpoints
from crdtmem.store.sql.database import BOOT, REVISION
from crdtmem.store.sql.log import SqlLog
from crdtmem.store.sqlite.database import SqliteDatabase, wal_path


@dataclass(slots=True, unsafe_hash=True)
class Booted:
    """The result of an open. A read-only store may have no ``mark``."""

    report: BootReport
    state: BootState
    position: StorePosition
    mark: Mark | None


def prepare_files(path: Path, mark: MarkFile | None, *, read_only: bool) -> Fingerprint:
    """Do step 1, and take the fingerprint before SQLite opens the file.

    Raises ``OSError``, and ``StoreCorrupt`` for a WAL without its database: SQLite would delete the
    WAL if an empty database were created, and would apply it to a backup.
    """
    wal = wal_path(path)
    in_flight = wal.exists() and wal.stat().st_size > 0
    if not path.exists() or path.stat().st_size == 0:
        if in_flight:
            raise StoreCorrupt(
                f"{path} is missing or empty, but its write-ahead log {wal.name} is there",
                hint="put the database back beside it, or move the log away to start afresh",
            )
        if not path.exists():
            create_private(path)
    require_own_wal(path)
    if in_flight and not read_only:
        rewrite_durably(wal)
    return take_fingerprint(path, mark)


def inspect_reader(
    database: SqliteDatabase,
    log: SqlLog,
    checkpoints: SqlCheckpoints,
    mark: Mark | None,
    here: Fingerprint,
) -> Booted:
    """Do steps 3 to 5, and for a writer step 6; changes no existing file.

    Raises ``StoreError`` or ``sqlite3.Error``.
    """
    metadata = database.get_metadata()
    state = BootState.decode(metadata[BOOT]) if BOOT in metadata else BootState()
    position = StorePosition(log.last_ordinal(), int(metadata.get(REVISION, b"0")))
    damage = checkpoints.load()
    log.load_floors()
    sound_through = _sound_through(log, checkpoints, mark, position)
    verdict = judge(state, mark, here, position)
    is_copy = verdict.is_copy
    torn = position.ordinal - sound_through
    if torn:
        kept = verdict.reason + "; " if verdict.reason else ""
        reason = f"{kept}the tail of the log fails its checksums from record {sound_through + 1}"
        verdict = replace(verdict, reason=reason, lost_records=verdict.lost_records + torn)
    report = BootReport(
        fresh=verdict.reason == FRESH and not position.ordinal,
        continuous=verdict.continuous,
        reason=verdict.reason,
        boot=state.boot,
        clean=mark is not None and mark.clean,
        cut_records=verdict.lost_records,
        damage=damage,
        clustered=mark is not None and mark.clustered,
        is_copy=is_copy,
        has_original=_has_original(state.fingerprint, here, verdict.reason) if is_copy else None,
    )
    if verdict.lost_tail and not database.read_only:
        _keep_wal(database.path, state.boot)
    return Booted(report, state, StorePosition(sound_through, position.revision), mark)


def _has_original(former: Fingerprint, here: Fingerprint, reason: str) -> bool | None:
    """Return whether the store of which this is a copy still exists on this machine.

    A backup may have been restored because that store is damaged, so its file proves nothing.
    """
    if not former.path or former.machine not in (here.machine, here.system_machine):
        return None
    try:
        if Path(former.path).samefile(here.path):
            return False
    except FileNotFoundError:
        return False
    except OSError:
        return None
    return None if reason.startswith(FROM_BACKUP) else True


def boot_writer(
    database: SqliteDatabase,
    log: SqlLog,
    checkpoints: SqlCheckpoints,
    mark_file: MarkFile,
    here: Fingerprint,
) -> Booted:
    """Do steps 3 to 7. Raises ``StoreError``, ``sqlite3.Error`` or ``OSError``."""
    found = inspect_reader(database, log, checkpoints, mark_file.read(), here)
    boot = max(found.state.boot, found.mark.boot if found.mark else 0) + 1
    token = os.urandom(TOKEN_BYTES)
    state = BootState(boot=boot, token=token, fingerprint=here, owed=found.report.reason)
    mark = found.mark or Mark(0, 0, b"", b"", found.position, 0, clean=False)
    # The database's token is confirmed only if the store is continuous. Otherwise a crash right
    # after this write would make a rolled-back database look like the one that the mark knows.
    known = found.state.token if found.report.continuous else mark.token
    announced = mark_file.advance(mark, durable=True, token=known, next_token=token, clean=False)
    cut = 0
    with database.transaction():
        migrate_sqlite(database)
        if log.last_ordinal() > found.position.ordinal:
            cut = log.set_aside(found.position.ordinal, found.report.reason)
        # Ordinals in the mark that the log has lost are never assigned again.
        if mark.position.ordinal > log.last_ordinal():
            log.raise_ordinal_floor(mark.position.ordinal)
        database.put_metadata([(BOOT, state.encode())])
    database.format = max(database.format, database.FORMAT)
    checkpoints.discard_leftovers()
    database.settle()
    position = StorePosition(log.last_ordinal(), found.position.revision)
    confirmed = mark_file.advance(
        announced,
        durable=True,
        boot=boot,
        token=token,
        position=position,
        settled=position.ordinal,
        changed_ns=database.path.stat().st_ctime_ns,
    )
    report = replace(found.report, boot=boot, cut_records=max(cut, found.report.cut_records))
    return Booted(report, state, position, confirmed)


def _sound_through(
    log: SqlLog, checkpoints: SqlCheckpoints, mark: Mark | None, position: StorePosition
) -> int:
    """Return the ordinal before the first unsound record of the tail, or the last ordinal.

    The tail are the records that may not be settled and that a replay reads, which begins after the
    checkpoint's position.
    """
    newest = checkpoints.current
    settled = max(mark.settled if mark else 0, newest.after_ordinal if newest else 0)
    for record, sound in log.walk(min(settled, position.ordinal)):
        if not sound:
            return record.ordinal - 1
    return position.ordinal


def _keep_wal(path: Path, boot: int) -> None:
    wal = wal_path(path)
    if wal.exists() and wal.stat().st_size:
        copy_durably(wal, wal.with_name(f"{wal.name}.lost-{boot}"))
