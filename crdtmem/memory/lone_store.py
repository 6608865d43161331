"""Finds the lost writes that no cut names: those that the only member of a cluster lacks.

Only a member admits a writer, so a lone member has heard of every replica that can write to it. A
replica that it does not know wrote to a later state of the store, before a restore or a database
failover, or else to another memory. Its own writes are all here too, once none is on its way to
the disk.

A store that has taken a new replica id refuses a wait for such writes at once. Any other store
names them when the wait has timed out.
"""

from __future__ import annotations

from crdtmem.api.lost_writes import lost_of, with_resume
from crdtmem.crdt.folds import awaited
from crdtmem.crdt.version_vector import Context
from crdtmem.engine import Engine
from crdtmem.errors import NotCovered
from crdtmem.replica.wait_queue import lost_in, not_covered


def _lost_alone(engine: Engine, context: Context) -> dict[int, int]:
    """Return the cuts beyond which a context is lost; none unless the replica is a lone member."""
    replica, own = engine.replica, engine.identity.replica
    if engine.epoch.members != {own} or replica.halted is not None:
        return {}
    wanted, held = awaited(context.vector), replica.state.vector
    if replica.shard is not None:
        wanted = replica.shard.lowered(wanted, held)
    ends = {one: replica.inbox.ends.get(one, held.get(one, 0)) for one in wanted}
    if replica.flight is not None:
        ends.pop(own, None)
    return lost_in(wanted, ends)


def refuse_if_lost(engine: Engine, context: Context | None) -> None:
    """Raise ``NotCovered`` if a lone store with a new id lacks another replica's writes."""
    if context is not None and engine.node.predecessor is not None:
        lost = _lost_alone(engine, context)
        if lost.keys() - {engine.identity.replica}:
            raise with_resume(not_covered(lost), context)


def explained(error: NotCovered, engine: Engine, context: Context) -> NotCovered:
    """Return the refusal of a wait for a context, with all of its writes that are lost."""
    if lost := _lost_alone(engine, context):
        error = not_covered(lost_of(error) | lost)
    return with_resume(error, context)
