"""Decides which peers this node forwards an origin's deltas to, so that each gets them once.

Forwarding is needed where two nodes have no connection to each other. Each origin has a tree, as in
Plumtree (Leitão et al. 2007). A node knows the connections of its peers. It forwards what the
session S brought to a peer that has a connection neither to the origin nor to S, if no other common
neighbour of S and the peer has a lower rank (a hash). This is OLSR's multipoint relaying (RFC
3626).

- A peer that receives deltas twice, or requests them from another relay, *prunes* the other ways.
- A peer that requests a range from this node *grafts*: it is sent the origin's next deltas too.

The tree need not be exact: acknowledged vectors show whatever was not forwarded, and the peer
requests it. So a relay that dies is replaced, and a peer that never announced its connections still
gets everything. Only published batches are forwarded, in order and within credit, and never by a
newcomer.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from crdtmem.crdt.batch import Batch
from crdtmem.replica.effects import Effect
from crdtmem.replication.messages import Prune
from crdtmem.replication.session import FEW_MEMBERS, PeerSession, SyncHost

_MASK: Final = (1 << 64) - 1


class BroadcastTree:
    """One node's part in the trees: per origin, the session that brings deltas, and the peers
    that they are forwarded to.
    """

    def __init__(self, host: SyncHost, by_replica: Mapping[int, PeerSession]) -> None:
        """``by_replica`` holds the open sessions by replica id; ``Sync`` keeps it up to date."""
        self._host = host
        self._by_replica = by_replica
        self._sources: dict[int, PeerSession] = {}
        # Cache: per origin, the sessions that its deltas are forwarded to.
        self._children: dict[int, tuple[PeerSession, ...]] = {}

    # ------------------------------------------------------------------ links

    def connections_changed(self) -> None:
        """Recompute the trees after a connection of this node or of a peer opened or closed."""
        self._children.clear()

    def closed(self, session: PeerSession) -> None:
        """Forget a closed session as the source of any origin."""
        self._sources = {
            origin: held for origin, held in self._sources.items() if held is not session
        }
        self._children.clear()

    def source(self, origin: int) -> PeerSession | None:
        """Return the open session that brought an origin's latest deltas, or ``None``."""
        return self._sources.get(origin)

    # ------------------------------------------------------------------ received batches

    def set_source(self, session: PeerSession, origin: int) -> None:
        """Make a session that brought new deltas of an origin its source."""
        if self._sources.get(origin) is not session:
            self._sources[origin] = session
            self._children.pop(origin, None)

    def batch_repeated(self, session: PeerSession, origin: int) -> list[Effect]:
        """Prune one of two sessions that brought the same deltas of an origin without request."""
        source = self._sources.get(origin)
        if source is None or source is session:
            self.set_source(session, origin)
            return []
        needless = session
        if session.replica == origin:
            # The origin's own connection stays; the faster relay did not know of it yet.
            needless = source
            self.set_source(session, origin)
        if origin in needless.pruned or needless.closed:
            return []
        needless.pruned.add(origin)
        self._stop_forwarding(needless, origin)
        return [needless.send(Prune(frozenset((origin,))))]

    def prune_ahead(self, asked: Mapping[int, PeerSession]) -> list[Effect]:
        """Prune the other relays of the origins that requests have grafted onto some sessions.

        The former source of an origin would forward the requested deltas too once it gets them,
        which on a thin link takes seconds for a large batch. A catch-up of many origins prunes all
        other peers: the repeated deltas that would prune them wait behind the backlog.
        """
        relayed = {one: relay for one, relay in asked.items() if one not in self._by_replica}
        is_catch_up = len(relayed) > FEW_MEMBERS
        effects: list[Effect] = []
        for session in self._by_replica.values() if relayed else ():
            origins = {
                origin
                for origin, relay in relayed.items()
                if relay is not session and (is_catch_up or self._sources.get(origin) is session)
            }
            if origins := origins - session.pruned:
                session.pruned |= origins
                effects.append(session.send(Prune(frozenset(origins))))
        return effects

    def prune(self, session: PeerSession, message: Prune, _: int) -> list[Effect]:
        """Stop forwarding these origins' deltas to a peer."""
        for origin in message.origins:
            # Unknown origins are skipped, or a peer could fill the set without bound.
            if origin in self._host.state.vector:
                self._stop_forwarding(session, origin)
        return []

    def _stop_forwarding(self, session: PeerSession, origin: int) -> None:
        session.lazy.add(origin)
        session.grafted.discard(origin)
        self._children.pop(origin, None)

    def graft(self, session: PeerSession, ranges: Iterable[tuple[int, int, int]]) -> None:
        """Forward these origins to a peer that requested ranges of them."""
        for origin, _, _ in ranges:
            if origin != self._host.replica_id and origin not in session.grafted:
                session.grafted.add(origin)
                session.lazy.discard(origin)
                self._children.pop(origin, None)

    @staticmethod
    def lift_prunes(session: PeerSession, ranges: Iterable[tuple[int, int, int]]) -> None:
        """Lift our prunes for the origins that we request from a peer: it forwards them now."""
        session.pruned.difference_update(origin for origin, _, _ in ranges)

    # ------------------------------------------------------------------ forwarding

    def batches_to_forward(self, batches: Sequence[Batch]) -> dict[PeerSession, list[Batch]]:
        """Return, per session, the published batches to forward to it."""
        chosen: dict[PeerSession, list[Batch]] = {}
        if self._host.newcomer:
            # It may have connections to two clusters, and not know yet which one it belongs to.
            return chosen
        own = self._host.replica_id
        for batch in batches:
            origin = batch.header.replica
            if origin == own:
                continue
            children = self._children.get(origin)
            if children is None:
                children = self._children[origin] = self._children_of(origin)
            for session in children:
                chosen.setdefault(session, []).append(batch)
        return chosen

    def _children_of(self, origin: int) -> tuple[PeerSession, ...]:
        """Return the sessions that an origin's deltas are forwarded to."""
        source = self._sources.get(origin)
        return () if source is None else self.children_of(origin, source)

    def children_of(self, origin: int, source: PeerSession) -> tuple[PeerSession, ...]:
        """Return the sessions to which this node forwards what ``source`` brings of an origin."""
        return tuple(
            session
            for session in self._by_replica.values()
            if session is not source and self._forwards(session, origin, source)
        )

    def _forwards(self, session: PeerSession, origin: int, source: PeerSession) -> bool:
        """Return whether this node forwards to a peer what ``source`` brought of an origin."""
        connections = session.peer_connections
        if (
            not connections
            or origin == session.replica
            or origin in connections
            or origin in session.lazy
        ):
            return False
        if origin in session.grafted:
            return True
        if source.replica in connections:
            return False
        own = self._host.replica_id
        able = source.peer_connections & connections
        mine = relay_rank(own, session.replica, origin)
        return all(mine <= relay_rank(one, session.replica, origin) for one in able if one != own)


def relay_rank(relay: int, receiver: int, origin: int) -> int:
    """Return a relay's rank, equal on all nodes and different for each receiver and origin.

    It is SplitMix64's finaliser, which spreads similar ids.
    """
    mixed = (relay ^ (receiver * 0x9E3779B97F4A7C15) ^ (origin * 0xD1B54A32D192ED03)) & _MASK
    mixed = ((mixed ^ (mixed >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    mixed = ((mixed ^ (mixed >> 27)) * 0x94D049BB133111EB) & _MASK
    return mixed ^ (mixed >> 31)
