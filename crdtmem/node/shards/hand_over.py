"""The source's side of a split: closes the leaving tenants, and gives one node a copy.

1. This node must hold all events, and all history that another member holds, since the source will
   erase both (``only_copies``). A first write shows that every member answers. Otherwise nothing
   is closed.
2. The record gets the new map and the heir. Each member refuses the leaving tenants once it has it.
3. When that write is causally stable, this node has every write to them that was ever accepted.
   The record is written twice more, each time until it is stable, for what members write in
   reaction: one that finds a transaction twice takes its copy back.
4. The store is copied. The source keeps the tenants' data until ``release``. It also keeps the
   copy for a while, so that an heir whose connection broke asks only for the rest.

Each step can be repeated, at any member. Of two heirs that ask at once, the record names one.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import tempfile
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final

from crdtmem.common.wall_clock import elapsed_us
from crdtmem.crdt.shard_map import ShardMap
from crdtmem.errors import ConditionFailed, NotCovered
from crdtmem.memory.memory import Memory
from crdtmem.node.access.key_records import commit_as_node
from crdtmem.replica.shard import Handover, Shard
from crdtmem.runtime.checkpoints import shelve_all
from crdtmem.store import file_of
from crdtmem.system.files import open_file, read_at

_ROUNDS: Final = 3
_STABLE_US: Final = 10_000_000
_POLL_S: Final = 0.01
_PART_BYTES: Final = 256 << 10


def recorded_shard(memory: Memory) -> Shard:
    """Return the shard of a memory. Raises ``NotCovered`` while it has no record."""
    shard = memory.engine.replica.shard
    if shard is None or not shard.is_recorded:
        raise NotCovered(
            "this memory has not recorded that it is a shard",
            hint="run its nodes with the setting shards.file",
        )
    return shard


def copy_path(memory: Memory) -> Path:
    """Return where the copy lies while it is written."""
    store = file_of(memory.runtime.store.url)
    if store is None:
        return Path(tempfile.gettempdir(), f"crdtmem-{memory.replica_id:016x}.handover")
    return store.with_name(store.name + ".handover")


async def close_tenants(memory: Memory, after: ShardMap, target: int, heir: str) -> None:
    """Close the tenants that ``after`` gives to ``target``, and wait until no write can arrive.

    Raises ``ConditionFailed`` if the shard cannot be split so, or has another heir, and
    ``NotCovered`` if a member does not answer.
    """
    shard = recorded_shard(memory)
    if shard.map.version < after.version:
        _check_split(shard, after, target, heir)
        await _record_until_stable(memory, shard)
        checked, shard = shard, recorded_shard(memory)
        if shard.map.version == checked.map.version:
            closed = shard._replace(map=after, handover=Handover(target, heir, memory.now_us()))
            await commit_as_node(memory, [closed.record()])
    for _ in range(_ROUNDS):
        shard, handover = _require_heir(memory, after, heir)
        members = tuple(sorted(memory.engine.epoch.members))
        await _record_until_stable(
            memory, shard._replace(handover=handover._replace(members=members))
        )
    _require_heir(memory, after, heir)


def _check_split(shard: Shard, after: ShardMap, target: int, heir: str) -> None:
    if shard.handover is not None and shard.handover.heir:
        raise ConditionFailed(
            f"shard {shard.number} has not finished its split to shard {shard.handover.target}",
            hint="repeat `crdtmem shards split` with the file of that split",
        )
    # Other shards may have been split since this one's record was written.
    moves = shard.map.placement.changes_to(after.placement)
    if {move for move in moves if {*move} & {shard.number, target}} != {(shard.number, target)}:
        raise ConditionFailed(
            f"the new map does not just give tenants of shard {shard.number} to shard {target}",
            hint="begin the split with the newest file of shards",
        )
    regions = shard.map.sites[shard.number].nodes
    if heir.partition("/")[0] not in regions:
        raise ConditionFailed(
            f"{heir} may not hold a copy of shard {shard.number}",
            hint=f"begin the new shard in {' or '.join(regions)}; other regions join it then",
        )


def _require_heir(memory: Memory, after: ShardMap, heir: str) -> tuple[Shard, Handover]:
    shard = recorded_shard(memory)
    handover = shard.handover
    if handover is None or handover.heir != heir or shard.map.placement != after.placement:
        begun = handover.heir if handover is not None and handover.heir else "another node"
        raise ConditionFailed(
            f"the new shard was begun by {begun}, and shard {shard.number} gives no other copy",
            hint="let this node join the new shard, or restore a backup of that shard",
        )
    return shard, handover


async def _record_until_stable(memory: Memory, shard: Shard) -> None:
    """Write the record, and wait until every member has it. Raises ``NotCovered``."""
    dot = (await commit_as_node(memory, [shard.record()])).first
    until_us = elapsed_us() + _STABLE_US
    while not memory.engine.epoch.stable_vector(memory.engine.state.vector).covers(dot):
        if elapsed_us() > until_us:
            epoch, joined = memory.engine.epoch, memory.engine.state.vector
            late = [one for one in epoch.members if not epoch.counted(one, joined).covers(dot)]
            raise NotCovered(
                f"a split needs every member, and waits for {', '.join(map(epoch.name_of, late))}",
                hint="start it; if it is lost for good: crdtmem evict NAME",
            )
        await asyncio.sleep(_POLL_S)


class StoreCopy:
    """A copy of the store in a file without a name, which is gone once this is closed."""

    def __init__(self, memory: Memory, file: BinaryIO, erasures: frozenset[str]) -> None:
        self._memory, self._file, self._erasures = memory, file, erasures
        self.id = secrets.token_hex(8)
        self.size_bytes = os.fstat(file.fileno()).st_size

    @property
    def is_current(self) -> bool:
        """Whether no erasure has arrived since the copy was made."""
        return self._erasures == _erasures_in(self._memory)

    def can_continue(self, copy_id: str, offset: int) -> bool:
        """Return whether an heir that has so many bytes of a copy needs the rest of this one."""
        return copy_id == self.id and 0 <= offset <= self.size_bytes and self.is_current

    async def send(self, offset: int, emit: Callable[[Any], Awaitable[None]]) -> None:
        """Send id, offset and size, and then the bytes from the offset on, in parts."""
        await emit([self.id, offset, self.size_bytes])
        for at in range(offset, self.size_bytes, _PART_BYTES):
            await emit(await asyncio.to_thread(read_at, self._file.fileno(), _PART_BYTES, at))

    def close(self) -> None:
        """Free the copy's room on the disk."""
        self._file.close()


def _erasures_in(memory: Memory) -> frozenset[str]:
    return frozenset(memory.engine.replica.erased.erasures)


async def copy_store(memory: Memory) -> StoreCopy:
    """Copy the store. The caller closes the copy."""
    path, runtime, erasures = copy_path(memory), memory.runtime, _erasures_in(memory)
    remove = partial(path.unlink, missing_ok=True)
    try:
        await runtime.in_store(remove)
        await runtime.perform(shelve_all(runtime.engine.state))
        await runtime.in_store(partial(runtime.store.backup, str(path)))
        return StoreCopy(memory, os.fdopen(open_file(path, os.O_RDONLY), "rb"), erasures)
    finally:
        remove()
        if not runtime.closed:
            # A copy that is still being written, for a client that has left, is removed afterwards.
            runtime.in_store(remove)


async def release(memory: Memory, version: int) -> None:
    """Record that the new shard holds its tenants, so that this one drops them. Idempotent."""
    shard = recorded_shard(memory)
    if shard.map.version != version or shard.handover is None:
        raise ConditionFailed(
            f"shard {shard.number} is at version {shard.map.version} of the map, not {version}",
            hint="repeat `crdtmem shards split` with the newest file",
        )
    if shard.handover.heir and shard.handover.target != shard.number:
        done = shard._replace(handover=shard.handover._replace(heir=""))
        await commit_as_node(memory, [done.record()])
