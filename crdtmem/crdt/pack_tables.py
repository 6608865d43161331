"""Packs tables, and loads chunks into a state without decoding them.

A packed table holds the chunks that a checkpoint would hold of it. So a checkpoint or a snapshot
copies them, and a start or a newcomer keeps them as they come. Only an unpacked table changes, and
it has no chunks, so chunks are never outdated.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain, repeat
from operator import itemgetter
from typing import Any, Final

from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.chunks import (
    SHORT_ROW,
    SNAPSHOT_VERSION,
    WRONG_SHAPE,
    Columns,
    checked_columns,
    columns_of,
    decode_chunk,
)
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE, SHAPES
from crdtmem.crdt.datatypes.bounded import BoundedCounterType
from crdtmem.crdt.datatypes.codes import FACT, MAP, REGISTER
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.entries import SUBJECTS, as_siblings
from crdtmem.crdt.facts.moves import MOVING
from crdtmem.crdt.packed import (
    Packed,
    Shelf,
    ends_of,
    listed_names,
    shared_names,
    summed_subjects,
)
from crdtmem.crdt.packing import TABLE_BYTES, estimated_bytes
from crdtmem.crdt.policy import HIDDEN_SPACES
from crdtmem.crdt.prolonging import PROLONGS
from crdtmem.crdt.shelved_entries import (
    BLOCK_ENTRIES,
    LEAST_ENTRIES,
    Block,
    ShelvedEntry,
    kind_of_settled,
    may_shelve,
)
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.snapshot import ENTRIES_PER_CHUNK, encode_places, encode_table, load_chunk
from crdtmem.crdt.streams.fields import STREAM
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.table_index import REQUEST_LABELS
from crdtmem.crdt.text.spelling import composed
from crdtmem.errors import MalformedFrame

LEAST_BYTES: Final = 1_500
"""A smaller table would take about as much memory packed, for its summary."""

_ALWAYS_READ: Final = frozenset({STREAM, BoundedCounterType.code})
_BUDGET_END: Final = pack(BoundedCounterType.code)
"""The end of the field of a bounded counter in a map."""

_order_of: Final = itemgetter(1)


def may_be_packed(space: SpaceName, datatype: int) -> bool:
    """Return whether a table may be packed: not if the replica's own upkeep keeps reading it."""
    if datatype == REGISTER and space[-1] in REQUEST_LABELS:
        return False
    return datatype not in _ALWAYS_READ and space not in HIDDEN_SPACES


def is_worth_packing(state: State, weight_bytes: int) -> bool:
    """Return whether a table of this weight is neither too small nor too large to be packed."""
    allowance_bytes = state.packing.allowance_bytes
    if allowance_bytes is None:
        return False
    return min(LEAST_BYTES, allowance_bytes) < weight_bytes <= TABLE_BYTES


def loads_packed(
    state: State, space: SpaceName, datatype: int, weight_bytes: int, *, is_small: bool = False
) -> bool:
    """Return whether a new table of this weight is to stay packed when it is loaded.

    The first tables are unpacked, up to half of the allowance, so a small memory packs nothing.
    Once a table is packed, or more are expected, the memory is not small, and decoding tables would
    only delay a start or a join.

    If idle tables are packed, a packed table does not show that. A table that ``is_small`` then
    counts as idle, since it has not been used yet.
    """
    packing = state.packing
    needed_bytes = max(packing.expected_bytes, packing.unpacked_bytes + weight_bytes)
    is_short = 2 * needed_bytes > (packing.allowance_bytes or 0)
    if packing.idle_us is None:
        is_short |= packing.packed_tables > 0
    else:
        is_short |= is_small and needed_bytes > packing.resting_bytes
    return is_worth_packing(state, weight_bytes) and is_short and may_be_packed(space, datatype)


def pack_table(table: Table, *, announce: bool = True) -> bool:
    """Pack a table of a state now; ``False`` if it may not be packed, or other code holds it.

    Without ``announce``, the caller has to call ``Packing.on_pack`` later.
    """
    packing = table.packing
    if packing is None or table.packed is not None or not table.size:
        return False
    if not may_be_packed(table.space, table.datatype) or table.is_referred_to(fields=False):
        return False
    for drop in packing.on_pack if announce else ():
        drop(table)
    table.orders.clear()
    if table.is_referred_to(fields=True):
        return False
    table.contested = dict.fromkeys(_contested(table))
    table.adopt(packed_of(table, packing.shelf))
    return True


def _contested(table: Table) -> list[Any]:
    """Return the places of ``table.contested`` that still hold siblings."""
    view = table.view()
    return [place for place in table.contested if len(as_siblings(view.slot(*place))) > 1]


def packed_of(table: Table, shelf: Shelf) -> Packed:
    """Return the content of a table that is not empty in packed form; the table is unchanged."""
    entries = None if table.packing is None else table.packing.chunk_entries
    return packed_from(encode_table(table, entries_per_chunk=entries or ENTRIES_PER_CHUNK), shelf)


def packed_from(chunks: Iterable[bytes], shelf: Shelf | None) -> Packed:
    """Return the packed form of a table's chunks: at least one, all valid, each place once.

    Without a shelf, the result is a summary without blobs.
    """
    parts: list[Packed] = []
    keys: set[str] = set()
    for data in chunks:
        columns = columns_of(data)
        part = _summed(columns, data, shelf)
        parts = [parts[0].joined(part, len(keys.intersection(columns.keys))) if parts else part]
        keys.update(columns.keys)
    return parts[0]


def least_shelved(state: State) -> int:
    """Return how many entries are worth a block: one, if the state packs all that it can."""
    return LEAST_ENTRIES if state.packing.allowance_bytes else 1


def shelve(state: State, table: Table, keys: Iterable[str]) -> list[str]:
    """Shelve the settled entries of some keys; return the keys of those too few for a block."""
    if state.packing.allowance_bytes is None:
        return []
    slots, by_kind = table.view().slots, dict[str, list[str]]()
    for key in dict.fromkeys(keys):
        if kind := kind_of_settled(table.space, key, slots.get(key)):
            by_kind.setdefault(kind, []).append(key)
    left: list[str] = []
    for some in chain(*[sliced(settled, BLOCK_ENTRIES) for settled in by_kind.values()]):
        if len(some) < least_shelved(state):
            left += some
            continue
        for data in list(encode_places(table, [(key, None) for key in some])):
            columns = columns_of(data)
            held, some = some[: len(columns.keys)], some[len(columns.keys) :]
            # A key is inserted anew, so that the table shares its text with the block, and so that
            # a walk through the table reads each block once.
            packed = _summed(columns, data, state.packing.shelf)
            block = Block(packed, held, [slots.pop(key) for key in held])
            slots.update({key: ShelvedEntry(block, at) for at, key in enumerate(held)})
    return left


def place_packed(state: State, space: SpaceName, datatype: int, packed: Packed) -> None:
    """Make packed content that of a table, and update all that ``load_chunk`` would."""
    table = _adopt(state, space, datatype, packed)
    table.contested = {}
    for columns in packed.columns() if packed.has_siblings and table.conflicting else ():
        _note_contested(table, columns)


def load_packed(state: State, data: bytes, *, check: bool = True) -> int:
    """Load a chunk like ``load_chunk``, but keep it packed if the state is short of room.

    Without ``check``, which is for chunks that this replica wrote, values are not decoded.
    """
    try:
        columns = checked_columns(state.shapes, data) if check else columns_of(data)
        entries = len(columns.sequences)
        weight_bytes = estimated_bytes(entries, len(data))
        shared_keys = _shared_keys(state, columns, weight_bytes, check=check)
        if shared_keys is not None:
            part = _summed(columns, data, state.packing.shelf)
    except (MalformedFrame, AttributeError, *WRONG_SHAPE):
        # This names the fault, or loads a chunk that is odd but valid.
        return load_chunk(state, data)
    if shared_keys is None:
        load_chunk(state, data)
        table = state.table(columns.space, columns.datatype)
        state.packing.grow(table, weight_bytes)
        if may_shelve(table.space, table.datatype):
            shelve(state, table, columns.keys)
        return entries
    before = state.table(columns.space, columns.datatype).packed
    whole = part if before is None else before.joined(part, shared_keys)
    _note_contested(_adopt(state, columns.space, columns.datatype, whole), columns)
    return entries


def _shared_keys(state: State, columns: Columns, weight_bytes: int, *, check: bool) -> int | None:
    """Return how many keys of a chunk its packed table has; ``None`` to load the chunk unpacked."""
    if columns.version != SNAPSHOT_VERSION or columns.datatype not in state.shapes:
        return None
    table = state.find(columns.space, columns.datatype)
    packed = None if table is None else table.packed
    if table is None or packed is None:
        if table is not None and table.size:
            return None
        is_small = len(columns.sequences) < ENTRIES_PER_CHUNK
        if not loads_packed(
            state, columns.space, columns.datatype, weight_bytes, is_small=is_small
        ):
            return None
    elif state.packing.bytes_of(table) + weight_bytes > TABLE_BYTES:
        return None
    if not check:
        # The fields of a key follow each other.
        last = None if packed is None else columns_of(packed.blobs[-1].read()).keys[-1]
        return int(last == columns.keys[0])
    earlier = [] if packed is None else list(packed.columns())
    places = list(chain.from_iterable(map(_encoded_places, [*earlier, columns])))
    if len(set(places)) < len(places):
        # A later place replaces an earlier one, which the summary would count too.
        return None
    return len(set(columns.keys).intersection(chain(*[one.keys for one in earlier])))


def _encoded_places(columns: Columns) -> Iterable[tuple[str, Any]]:
    return zip(columns.keys, columns.fields or repeat(None), strict=False)


def _adopt(state: State, space: SpaceName, datatype: int, packed: Packed) -> Table:
    state.expiring |= packed.expires_us is not None
    state.prolonged |= PROLONGS in packed.metadata_names
    table = state.table(space, datatype)
    table.adopt(packed)
    return table


def _note_contested(table: Table, columns: Columns) -> None:
    if columns.counts is not None and table.conflicting:
        counted = zip(columns.places(), columns.counts, strict=True)
        table.contested.update({place: None for place, count in counted if count > 1})


def _summed(columns: Columns, data: bytes, shelf: Shelf | None) -> Packed:
    """Return the packed form of one chunk."""
    # Imported on first use, since numpy is slow to import.
    from crdtmem.crdt.dot_hashes import hash_dots

    long_rows = [row for row in columns.rows if len(row) > SHORT_ROW]
    metadata = [row[4] for row in long_rows if row[4]]
    orders, dots, keys = list(map(_order_of, columns.rows)), columns.dots(), len(set(columns.keys))
    return Packed(
        keys,
        len(dots),
        len(data),
        min([row[3] for row in long_rows if row[3] is not None], default=None),
        columns.counts is not None,
        _is_collectible(columns, data, keys),
        columns.datatype == MAP and any(map(_may_be_budget, columns.fields or ())),
        min(orders),
        max(orders),
        hash_dots(dots),
        *summed_subjects(_subjects_in(metadata)),
        listed_names({origin[2] for origin in columns.origins}),
        shared_names(frozenset(chain.from_iterable(metadata))),
        *ends_of(dots),
        () if shelf is None else (shelf.put(data),),
    )


def _may_be_budget(field: Any) -> bool:
    return type(field) is bytes and field.endswith(_BUDGET_END)


def _subjects_in(metadata: Sequence[dict[str, Any]]) -> set[str]:
    named = [one[SUBJECTS] for one in metadata if SUBJECTS in one]
    names = chain.from_iterable([one if type(one) is tuple else (one,) for one in named])
    return set(map(composed, {name for name in names if type(name) is str}))


def _is_collectible(columns: Columns, data: bytes, keys: int) -> bool:
    """Return whether a chunk may hold entries that the garbage collector has to examine."""
    kind = DATATYPES_BY_CODE[columns.datatype]
    if not kind.collectible:
        return False
    if columns.datatype == FACT:
        # The only claim beside a marker may be a pending copy, which readers do not see.
        return (columns.fields or ()).count(CLAIM) < keys or MOVING in (columns.fields or ())
    content = decode_chunk(SHAPES, data)
    held = list(zip(content.fields or repeat(None), map(as_siblings, content.slots), strict=False))
    fields = [name for name, entries in held for _ in entries] if kind.nested else None
    values = [entry[1] for _, entries in held for entry in entries]
    place = columns.space, columns.datatype
    segment = Segment(*place, 1, len(values), "", fields, values, None, content.stamps[0])
    return kind.leaves_behind(segment)
