"""Reads an item from its concurrent versions, and tells where they may be written with marks.

In an upgraded cluster, every put of a store has the metadata ``UNITES``. Its versions then merge by
``crdt.edits`` under any policy, also if they were created apart. Versions that the previous release
wrote, or that are written beside one of its nodes, merge name by name: see ``crdt.name_changes``.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, cast
from weakref import WeakSet

from crdtmem.api.backend import InternalBackend
from crdtmem.api.handles import is_read_by_edits
from crdtmem.api.session import MemoryProtocol
from crdtmem.api.shards.tenants import backend_of
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import freeze
from crdtmem.crdt.edits import are_marked
from crdtmem.replica.read_results import Reading
from crdtmem.replica.store_values import item_value

_UPGRADED: Final = WeakSet[InternalBackend]()
"""The open memories and clients of shards whose cluster is upgraded, which it then stays."""


def merged_item(reading: Reading) -> dict[str, Any] | None:
    """Return the frozen dict that the versions of an item make together; ``None`` without one."""
    if not reading.exists:
        return None
    entries = reading.entries
    if len(entries) < 2 or not (are_marked(entries) and is_read_by_edits(reading)):
        return item_value(entries)
    value = freeze(reading.value)
    return value if type(value) is dict else None


async def are_upgraded(memory: MemoryProtocol, spaces: Iterable[SpaceName]) -> bool:
    """Return whether all nodes that hold these spaces run this release."""
    internal = cast("InternalBackend", memory)
    for space in spaces:
        if (shard := await backend_of(internal, space)) not in _UPGRADED:
            if not await internal._is_upgraded(space):
                return False
            _UPGRADED.add(shard)
    return True
