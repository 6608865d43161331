"""Reads and writes the parts of a Yjs update (version 1) that pycrdt does not expose.

An update lists *items* by client, and then the ranges of deleted ids. An item has a header, which
names its neighbours or else its parent, and a content. Each character or element has an id: the
client that inserted it, and that client's clock.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from crdtmem.crdt.codec import varint

ItemId = tuple[int, int]
"""A client id and a clock."""

Parent = bytes | ItemId
"""The name of a root, or the id of a nested map, array or text."""

CLIENT_ID_BITS: Final = 53
"""The size of Yjs client ids: integers that a double holds exactly."""

HAS_LEFT: Final = 0x80
HAS_RIGHT: Final = 0x40
_HAS_NAME: Final = 0x20
_CONTENT_MASK: Final = 0x1F

_COLLECTED, _DELETED, _JSON, _BINARY, TEXT, _EMBED = range(6)
_FORMAT, _SHARED_TYPE, _VALUES, _SUBDOCUMENT, _GAP, _MOVE = range(6, 12)
_XML_ELEMENT: Final = 3

_BYTES, _LIST, _DICT, _STRING, _INTEGER = 116, 117, 118, 119, 125
_FIXED_SIZES: Final = {120: 0, 121: 0, 122: 8, 123: 8, 124: 4, 126: 0, 127: 0}
"""The bytes after the tags of true, false, int64, float64, float32, null and undefined."""


class Unreadable(Exception):
    """Some bytes are no update, or the library has refused them."""


class Item(NamedTuple):
    """An insertion. Its ``header`` begins at ``offset`` in the update.

    It has either a ``neighbour``, whose parent and name it shares, or a ``parent``. Only the
    members of a map have a ``name``; their neighbour is the value that they replace.
    """

    id: ItemId
    last_id: ItemId
    neighbour: ItemId | None
    parent: Parent | None
    name: bytes | None
    offset: int
    header: bytes


class Deletions:
    """A set of deleted ids, as ranges of (client, first clock, end)."""

    def __init__(self, ranges: Iterable[tuple[int, int, int]]) -> None:
        self.ranges: list[tuple[int, int, int]] = []
        for client, start, end in sorted(ranges):
            if self.ranges and (last := self.ranges[-1])[0] == client and start <= last[2]:
                self.ranges[-1] = client, last[1], max(end, last[2])
            else:
                self.ranges.append((client, start, end))

    def __contains__(self, item: ItemId) -> bool:
        return self._has_range(*item, item[1] + 1)

    def cover(self, other: Deletions) -> bool:
        """Return whether all ids of another set are in this one."""
        return all(self._has_range(*one) for one in other.ranges)

    def without(self, other: Deletions) -> Deletions:
        """Return the ids that are not in another set."""
        left = []
        for client, first, end in self.ranges:
            start, at = first, max(bisect_right(other.ranges, (client, first)) - 1, 0)
            for owner, low, high in other.ranges[at : bisect_right(other.ranges, (client, end))]:
                if owner == client and high > start:
                    left.append((client, start, low))
                    start = high
            left.append((client, start, end))
        return Deletions(one for one in left if one[1] < one[2])

    def within(self, item: Item) -> list[tuple[int, int]]:
        """Return the deleted ranges of an item's clocks, each as its first clock and its end."""
        (client, start), end = item.id, item.last_id[1] + 1
        at = max(bisect_right(self.ranges, (client, start)) - 1, 0)
        return [
            (max(low, start), min(high, end))
            for owner, low, high in self.ranges[at : bisect_right(self.ranges, (client, end))]
            if owner == client and high > start
        ]

    def _has_range(self, client: int, start: int, end: int) -> bool:
        at = bisect_right(self.ranges, (client, start, math.inf)) - 1
        return at >= 0 and self.ranges[at][0] == client and end <= self.ranges[at][2]

    def encode(self) -> bytes:
        """Return the set as the last part of an update."""
        by_client: dict[int, list[bytes]] = {}
        for client, start, end in self.ranges:
            by_client.setdefault(client, []).append(varint(start) + varint(end - start))
        return varint(len(by_client)) + b"".join(
            varint(client) + varint(len(ranges)) + b"".join(ranges)
            for client, ranges in by_client.items()
        )


class UpdateReader:
    """Reads an update from its start, or from an offset. Raises ``Unreadable``."""

    def __init__(self, data: bytes, at: int = 0) -> None:
        self._data = data
        self._at = at

    def number(self) -> int:
        """Read an integer of seven bits a byte, lowest first."""
        number = shift = 0
        while True:
            (byte,) = self.take(1)
            number |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return number

    def item_id(self) -> ItemId:
        """Read a client id and its clock."""
        return self.number(), self.number()

    def string(self) -> bytes:
        """Read a text with its length."""
        return self.take(self.number())

    def take(self, size: int | None = None) -> bytes:
        """Read some bytes, or all that are left."""
        end = len(self._data) if size is None else self._at + size
        if end > len(self._data):
            raise Unreadable("the update ends too early")
        taken = self._data[self._at : end]
        self._at = end
        return taken

    def items(self) -> Iterator[Item]:
        """Read all items."""
        for _ in range(self.number()):
            count, client, clock = self.number(), self.number(), self.number()
            for _ in range(count):
                item, clock = self._item(client, clock)
                if item is not None:
                    yield item

    def _item(self, client: int, clock: int) -> tuple[Item | None, int]:
        """Read an item, or ``None`` for a range of ids without one; also return the next clock."""
        offset = self._at
        (flags,) = self.take(1)
        if flags in (_COLLECTED, _GAP):
            return None, clock + self.number()
        left = self.item_id() if flags & HAS_LEFT else None
        right = self.item_id() if flags & HAS_RIGHT else None
        parent = name = None
        if not (left or right):
            parent = self.string() if self.number() else self.item_id()
            name = self.string() if flags & _HAS_NAME else None
        header = self._data[offset : self._at]
        end = clock + self._skip_content(flags & _CONTENT_MASK)
        ids = (client, clock), (client, end - 1)
        return Item(*ids, left or right, parent, name, offset, header), end

    def encoded_clients(self) -> Iterator[tuple[bytes, dict[int, bytes]]]:
        """Read all items; yield each client's first id, and its items by their offsets."""
        for _ in range(self.number()):
            count, first = self.number(), self.item_id()
            encoded = {}
            for _ in range(count):
                offset = self._at
                self._item(*first)
                encoded[offset] = self._data[offset : self._at]
            yield encode_id(first), encoded

    def elements(self, kind: int) -> list[bytes]:
        """Read the content of an item with plain values; return each as it is encoded."""
        found = []
        for _ in range(self.number()):
            start = self._at
            if kind == _JSON:
                self.string()
            else:
                self._skip_values(1, named=False)
            found.append(self._data[start : self._at])
        return found

    def deletions(self) -> Deletions:
        """Read the deletions, which follow the items."""
        ranges = []
        for _ in range(self.number()):
            client = self.number()
            for _ in range(self.number()):
                start = self.number()
                ranges.append((client, start, start + self.number()))
        return Deletions(ranges)

    def _skip_content(self, kind: int) -> int:
        """Skip the content of an item, and return the number of its ids."""
        count = self.number() if kind in (_DELETED, _JSON, _VALUES) else 1
        if kind == TEXT:
            return id_count(self.string().decode(errors="replace"))
        if kind in (_JSON, _BINARY, _EMBED, _FORMAT):
            for _ in range(2 if kind == _FORMAT else count):
                self.string()
        elif kind in (_VALUES, _SUBDOCUMENT):
            self._skip_values(count, named=kind == _SUBDOCUMENT)
        elif kind == _SHARED_TYPE:
            if self.number() == _XML_ELEMENT:
                self.string()
        elif kind == _MOVE:
            is_one_element = self.number() & 1
            for _ in range(1 if is_one_element else 2):
                self.item_id()
        elif kind != _DELETED:
            raise Unreadable(f"an item has the unknown content {kind}")
        return count

    def _skip_values(self, count: int, *, named: bool) -> None:
        """Skip plain values. No recursion, since a client chooses their depth."""
        levels = [(count, named)]
        while levels:
            count, named = levels.pop()
            if not count:
                continue
            levels.append((count - 1, named))
            if named:
                self.string()
            (tag,) = self.take(1)
            if tag in (_LIST, _DICT):
                levels.append((self.number(), tag == _DICT))
            elif tag in (_BYTES, _STRING):
                self.string()
            elif tag == _INTEGER:
                self.number()
            elif tag in _FIXED_SIZES:
                self.take(_FIXED_SIZES[tag])
            else:
                raise Unreadable(f"a value has the unknown tag {tag}")


def parse(update: bytes) -> tuple[list[Item], Deletions]:
    """Return the items and the deletions of an update. Raises ``Unreadable``."""
    reader = UpdateReader(update)
    return list(reader.items()), reader.deletions()


def without_deletions(update: bytes, spared: Deletions) -> bytes:
    """Return an update with the same items, which does not delete some ids."""
    reader = UpdateReader(update)
    list(reader.items())
    tail = reader.take()
    return update[: -len(tail)] + UpdateReader(tail).deletions().without(spared).encode()


def client_id_in(digest: bytes) -> int:
    """Return the first bits of a hash of 8 bytes, as many as a client id has; they may be 0."""
    return int.from_bytes(digest, "big") >> (64 - CLIENT_ID_BITS)


def id_count(text: str) -> int:
    """Return the number of ids that a text takes: Yjs counts units of UTF-16."""
    return len(text.encode("utf-16-le")) // 2


def sized(data: bytes) -> bytes:
    """Encode bytes with their length."""
    return varint(len(data)) + data


def encode_id(item: ItemId) -> bytes:
    """Encode a client id and its clock."""
    return varint(item[0]) + varint(item[1])


def member_header(item: Item, parent: Parent, name: str) -> bytes:
    """Return the header that makes an item the first value of a name in a map."""
    within = b"\1" + sized(parent) if isinstance(parent, bytes) else b"\0" + encode_id(parent)
    return bytes([item.header[0] & _CONTENT_MASK | _HAS_NAME]) + within + sized(name.encode())


def with_headers(update: bytes, headers: Iterable[tuple[Item, bytes]]) -> bytes:
    """Return an update in which some of its items have other headers."""
    parts, at = [], 0
    for item, header in sorted(headers, key=lambda pair: pair[0].offset):
        parts += [update[at : item.offset], header]
        at = item.offset + len(item.header)
    return b"".join([*parts, update[at:]])


def collected_item(item: Item) -> bytes:
    """Encode the range of an item's ids, without its header and content."""
    return bytes([_COLLECTED]) + varint(item.last_id[1] + 1 - item.id[1])


def split_item(update: bytes, item: Item, deleted: Sequence[tuple[int, int]]) -> list[bytes]:
    """Encode an item as several, with a placeholder for each ``deleted`` range of its clocks."""
    (client, first), end = item.id, item.last_id[1] + 1
    flags, kind = item.header[0], item.header[0] & _CONTENT_MASK
    if kind == _DELETED:
        return [item.header + varint(end - first)]
    content = UpdateReader(update, item.offset + len(item.header))
    units = content.string().decode(errors="replace").encode("utf-16-le") if kind == TEXT else b""
    elements = content.elements(kind) if kind in (_JSON, _VALUES) else []
    neighbours = UpdateReader(item.header, 1)
    if flags & HAS_LEFT:
        neighbours.item_id()
    right = encode_id(neighbours.item_id()) if flags & HAS_RIGHT else b""

    def header(clock: int, of_kind: int) -> bytes:
        own = flags & ~_CONTENT_MASK | of_kind
        if clock == first:
            return bytes([own]) + item.header[1:]
        return bytes([own | HAS_LEFT]) + encode_id((client, clock - 1)) + right

    def kept(start: int, stop: int) -> bytes:
        if kind == TEXT:
            return sized(units[2 * start : 2 * stop].decode("utf-16-le", "replace").encode())
        return varint(stop - start) + b"".join(elements[start:stop])

    parts, clock = [], first
    for low, high in [*deleted, (end, end)]:
        if clock < low:
            parts.append(header(clock, kind) + kept(clock - first, low - first))
        if low < high:
            parts.append(header(low, _DELETED) + varint(high - low))
        clock = high
    return parts


def with_items_replaced(update: bytes, replaced: Mapping[int, Sequence[bytes]]) -> bytes:
    """Return an update with other encoded items in the place of those at some offsets."""
    reader = UpdateReader(update)
    clients = []
    for first, encoded in reader.encoded_clients():
        items = [part for offset, one in encoded.items() for part in replaced.get(offset, [one])]
        clients.append(varint(len(items)) + first + b"".join(items))
    return varint(len(clients)) + b"".join(clients) + reader.take()
