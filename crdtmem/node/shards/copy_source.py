"""Gives the first node of a new shard its store: a copy of the shard from which it is split off.

The node asks for the copy when it starts, so the leaving tenants pause only once there is a node to
take them. The copy gets the store's name when it is whole; after a crash it is fetched again.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Final

from crdtmem.client.client import connect
from crdtmem.crdt.codec import pack
from crdtmem.errors import Closed, ConfigError, NotCovered, Overloaded, Unreachable
from crdtmem.node.access.tokens import read_key_file
from crdtmem.node.service_manager import notify_service_manager
from crdtmem.node.settings import Settings
from crdtmem.node.shards.shard_file import Split, read_shard_file
from crdtmem.runtime.recovery import SHARD
from crdtmem.store import file_of, open_store
from crdtmem.store.files import sync_directory, sync_file

_PAUSE_S: Final = 0.5
_IDLE_MS: Final = 30_000
_COPYING: Final = "STATUS=copying the shard that is split\nEXTEND_TIMEOUT_USEC=60000000"
_log = logging.getLogger("crdtmem.shards")


def node_name(settings: Settings) -> str:
    """Return ``region/node``, under which a node is the heir of a split."""
    return f"{settings.region}/{settings.node_name}"


def is_founder(settings: Settings, *, found: bool) -> bool:
    """Return whether a node with an empty store begins its shard, and does not join it."""
    return found or not (settings.join or settings.peers)


async def copy_source_if_due(settings: Settings, *, found: bool) -> None:
    """Fetch the store of a node that begins the new shard of a split; wait for the source.

    Raises ``ConfigError``, and ``ConditionFailed`` if another node has begun the shard.
    """
    split = read_shard_file(settings.shards.file).split if settings.shards.file else None
    if split is None or split.target != settings.shards.number:
        return
    if not is_founder(settings, found=found):
        return
    store = file_of(settings.store)
    if store is None:
        raise ConfigError(
            "the first node of a new shard needs a store of SQLite",
            hint="nodes that join it may use PostgreSQL, and the first one may then leave",
        )
    said = ""
    while not store.exists():
        try:
            await _fetch(settings, split, store)
        except (Closed, NotCovered, Overloaded, Unreachable) as error:
            if error.message != said:
                _log.warning("waiting for shard %d: %s", split.source, error)
            said = error.message
            notify_service_manager(_COPYING)
            await asyncio.sleep(_PAUSE_S)


async def _fetch(settings: Settings, split: Split, store: Path) -> None:
    tls, key_file = settings.client, settings.http.admin_key_file
    opening = connect(
        split.after.sites[split.source].addresses(settings.region),
        key=read_key_file(key_file) if key_file else None,
        certificate=tls.certificate or None,
        private_key=tls.key or None,
        ca=tls.ca or None,
    )
    partial = store.with_name(store.name + ".copying")
    try:
        _remove(partial)
        partial.touch(mode=0o600)
        body = split.after.as_value(), split.target, node_name(settings)
        async with (
            opening as source,
            await source.events("hand_over", body, idle_ms=_IDLE_MS) as parts,
        ):
            with partial.open("wb") as file:
                async for part in parts:
                    # Other parts only show that the source is still at work.
                    file.write(part if type(part) is bytes else b"")
                    notify_service_manager(_COPYING)
                file.flush()
                sync_file(file.fileno())
        _claim(partial, split.target)
        partial.rename(store)
        sync_directory(store.parent)
        _log.info("copied shard %d: %d bytes", split.source, parts.result)
    except OSError as error:
        words = f"cannot write the copy of shard {split.source}: {error.strerror or error}"
        raise ConfigError(words, hint="make room, and start the node again") from error
    finally:
        opening.close()
        _remove(partial)


def _claim(path: Path, shard: int) -> None:
    """Mark a copy as a store of the new shard, so that its next replica id is one of that shard."""
    copy = open_store(f"sqlite:///{path}")
    try:
        copy.put_metadata({SHARD: pack(shard)})
        copy.sync()
    finally:
        copy.close()


def _remove(partial: Path) -> None:
    for leftover in partial.parent.iterdir():
        if leftover.name.startswith(partial.name):
            leftover.unlink()
