"""Refuses the store of a cluster that lags by more than one release, before it is migrated.

``membership.upgrade`` has the rule. A store of an old format is checked read-only, because opening
it for writing would make it useless to the release that its node has run so far.
"""

from __future__ import annotations

import logging
from contextlib import closing

from crdtmem.errors import StoreCorrupt
from crdtmem.runtime.recovery import inspect_engine, pack_in_memory
from crdtmem.runtime.replica_id_change import RETIRED
from crdtmem.store import open_store
from crdtmem.store.outdated import formats_behind

_log = logging.getLogger("crdtmem.node")


def check_before_migration(url: str) -> None:
    """Raise ``ConfigError`` if an old store would go on as a member of such a cluster.

    A copy, a restored backup and a damaged store pass: they take a new id, and join as newcomers.
    """
    if formats_behind(url) < 2:
        return
    try:
        with closing(open_store(url, read_only=True)) as store:
            if store.boot.clustered and store.boot.continuous and RETIRED not in store.metadata():
                inspect_engine(store, pack_in_memory).membership.require_previous_upgrade()
    except StoreCorrupt as error:
        _log.info("the members of the store are checked after its recovery: %s", error.message)
