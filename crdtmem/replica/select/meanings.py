"""Finds the items of a LangGraph store whose words are nearest in meaning to a question.

Items are embedded at the first search below a prefix, and again at the first search after they have
changed. So writes cost nothing more, and any writer's items are found, with their merged values.
These vectors exist only in the cache, and are never compared with those that writers bring. The
model computes integers, so all replicas rank alike.

Invariant: a returned score is that of the item's present words, whatever the cache holds.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

import numpy as np
from numpy.typing import NDArray

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.datatypes.base import most_trusted
from crdtmem.crdt.datatypes.codes import MAP, REGISTER
from crdtmem.crdt.datatypes.member import member_field
from crdtmem.crdt.edits import are_marked
from crdtmem.crdt.entries import as_siblings
from crdtmem.crdt.packed import Packed
from crdtmem.errors import MalformedFrame
from crdtmem.replica.read_results import SpaceReader
from crdtmem.replica.select.cache import ItemName, PrefixCache
from crdtmem.replica.select.passages import LONGEST_PASSAGE, TEXT_CHARACTERS, passages_of
from crdtmem.replica.select.selection import Page, Scan
from crdtmem.replica.select.vectors import (
    CACHED_BYTES,
    CachedVectors,
    Floats,
    Wanted,
    nearest_page,
)
from crdtmem.replica.store_values import LARGE, SEARCHED, is_reference, item_value, part_path

if TYPE_CHECKING:
    from crdtmem.replica.reader import ReadSide

Embed = Callable[[str], NDArray[np.int8] | None]
"""Returns the vector of a passage within a slice's time; ``None`` if it has no words."""

_Source = tuple[dict[str, Any], Any, int]
"""The value of an item, its metadata ``SEARCHED``, and the number of fields that hold its parts."""

_PRINTABLE: Final = re.compile(r"[^\x00-\x08\x0e-\x1f\ufffd]{16,}")


class ItemMeanings:
    """The vectors of the words of one replica's items."""

    def __init__(self, embed: Embed) -> None:
        self.embed = embed
        self.now_us = 0
        """The time of the latest search."""
        self.cache = PrefixCache(lambda *place: _WordVectors(self, *place), CACHED_BYTES)

    def select(self, scan: Scan) -> Generator[None, None, Page]:
        """Return the nearest items, the nearest first, a slice at a time."""
        assert isinstance(scan.query.near, str)
        self.now_us = scan.now_us
        row = self.embed(scan.query.near.strip()[:LONGEST_PASSAGE])
        near = np.zeros(1, "<f4") if row is None else row.astype("<f4")
        return (yield from nearest_page(scan, self.cache, Wanted(near.tobytes(), "cosine")))


class _WordVectors(CachedVectors):
    """The vectors of the passages of the items below one prefix."""

    def __init__(
        self, meanings: ItemMeanings, replica: ReadSide, prefix: SpaceName, datatype: int
    ) -> None:
        super().__init__(replica, prefix, datatype)
        self._meanings = meanings
        # For each cached item, a hash of what was embedded.
        self._embedded: dict[ItemName, int] = {}

    def may_have_vectors(self, packed: Packed) -> bool:
        """Return true: any table may hold words."""
        return True

    def vectors_of(self, name: ItemName) -> Generator[None, None, list[Floats]]:
        """Embed the passages of an item."""
        return self._embed(name, self._source(name))

    def take(self, name: ItemName) -> Iterator[None]:
        """Embed an item, unless its words are the same, as after the renewal of its TTL."""
        source = self._source(name)
        if self._embedded.get(name) == (digest := hash(pack(source))):
            return
        self._embedded.pop(name, None)
        yield from self.hold(name, (yield from self._embed(name, source)))
        if name in self._rows:
            self._embedded[name] = digest

    def score(
        self, name: ItemName, wanted: Wanted, now_us: int
    ) -> Generator[None, None, float | None]:
        """Return the score of an item's best passage; ``None`` without one."""
        source = self._source(name)
        if self._embedded.get(name) == hash(pack(source)):
            rows = self.rows_of(name)
        else:
            # It is not cached, or one of its versions has expired, which no batch tells.
            self.note([name] if name in self._embedded else [])
            rows = self.as_rows((yield from self._embed(name, source)))
        return wanted.best_cosine(rows) if len(rows) else None

    def _source(self, name: ItemName) -> _Source | None:
        policy = self._replica.policy(name[0])
        reader = SpaceReader(self._meanings.now_us, policy).of_value(REGISTER, name[1])
        entries = reader.live(self.slot(name))
        if len(entries) > 1 and policy.trust_ordered is not False and are_marked(entries):
            entries = most_trusted(entries)
        value = item_value(entries, reader.schemas) if entries else None
        if value is None:
            return None
        latest = max(entries, key=lambda entry: (entry[2].order, entry[0]))
        parts = self._parts(name) if any(map(is_reference, value.values())) else {}
        return value, latest[2].metadata.get(SEARCHED), len(parts)

    def _parts(self, name: ItemName) -> Mapping[bytes, Any]:
        return self._replica.views.slot(name[0], MAP, name[1]) or {}

    def _embed(self, name: ItemName, source: _Source | None) -> Generator[None, None, list[Floats]]:
        if source is None:
            return []
        value, paths, _ = source
        whole = dict(value)
        for field, member in value.items():
            if is_reference(member) and paths != ():
                whole[field] = self._from_parts(name, member)
                yield
        vectors: list[Floats] = []
        for passage in passages_of(whole, paths):
            if passage is not None and (row := self._meanings.embed(passage)) is not None:
                vectors.append(row.astype(np.float64))
            yield
        return vectors

    def _from_parts(self, name: ItemName, reference: dict[str, Any]) -> Any:
        """Return the value of a reference, or the texts in its beginning if it is too long."""
        fields = self._parts(name)
        count, packed = reference[LARGE]["parts"], bytearray()
        # A writer other than a store may have put anything here.
        for number in range(min(count, len(fields)) if type(count) is int else 0):
            if len(packed) >= TEXT_CHARACTERS:
                return tuple(_PRINTABLE.findall(packed.decode(errors="replace")))
            parts = as_siblings(fields.get(member_field(part_path(reference, number), REGISTER)))
            packed += next((part for _, part, _ in parts if type(part) is bytes), b"")
        try:
            return unpack(bytes(packed))
        except MalformedFrame:
            return None  # A concurrent deletion took parts with it, so readers lack the name too.
