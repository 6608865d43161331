"""Indexes the log of a restored store before a node opens it: ``crdtmem restore --index``.

A running node builds a missing index between its commits, and every read of the past waits for
that. Without a node, the same work has the whole process to itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

from crdtmem.history.log_index import LogIndex
from crdtmem.history.log_indexer import SUFFIX, delete_index
from crdtmem.runtime.recovery import stored_replica_id
from crdtmem.store import LogRecord
from crdtmem.store.error_translation import translated
from crdtmem.store.sqlite.store import SqliteStore


def prepare_index(path: Path, progress: Callable[[int], None]) -> None:
    """Replace the index of the closed store at ``path``. Raises ``StoreError``s.

    ``progress`` gets the number of records read so far. After an interruption, the node goes on
    from where the index ends.
    """
    with closing(SqliteStore(f"sqlite:///{path}", path, read_only=True)) as store:

        def records() -> Iterator[LogRecord]:
            for count, record in enumerate(store.replay(after_ordinal=0), 1):
                progress(count)
                yield record

        file = store.beside(SUFFIX)
        with translated("indexing", str(path)):
            delete_index(file)
        LogIndex.prepare(file, stored_replica_id(store.metadata()), records())
