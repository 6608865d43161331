"""Computes gateways and streams from the membership: pure functions, equal on every node.

The two lowest ids of a region's live members are its gateways. The first is active; the second is
warm: already in the wide-area pool, so that it can take over at once. A node streams to every node
of its region, and active gateways to each other; a warm one joins in while its active one is
suspect. A suspect keeps its duties, because most suspicions are refuted. Above ``ALL_TO_ALL`` nodes
in a region, or regions, these lie on several rings, each ordered by another hash, and stream to
their neighbours: on the first ring two on either side, on the others one. Such a graph is a few
steps wide, and a change affects the neighbours only.

With equal knowledge, x streams to y exactly if y streams to x. The graph of all live members is
connected; within a region also after any three die at once. A damped member has duties only where
all are damped. A node has at most ``ALL_TO_ALL`` streams, or about log2(n) + 4, within its region;
a gateway has as many to other regions, or twice that while gateways are suspect.

Sources: unions of random rings are expanders (Friedman, "A proof of Alon's second eigenvalue
conjecture", 2003); as overlays, Law & Siu (2003); hashed positions as in rendezvous hashing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from hashlib import blake2b
from typing import Final, NamedTuple

from gossip.messages import Record, State
from gossip.pool.member_table import MemberView, mixed

ALL_TO_ALL: Final = 50
"""Up to this number, all nodes of a region are joined with each other, and so are all regions."""


class Standing(NamedTuple):
    """The properties of a member that the topology depends on."""

    member: int
    region: str
    state: State = State.ALIVE
    damped: bool = False

    @property
    def live(self) -> bool:
        """Whether the member is alive or suspect."""
        return self.state <= State.SUSPECT


def standing_of(view: MemberView) -> Standing:
    """Return the standing of a member from its table entry."""
    return Standing(view.record.member, view.record.profile.region, view.state, view.damped)


def standing_of_me(me: Record) -> Standing:
    """Return the standing of this node itself."""
    return Standing(me.member, me.profile.region)


def gateways(members: Iterable[Standing], region: str) -> tuple[int, ...]:
    """Return a region's gateways among ``members``: the active one, then the warm one.

    Empty if no member of the region is live.
    """
    living = sorted(one for one in members if one.region == region and one.live)
    steady = [one for one in living if not one.damped]
    return tuple(one.member for one in (steady or living)[:2])


def peers_to_stream(
    me: Standing, members: Iterable[Standing], *, all_to_all: int = ALL_TO_ALL
) -> set[int]:
    """Return the ids of the members to which ``me`` should hold a stream.

    An entry for ``me`` in ``members`` is ignored.
    """
    known = {one.member: one for one in members if one.live}
    known[me.member] = me
    regions: dict[str, list[Standing]] = defaultdict(list)
    for one in known.values():
        regions[one.region].append(one)
    region_members = {one.member for one in regions[me.region]}
    peers = _neighbours(me.member, region_members, _ring_position, all_to_all)
    if me.member in _streaming_gateways(regions[me.region], known):
        for region in _neighbours(me.region, set(regions), _region_ring_position, all_to_all):
            peers |= _streaming_gateways(regions[region], known)
    return peers


def _neighbours[Node](
    node: Node, nodes: set[Node], position: Callable[[Node, int], int], all_to_all: int
) -> set[Node]:
    """Return the nodes to join with: all others, or the nearest on each of several rings."""
    size = len(nodes)
    if size <= all_to_all or size <= 5:
        return nodes - {node}
    near: set[Node] = set()
    for ring in range(1 + size.bit_length() // 2):
        order = sorted(nodes, key=lambda one: (position(one, ring), one))
        at = order.index(node)
        reach = (-2, -1, 1, 2) if ring == 0 else (-1, 1)
        near.update(order[(at + step) % size] for step in reach)
    return near


def _ring_position(member: int, ring: int) -> int:
    """Return a member's position on a ring."""
    return mixed(member + (ring + 1) * 0x9E3779B97F4A7C15)


def _region_ring_position(region: str, ring: int) -> int:
    return _ring_position(int.from_bytes(blake2b(region.encode(), digest_size=8).digest()), ring)


def _streaming_gateways(region: Iterable[Standing], known: dict[int, Standing]) -> set[int]:
    """Return a region's gateways that hold streams: the active one; both while it is suspect."""
    candidates = list(region)
    elected = gateways(candidates, candidates[0].region)
    if known[elected[0]].state is State.ALIVE:
        return {elected[0]}
    return set(elected)
