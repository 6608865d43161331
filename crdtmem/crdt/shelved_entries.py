"""Keeps single entries on the shelf, in tables that are always in use and so are never packed.

A queue holds a week of finished tasks beside its open ones, and the audit log months of records.
Such *settled* entries are rarely read again. Some dozens of them are encoded as one chunk, a
*block*, and each slot then holds a ``ShelvedEntry``. That reads like the tuple which it replaces,
and ``as_siblings`` turns it into one, so code that knows nothing of the shelf stays right.

Invariants: a ``ShelvedEntry`` is a whole slot, never one of several siblings. A block never
changes, and is freed with the last reference to one of its entries. Until then it also holds the
entries that were replaced or removed, so an erasure shelves the others anew: ``change_stamps``.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final
from weakref import ref

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.chunks import Columns, columns_of, encoded_values, entry_at
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK, Entry
from crdtmem.crdt.packed import Packed
from crdtmem.crdt.policy import AUDIT_SPACE
from crdtmem.crdt.table_index import ENDED, REQUEST_PREFIX, TASK_PREFIX, TASKS_LABEL

BLOCK_ENTRIES: Final = 64
"""The most entries of a block; reading one of them parses all, in a tenth of a millisecond."""

LEAST_ENTRIES: Final = 8
"""Fewer entries are not worth the summary of a block."""

SHELVING_LABELS: Final = frozenset({TASKS_LABEL, AUDIT_SPACE[-1]})
"""The last labels of the spaces that ``may_shelve``: a quick test for each write."""

_PARSED_BLOCKS: Final = 4
_parsed_blocks: Final[deque[ref[Block]]] = deque()
"""The blocks that were parsed last, and keep the result for reads of neighbouring entries."""


def may_shelve(space: SpaceName, datatype: int) -> bool:
    """Return whether a table may hold shelved entries."""
    return datatype == REGISTER and (space[-1:] == (TASKS_LABEL,) or space == AUDIT_SPACE)


def kind_of_settled(space: SpaceName, key: str, slot: Any) -> str | None:
    """Return a name that settled entries of similar lifetime share; ``None`` for any other slot.

    No home has anything left to decide about a settled entry.
    """
    if type(slot) is not tuple:
        return None
    _, value, stamp = slot
    fields = value if type(value) is dict else {}
    if space == AUDIT_SPACE:
        return "record"
    if key.startswith(TASK_PREFIX):
        if fields.get("state") not in ENDED:
            return None
        return "lasting" if stamp.expires_at_us is None else "task"
    if key.startswith(REQUEST_PREFIX):
        return "answer" if "answer" in fields else None
    # Such as the records by which HTTP recognises a repeated request.
    return None if stamp.expires_at_us is None else "record"


class Block:
    """Some entries as one chunk on the shelf. Their keys, dots and expiries stay in memory."""

    __slots__ = (
        "__weakref__",
        "_parsed",
        "_replicas",
        "_sequences",
        "expiries",
        "keys",
        "packed",
        "queued_in",
    )

    def __init__(self, packed: Packed, keys: Sequence[str], entries: Sequence[Entry]) -> None:
        self.packed = packed
        self.keys = tuple(keys)
        self.expiries = array("Q", [_expiry_of(entry) for entry in entries])
        """The expiry of each entry; 0 if it has none."""
        self.queued_in: object = None
        """Set by the ``ExpiryQueue`` that has an item for this block."""
        replicas = array("Q", [entry[0] >> SEQUENCE_BITS for entry in entries])
        self._replicas = replicas[:1] if len(set(replicas)) == 1 else replicas
        self._sequences = array("Q", [entry[0] & SEQUENCE_MASK for entry in entries])
        self._parsed: tuple[Columns, list[bytes]] | None = None

    def replica(self, at: int) -> int:
        """Return the replica that wrote an entry."""
        return self._replicas[at % len(self._replicas)]

    def dot(self, at: int) -> int:
        """Return the dot of an entry."""
        return self.replica(at) << SEQUENCE_BITS | self._sequences[at]

    def entry(self, at: int) -> Entry:
        """Return an entry; raises ``StoreCorrupt`` if the shelf has lost the chunk."""
        parsed = self._parsed
        if parsed is None:
            data = self.packed.blobs[0].read()
            parsed = self._parsed = columns_of(data), encoded_values(data)
            _parsed_blocks.append(ref(self))
            if len(_parsed_blocks) > _PARSED_BLOCKS:
                if (oldest := _parsed_blocks.popleft()()) is not None:
                    oldest._parsed = None
        return entry_at(*parsed, at)

    def held_keys(self, slots: dict[str, Any]) -> list[str]:
        """Return the keys whose slots still hold an entry of this block."""
        return [key for key in self.keys if block_of(slots.get(key)) is self]


def _expiry_of(entry: Entry) -> int:
    expires_at_us = entry[2].expires_at_us
    return 0 if expires_at_us is None else max(1, expires_at_us)


class ShelvedEntry:
    """Stands for the tuple of an entry. Only its dot can be read without the shelf."""

    __slots__ = ("at", "block")

    def __init__(self, block: Block, at: int) -> None:
        self.block = block
        self.at = at

    def __getitem__(self, index: Any) -> Any:
        return self.block.dot(self.at) if index == 0 else self.block.entry(self.at)[index]

    def __iter__(self) -> Iterator[Any]:
        return iter(self.block.entry(self.at))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, tuple | ShelvedEntry) and tuple(self) == tuple(other)

    def __hash__(self) -> int:
        return hash(self[0])


def block_of(slot: object) -> Block | None:
    """Return the block of a slot that is shelved."""
    return slot.block if type(slot) is ShelvedEntry else None


def blocks_in(slots: Iterable[object]) -> list[Block]:
    """Return the blocks of some slots, each once."""
    return list({slot.block: None for slot in slots if type(slot) is ShelvedEntry})


def unshelved(slots: list[Any]) -> list[Any]:
    """Return slots with a tuple in place of each ``ShelvedEntry``."""
    return [tuple(slot) if type(slot) is ShelvedEntry else slot for slot in slots]
