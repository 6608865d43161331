"""Decides which peer connections a node opens, compares over and closes, from the mesh's view.

Pure: the node and the simulator pass in what they observe, and carry out what ``due_actions``
returns.

* The mesh names the members to connect to. Of two such nodes the one with the lower id dials. The
  other dials too if there is no connection after ``patience_us``: some networks allow connections
  in one direction only. Among many regions or short-lived members, ``pacing`` decides when each
  of them may be dialled.
* A connection that the mesh no longer asks for is closed after ``grace_us``. So a short suspicion
  closes none, and the last writes of a departing member arrive: it closes its connections after
  them.
* Each probe carries a hash of its sender's published vector. If a member's hash differs from the
  own one, and neither has changed for ``settle_us``, no transfer is under way that would make them
  equal. Then anti-entropy is requested over the open connection. Without one, a *detour* is opened,
  and closed once the hashes are equal, or it has carried its backlog and either a peer relays the
  member or the writes pause. A member is heard only now and then, so a hash that is older than the
  own one is mostly outdated. It counts only after ``grace_us``, and causes no detour to a member
  that has acknowledged everything. If the two really differ, that member hears the newer hash and
  acts sooner.
* A member that this node evicts may still run, and be the only one that the mesh names. What it
  forwards may lie beyond its cut. So the node then also dials a few members that stay, the lowest
  ids, which the other survivors choose too. No idle connection is closed meanwhile.
* A *double* is another node under this replica id, from a copied store. It is dialled, and the
  handshake decides which of the two keeps the id (see ``crdtmem.replication.handshake``).

Invariants: there are at most ``detours`` detours and one double; only members that are alive or
suspect are dialled; connections to members that have left are closed; a connection to a replica
that the mesh does not know is left alone.

Source: gossip that carries digests, from Cassandra.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from crdtmem.node.peers.pacing import UNPACED_PEERS, ConnectionPacer, Pace
from crdtmem.replication.link_load import LinkLoad
from gossip.messages import State
from gossip.pool.member_table import MemberView
from gossip.regions.topology import ALL_TO_ALL

_PACING_US: Final = 200_000
"""How often the load of the link is looked at while pacing holds a member back."""

MESH_MEMORY: Final = "mesh"
"""The key in the store's metadata under which the mesh saves its peers."""

MESH_OFFSET: Final = "mesh generation"
"""The key in the store's metadata for the difference between generation and count of starts.

It is above 0 after a copy of the store used this replica id in later generations."""


def generation_of(boot: int, metadata: Mapping[str, bytes]) -> int:
    """Return the generation of a member whose store was started ``boot`` times."""
    return boot + int.from_bytes(metadata.get(MESH_OFFSET, b""), "big")


def offset_bytes(generation: int, boot: int, metadata: Mapping[str, bytes]) -> bytes:
    """Return the value of ``MESH_OFFSET`` with which this and later starts reach ``generation``.

    It is never lower than the stored value.
    """
    return max(generation_of(boot, metadata) - boot, generation - boot).to_bytes(8, "big")


class DueActions(NamedTuple):
    """The actions on connections that are due, by replica id."""

    dial: dict[int, str]
    """Replicas to dial, with their addresses. Dialling of all others ends."""
    compare: tuple[int, ...]
    """Replicas with which to begin anti-entropy over the open connection."""
    hang_up: tuple[int, ...]
    """Replicas whose open connections to close."""
    declined: frozenset[int] = frozenset()
    """Replicas whose new connections to refuse."""


class _Announced:
    """The hash that a replica announced last, and the time of its first sight."""

    __slots__ = ("annotation", "since_us")

    def __init__(self, annotation: bytes, since_us: int) -> None:
        self.annotation = annotation
        self.since_us = since_us


class ConnectionPlanner:
    """The connection decisions of one node. Times are microseconds of a steady clock."""

    def __init__(
        self,
        me: int,
        address: str = "",
        *,
        patience_us: int = 2_000_000,
        settle_us: int = 1_000_000,
        grace_us: int = 10_000_000,
        detours: int = 3,
    ) -> None:
        self._me = me
        self._address = address
        self._patience_us = patience_us
        self._settle_us = settle_us
        self._grace_us = grace_us
        self._most_detours = detours
        self._wanted: dict[int, str] = {}
        self._others: dict[int, str] = {}
        self._left: frozenset[int] = frozenset()
        self._open: frozenset[int] = frozenset()
        self._unconnected_since_us: dict[int, int] = {}
        self._idle_since_us: dict[int, int] = {}
        self._own = _Announced(b"", 0)
        self._announced: dict[int, _Announced] = {}
        self._compared: dict[int, tuple[bytes, bytes]] = {}
        self._detours: dict[int, str] = {}
        self._double = ""
        self._remote_pacer, self._local_pacer = ConnectionPacer(me), ConnectionPacer(me)
        self._pace = Pace()
        self._remote: frozenset[int] = frozenset()
        self._local: frozenset[int] = frozenset()
        self._are_all_joined = self._is_region_joined = True

    # ------------------------------------------------------------------ input

    def see_mesh(
        self, views: Iterable[MemberView], duties: set[int], region: str, now_us: int
    ) -> None:
        """Replace the members by the mesh's views.

        ``duties`` are the members to connect to, and ``region`` is the own one.
        """
        wanted: dict[int, str] = {}
        others: dict[int, str] = {}
        left: list[int] = []
        regions: dict[int, str] = {}
        for view in views:
            member, profile = view.record.member, view.record.profile
            if view.state <= State.SUSPECT:
                (wanted if member in duties else others)[member] = profile.stream_address
                regions[member] = profile.region
            elif view.state is State.LEFT:
                left.append(member)
        self.members(wanted, others, left, now_us)
        self._remote = frozenset(one for one in self._wanted if regions[one] != region)
        self._local = frozenset(self._wanted) - self._remote
        self._is_region_joined = [*regions.values()].count(region) < ALL_TO_ALL
        self._are_all_joined = len({region, *regions.values()}) <= ALL_TO_ALL

    def members(
        self,
        wanted: Mapping[int, str],
        others: Mapping[int, str],
        left: Iterable[int],
        now_us: int,
    ) -> None:
        """Replace the members of the mesh.

        ``wanted`` are the members to connect to, and their connection addresses; ``others`` are the
        other living members; ``left`` are those that departed. An empty address is never dialled.
        """
        self._wanted = {
            replica: address for replica, address in wanted.items() if replica != self._me
        }
        self._others = {
            replica: address
            for replica, address in others.items()
            if replica != self._me and replica not in wanted
        }
        self._left = frozenset(left)
        known = self._wanted.keys() | self._others.keys()
        self._announced = {
            replica: announced for replica, announced in self._announced.items() if replica in known
        }
        self._compared = {
            replica: hashes for replica, hashes in self._compared.items() if replica in known
        }
        self._detours = {
            replica: self._others[replica] for replica in self._detours if replica in self._others
        }
        if self._is_member_address(self._double):
            # The double has taken another id.
            self._double = ""
        self._note_connections(now_us)

    def set_connected(self, replicas: Iterable[int], now_us: int) -> None:
        """Replace the replicas with which a connection is open."""
        self._open = frozenset(replicas)
        self._note_connections(now_us)

    def doubled(self, here: str, there: str) -> None:
        """Note a double at the address ``there``; ``here`` is the own address.

        They are equal for a restored store, which hears of its own earlier incarnation.
        """
        if there != here and not self._is_member_address(there):
            self._double = there

    def _is_member_address(self, address: str) -> bool:
        return address in self._wanted.values() or address in self._others.values()

    def own(self, annotation: bytes, now_us: int) -> None:
        """Set the hash of the own published vector."""
        if annotation != self._own.annotation:
            self._own = _Announced(annotation, now_us)

    def heard(self, member: int, annotation: bytes, now_us: int) -> None:
        """Note the hash in a member's probe or answer."""
        if member not in self._wanted and member not in self._others:
            return
        announced = self._announced.get(member)
        if announced is None or announced.annotation != annotation:
            self._announced[member] = _Announced(annotation, now_us)

    def _note_connections(self, now_us: int) -> None:
        unconnected, self._unconnected_since_us = self._unconnected_since_us, {}
        for replica in self._wanted:
            if replica not in self._open:
                self._unconnected_since_us[replica] = unconnected.get(replica, now_us)
        idle, self._idle_since_us = self._idle_since_us, {}
        for replica in self._open:
            if (replica in self._others and replica not in self._detours) or replica in self._left:
                self._idle_since_us[replica] = idle.get(replica, now_us)

    # ------------------------------------------------------------------ decisions

    def due_actions(
        self,
        now_us: int,
        leaving: frozenset[int] = frozenset(),
        load: Callable[[], LinkLoad] | None = None,
        short_lived: frozenset[int] = frozenset(),
    ) -> DueActions:
        """Return the replicas to dial, to compare hashes with, and to disconnect from now.

        Each pair of hashes is compared only once. ``leaving`` are the members that this node has
        promised to evict. ``load`` returns the load of the link; without it, nothing is paced.
        Within the region, only connections with an end in ``short_lived`` are paced.
        """
        self._pace = self._decide_pace(now_us, leaving, load, short_lived) if load else Pace()
        if load and not self._open.isdisjoint(self._detours):
            self._end_finished_detours(load(), now_us)
        compare = self._compare(now_us, load)
        dial = {
            replica: address
            for replica, address in self._wanted.items()
            if address and self._may_dial(replica, now_us)
        }
        dial |= self._detours
        if not leaving.isdisjoint(self._wanted):
            staying = sorted(self._others.keys() - leaving)[: self._most_detours]
            dial |= {replica: self._others[replica] for replica in staying if self._others[replica]}
        # The mesh may still list a former id at this node's address. The node would reach itself
        # there, and report a clone.
        dial = {replica: address for replica, address in dial.items() if address != self._address}
        if self._double:
            dial[self._me] = self._double
        hang_up: list[int] = []
        for replica, since_us in self._idle_since_us.items():
            is_kept = replica in self._detours or (leaving and replica not in self._left)
            if not is_kept and now_us >= since_us + self._grace_us:
                hang_up.append(replica)
        return DueActions(dial, compare, tuple(sorted(hang_up)), self._pace.declined)

    def _decide_pace(
        self,
        now_us: int,
        leaving: frozenset[int],
        load: Callable[[], LinkLoad],
        short_lived: frozenset[int],
    ) -> Pace:
        """Pace other regions and the own one separately, since their members share no peers."""
        local = self._local if self._me in short_lived else self._local & short_lived
        pace = Pace()
        for pacer, members, are_shared in (
            (self._remote_pacer, self._remote - leaving, self._are_all_joined),
            (self._local_pacer, local - leaving, self._is_region_joined),
        ):
            if len(members) <= UNPACED_PEERS or members <= self._open:
                pacer.rest()
                continue
            seen = load()
            # What a leaving member forwards may lie beyond its cut, so it is no relay.
            staying = {one: peer for one, peer in seen.peers.items() if one not in leaving}
            more = pacer.decide(
                members, seen._replace(peers=staying), now_us, are_shared=are_shared
            )
            pace = Pace(*(one | other for one, other in zip(pace, more, strict=True)))
        return pace

    def next_deadline_us(self, now_us: int) -> int | None:
        """Return when ``due_actions`` may change without new input; ``None`` for never."""
        due = [
            since_us + self._patience_us
            for replica, since_us in self._unconnected_since_us.items()
            if self._me > replica
        ]
        due += [since_us + self._grace_us for since_us in self._idle_since_us.values()]
        due += [self._settled_at_us(replica) for replica in self._differing()]
        if self._pace.held:
            due.append(now_us + _PACING_US)
        return min((at_us for at_us in due if at_us > now_us), default=None)

    def _may_dial(self, replica: int, now_us: int) -> bool:
        if replica in self._pace.held:
            return False
        if replica in self._open or self._me < replica or replica in self._pace.urged:
            # A connected replica stays in ``dial``, or its dialler would be stopped and could not
            # reconnect.
            return True
        return now_us >= self._unconnected_since_us[replica] + self._patience_us

    def _differing(self) -> list[int]:
        """Return the replicas with another hash, except for pairs already compared."""
        own = self._own.annotation
        return [
            replica
            for replica, announced in self._announced.items()
            if own and announced.annotation and announced.annotation != own
            if self._compared.get(replica) != (own, announced.annotation)
        ]

    def _settled_at_us(self, replica: int) -> int:
        heard_us, own_us = self._announced[replica].since_us, self._own.since_us
        if heard_us < own_us:
            return own_us + self._grace_us
        return heard_us + self._settle_us

    def _compare(self, now_us: int, load: Callable[[], LinkLoad] | None) -> tuple[int, ...]:
        """Return the replicas to compare with; open and close detours."""
        own = self._own.annotation
        compare: list[int] = []
        for replica, announced in self._announced.items():
            if announced.annotation == own:
                self._compared.pop(replica, None)
                if self._detours.pop(replica, None) is not None and replica in self._open:
                    self._idle_since_us[replica] = now_us
                continue
            pair = (own, announced.annotation)
            settled = now_us >= self._settled_at_us(replica)
            if (
                not (own and announced.annotation and settled)
                or self._compared.get(replica) == pair
            ):
                continue
            if replica in self._open:
                self._compared[replica] = pair
                compare.append(replica)
                continue
            is_outdated = announced.since_us < self._own.since_us and replica not in self._detours
            if (is_outdated and load and load().holds_all(replica)) or self._open_detour(replica):
                self._compared[replica] = pair
        return tuple(sorted(compare))

    def _end_finished_detours(self, load: LinkLoad, now_us: int) -> None:
        """End the detours that have done their work: during writes, hashes are seldom equal."""
        relays = [peer for one, peer in load.peers.items() if one in self._wanted]
        for replica in sorted(self._detours.keys() & load.peers.keys()):
            is_equal = now_us >= self._own.since_us + self._settle_us and load.holds_all(replica)
            is_relayed = any(replica in one.reaches for one in relays)
            if not load.peers[replica].backlog and (is_equal or is_relayed):
                del self._detours[replica]
                self._idle_since_us[replica] = now_us

    def _open_detour(self, replica: int) -> bool:
        """Open a detour, if the limit allows; return whether there is one now."""
        address = self._others.get(replica, "")
        if not address or replica in self._detours or len(self._detours) >= self._most_detours:
            return replica in self._detours
        self._detours[replica] = address
        return True
