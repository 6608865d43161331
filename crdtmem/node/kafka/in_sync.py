"""``InSync``: the members for which ``acks=all`` waits, as Kafka waits for its in-sync replicas.

A lasting member is in sync while it is reachable and keeps up with what producers wait for. One
that falls ``LAG_US`` behind is left out, so a silent partition holds producers up only once. It
returns when it has everything, or needs only half of that time; else a thin link would hold them up
again and again.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from crdtmem.memory.writes import answered
from gossip.messages import State

if TYPE_CHECKING:
    from crdtmem.node.parts import NodeParts

LAG_US: Final = 3_000_000
_LONGEST_WAIT_US: Final = 3 * LAG_US
"""A member may need nearly the whole lag for its mark, and as long again for a later vector."""

_log = logging.getLogger("crdtmem.kafka")


class InSync:
    """The members that are in sync with this node, as of the last ``refresh``."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self.members: set[int] = set()
        self._awaited: Mapping[int, int] = {}
        # By member: the vector that it is to acknowledge next, and since when.
        self._marks: dict[int, tuple[Mapping[int, int], int]] = {}

    def refresh(self) -> None:
        """Follow the acknowledgements, and end the waits for members that are left out."""
        engine, runtime = self._node.memory.engine, self._node.runtime
        epoch, now_us = engine.epoch, runtime.steady_us()
        lasting = (epoch.present & epoch.voters) - epoch.leaving - {engine.replica_id}
        marks, self._marks, in_sync = self._marks, {}, set()
        for member in filter(self._is_reachable, lasting):
            held, was_in_sync = epoch.acknowledged(member), member in self.members
            mark, since_us = marks.get(member, (self._awaited, now_us))
            has_all, lag_us = held.dominates(self._awaited), now_us - since_us
            if has_all or held.dominates(mark):
                self._marks[member] = self._awaited, now_us
                keeps_up = was_in_sync or has_all or 2 * lag_us < LAG_US
            else:
                self._marks[member] = mark, since_us
                keeps_up = was_in_sync and lag_us < LAG_US
            if keeps_up:
                in_sync.add(member)
        left_out = self.members - in_sync
        # In place, since the present waits refer to this set.
        self.members -= left_out
        self.members |= in_sync
        for member in left_out & lasting:
            _log.warning("acks=all goes on without %s until it catches up", epoch.name_of(member))
        if left_out:
            runtime.apply(engine.durability.check(now_us))

    def _is_reachable(self, member: int) -> bool:
        mesh = self._node.meshing.mesh
        view = None if mesh is None else mesh.view(member)
        is_connected = member in self._node.memory.engine.sync.by_replica
        return is_connected or (view is not None and view.state is State.ALIVE)

    def note_written(self) -> Mapping[int, int]:
        """Return the vector for which a producer is to wait, after its batches were committed."""
        engine = self._node.memory.engine
        # A retried batch may be one that another member has written.
        self._awaited = {one: engine.state.vector.get(one, 0) for one in engine.epoch.members}
        return self._awaited

    async def replicated(self, vector: Mapping[int, int]) -> None:
        """Wait until the members in sync have a vector. Raises ``CrdtmemError``s."""
        engine, runtime = self._node.memory.engine, self._node.runtime
        runtime.check_alive()
        ticket, now_us = runtime.ticket(), runtime.steady_us()
        deadline_us = now_us + _LONGEST_WAIT_US
        runtime.apply(engine.await_durability(ticket, vector, self.members, now_us, deadline_us))
        await answered(runtime, ticket)
