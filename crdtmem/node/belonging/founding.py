"""Decides whether ``--found`` founds a cluster, so that the option can stay in a command.

Also finds a second cluster that was founded all the same, because no member could be reached, or
because a read-only key ring has no record of its cluster.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from typing import Final

from crdtmem.engine import Engine
from crdtmem.node.belonging.probe import probe
from crdtmem.node.parts import NodeParts
from crdtmem.node.settings import Settings
from gossip.messages import State
from gossip.wire.keyring import Keyring

RETURN_S: Final = 10.0
"""How long members get to answer if a ring or a backup shows some: all may be starting."""

_PAUSE_S: Final = 0.5
_WATCH_S: Final = 2.0
_log = logging.getLogger("crdtmem.node")


async def is_cluster_gone(
    settings: Settings, ring: Keyring | None, more: Iterable[str] = (), patience_s: float = 0.0
) -> bool:
    """Return whether no member answers at the addresses of the settings, or at ``more``.

    A node of the settings with another key ring counts too, since this node's ring may be outdated.
    """
    named = *settings.join, *settings.peers
    addresses, clock = (*named, *more), asyncio.get_running_loop().time
    until_s = clock() + patience_s
    while addresses:
        for answer in await probe(addresses, settings, ring):
            if answer.is_member or (answer.hello is None and answer.address in named):
                who = "a member" if answer.is_member else "a node with another key ring or name"
                _log.info("no cluster is founded: %s answers at %s", who, answer.address)
                return False
        if clock() >= until_s:
            break
        await asyncio.sleep(_PAUSE_S)
    return True


def own_members(engine: Engine) -> list[int]:
    """Return the members, without those that a founder has inherited from a backup."""
    epoch = engine.epoch
    return [one for one in epoch.members if epoch.records[one].cluster_id == engine.cluster_id]


async def watch_for_earlier_cluster(node: NodeParts) -> None:
    """Keep a node's ``earlier_cluster_at`` up to date."""
    while True:
        await asyncio.sleep(_WATCH_S)
        node.earlier_cluster_at = await _find_earlier_cluster(node)


async def _find_earlier_cluster(node: NodeParts) -> str:
    """Return the address of a larger cluster that calls a lone founder; empty if none does."""
    engine, meshing = node.memory.engine, node.meshing
    if own_members(engine) != [engine.replica_id]:
        return ""
    met = [one.record.profile.stream_address for one in meshing.views() if one.state is State.ALIVE]
    for answer in await probe(met, node.settings, meshing.ring):
        # A cluster that holds writes of this one was made of a copy of it.
        if answer.hello and answer.is_member and answer.hello.cluster_id != engine.cluster_id:
            if len(answer.hello.vector) > 1 and engine.cluster_id not in answer.hello.vector:
                return answer.address
    return ""
