"""Runs the node whose memory the desk watches: an ordinary node with smaller caches and tables.

A node remembers its latest writes in bounded tables, such as the ids of 100,000 operations. The
desk would take hours to fill them, and meanwhile a leak could hide behind their growth. Caches that
fill and empty in turn would hide one too. At the sizes here all are full after the warm-up.
"""

from __future__ import annotations

import sys
import threading
import time
from typing import Final

from crdtmem.cli.demo import child
from crdtmem.history import checksummed_rows, recent_excerpts
from crdtmem.recall.embedders import static
from crdtmem.replica import superseded_dots
from crdtmem.replica.facts import index as fact_index
from crdtmem.runtime import allocator, shared_changes
from crdtmem.store.sqlite import database as sqlite_database
from crdtmem.store.streams import archive

SMALLER: Final = (
    (archive, "_SLICES_KEPT", 2),
    (checksummed_rows, "_CACHE_KIB", 512),
    (fact_index, "_UPDATES_KEPT", 200),
    (recent_excerpts, "DELTAS_KEPT", 5_000),
    (shared_changes, "_BYTES_KEPT", 1 << 20),
    (sqlite_database, "_CACHE_KIB", 1_024),
    (static, "_CACHED_WORDS", 2_000),
    (superseded_dots, "_DELTAS", 2_000),
    (superseded_dots, "_REPLACED", 500),
)
"""Each module with the name of a bound, and its value in this node."""

_GIVE_BACK_S: Final = 2.0


def _give_back() -> None:
    """Return free pages to the system often, so that resident memory is memory in use.

    A busy node does that only at a checkpoint, and holds some 10 MiB of free pages in between.
    """
    while True:
        time.sleep(_GIVE_BACK_S)
        allocator.give_back()


if __name__ == "__main__":
    threading.Thread(target=_give_back, daemon=True).start()
    for module, name, bound in SMALLER:
        assert getattr(module, name) > bound
        setattr(module, name, bound)
    sys.exit(child.main(sys.argv[1:]))
