"""Paces the connections that may share a thin link, so that they do not starve each other.

Pure. Each connection costs a greeting, probes and acknowledgements, while two peers can relay all
data. One pacer has a node's peers in other regions, and another its connections within the region
that have a short-lived end. With more than ``UNPACED_PEERS`` members, a pacer connects to them in
*rounds*, much as TCP's slow start opens its window:

* The first round has ``FIRST_PEERS`` members. A round ends when its connections have exchanged
  their backlogs. The next is sized so that it would take ``_ROUND_US`` at the same pace.
* The link is *full* while at least half of the connections move a backlog, or have probes that wait
  in a queue. One slow peer therefore says nothing about the own link. While it is full, members
  that a peer relays are neither dialled nor accepted.
* Of two nodes, the one with clearly fewer connections dials, since only it knows whether its link
  has room. The other waits for its turn, because some nodes cannot dial.

Invariants: a member that no peer relays is never refused, and is dialled again and again at
bounded intervals; of two nodes with the same members, at most one waits for the other.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from crdtmem.replication.broadcast_tree import relay_rank
from crdtmem.replication.link_load import LinkLoad, PeerLoad

FIRST_PEERS: Final = 2
"""The connections that a node opens whatever its link carries: a relay, and its replacement."""

UNPACED_PEERS: Final = 4
"""A node with no more members to pace connects to all of them at once."""

_ROUND_US: Final = 2_000_000
_LONGEST_ROUND_US: Final = 6_000_000
_MOST_GROWTH: Final = 4

_ANSWER_US: Final = 3_000_000
"""If the members of a round do not answer in this time, others are tried."""

_STALLED_US: Final = 20_000_000
"""A backlog that has not moved for so long does not fill the link."""

_TURN_US: Final = 2_000_000
_LAST_UNRELAYED_TURN_US: Final = 12_000_000
_FIRST_RELAYED_TURN_US: Final = 30_000_000


class Pace(NamedTuple):
    """What pacing decides about the members without a connection, by replica id."""

    held: frozenset[int] = frozenset()
    """Members not to dial now."""
    urged: frozenset[int] = frozenset()
    """Members to dial whatever their id, since they probably wait for this node."""
    declined: frozenset[int] = frozenset()
    """Members whose connections to refuse."""


class ConnectionPacer:
    """The pace of one node's connections. Times are microseconds of a steady clock."""

    def __init__(self, me: int) -> None:
        self._me = me
        # The members of the last round, and those of them that are still dialled.
        self._round: list[int] = []
        self._dialled: set[int] = set()
        self._round_began_us = 0
        self._is_urgent = False
        self._tried_us: dict[int, int] = {}
        # Per missing member: whether it is relayed, its refusals, and since when both hold.
        self._waits: dict[int, tuple[bool, int, int]] = {}
        # Per peer: its backlog, and since when that has this size.
        self._backlogs: dict[int, tuple[int, int]] = {}

    def rest(self) -> None:
        """Forget all rounds and waits, since no connection is missing."""
        self._round, self._dialled = [], set()
        self._tried_us, self._waits, self._backlogs = {}, {}, {}

    def decide(
        self, members: Collection[int], load: LinkLoad, now_us: int, *, are_shared: bool = True
    ) -> Pace:
        """Return the pace for ``members``, to all of which the node wants a connection.

        ``are_shared`` is whether these members want connections to each other too.
        """
        peers = {one: peer for one, peer in load.peers.items() if one in members}
        missing = [one for one in members if one not in peers]
        missing.sort(key=lambda one: relay_rank(one, self._me, 0))
        relayed = {one for one in missing if any(one in it.reaches for it in load.peers.values())}
        moving = self._moving_backlogs(peers, now_us)
        loaded = moving | {one for one, peer in peers.items() if peer.is_queued}
        is_full = bool(peers) and 2 * len(loaded) >= len(peers)
        declined = frozenset(relayed if is_full and len(peers) >= FIRST_PEERS else ())
        spared = relayed if is_full and len(peers) + load.handshakes >= FIRST_PEERS else set()
        self._note_waits(missing, relayed, load.refusals, now_us)
        due = [
            one
            for one in missing
            if one not in spared
            and now_us >= self._turn_us(one, peers, len(missing), are_shared=are_shared)
        ]
        self._dialled.intersection_update(due)
        size = self._next_round_size(peers, moving, now_us, is_greeting=load.handshakes > 0)
        if size:
            lacks_only_spare = is_full and relayed.issuperset(due)
            self._begin_round(due, 1 if lacks_only_spare else size, now_us, has_peers=bool(peers))
        urged = frozenset(self._dialled if self._is_urgent else ())
        return Pace(frozenset(missing) - self._dialled, urged, declined)

    def _begin_round(self, due: list[int], size: int, now_us: int, *, has_peers: bool) -> None:
        """Dial the members that have waited longest, and no others.

        Attempts that added up during an outage would all succeed together when it ends.
        """
        self._is_urgent = bool(self._round) and has_peers
        self._tried_us = {one: self._tried_us[one] for one in self._waits if one in self._tried_us}
        due = sorted(due, key=lambda one: (one in self._tried_us, self._tried_us.get(one, 0)))
        self._round, self._round_began_us = due[:size], now_us
        self._dialled = set(self._round)
        self._tried_us |= dict.fromkeys(self._round, now_us)

    def _moving_backlogs(self, peers: Mapping[int, PeerLoad], now_us: int) -> set[int]:
        """Return the peers with a backlog that is new, has shrunk lately, or is arriving."""
        before, self._backlogs = self._backlogs, {}
        moving: set[int] = set()
        for one, peer in peers.items():
            backlog, since_us = before.get(one, (0, now_us))
            since_us = since_us if backlog == peer.backlog else now_us
            self._backlogs[one] = peer.backlog, since_us
            if peer.is_arriving or (peer.backlog and now_us < since_us + _STALLED_US):
                moving.add(one)
        return moving

    def _note_waits(
        self, missing: list[int], relayed: set[int], refusals: Mapping[int, int], now_us: int
    ) -> None:
        """Begin a member's wait anew when it gains or loses its relays, or refuses this node."""
        before, self._waits = self._waits, {}
        for one in missing:
            state, held = (one in relayed, refusals.get(one, 0)), before.get(one)
            self._waits[one] = held if held and held[:2] == state else (*state, now_us)

    def _turn_us(
        self, member: int, peers: Mapping[int, PeerLoad], missing: int, *, are_shared: bool
    ) -> int:
        """Return from when on this node may dial a member."""
        is_relayed, refusals, since_us = self._waits[member]
        # It has at most the common peers, and those that this node lacks.
        most_peers = sum(member in peer.reaches for peer in peers.values()) + missing - 1
        has_fewer = are_shared and most_peers + 1 < len(peers)
        if not has_fewer and not (is_relayed and refusals):
            return since_us
        mine = relay_rank(self._me, member, 0)
        ahead = sum(
            relay_rank(one, member, 0) < mine and member not in peer.reaches
            for one, peer in peers.items()
        )
        if is_relayed:
            return since_us + ((_FIRST_RELAYED_TURN_US + ahead * _TURN_US) << min(refusals, 3))
        return since_us + min(ahead // FIRST_PEERS * _TURN_US, _LAST_UNRELAYED_TURN_US)

    def _next_round_size(
        self, peers: Mapping[int, PeerLoad], moving: set[int], now_us: int, *, is_greeting: bool
    ) -> int:
        """Return how many members to dial now; 0 while the last round goes on."""
        if not self._round:
            return FIRST_PEERS
        took_us = now_us - self._round_began_us
        is_moving = not moving.isdisjoint(self._round) or (is_greeting and bool(self._dialled))
        if is_moving:
            return 0 if took_us < _LONGEST_ROUND_US else FIRST_PEERS
        if self._dialled and took_us < _ANSWER_US:
            return 0
        opened = sum(one in peers for one in self._round)
        if self._dialled:
            # The wait for members that do not answer says nothing about the link.
            return max(2 * opened, FIRST_PEERS)
        return max(opened * _ROUND_US // max(took_us, _ROUND_US // _MOST_GROWTH), FIRST_PEERS)
