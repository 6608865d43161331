"""``StoredKeys``: reads what a memory holds of an import's keys, and keeps the latest answers."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from cachetools import FIFOCache

from crdtmem.api.session import MemoryProtocol
from crdtmem.api.transfer.importing.records import KeyContents
from crdtmem.crdt.batch import KeyPlace, SpaceName
from crdtmem.errors import LimitExceeded

_TABLES_HELD: Final = 8


class StoredKeys:
    """The keys of the tables that were listed last, and the contents of the key read last."""

    def __init__(self, memory: MemoryProtocol) -> None:
        self._memory = memory
        self._tables = FIFOCache[tuple[SpaceName, int], frozenset[str]](_TABLES_HELD)
        self._present: tuple[KeyPlace | None, KeyContents | None] = (None, None)

    async def holds(self, space: SpaceName, code: int, key: str) -> bool:
        """Return whether a key existed when its datatype was first listed."""
        return key in await self.keys(space, code)

    async def keys(self, space: SpaceName, code: int) -> frozenset[str]:
        """Return the keys that a datatype had when it was first listed."""
        table = self._tables.get((space, code))
        if table is None:
            table = self._tables[space, code] = frozenset(await self._memory.keys(space, code))
        return table

    async def contents(self, place: KeyPlace) -> KeyContents | None:
        """Return what a key holds, ``None`` if it is too large for one answer."""
        if self._present[0] != place:
            self._present = place, None
            with suppress(LimitExceeded):
                self._present = place, KeyContents(await self._memory.read(*place))
        return self._present[1]
