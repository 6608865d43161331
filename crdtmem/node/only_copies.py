"""Finds what a cluster would lose with this node's store, by the rule of ``memory.only_copies``.

``retire`` and ``leave`` refuse without ``--force`` while there is such a loss. A split waits for a
store that holds everything.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from crdtmem.api.history_text import period_text
from crdtmem.errors import ConditionFailed, NotCaughtUp
from crdtmem.memory.only_copies import Loss, loss_with
from crdtmem.node.held_history import HeldHistory
from crdtmem.runtime.subjects.requests import require_events

if TYPE_CHECKING:
    from crdtmem.node.parts import NodeParts


def loss_without(node: NodeParts, staying: Collection[int]) -> Loss:
    """Return the history and the events that the members which stay would lack without a node."""
    own = node.history.announcement()
    return loss_with(node.memory, own, [node.memory.replica_id], staying)


async def quarantined_writes(node: NodeParts, action: str, *, forced: bool) -> int:
    """Return the number of writes that wait for a rescue in this node's store.

    Raises ``ConditionFailed`` if there are any, unless the ``action`` is ``forced``.
    """
    count = sum(write.state == "lost" for write in await node.memory.set_aside())
    if count and not forced:
        raise ConditionFailed(
            f"this node cannot {action}: only its store holds {count} quarantined writes",
            hint="write them again with `crdtmem rescue`, or give them up with --force",
        )
    return count


async def require_whole_store(node: NodeParts) -> None:
    """Raise ``NotCaughtUp`` if a copy of this store would lack events or history of the shard."""
    await require_events(node.runtime, None, None)
    await node.history.refresh()
    epoch = node.memory.engine.epoch
    name = epoch.name_of(epoch.own)
    if not node.history.is_current:
        raise NotCaughtUp(f"{name} still reads the index of its history", hint="wait")
    held = HeldHistory(node, dict.fromkeys(epoch.members | {epoch.own}, True))
    if missing := held.missing_here():
        holders, period = missing
        raise NotCaughtUp(
            f"{name} lacks the history of {period_text(period)}, held by {', '.join(holders)}",
            hint="wait until it is fetched, list a holder in the file of shards, or give it up "
            "with history.accept_gaps_until",
        )
