"""Chooses the allowance of unpacked tables and the place of the shelf, so that nobody has to.

The allowance is a quarter of the memory limit, and at most ``DEFAULT_BYTES``. A node lowers it
while its process is short of memory, so that it packs tables before it refuses writes or pauses
replication, and raises it again as memory becomes free.

With this allowance, tables are also packed after ``IDLE_MS`` without a use. An allowance that was
set keeps all tables that fit, unless an idle time is set too.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from crdtmem.crdt.table import State
from crdtmem.errors import ConfigError
from crdtmem.replica.packer import OVERSHOOT_BYTES
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.machine_memory import allowed_memory_bytes
from crdtmem.runtime.shelf import DiskShelf
from crdtmem.store import Store

DEFAULT_BYTES: Final = 256 << 20
"""Room for about 1,500 users of 100 facts each."""

IDLE_MS: Final = 600_000
"""Longer than the pauses within a conversation."""

_RESTING_BYTES: Final = 8 << 20
"""By default, idle tables keep so much memory: a small memory packs nothing, and has no shelf."""

_TEMPORARY: Final = ("/var/tmp", "/tmp")  # noqa: S108 - the file has no name, and is encrypted
_LIMIT_PART: Final = 4
_SQUEEZE_MARK: Final = 0.65
"""The share of the memory limit from which on the allowance shrinks: below that of the alarm."""

_LEAST_PART: Final = 16
"""The allowance never shrinks below this part of the limit, or each call would unpack tables."""

_OVERSHOOT_PART: Final = 32
_STEP_BYTES: Final = 8 << 20
"""The most that one measurement takes from the unpacked tables: a commit may have to pack it."""


def default_bytes(limit_bytes: int | None) -> int:
    """Return the allowance for a process with a memory limit, or without one."""
    return min(DEFAULT_BYTES, limit_bytes // _LIMIT_PART) if limit_bytes else DEFAULT_BYTES


def shelf_folders(store: Store) -> list[Path]:
    """Return the folders in which a shelf may lie, the best one first.

    ``/var/tmp`` comes before ``/tmp``, which is often in memory.
    """
    beside = store.beside("")
    temporary = filter(None, (os.environ.get("TMPDIR"), *_TEMPORARY))
    return [*([] if beside is None else [beside.absolute().parent]), *map(Path, temporary)]


def packing_for(
    store: Store,
    allowance_bytes: int | None = None,
    folder: str = "",
    *,
    idle_ms: int | None = None,
    limit_bytes: int | None = None,
) -> Callable[[State], None]:
    """Return the argument ``packing`` of ``open_engine``; raises ``ConfigError``.

    ``idle_ms=0`` packs no table for being idle. ``limit_bytes`` is a node's memory limit.
    """
    resting_bytes = _RESTING_BYTES if idle_ms is None else 0
    if idle_ms is None:
        idle_ms = IDLE_MS if allowance_bytes is None else 0
    elif type(idle_ms) is not int or idle_ms < 0:
        raise ConfigError(
            f"idle_ms is {idle_ms!r:.40}", hint="give a number of milliseconds, or 0 for never"
        )
    if allowance_bytes is None:
        limit_bytes = allowed_memory_bytes() if limit_bytes is None else limit_bytes
        allowance_bytes = default_bytes(limit_bytes)
    elif type(allowance_bytes) is not int or allowance_bytes < 0:
        raise ConfigError(
            f"unpacked_bytes is {allowance_bytes!r:.40}", hint="give a number of bytes, or None"
        )
    shelf = DiskShelf([Path(folder).absolute()] if folder else shelf_folders(store))

    def prepare(state: State) -> None:
        state.packing.allowance_bytes, state.packing.shelf = allowance_bytes, shelf
        state.packing.idle_us, state.packing.resting_bytes = 1_000 * idle_ms or None, resting_bytes

    return prepare


class Squeeze:
    """Adjusts the allowance of a runtime's replica to the memory of its process."""

    def __init__(self, runtime: Runtime, limit_bytes: int) -> None:
        """``limit_bytes`` is the memory limit, 0 for none."""
        self._runtime = runtime
        self._most_bytes = most_bytes = runtime.engine.state.packing.allowance_bytes or 0
        self._limit_bytes = limit_bytes
        self._least_bytes = min(most_bytes, limit_bytes // _LEAST_PART)

    def make_room(self, memory_bytes: int) -> int:
        """Set the allowance after a measurement; return the memory that packing can still free."""
        if not self._least_bytes:
            return 0
        replica = self._runtime.engine.replica
        packing = replica.state.packing
        room_bytes = int(_SQUEEZE_MARK * self._limit_bytes) - memory_bytes
        wanted_bytes = packing.unpacked_bytes + max(room_bytes, -_STEP_BYTES)
        packing.allowance_bytes = max(self._least_bytes, min(self._most_bytes, wanted_bytes))
        # By the limit, not by the allowance: a commit reads each of its tables several times, and
        # with too little room it would pack and unpack them each time.
        replica.packer.overshoot_bytes = min(OVERSHOOT_BYTES, self._limit_bytes // _OVERSHOOT_PART)
        self._runtime.pack_soon()
        return 0 if replica.packer.is_stuck else max(0, packing.unpacked_bytes - self._least_bytes)


def packing_status(state: State) -> dict[str, Any]:
    """Return the figures about packed tables, for the status and the metrics."""
    packing, shelf = state.packing, state.packing.shelf
    on_disk = shelf if isinstance(shelf, DiskShelf) else None
    return {
        "allowance_bytes": packing.allowance_bytes,
        "unpacked_bytes": packing.unpacked_bytes,
        "unpacked_tables": packing.unpacked_tables,
        "packed_tables": packing.packed_tables,
        "packed_bytes": packing.packed_bytes,
        "idle_ms": (packing.idle_us or 0) // 1_000,
        "idle_packings": packing.idle_packings,
        "hits": packing.hits,
        "misses": packing.misses,
        "shelf_bytes": 0 if on_disk is None else on_disk.used_bytes,
        "shelf_failures": 0 if on_disk is None else on_disk.failures,
        "shelf_failure": None if on_disk is None else on_disk.failure,
    }
