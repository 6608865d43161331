"""Removes the records that name other shards' tenants, before a shard reaches a further region.

A new shard begins as a copy of its source, with all API keys, the audit log and the markers of
imports. A shard that gets a region has the keys of all shards that ran in its former regions. The
writes here precede an erasure, whose pass takes the earlier versions out of the log
(``runtime.subjects.dropped_names``). Members admit a node of the region only after that pass.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping

from crdtmem.api.transfer.import_notes import NOTE, unpack_note
from crdtmem.crdt.batch import SpaceName, SpaceTest
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.datatypes.member import parse_field
from crdtmem.crdt.entries import Entry, Field, as_siblings, shard_of_replica
from crdtmem.crdt.policy import (
    API_KEY_PREFIX,
    AUDIT_SPACE,
    HIDDEN_SPACES,
    IMPORTS_SPACE,
    SYSTEM_SPACE,
)
from crdtmem.crdt.shard_map import Site
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.table_walks import walk
from crdtmem.memory.memory import Memory
from crdtmem.node.access.audit import ELSEWHERE, spaces_in
from crdtmem.node.access.audit_retention import record_of
from crdtmem.node.access.key_records import KeyRecords, commit_as_node
from crdtmem.replica.shard import Shard
from crdtmem.replica.transaction import Operation, Options
from crdtmem.runtime.subjects.requests import drop_other_tenants

type _IsForeign = Callable[[Iterable[SpaceName]], bool]
"""Returns whether a record about some prefixes has to go."""

type _Held = tuple[Table, str, Field | None, Entry]


async def forget_source(memory: Memory, shard: Shard) -> None:
    """At a new shard, remove what it would not have if it had existed from the beginning."""
    if shard.handover is None or shard.handover.target != shard.number:
        return
    regions = shard.map.sites[shard.number].nodes.keys()
    if any(regions - site.nodes.keys() for site in shard.map.sites.values()):
        await _forget(memory, shard, lambda spaces: shard.number not in shard.map.holders(spaces))


async def make_ready_for(memory: Memory, shard: Shard, sites: Mapping[int, Site]) -> bool:
    """Erase the names of the shards that are closed to a new region; return whether that is done.

    The API keys of other shards stay, since their programs may connect to this shard.
    """
    added = sites[shard.number].nodes.keys() - shard.map.sites[shard.number].nodes.keys()
    if all(site.is_open_to(region) for site in sites.values() for region in added):
        return True

    def is_foreign(spaces: Iterable[SpaceName]) -> bool:
        owners = {one for space in spaces for one in shard.map.placement.owners_below(space)}
        return not all(any(sites[one].is_open_to(new) for one in owners) for new in added)

    identity = f"{shard.drop_id}-for-{'-'.join(sorted(added))}-{max(shard.dots) & 0xFFFFFFFF:x}"
    erased = memory.engine.replica.erased
    if identity not in erased.erasures:
        await _forget(memory, shard, is_foreign)
        await drop_other_tenants(memory.runtime, shard, identity)
    # A member that is away sends no history before it has made its own pass.
    return erased.is_done(identity, memory.replica_id)


async def _forget(memory: Memory, shard: Shard, is_foreign: _IsForeign) -> None:
    state, limits = memory.engine.state, memory.limits
    keys = {one.key_id for one in KeyRecords(memory) if is_foreign(one.spaces or [()])}
    operations = await memory.slicer.run(_audit_changes(state, shard.number, keys, is_foreign))
    operations += await memory.slicer.run(_import_changes(state, shard))
    # Last, since the keys tell which audit records go, also after a crash.
    operations += [
        Operation(SYSTEM_SPACE, REGISTER, API_KEY_PREFIX + key, "delete") for key in keys
    ]
    part, size_bytes = list[Operation](), 0
    for operation in operations:
        part.append(operation)
        size_bytes += len(repr(operation.arguments)) + limits.key_bytes
        if 4 * size_bytes > limits.batch_bytes or 4 * len(part) > limits.batch_deltas:
            await commit_as_node(memory, part)
            part, size_bytes = [], 0
    if part:
        await commit_as_node(memory, part)


def _entries(state: State, is_read: SpaceTest) -> Iterator[list[_Held]]:
    """Yield the entries of some spaces, a slice at a time."""
    tables = [table for table in state.tables.values() if is_read(table.space)]
    for table, keys in walk(state, tables):
        slots = [(key, table.slots[key]) for key in keys if key in table.slots]
        yield [
            (table, key, field, entry)
            for key, slot in slots
            for field, held in (slot.items() if table.nested else [(None, slot)])
            for entry in as_siblings(held)
        ]


def _audit_changes(
    state: State, number: int, keys: set[str], is_foreign: _IsForeign
) -> Generator[None, None, list[Operation]]:
    """Delete the records of a split's source, which keeps them, and take names out of own ones."""
    found = []
    for some in _entries(state, AUDIT_SPACE.__eq__):
        for _, key, _, entry in some:
            record, seen = record_of(entry) or {}, Options(frozenset([entry[0]]))
            named = spaces_in(str(record.get("action")), str(record.get("details")))
            if shard_of_replica(entry[2].replica) != number:
                found.append(Operation(AUDIT_SPACE, REGISTER, key, "delete", (), seen))
            elif record.get("key") in keys or any(map(is_foreign, named)):
                record |= {"details": ELSEWHERE}
                record |= {"author": ""} if record.get("key") in keys else {}
                found.append(Operation(AUDIT_SPACE, REGISTER, key, "set", (record,), seen))
        yield
    return found


def _import_changes(state: State, shard: Shard) -> Generator[None, None, list[Operation]]:
    """Delete notes of imports into other shards, and write markers again without foreign authors.

    A marker does not say which tenant it is for. Its author is foreign if no entry here has it.
    """
    found, signed = [], list[_Held]()
    for some in _entries(state, IMPORTS_SPACE.__eq__):
        for table, key, field, entry in some:
            space = unpack_note(entry[1]).space if key.startswith(NOTE) else None
            if space and not shard.owns(space):
                found.append(Operation(IMPORTS_SPACE, REGISTER, key, "delete"))
            elif entry[2].author:
                signed.append((table, key, field, entry))
        yield
    authors = {entry[2].author for *_, entry in signed}
    for some in _entries(state, lambda one: one not in HIDDEN_SPACES and shard.owns(one)):
        if not authors:
            break
        authors -= {entry[2].author for *_, entry in some}
        yield
    for some_signed in sliced(signed, 1_000):
        for table, key, field, (dot, value, stamp) in some_signed:
            if stamp.author in authors:
                member = None if field is None else parse_field(field)
                given = (thaw(value),) if member is None else (member.path, thaw(value))
                seen = Options(frozenset([dot]))
                found.append(Operation(IMPORTS_SPACE, table.datatype, key, "set", given, seen))
        yield
    return found
