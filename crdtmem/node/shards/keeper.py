"""Keeps the record of a node's shard: writes the first one, and finishes a split.

Every step follows from the record and the state, so the keeper goes on after a crash wherever it
was. The file gives a shard its tenants once, at version 1. Later it only tells where nodes run, and
which tenants other shards have; a file that gives this shard other tenants is ignored, with an
alarm. A restore can lose a split: ``catch_up`` takes it from the new shard.

After a split, each side drops the other's tenants by an erasure. That reaches every place that the
erasure of a person reaches, except the archive, which both shards share.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final

from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import shard_of_replica
from crdtmem.crdt.policy import SYSTEM_SPACE, policy_space
from crdtmem.crdt.shard_map import ShardMap
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.space_names import space_text
from crdtmem.errors import ConfigError, CrdtmemError
from crdtmem.memory.memory import Memory
from crdtmem.node.access.key_records import commit_as_node
from crdtmem.node.settings import Settings
from crdtmem.node.shards.copy_source import is_founder, node_name
from crdtmem.node.shards.foreign_names import forget_source, make_ready_for
from crdtmem.node.shards.hand_over import copy_path
from crdtmem.node.shards.shard_file import ShardFile, Split, read_shard_file
from crdtmem.replica.shard import Handover, Shard
from crdtmem.replica.transaction import Operation, Transaction
from crdtmem.runtime.stranded_rights import reclaim
from crdtmem.runtime.subjects.receipts import erasures_of
from crdtmem.runtime.subjects.requests import drop_other_tenants

RESTORED: Final = "(restored)"
"""In place of the heir of a split that a restore has lost: no node gets a copy of this shard."""

_BUSY_S: Final = 0.05
_IDLE_S: Final = 1.0
_POLICIES_AT_ONCE: Final = 100
_log = logging.getLogger("crdtmem.shards")


def map_in_file(settings: Settings) -> ShardMap | None:
    """Return the map that the file has for a node. Raises ``ConfigError`` if it has no place."""
    return (
        _own_map(settings, read_shard_file(settings.shards.file)) if settings.shards.file else None
    )


def _own_map(settings: Settings, content: ShardFile) -> ShardMap:
    number = settings.shards.number
    found = content.map_for(number)
    if settings.region not in found.sites[number].nodes:
        raise ConfigError(
            f"shard {number} is stored in {', '.join(found.sites[number].nodes)} only, and this "
            f"node is in {settings.region}",
            hint=f"correct the region, or add it to [shard.{number}] in {settings.shards.file}",
        )
    return found


class ShardKeeper:
    """The part of a node that knows of shards. Without shards it does nothing."""

    def __init__(self, memory: Memory, settings: Settings) -> None:
        self._memory, self._settings = memory, settings
        self._in_file: ShardMap | None = None
        self.newer_in_file: ShardMap | None = None
        """The map of a file that is ignored, though it is newer than the record."""
        self.split_in_file: Split | None = None
        self.file_problem: ConfigError | None = None
        self.failure: CrdtmemError | None = None
        self.copy_refusal: CrdtmemError | None = None
        """Why the last heir that asked this node for a copy has to wait."""
        self._is_running = False

    @property
    def shard(self) -> Shard | None:
        """What this node's shard owns."""
        return self._memory.engine.replica.shard

    def open(self, *, found: bool) -> bool:
        """Compare the recovered store with the file; return whether the node founds its cluster.

        Raises ``ConfigError``.
        """
        self._in_file = in_file = map_in_file(self._settings)
        engine, shard = self._memory.engine, self.shard
        if shard is not None:
            copy_path(self._memory).unlink(missing_ok=True)
            self.read_file()
            is_heir = shard.handover is not None and self._is_heir(shard, shard.handover)
            return not engine.epoch.is_member if is_heir else found
        if in_file is not None:
            shard = Shard(self._settings.shards.number, in_file)
            if engine.epoch.is_member or is_founder(self._settings, found=found):
                self._require_first_map(shard)
            engine.replica.change_shard(shard)
        return found

    def _is_heir(self, shard: Shard, handover: Handover) -> bool:
        return handover.target == shard.number and handover.heir == node_name(self._settings)

    def _require_first_map(self, shard: Shard) -> None:
        if shard.map.version > 1:
            raise ConfigError(
                f"this store has no record of shard {shard.number}, although the file of shards is "
                f"at version {shard.map.version}",
                hint="let the node join its shard, or restore a backup of the shard",
            )
        held = self._memory.engine.replica.facts.users.shown(hidden=frozenset())
        if foreign := next((space for space in held if not shard.owns(space)), None):
            raise ConfigError(
                f"this store has the space {space_text(foreign)!r:.100}, which the file of shards "
                f"gives to shard {shard.map.placement.owner(foreign)}",
                hint='begin with "" = [0] alone, and move tenants with `crdtmem shards split`',
            )

    def start(self) -> None:
        """Begin to work, if the node is of a shard or once it is."""
        if self.shard is not None and not self._is_running:
            self._is_running = True
            self._memory.runtime.spawn(self._run())

    # ------------------------------------------------------------------ the map for clients

    def read_file(self) -> None:
        """Read the file again. If it is wrong, the former content stays, and an alarm says why."""
        path, shard = self._settings.shards.file, self.shard
        try:
            content = read_shard_file(path) if path else None
            found = content and _own_map(self._settings, content)
            self.newer_in_file, self.split_in_file = None, content and content.split
            if found is not None and shard is not None and found.version >= shard.map.version:
                self._require_same_tenants(shard, found)
            self._in_file, self.file_problem = found, None
        except ConfigError as error:
            self.file_problem = error

    def _require_same_tenants(self, shard: Shard, found: ShardMap) -> None:
        moves = shard.map.placement.changes_to(found.placement)
        is_edited = found.version == shard.map.version and found.placement != shard.map.placement
        if is_edited or any(shard.number in move for move in moves):
            self._in_file = None
            hint = "undo the edit; only `crdtmem shards split` moves tenants"
            if found.version > shard.map.version:
                self.newer_in_file = found
                hint += ". After a restore from before a split, let this node reach the new shard"
            raise ConfigError(
                f"[place] in {self._settings.shards.file} differs from what shard {shard.number} "
                "has recorded, so the file is ignored",
                hint=hint,
            )

    def map(self, shard: Shard) -> ShardMap:
        """Return the newest map that this node knows."""
        in_file = self._in_file
        return shard.map if in_file is None or in_file.version < shard.map.version else in_file

    def status(self, shard: Shard) -> dict[str, Any]:
        """Return the state of the shard as plain values."""
        handover, engine, refusal = shard.handover, self._memory.engine, self.copy_refusal
        drops = [] if handover is None else erasures_of(engine)
        split = handover and {
            "from": shard_of_replica(handover.members[0]) if handover.members else shard.number,
            "to": handover.target,
            "heir": handover.heir,
            "paused_ms": handover.paused_us // 1_000,
            "dropped": any(one["id"] == shard.drop_id and one["complete"] for one in drops),
        }
        return {
            "number": shard.number,
            "version": shard.map.version,
            "place": shard.map.placement.as_value(),
            "recorded": shard.is_recorded,
            "regions": sorted(engine.epoch.regions()),
            "split": split,
            **({"copy_waits": [refusal.message, refusal.hint]} if refusal else {}),
        }

    # ------------------------------------------------------------------ steps

    async def _run(self) -> None:
        looked_s, clock = 0.0, asyncio.get_running_loop().time
        while not self._memory.runtime.closed:
            if clock() - looked_s >= _IDLE_S:
                looked_s = clock()
                self.read_file()
            try:
                is_busy, self.failure = await self._step(), None
            except CrdtmemError as error:
                is_busy, self.failure = False, error
            await asyncio.sleep(_BUSY_S if is_busy else _IDLE_S)

    async def _step(self) -> bool:
        """Take the next step, if there is one; return whether more may follow at once."""
        shard, engine = self.shard, self._memory.engine
        if shard is None or not engine.epoch.is_member or not engine.replica.writable:
            return True
        if not shard.is_recorded:
            self._require_first_map(shard)
            await commit_as_node(self._memory, [shard.record()])
            return True
        handover = shard.handover
        if handover is not None and handover.heir:
            return self._is_heir(shard, handover) and await self._take_over(shard, handover)
        if engine.epoch.lowest_live_member() != engine.replica_id:
            return False
        if handover is not None and shard.drop_id not in engine.replica.erased.erasures:
            await forget_source(self._memory, shard._replace(map=self.map(shard)))
            self._drop_policies(shard)
            await drop_other_tenants(self._memory.runtime, shard)
            _log.info("dropping the tenants that are not those of shard %d", shard.number)
        # Members admit nodes by the regions in the record, also members that have no file.
        newest = self.map(shard).sites
        sites = {number: newest.get(number, site) for number, site in shard.map.sites.items()}
        if not await make_ready_for(self._memory, shard, sites):
            return True
        if sites != shard.map.sites and self.shard is shard:
            moved = shard._replace(map=shard.map._replace(sites=sites))
            await commit_as_node(self._memory, [moved.record()])
        return False

    async def _take_over(self, shard: Shard, handover: Handover) -> bool:
        """Make a copy of the source a cluster of its own, which has the rights of all budgets."""
        memory, membership = self._memory, self._memory.engine.membership
        if not handover.paused_us:
            paused = handover._replace(paused_us=max(1, self._memory.now_us() - handover.closed_us))
            await commit_as_node(memory, [shard._replace(handover=paused).record()])
            return True
        inherited = {
            one for one in membership.epoch.members if shard_of_replica(one) != shard.number
        }
        for member in inherited - {one.victim for one in membership.evictions.proposals}:
            await memory.evict(member, forced=True)
        if inherited:
            return True
        for member in handover.members:
            # The tenants were closed before the copy, so it has all that these members spent.
            await reclaim(memory.runtime, 0, holder=member)
        await commit_as_node(memory, [shard._replace(handover=handover._replace(heir="")).record()])
        _log.info("shard %d has taken over its tenants", shard.number)
        return True

    def _drop_policies(self, shard: Shard) -> None:
        """Queue the deletes of other shards' policies, as the replica's own writes."""
        runtime = self._memory.runtime
        table = self._memory.engine.state.table(SYSTEM_SPACE, REGISTER)
        spaces = {key: policy_space(key) for key in table.slots}
        keys = [key for key, space in spaces.items() if space and not shard.governs(space)]
        for some in sliced(keys, _POLICIES_AT_ONCE):
            deletes = Transaction()
            for key in some:
                deletes.add(Operation(SYSTEM_SPACE, REGISTER, key, "delete", ()))
            runtime.queued(
                runtime.engine.submit(
                    None, deletes.finalize(self._memory.limits), runtime.steady_us()
                )
            )
