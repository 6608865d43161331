"""Tells apart by kind the bytes that arrive over the links between regions and sites.

A stream delivers its bytes in order, so the kinds that were written to it say what has arrived.
Everything else on a link is a datagram or an exchange of the mesh. So the kinds add up to the
link's ``carried_bytes``.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping
from typing import Final

from crdtmem.replication import messages
from crdtmem.testing.world.network import Network, Stream

VALUES, ACKNOWLEDGEMENTS, GOSSIP, HANDSHAKES, CONTROL = KINDS = (
    "values", "acknowledgements", "gossip", "handshakes", "control",
)  # fmt: skip
SENT, RECEIVED = DIRECTIONS = ("sent", "received")

Count = tuple[str, str, str]
"""A region or site, what is counted there, such as ``SENT``, and of which kind."""

_MESSAGES: Final[dict[str, tuple[type[messages.Message], ...]]] = {
    VALUES: (*messages.BULK, messages.Piece, messages.Resume),
    ACKNOWLEDGEMENTS: (messages.Acknowledge, messages.Holders, messages.Hurry, messages.Awaits),
    HANDSHAKES: (messages.Hello, messages.Refuse, messages.Evicted),
}
_KIND_OF_CODE: Final = {one.CODE: kind for kind, listed in _MESSAGES.items() for one in listed}


class _Underway:
    """What was written to a stream and is not counted yet: kinds and sizes, oldest first."""

    def __init__(self, stream: Stream) -> None:
        self.stream, self.parts, self.size = stream, deque[tuple[str, int]](), 0


class TrafficMeter:
    """Counts from the first connection on. ``place_of`` has each machine's region or site."""

    def __init__(self, network: Network, place_of: Mapping[str, str]) -> None:
        self._network, self._place_of = network, place_of
        self._underway: dict[int, _Underway] = {}
        self._arrived = Counter[tuple[str, str, str]]()

    def wrote(self, stream: Stream, code: int, size: int) -> None:
        """Note bytes that are about to be sent: see ``Environment.meter``."""
        if self._place_of[stream.owner_name] == self._place_of[stream.peer_name]:
            return
        if (underway := self._underway.get(stream.number)) is None:
            underway = self._underway[stream.number] = _Underway(stream)
        self._count_arrived(underway)
        underway.parts.append((_KIND_OF_CODE.get(code, CONTROL), size))
        underway.size += size

    def _count_arrived(self, underway: _Underway) -> None:
        stream, parts = underway.stream, underway.parts
        while (arrived := underway.size - stream.unread_bytes) > 0:
            kind, size = parts.popleft()
            if size > arrived:
                parts.appendleft((kind, size - arrived))
            self._arrived[stream.owner_name, stream.peer_name, kind] += min(size, arrived)
            underway.size -= min(size, arrived)

    def read(self) -> Counter[Count]:
        """Return the bytes so far, by region or site, direction and kind."""
        for number, underway in [*self._underway.items()]:
            self._count_arrived(underway)
            if not underway.size:
                del self._underway[number]
        counts = Counter[Count]()
        for (here, there), link in self._network.links.items():
            source, target = self._place_of[here], self._place_of[there]
            if source != target:
                sizes = {kind: self._arrived[here, there, kind] for kind in KINDS}
                sizes[GOSSIP] = link.carried_bytes - sum(sizes.values())
                for kind, size in sizes.items():
                    counts[source, SENT, kind] += size
                    counts[target, RECEIVED, kind] += size
        return counts
