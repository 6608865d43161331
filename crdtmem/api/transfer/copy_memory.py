"""Copies a whole memory into a cluster, beside the data that is there, as ``crdtmem join`` does.

It is an export and an import. An interrupted copy can be repeated, and writes nothing twice.
"""

from __future__ import annotations

import json
from tempfile import TemporaryFile
from typing import TYPE_CHECKING, Final

from crdtmem.api.session import MemoryProtocol
from crdtmem.api.transfer.export import to_json
from crdtmem.api.transfer.importing.events import ImportEvent
from crdtmem.api.transfer.importing.writing import ImportTotals, import_events
from crdtmem.crdt.policy import SYSTEM_SPACE, policy_space

if TYPE_CHECKING:
    from crdtmem.memory.memory import Memory

_IMPORTED: Final = ("imported",)
_REPLACING: Final = frozenset({"register", "multi_value", "fact", "map"})
"""The datatypes of which a write takes the place of another value, unless it is a sibling."""


async def copy_memory(source: Memory, target: MemoryProtocol, path: str) -> ImportTotals:
    """Copy all events and records of ``source``, and return the totals. Errors name ``path``."""
    held = set(await target.spaces())
    with TemporaryFile("w+", encoding="ascii") as file:
        async for record in source.export():
            if tuple(record["space"]) == SYSTEM_SPACE and policy_space(record["key"]) in held:
                continue  # The cluster has rules of its own for this space.
            if record["type"] in _REPLACING:
                record["sibling"] = True
            print(json.dumps(to_json(record)), file=file)
        file.seek(0)
        lines = enumerate(map(json.loads, file), 1)
        events = (ImportEvent("record", "", path, number, body) for number, body in lines)
        return await import_events(target, events, _IMPORTED)
