"""Finds the copies of entries that were found by a search for words, and so name no subject.

Their copies, such as summaries of streams, results of tasks and verdicts, name none either. They
are traced through the state and the log.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from crdtmem.crdt.batch import SpaceKey, SpaceName, decode_batch
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.datatypes.codes import FACT, REGISTER
from crdtmem.crdt.datatypes.fact import FactType
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import Field, as_siblings
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.facts.verdicts import FIELD_PREFIX
from crdtmem.crdt.packed import Packed
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.streams.summary import is_summary, stream_of
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.table_index import TASK_PREFIX
from crdtmem.crdt.table_walks import TABLES_PER_SLICE, walk
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica.subjects.copies import Copy, CopySearch
from crdtmem.replica.subjects.mentions import Mention
from crdtmem.replica.tasks import SPACE_LABEL
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.slices import Slicer
from crdtmem.store import Store
from crdtmem.store.base import KIND_BATCH
from crdtmem.store.log_slice import LogSlice

_SLICE_RECORDS: Final = 200
_SLICE_BYTES: Final = 1 << 20


async def copies_of(runtime: Runtime, slicer: Slicer, places: Sequence[Mention]) -> list[Copy]:
    """Return what stems from mentioned places: summaries, results of tasks, verdicts on facts."""
    streams = {(one.space, one.key) for one in places if one.datatype == StreamType.name}
    found = await slicer.run(_summaries(runtime.engine.state, streams))
    search = CopySearch(
        (one.space, REGISTER, one.key)
        for one in places
        if one.space[-1] == SPACE_LABEL and one.key.startswith(TASK_PREFIX)
    )
    if search.keys:
        await read_log(runtime, search.note_copies, None)
    return [*found, *search.found, *await _verdicts_on(runtime, slicer, places)]


async def _verdicts_on(runtime: Runtime, slicer: Slicer, places: Sequence[Mention]) -> list[Copy]:
    """Return the fields in which other facts store verdicts on mentioned facts, or once did.

    A fact does not know them all: ``compatible`` has no twin. Each has the id of the fact and the
    digest of its claim, which confirm a guess of the text.
    """
    fields: dict[SpaceName, set[Field]] = {}
    for one in places:
        if one.datatype == FactType.name:
            fields.setdefault(one.space, set()).add(FIELD_PREFIX + one.key)
    if not fields:
        return []
    found = await slicer.run(_fact_fields(runtime.engine.state, fields))

    def note(data: bytes) -> None:
        if FIELD_PREFIX.encode() not in data:
            return
        for segment in decode_batch(data, known_fields=NESTED, from_log=True).segments:
            if segment.datatype == FACT and (named := fields.get(main_space_of(segment.space))):
                found.extend(
                    Copy(segment.space, FACT, key, field)
                    for _, key, field, _, _ in segment.deltas()
                    if field in named
                )

    await read_log(runtime, note, None)
    return list(dict.fromkeys(found))


def _fact_fields(
    state: State, fields: Mapping[SpaceName, set[Field]]
) -> Generator[None, None, list[Copy]]:
    """Return the places of the facts that have some fields, which are given by main space."""

    def sieve(table: Table, packed: Packed) -> Iterator[bool]:
        named = fields[main_space_of(table.space)]
        return (not named.isdisjoint(columns.fields or ()) for columns in packed.columns())

    tables: list[Table] = []
    for some in sliced(list(state.tables.values()), TABLES_PER_SLICE):
        tables += [
            one for one in some if one.datatype == FACT and main_space_of(one.space) in fields
        ]
        yield
    found: list[Copy] = []
    for table, keys in walk(state, tables, sieve):
        for key in keys:
            held = fields[main_space_of(table.space)].intersection(table.slots.get(key, ()))
            found += [Copy(table.space, FACT, key, field) for field in held]
        yield
    return found


def _summaries(state: State, streams: set[SpaceKey]) -> Generator[None, None, list[Copy]]:
    found: list[Copy] = []
    tables = [state.find(space, REGISTER) for space in {space for space, _ in streams}]
    for table, keys in walk(state, filter(None, tables)):
        found += [
            Copy(table.space, REGISTER, key)
            for key in keys
            if (table.space, stream_of(key)) in streams
            and any(is_summary(value) for _, value, _ in as_siblings(table.slot(key)))
        ]
        yield
    return found


async def read_log(
    runtime: Runtime, note: Callable[[bytes], None], through: VersionVector | None
) -> None:
    """Pass the batches of the log to ``note``, until a vector is covered or the log ends."""
    seen = VersionVector()

    def read_slice(store: Store, after: int) -> int | None:
        log = LogSlice(store, after, _SLICE_RECORDS, _SLICE_BYTES)
        for record in log:
            if record.kind == KIND_BATCH:
                note(record.data)
                seen.join({record.replica: record.last_sequence})
        return log.position if log.is_full else None

    position: int | None = 0
    while position is not None and not (through and seen.dominates(through)):
        async with runtime.aside():
            position = await runtime.in_store(partial(read_slice, runtime.store, position))
