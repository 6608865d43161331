"""Records in a key ring's file which cluster uses it, so that the record outlasts a lost store.

Clusters with different names, and shards, may share a ring. The record then concerns only the first
of them.

The only member of a cluster also records its store, since no other node could bring the memory
back. Such a record gives way to any other: lone nodes never meet, so they may share a ring.
"""

from __future__ import annotations

import logging
import os
from typing import Final, NamedTuple

from crdtmem.crdt.entries import shard_of_replica
from crdtmem.errors import ConfigError
from crdtmem.node.peers.keyring import load_ring, save_ring
from crdtmem.node.secret_files import ring_path
from crdtmem.node.settings import Settings
from gossip.wire.keyring import Keyring

_ID_BYTES: Final = 8
_log = logging.getLogger("crdtmem.node")


class Owner(NamedTuple):
    """A cluster's id, 0 for none, and the path or URL of its store if it has only one."""

    cluster: int = 0
    only_store: str = ""


def recorded_owner(ring: Keyring | None, settings: Settings) -> Owner:
    """Return what a ring has on record for this node's cluster name and shard."""
    record = b"" if ring is None else ring.owner
    name, _, store = record[_ID_BYTES:].partition(b"\0")
    cluster = int.from_bytes(record[:_ID_BYTES])
    is_ours = name == settings.cluster.encode() and (
        shard_of_replica(cluster) == settings.shards.number
    )
    return Owner(cluster, os.fsdecode(store)) if is_ours else Owner()


def _may_replace(ring: Keyring, settings: Settings, new: Owner) -> bool:
    if not ring.owner:
        return True
    recorded = recorded_owner(ring, settings)
    if b"\0" in ring.owner[_ID_BYTES:]:
        return bool(recorded.cluster) or not new.only_store
    return recorded.cluster == new.cluster if new.only_store else bool(recorded.cluster)


def record_owner(ring: Keyring, settings: Settings, new: Owner) -> None:
    """Record a cluster in a ring and its file, unless another has the better claim."""
    path = ring_path(settings)
    owner = new.cluster.to_bytes(_ID_BYTES) + settings.cluster.encode()
    if new.only_store:
        owner += b"\0" + os.fsencode(new.only_store)
    if path is None or ring.owner == owner or not _may_replace(ring, settings, new):
        return
    ring.owner = owner
    try:
        # An operator may have put other keys into the file, for the next start.
        kept = load_ring(path)
        if kept.owner != owner and kept.is_related(ring) and _may_replace(kept, settings, new):
            if not os.access(path, os.W_OK):
                raise ConfigError(f"the key ring at {path} is read-only")
            kept.owner = owner
            save_ring(path, kept.dump())
    except ConfigError as error:
        if not (settings.join or settings.peers):
            _log.warning(
                "%s, so it does not record its cluster: set join, even to this node's own address, "
                "or this node founds an empty memory if it loses its store",
                error.message,
            )
