"""Collects what mesh and replication know of members, as input for ``liveness``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

from crdtmem.node.peers.liveness import Signs
from gossip.driver import steady_us
from gossip.messages import State
from gossip.pool.member_table import MemberView

if TYPE_CHECKING:
    from crdtmem.replication.session import PeerSession
    from crdtmem.runtime.asyncio_runtime import Runtime


def signs_of(
    members: Iterable[int], views: Mapping[int, MemberView], runtime: Runtime
) -> Iterator[tuple[int, Signs]]:
    """Yield each of some members with its signs. ``views`` are all of the mesh, by member."""
    engine, mesh_us, now_us = runtime.engine, steady_us(), runtime.steady_us()
    epoch, sessions, vector = engine.epoch, engine.sync.by_replica, engine.state.vector
    relays: dict[int, PeerSession] | None = None
    far_regions: set[str] = set()
    for member in members:
        view = views.get(member)
        state = None if view is None else view.state
        # The view of another region does not say since when its states hold.
        state_us = None if view is None or view.tier == "remote" else mesh_us - view.since_us
        if state in (State.ALIVE, State.LEFT):
            yield member, Signs(state, state_us)
            continue
        if relays is None:
            by_silence = sorted(sessions.values(), key=lambda one: one.received_us)
            relays = {far: one for one in by_silence for far in one.peer_connections}
            living = relays.keys() | {one for one in views if views[one].state is State.ALIVE}
            far = (living & epoch.members) - sessions.keys() - {engine.replica_id}
            far_regions = set(map(epoch.region_of, far))
        session, relay, is_member = (
            sessions.get(member),
            relays.get(member),
            member in epoch.members,
        )
        signs = Signs(
            state,
            state_us,
            silent_us=None if session is None else now_us - session.received_us,
            relay=0 if relay is None else relay.replica,
            relay_silent_us=0 if relay is None else now_us - relay.received_us,
            progress=sum(epoch.acknowledged(member).values()) + vector.get(member, 0),
            lacks_changes=epoch.lag(member, vector) > 0,
            may_be_far=bool(far_regions),
            region_is_far=is_member and epoch.region_of(member) in far_regions,
        )
        yield member, signs
