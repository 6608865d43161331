"""Shortens the messages that name many replicas, so that they hardly grow with the cluster.

A replica's id takes nine bytes. It crosses a lane of a connection once, and is then named by its
position in the order of these introductions. Two messages use that:

- ``Holders`` forwards the acknowledgements of many members. All members acknowledge the same
  deltas, so it names each delta once, with a bit for each member that holds it.
- ``ShortBatches`` carries small batches without their table of replica ids. That table lists every
  member that has written since the origin's previous batch, and is most of a small batch in a large
  cluster. The receiver restores the exact bytes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from crdtmem.crdt.batch import replica_table_of
from crdtmem.crdt.codec import pack
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import MalformedFrame
from crdtmem.replication.messages import Batches, Holders, ShortBatches

MOST_NAMES: Final = 10_000
"""A sender begins its list of names anew once that is longer, since former members stay in it."""

MOST_NUMBERS: Final = 200_000
"""The most vector components or replica ids that one message stands for, and the most names."""

_LEAST_IDS: Final = 8
_SHORT_BYTES: Final = 16 * 1_024
"""Larger frames are sent as they are: their tables count for little, and they may be resumed."""


class ReplicaNames:
    """The replicas that one lane of a connection has introduced, in each direction."""

    __slots__ = ("_received", "_sent")

    def __init__(self) -> None:
        self._sent: dict[int, int] = {}
        self._received: list[int] = []

    # ------------------------------------------------------------------ sending

    def merge(self, vectors: Mapping[int, Mapping[int, int]]) -> Holders:
        """Return the message for some members' acknowledged vectors."""
        known = self._begin()
        # Members are named first, so that their bits lie close together.
        bits = [1 << position for position in self._positions(vectors)]
        holders: defaultdict[tuple[int, int], int] = defaultdict(int)
        for bit, vector in zip(bits, vectors.values(), strict=True):
            for dot in vector.items():
                holders[dot] |= bit
        groups: defaultdict[int, list[int]] = defaultdict(list)
        for (origin, last), members in holders.items():
            groups[members] += self._sent.setdefault(origin, len(self._sent)), last
        merged = [(_bitmap(members), tuple(dots)) for members, dots in groups.items()]
        return Holders(known, self._names_after(known), tuple(merged))

    def shorten(self, message: Batches) -> Batches | ShortBatches:
        """Return a message without the tables of its batches, if that is worth it."""
        if sum(map(len, message.batches)) > _SHORT_BYTES:
            return message
        tables = [replica_table_of(data) for data in message.batches]
        if sum(len(ids) for _, ids, _ in tables) < _LEAST_IDS * len(tables):
            return message
        # Another program may have encoded an id in more bytes than it needs.
        if tuple([one + pack(ids) + rest for one, ids, rest in tables]) != message.batches:
            return message
        known = self._begin()
        parts = [(before, self._positions(ids), after) for before, ids, after in tables]
        return ShortBatches(known, self._names_after(known), tuple(parts))

    def _begin(self) -> int:
        """Return the number of names that the peer is to keep."""
        if len(self._sent) > MOST_NAMES:
            self._sent.clear()
        return len(self._sent)

    def _positions(self, replicas: Iterable[int]) -> tuple[int, ...]:
        sent = self._sent
        return tuple([sent.setdefault(replica, len(sent)) for replica in replicas])

    def _names_after(self, known: int) -> tuple[int, ...]:
        return tuple([*self._sent][known:]) if len(self._sent) > known else ()

    # ------------------------------------------------------------------ receiving

    def split(self, message: Holders) -> dict[int, VersionVector]:
        """Return the vectors that a message stands for. Raises ``MalformedFrame``."""
        self._learn(message.known, message.names)
        vectors: dict[int, VersionVector] = {}
        numbers = 0
        for bitmap, dots in message.groups:
            members = int.from_bytes(bitmap, "little")
            numbers += members.bit_count() * (1 + len(dots) // 2)
            if numbers > MOST_NUMBERS or members.bit_length() > len(self._received):
                raise MalformedFrame("a list of holders with an unknown name, or with too many")
            held = dict(zip(self._replicas(dots[::2]), dots[1::2], strict=True))
            while members:
                members ^= 1 << (at := members.bit_length() - 1)
                if (vector := vectors.get(self._received[at])) is None:
                    vectors[self._received[at]] = VersionVector(held)
                else:
                    vector.join(held)
        return vectors

    def restore(self, message: ShortBatches) -> Batches:
        """Return the batches that a message stands for. Raises ``MalformedFrame``."""
        self._learn(message.known, message.names)
        if sum(len(positions) for _, positions, _ in message.batches) > MOST_NUMBERS:
            raise MalformedFrame("short batches with too many replicas")
        return Batches(
            tuple([one + pack(self._replicas(ids)) + rest for one, ids, rest in message.batches])
        )

    def _learn(self, known: int, names: Sequence[int]) -> None:
        if known not in (0, len(self._received)) or known + len(names) > MOST_NUMBERS:
            raise MalformedFrame("names of replicas that do not continue the earlier ones")
        self._received[known:] = names

    def _replicas(self, positions: Sequence[int]) -> tuple[int, ...]:
        if max(positions, default=-1) >= len(self._received):
            raise MalformedFrame("a replica that was not introduced")
        return tuple(map(self._received.__getitem__, positions))


def _bitmap(members: int) -> bytes:
    return members.to_bytes((members.bit_length() + 7) // 8, "little")
