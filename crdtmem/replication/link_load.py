"""Describes how loaded a replica's connections are, for the pacing of further ones.

The figures need no knowledge of the bandwidth. ``node.peers.pacing`` judges them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from crdtmem.replication.session import PeerSession

_ARRIVING_US: Final = 1_000_000
_SILENT_US: Final = 10_000_000
"""A peer probes twice in this time, so one that is silent for longer may not relay any more."""


class PeerLoad(NamedTuple):
    """The load of one open connection."""

    reaches: frozenset[int] = frozenset()
    """The replicas that the peer has connections to."""
    backlog: int = 0
    """The deltas that one side held at the greeting, and that the other still lacks."""
    is_arriving: bool = False
    """Whether bytes have just arrived behind which the peer has queued more."""
    is_queued: bool = False
    """Whether the last probe has waited in a queue."""


class LinkLoad(NamedTuple):
    """The load of all connections of a replica."""

    peers: Mapping[int, PeerLoad]
    """The open connections, by replica id."""
    handshakes: int
    """The connections whose peer has not introduced itself yet."""
    refusals: Mapping[int, int]
    """How often in a row each replica has refused a connection because its link was full."""
    holds_all: Callable[[int], bool] = lambda _: False
    """Returns whether a member has acknowledged all that is published here, by any route."""


def link_load(
    sessions: Iterable[PeerSession],
    vector: Mapping[int, int],
    refusals: Mapping[int, int],
    now_us: int,
) -> LinkLoad:
    """Return the load of some sessions; ``vector`` is the published one."""
    peers: dict[int, PeerLoad] = {}
    handshakes = 0
    for session in sessions:
        if session.hello is None:
            handshakes += 1
        elif session.is_doubted or now_us > session.received_us + _SILENT_US:
            peers[session.replica] = PeerLoad()
        else:
            peers[session.replica] = PeerLoad(
                session.peer_connections,
                _lacking(vector, session.hello.vector)
                + _lacking(session.vector, session.greeted_vector),
                session.queued_since_us is not None and now_us < session.backlog_us + _ARRIVING_US,
                session.is_queued,
            )
    return LinkLoad(peers, handshakes, refusals)


def _lacking(held: Mapping[int, int], goal: Mapping[int, int]) -> int:
    return sum(max(0, last - held.get(replica, 0)) for replica, last in goal.items())
