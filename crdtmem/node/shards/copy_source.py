"""Gives the first node of a new shard its store: a copy of the shard from which it is split off.

The node asks for the copy when it starts, so the leaving tenants pause only once there is a node to
take them. The copy gets the store's name when it is verified. After a lost connection it goes on
where it was, if the same node of the source still has it; after a crash it is fetched again. A
node of the source that lacks events or history refuses, and the next one is asked.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from crdtmem.api.opening import Opening
from crdtmem.client.api_key import NO_KEY
from crdtmem.client.client import Client, connect
from crdtmem.client.connection import AnswerParts
from crdtmem.common.wall_clock import elapsed_us
from crdtmem.crdt.codec import pack
from crdtmem.errors import Closed, ConfigError, NotCaughtUp, NotCovered, Overloaded, Unreachable
from crdtmem.node.access.tokens import read_key_file
from crdtmem.node.service_manager import notify_service_manager
from crdtmem.node.settings import Settings
from crdtmem.node.shards.shard_file import Split, read_shard_file
from crdtmem.runtime.recovery import SHARD
from crdtmem.store import file_of, open_store
from crdtmem.store.backup_file import mark_as_restored
from crdtmem.store.error_translation import translated
from crdtmem.store.new_store import new_store
from crdtmem.store.restore import verify_copy
from crdtmem.system.files import sync_file

_PAUSE_S: Final = 0.5
_IDLE_MS: Final = 30_000
_PROGRESS_US: Final = 10_000_000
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

    Raises ``ConfigError``, and ``ConditionFailed`` if another node has begun the shard. Raises
    as ``new_store`` does before any tenant pauses, and ``StoreCorrupt`` for a damaged copy.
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
    if store.exists():
        return
    try:
        with new_store(store.resolve()) as draft:
            await _fetch_until_whole(settings, split, _PartialCopy(draft))
            await _verify(draft, split.source)
            _claim(draft, split.target)
        _log.info("copied shard %d: %d bytes", split.source, store.stat().st_size)
    except OSError as error:
        words = f"cannot write the copy of shard {split.source}: {error.strerror or error}"
        raise ConfigError(words, hint="make room, and start the node again") from error


class _PartialCopy:
    """The file with the bytes that have arrived, and the source's id of that copy."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.id = ""

    async def receive(self, parts: AnswerParts) -> None:
        """Write an answer of ``hand_over``: from the offset that it names, else from the start."""
        with self.path.open("r+b") as file:
            size_bytes, logged_us = None, elapsed_us()
            async for part in parts:
                if type(part) is bytes:
                    file.write(part)
                elif part:
                    # Empty parts only show that the source is still at work.
                    self.id, offset, size_bytes = part
                    file.truncate(file.seek(offset))
                if elapsed_us() - logged_us > _PROGRESS_US:
                    logged_us = elapsed_us()
                    _log.info("copying the shard: %d of %s bytes", file.tell(), size_bytes or "?")
                notify_service_manager(_COPYING)
            file.truncate()
            file.flush()
            sync_file(file.fileno())


async def _fetch_until_whole(settings: Settings, split: Split, copy: _PartialCopy) -> None:
    addresses = deque(split.after.sites[split.source].addresses(settings.region))
    said = deque[str](maxlen=len(addresses))
    while True:
        try:
            return await _fetch(settings, split, list(addresses), copy)
        except (Closed, NotCovered, Overloaded, Unreachable) as error:
            if error.message not in said:
                _log.warning("waiting for shard %d: %s", split.source, error)
                said.append(error.message)
            if isinstance(error, NotCaughtUp):
                addresses.rotate(-1)
            notify_service_manager(_COPYING)
            await asyncio.sleep(_PAUSE_S)


def connect_as_node(
    settings: Settings, addresses: Sequence[str], key: str | None, **options: Any
) -> Opening[Client]:
    """Connect to another shard for the node itself, with the TLS files of the section client."""
    tls = settings.client
    files = {"certificate": tls.certificate, "private_key": tls.key, "ca": tls.ca}
    options |= {name: path or None for name, path in files.items()}
    return connect(addresses, key=key or NO_KEY, **options)


async def _fetch(
    settings: Settings, split: Split, addresses: Sequence[str], copy: _PartialCopy
) -> None:
    key_file = settings.http.admin_key_file
    opening = connect_as_node(settings, addresses, read_key_file(key_file) if key_file else None)
    begun = (copy.id, copy.path.stat().st_size) if copy.id else ()
    body = split.after.as_value(), split.target, node_name(settings), *begun
    async with opening as source, await source.events("hand_over", body, idle_ms=_IDLE_MS) as parts:
        await copy.receive(parts)


async def _verify(path: Path, source: int) -> None:
    """Check the copy, since the source will erase the tenants that it holds."""
    name = f"the copy of shard {source}"
    remedy = f"run `crdtmem verify` on the nodes of shard {source}, and start this node again"
    check = asyncio.ensure_future(asyncio.to_thread(verify_copy, path, name, remedy))
    while not check.done():
        notify_service_manager(_COPYING)
        await asyncio.wait([check], timeout=_PAUSE_S)
    check.result()


def _claim(path: Path, shard: int) -> None:
    """Mark a copy as a store of the new shard, so that its next replica id is one of that shard."""
    with translated("claiming", str(path)):
        mark_as_restored(path)
    copy = open_store(f"sqlite:///{path}")
    try:
        copy.put_metadata({SHARD: pack(shard)})
        copy.sync()
    finally:
        copy.close()
