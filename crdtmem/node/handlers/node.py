"""Handlers of the verbs that inspect and stop a node.

An operator needs them most when the replica is halted or the disk has failed, so they use the
node's parts directly. The verbs about the store are in ``handlers.store``, those about the cluster
in ``handlers.cluster``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from crdtmem.api.recall_notes import ranking_notes
from crdtmem.common.store_urls import is_postgres
from crdtmem.common.wall_clock import elapsed_us
from crdtmem.memory.only_copies import evict
from crdtmem.node.access.grant import Grant, Role
from crdtmem.node.handlers.cluster import (
    held_history,
    members_of,
    mesh_status,
    mesh_verbs,
    reachable_members,
)
from crdtmem.node.handlers.departure import retire
from crdtmem.node.handlers.links import links_of
from crdtmem.node.handlers.regions import evict_region, region_reports
from crdtmem.node.handlers.request import Handler, VerbRequest, handlers_of
from crdtmem.node.handlers.store import memory_status
from crdtmem.version import __version__

if TYPE_CHECKING:
    from crdtmem.replica.shard import Shard
from crdtmem.node.parts import NodeParts


def node_verbs(node: NodeParts) -> Mapping[str, Handler]:
    """Return the handlers that need a node, by verb."""
    return {**handlers_of(_NodeVerbs(node)), **mesh_verbs(node)}


class _NodeVerbs:
    """The handlers, over one node."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._trying = asyncio.Lock()

    async def status(self, request: VerbRequest, brief: bool) -> dict[str, Any]:
        return await node_status(self._node, request.grant, brief=brief)

    def health(self, request: VerbRequest) -> None:
        is_admin = request.grant is None or request.grant.role is Role.ADMIN
        if is_admin and self._node.health.board.standing:
            self._node.health.check()  # The operator may just have removed an alarm's cause.
        found = dict(self._node.health.as_value())
        if not is_admin:
            # Alarms name members, which only admins may list.
            found["alarms"] = []
        else:
            found |= _comparison(self._node)
            if is_postgres(self._node.settings.store):
                found["disk_unmeasured"] = True
        request.set_result(found)

    def load(self, request: VerbRequest) -> None:
        request.set_result([tuple(sample) for sample in self._node.health.load.samples])

    def peers(self, request: VerbRequest) -> None:
        request.set_result(self._node.peers.status())

    async def links(self, _: VerbRequest) -> list[dict[str, Any]]:
        # One trial at a time bounds its sockets, and keeps it from slowing down another.
        async with self._trying:
            return await links_of(self._node)

    def stop(self, request: VerbRequest) -> None:
        request.set_result(True)
        self._node.stopping.set()

    async def regions(self, _: VerbRequest, name: str) -> dict[str, Any]:
        return {"regions": await region_reports(self._node, name)}

    async def evict(self, _: VerbRequest, replica: int, forced: bool, whole_region: bool) -> bool:
        node = self._node
        record = node.memory.engine.epoch.records.get(replica)
        if whole_region and record is not None:
            await evict_region(node, record.region, forced=forced)
        else:
            await evict(node.memory, [replica], reachable_members(node), forced=forced)
        return True

    async def retire(self, _: VerbRequest, forced: bool, timeout_ms: int) -> dict[str, Any]:
        return await retire(self._node, forced, timeout_ms)

    async def rejoin(self, _: VerbRequest) -> bool:
        await self._node.memory.rejoin()
        return True


# ------------------------------------------------------------------ status


async def node_status(
    node: NodeParts, grant: Grant | None = None, *, brief: bool = False
) -> dict[str, Any]:
    """Return the state of a node as plain values: what ``crdtmem status --json`` prints.

    Entries per space are limited to the spaces that ``grant`` covers.
    """
    settings, shard = node.settings, node.shards.shard
    await node.history.refresh()
    members = members_of(node)
    return {
        **node.readiness(),
        "node": settings.node_name,
        "cluster": settings.cluster,
        "version": __version__,
        "uptime_s": round((elapsed_us() - node.started_at_us) / 1e6, 3),
        **await memory_status(node.memory, grant, brief=brief, footprint=node.health.footprint),
        "peers": node.peers.status(),
        "mesh": mesh_status(node),
        **node.health.as_value(),
        "notes": ranking_notes(members),
        "history": held_history(node, members).of_member(node.memory.replica_id),
        "clients": len(node.service.connections),
        "admission": node.admission.status(),
        **({} if shard is None else {"shard": _shard_status(node, shard, grant)}),
        **_comparison(node),
    }


def _shard_status(node: NodeParts, shard: Shard, grant: Grant | None) -> dict[str, Any]:
    """Return the state of the shard, without the rules for tenants that a key does not cover."""
    placement = shard.map.placement.for_spaces(() if grant is None else grant.spaces)
    return {**node.shards.status(shard), "place": placement.as_value()}


def _comparison(node: NodeParts) -> dict[str, Any]:
    """Return how far a node has compared itself with the other shards; nothing without shards."""
    return {} if node.shards.shard is None else {"comparison": node.shard_catch_up.status()}
