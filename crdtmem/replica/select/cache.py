"""Caches what selections derive from the items below a prefix, and notes which items changed.

Each entry belongs to one prefix of spaces and one datatype. Published batches name the keys that
changed; an entry reads these again before its next use. The entries that were used last stay. An
entry is dropped once the tables of many of its items were packed.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from crdtmem.crdt.batch import Batch, SpaceName
from crdtmem.crdt.packed import Packed
from crdtmem.crdt.policy import SYSTEM_SPACE, policy_space
from crdtmem.crdt.slices import SLICE, sliced
from crdtmem.crdt.table import Table
from crdtmem.crdt.text.spelling import composed
from crdtmem.replica.select.selection import Query, spaces_below

if TYPE_CHECKING:
    from crdtmem.replica.reader import ReadSide

ItemName = tuple[SpaceName, str]
"""The space and the key of an item."""

_ENTRIES_AT_MOST: Final = 1_000
_DECODED_PER_SLICE: Final = 16


class CacheEntry(ABC):
    """A cached index of one datatype's items below a prefix: by latest write, or by embedding."""

    def __init__(self, replica: ReadSide, prefix: SpaceName, datatype: int) -> None:
        self._replica = replica
        self._prefix = prefix
        self._datatype = datatype
        # The number of items that were listed, by space, and of those that were packed since.
        self._listed: dict[SpaceName, int] = {}
        self._listed_count = self._packed_count = 0
        self.is_built = False

    @property
    @abstractmethod
    def size(self) -> int:
        """The share of the cache's room that it takes."""

    @abstractmethod
    def note(self, names: Iterable[ItemName]) -> bool:
        """Note items as changed; return false if it should be derived anew."""

    @abstractmethod
    def catch_up(self) -> Iterator[None]:
        """Take in all changes, a slice at a time; concurrent readers share this work."""

    def slot(self, name: ItemName) -> Any:
        """Return the slot of an item, ``None`` if it holds nothing."""
        return self._replica.views.slot(name[0], self._datatype, name[1])

    @abstractmethod
    def is_listed(self, space: SpaceName, packed: Packed) -> bool:
        """Return whether ``names`` has to list the items of a packed table."""

    def names(self) -> Iterator[list[ItemName]]:
        """Yield the items in lists of about ``SLICE``; the state may change in between."""
        tables, views, found = self._replica.state.tables, self._replica.views, list[ItemName]()
        for space in spaces_below(self._replica, self._prefix):
            table = None if space is None else tables.get((space, self._datatype))
            if space is None:
                yield []
            if space is None or table is None:
                continue
            if table.packed is None:
                self._listed[space] = table.size
            elif self.is_listed(space, table.packed):
                yield from ([] for _ in views.load(table))
            else:
                self._listed_count += 1
                continue
            self._listed_count += table.size
            for part in sliced(list(views.of(table).slots)):
                found += [(space, key) for key in part]
                if len(found) >= SLICE or table.packed is not None:
                    yield found
                    found = []
        yield found

    def take_slice(self, changed: dict[ItemName, None], most: int) -> Iterator[ItemName]:
        """Take some items out of ``changed``; fewer if the caller decodes tables to read them."""
        packing = self._replica.state.packing
        last = packing.decodings + _DECODED_PER_SLICE
        for name in sorted(islice(changed, most)):
            del changed[name]
            yield name
            if packing.decodings >= last:
                return

    def note_policy(self, space: SpaceName) -> bool:
        """Note the items with siblings at and below a space, which a new policy may merge anew."""
        names = [
            (table.space, key)
            for table in self._replica.census.contested()
            if table.datatype == self._datatype and table.space[: len(space)] == space
            and composed(table.space)[: len(self._prefix)] == composed(self._prefix)
            for key, _ in table.contested
        ]  # fmt: skip
        return self.note(names)

    def note_packed(self, space: SpaceName) -> bool:
        """Note that a table is packed; return false if the entry should be dropped."""
        self._packed_count += self._listed.pop(space, 0)
        # While it is built, a reader would have to begin again, perhaps without end.
        return not self.is_built or 2 * self._packed_count <= self._listed_count


class PrefixCache[D: CacheEntry]:
    """The entries of one replica, with a limit of their sizes together.

    The entry that was used last is kept in any case.
    """

    def __init__(self, make: Callable[[ReadSide, SpaceName, int], D], room: int) -> None:
        self._make = make
        self._room = room
        self._entries: OrderedDict[tuple[SpaceName, int], D] = OrderedDict()

    def published(self, batches: Iterable[Batch]) -> None:
        """Note what was published."""
        for batch in batches if self._entries else ():
            for segment in batch.segments:
                space = composed(segment.space)
                keys = segment.written_keys
                for changed in (
                    filter(None, map(policy_space, keys)) if space == SYSTEM_SPACE else ()
                ):
                    self._note_policy(changed)
                for length in range(len(space) + 1):
                    name = space[:length], segment.datatype
                    entry = self._entries.get(name)
                    if entry is None:
                        continue
                    if not entry.note([(segment.space, key) for key in keys]):
                        del self._entries[name]

    def _note_policy(self, space: SpaceName) -> None:
        for name, entry in [*self._entries.items()]:
            if not entry.note_policy(space):
                del self._entries[name]

    def _note_packed(self, table: Table) -> None:
        space = composed(table.space)
        for length in range(len(space) + 1) if self._entries else ():
            name = space[:length], table.datatype
            entry = self._entries.get(name)
            if entry is not None and not entry.note_packed(table.space):
                del self._entries[name]

    def forget(self) -> None:
        """Drop all entries, after the state was replaced."""
        self._entries.clear()

    def holds(self, query: Query) -> bool:
        """Return whether there is an entry for a query."""
        return (composed(query.prefix), query.datatype) in self._entries

    def ready(self, replica: ReadSide, query: Query) -> Generator[None, None, D]:
        """Return the up-to-date entry of a query, a slice at a time."""
        name, on_pack = (composed(query.prefix), query.datatype), replica.state.packing.on_pack
        if self._note_packed not in on_pack:
            on_pack.append(self._note_packed)
        while True:
            entry = self._entries.get(name)
            if entry is None:
                entry = self._entries[name] = self._make(replica, query.prefix, query.datatype)
            self._entries.move_to_end(name)
            yield from entry.catch_up()
            entry.is_built = True
            if self._entries.get(name) is entry:
                self._drop_oldest()
                return entry

    def _drop_oldest(self) -> None:
        held = sum(entry.size for entry in self._entries.values())
        while len(self._entries) > 1 and (
            held > self._room or len(self._entries) > _ENTRIES_AT_MOST
        ):
            _, entry = self._entries.popitem(last=False)
            held -= entry.size
