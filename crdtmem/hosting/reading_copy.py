"""Copies a store that must not or cannot be written, so that it can be hosted for reading.

Recovery, the control socket and the indexes of recall all write beside the store. For a backup, the
store of an earlier release, or one in a folder without write permission, they use a temporary copy
instead. The copy refuses writes, is deleted when its memory closes, and is visible to no other
process.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

from crdtmem.store import shown_store
from crdtmem.store.backup_file import is_backup, mark_as_restored
from crdtmem.store.error_translation import translated
from crdtmem.store.files import StoreLock
from crdtmem.store.new_store import require_own_wal
from crdtmem.store.outdated import back_up_unchanged
from crdtmem.store.sqlite.database import wal_path


class ReadingCopy:
    """A copy of the store ``original``, as an SQLite file in a folder of its own."""

    def __init__(self, original: Path | str) -> None:
        """Copy a file, or the store at a URL of PostgreSQL.

        Raises ``StoreLocked`` if a process writes it, and ``StoreError``s.
        """
        is_file = isinstance(original, Path)
        with translated("copying", str(original) if is_file else shown_store(str(original))):
            self._folder = TemporaryDirectory(prefix="crdtmem-")
            name = Path(original).name if is_file else "store.db"
            self.store = Path(self._folder.name).resolve() / name
            try:
                self._fill(original)
            except BaseException:
                self.delete()
                raise

    def _fill(self, original: Path | str) -> None:
        if isinstance(original, str):
            back_up_unchanged(original, self.store)
        else:
            lock = StoreLock(original.with_name(f"{original.name}-lock"), shared=True)
            try:
                shutil.copyfile(original, self.store)
                if wal_path(original).exists():
                    shutil.copyfile(wal_path(original), wal_path(self.store))
                lock.require_no_writer()
            finally:
                lock.release()
        if is_backup(self.store):
            require_own_wal(self.store)
            mark_as_restored(self.store)

    def delete(self) -> None:
        """Delete the copy."""
        self._folder.cleanup()
