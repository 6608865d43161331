"""Reads entries from the log, live or not: those of batches, and those of snapshots."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.chosen_segments import chosen_segments
from crdtmem.crdt.codec import unpack
from crdtmem.crdt.columns import unpack_keys
from crdtmem.crdt.datatypes import SHAPES
from crdtmem.crdt.entries import Entry, Field
from crdtmem.crdt.snapshot import load_chunk
from crdtmem.crdt.table import State
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.store import LogRecord, Store
from crdtmem.store.base import KIND_BATCH
from crdtmem.store.log_slice import LogSlice

_RECORDS_AT_ONCE: Final = 1_000
_BYTES_AT_ONCE: Final = 1 << 20


Choice = Callable[[SpaceName, int, Iterable[str]], bool]
"""Returns whether entries are wanted, given their space, datatype and keys."""


class Logged(NamedTuple):
    """An entry as the log has it."""

    space: SpaceName
    datatype: int
    key: str
    field: Field | None
    entry: Entry
    superseded: tuple[int, ...] = ()


async def search_log[T](
    runtime: Runtime, find: Callable[[LogRecord], Iterable[T]]
) -> AsyncIterator[list[T]]:
    """Yield what ``find`` returns for the records, in slices. It runs on the store's thread."""
    position: int | None = 0
    while position is not None:
        found, position = await runtime.in_store(
            partial(_read_slice, runtime.store, find, position)
        )
        yield found


def _read_slice[T](
    store: Store, find: Callable[[LogRecord], Iterable[T]], after: int
) -> tuple[list[T], int | None]:
    """Return what ``find`` returns for the next records, and where to go on."""
    log = LogSlice(store, after, _RECORDS_AT_ONCE, _BYTES_AT_ONCE)
    found = [item for record in log for item in find(record)]
    return found, log.position if log.is_full else None


def entries_of(record: LogRecord, is_wanted: Choice) -> Iterator[Logged]:
    """Yield a record's entries that are wanted, and others of their segments."""

    def is_chosen(space: SpaceName, _: object, part: Any) -> bool:
        return is_wanted(space, part[1], _keys_of(part[2]))

    data = record.data
    if record.kind != KIND_BATCH:
        _, kind, *rest = unpack(data)
        if kind == "chunk":
            state = State(SHAPES)
            load_chunk(state, rest[0])
            for table, key, field, entry in state.entries():
                if is_wanted(table.space, table.datatype, (key,)):
                    yield Logged(table.space, table.datatype, key, field, entry)
        if kind != "batch":
            return
        data = rest[0]
    for segment in chosen_segments(data, is_chosen):
        if segment.values is not None:
            for dot, key, field, value, superseded in segment.deltas():
                entry = dot, value, segment.stamp
                yield Logged(segment.space, segment.datatype, key, field, entry, superseded)


def _keys_of(encoded: Any) -> Iterator[str]:
    """Yield the keys of an encoded segment; they are decoded only if they are asked for."""
    yield from (encoded,) if type(encoded) is str else unpack_keys(encoded)
