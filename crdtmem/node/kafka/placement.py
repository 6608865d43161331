"""Decides the brokers of a client region, and where a group works.

Both follow from replicated records and from which nodes are alive, without a vote. Nodes may differ
for a while about leaders and claims, which costs a retry or a repeated event.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple
from zlib import crc32

from crdtmem.crdt.streams.topic import STRIPES

CLAIM_PATIENCE_MS: Final = 10_000
"""How long a claim waits for a node that is alive and acknowledges nothing."""


class Broker(NamedTuple):
    """One listener of a node, as the clients of its region know it."""

    node_id: int
    host: str
    port: int
    rack: str
    """The node's region."""


class Announcement(NamedTuple):
    """A node's announced address for each client region, and the groups that it claims."""

    replica: int
    region: str
    listeners: Mapping[str, tuple[str, int]]
    claims: Collection[bytes]

    def broker(self, client_region: str) -> Broker:
        """Return a client region's listener. Its id has 30 bits: Java derives a second from it."""
        node_id = crc32(f"{self.replica} {client_region}".encode()) >> 2
        return Broker(node_id, *self.listeners[client_region], self.region)


class Brokers:
    """The live listeners for the clients of one region.

    The nodes of the client region lead. If none is alive, those of the first other region by name
    do.
    """

    def __init__(self, client_region: str, alive: Iterable[Announcement]) -> None:
        listening = [one.broker(client_region) for one in alive if client_region in one.listeners]
        self.all = sorted(
            listening, key=lambda one: (one.rack != client_region, one.rack, one.node_id)
        )
        self._leading = [one for one in self.all if one.rack == self.all[0].rack]

    def leader(self, name: str, partition: int = 0) -> Broker:
        """Return the leader of a topic's partition, or the coordinator of a group.

        The stripe decides, so the records of a key reach one writer also after the number of
        partitions has grown.
        """
        return self._leading[(crc32(name.encode()) + partition % STRIPES) % len(self._leading)]


class Claims:
    """The groups that one node claims: a group with members at several nodes works at one.

    A node claims a group unless a live node does; of concurrent claims that of the lower replica id
    stays. The group works once all live nodes have acknowledged the claim, since by then their own
    claims and commits are here.
    """

    def __init__(self) -> None:
        self._since_ms: dict[bytes, int] = {}
        self.working: set[bytes] = set()

    @property
    def held(self) -> frozenset[bytes]:
        """The claims that this node has to announce."""
        return frozenset(self._since_ms)

    def update(
        self,
        now_ms: int,
        own: int,
        wanted: Collection[bytes],
        others: Sequence[Announcement],
        acknowledged: Collection[bytes],
    ) -> None:
        """Claim, withdraw and start groups; ``wanted`` are those with members here."""
        held = {}
        for group in wanted:
            rivals = [one.replica for one in others if group in one.claims]
            if not rivals or (group in self._since_ms and own < min(rivals)):
                held[group] = self._since_ms.get(group, now_ms)
        self._since_ms = held
        self.working = {
            group
            for group, since_ms in held.items()
            if group in self.working
            or group in acknowledged
            or now_ms - since_ms >= CLAIM_PATIENCE_MS
        }

    def is_pending(self, group: bytes) -> bool:
        """Return whether a claim still waits for acknowledgements."""
        return group in self._since_ms and group not in self.working
