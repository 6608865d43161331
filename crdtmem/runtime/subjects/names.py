"""Replaces the name of an erased person where it is a key, a field, or an element of a set.

Example: the counter ``alice`` in a space of statistics should stay, but not under that key. An
entry cannot change its place, so it is written again under a pseudonym, as an import would write
it. The place with the name is then erased like any other place.
"""

from __future__ import annotations

from collections.abc import Container, Generator, Iterator, Mapping
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from crdtmem.api.transfer.export import Record, key_records, record_options
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.base import field_element
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.member import parse_field
from crdtmem.crdt.datatypes.set import AddWinsSet, RemoveWinsSet
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import ORIGIN, WRITTEN, Field, as_siblings
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.packed import Packed
from crdtmem.crdt.policy import HIDDEN_SPACES
from crdtmem.crdt.table import Table
from crdtmem.crdt.table_walks import walk
from crdtmem.replica.read_results import SpaceReader
from crdtmem.replica.replica import Replica
from crdtmem.replica.subjects.erased import Found
from crdtmem.replica.transaction import Operation, Transaction

_ID_BYTES: Final = 16
_SETS: Final = frozenset({AddWinsSet.code, RemoveWinsSet.code})

Names = Mapping[Any, str]
"""The pseudonym for each name."""


class RenamePlan(NamedTuple):
    """The steps that replace a name by a pseudonym where it is a key, a field or a set element.

    ``writes`` copy the entries to their new places, and ``places`` are the old places to erase.
    """

    places: list[Found]
    writes: list[Transaction]


def plan_renames(
    replica: Replica, names: Names, gone: Container[int], now_us: int, erasure: str = ""
) -> Generator[None, None, RenamePlan]:
    """Find the places that bear a name, a slice at a time; return the plan for renaming them.

    Entries whose dots are in ``gone`` are erased anyway, and are not written again. Streams keep
    their names, because their events cannot be written again. Two attempts of one ``erasure`` give
    the copy of an entry the same operation id, so that a counter or a log gets it once.
    """
    found = RenamePlan([], [])
    tables = (
        table
        for table in list(replica.state.tables.values())
        if table.space not in HIDDEN_SPACES and table.datatype != StreamType.code
    )
    for table, keys in walk(replica.state, tables, partial(_sieve, names)):
        for key in keys:
            fields = _slots_to_rename(table, key, names)
            if not fields:
                continue
            dots = {
                field: [one[0] for one in as_siblings(slot) if one[0] not in gone]
                for field, slot in fields.items()
            }
            place = table.space, table.datatype, key
            held, hit = table.slots[key], (main_space_of(table.space), table.datatype, key, dots)
            reader = SpaceReader(now_us, replica.policy(table.space))
            for record in filter(None, key_records(replica, hit, held, reader, with_deleted=True)):
                written = _renamed(record, names)
                if erasure:
                    named = pack((erasure, table.space, table.datatype, key, record["dot"]))
                    written.operation_id = blake2b(named, digest_size=_ID_BYTES).digest()
                found.writes.append(written.finalize(replica.limits))
            found.places.append((*place, {None: [], **dots} if key in names else dots))
        yield
    return found


def _sieve(names: Names, _: Table, packed: Packed) -> Iterator[bool]:
    """Yield for each chunk whether it contains a name; keys and fields hold theirs encoded."""
    encoded = [pack(name) for name in names]
    for chunk in packed.chunks():
        yield any(name in chunk for name in encoded)


def _slots_to_rename(table: Table, key: str, names: Names) -> dict[Field | None, Any]:
    """Return, by field, the slots of a key whose map path or set element is one of ``names``.

    If the key itself is one of the names, all its slots are returned.
    """
    slot = table.slots.get(key)
    if slot is None or not table.nested:
        return {None: slot} if slot is not None and key in names else {}
    if key in names:
        return dict(slot)
    if table.datatype == MapType.code:
        return {field: held for field, held in slot.items() if _path_has_name(field, names)}
    if table.datatype in _SETS:
        return {
            field: held
            for field, held in slot.items()
            if _pseudonym_for(field_element(field), names)
        }
    return {}


def _path_has_name(field: Field, names: Names) -> bool:
    member = parse_field(field)
    return member is not None and not names.keys().isdisjoint(member.path)


def _pseudonym_for(name: Any, names: Names) -> str | None:
    return names.get(name) if type(name) is str else None


def _renamed(record: Record, names: Names) -> Transaction:
    """Return the write of a record with pseudonyms. It keeps its time, but has no origin."""
    arguments, code = list(record["arguments"]), DATATYPES[record["type"]].code
    if code == MapType.code:
        arguments[0] = [_pseudonym_for(name, names) or name for name in arguments[0]]
    elif code in _SETS:
        arguments = [_pseudonym_for(element, names) or element for element in arguments]
    options = record_options(record)
    metadata = {WRITTEN: record["time_us"], **options.metadata}
    del metadata[ORIGIN]
    key, author = [names.get(record[part], record[part]) for part in ("key", "author")]
    place, options = (tuple(record["space"]), code, key), replace(options, metadata=metadata)
    written = Transaction(author=author, trust=record.get("trust", 0))
    written.add(Operation(*place, record["operation"], tuple(arguments), options))
    return written
