"""Records where the runs of each replica began, so that a snapshot cannot hide a fork.

Batches show a fork by their hash chain. A snapshot has only the last hash of each replica, which
proves nothing about a history of another length. But a cloned disk has to be started, so one of two
histories has a *start* where they part: the first batch of a run, which its writer marks. A batch's
hash covers all earlier ones. So two histories agree up to a sequence if they have the same last
start before it.

Starts cost no delta. They are noted as batches are published, and travel in the headers of
checkpoints and snapshots.

Sources: PostgreSQL's timeline history, and Couchbase's failover log.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from crdtmem.crdt.batch import Batch
from crdtmem.crdt.snapshot import START_HASH_BYTES, SnapshotHeader, Start
from crdtmem.replica.causal_delivery import Tip

KEPT_STARTS: Final = 32
"""The latest starts that are kept of each replica."""


class Starts:
    """The starts among the published batches."""

    def __init__(self) -> None:
        self.by_replica: dict[int, tuple[Start, ...]] = {}
        self.has_own = False
        """Whether this run's start is published, so that its later batches need no mark."""

    def note(self, batch: Batch) -> None:
        """Note a published batch that has the mark; it may be noted again in a recovery."""
        header = batch.header
        self._add(header.replica, [(header.first, batch.hash[:START_HASH_BYTES])])

    def join(self, header: SnapshotHeader) -> None:
        """Add the starts of a checkpoint, or of a snapshot that was installed."""
        for replica, starts in header.starts.items():
            self._add(replica, starts)

    def _add(self, replica: int, starts: Iterable[Start]) -> None:
        known = sorted({*self.by_replica.get(replica, ()), *starts})
        self.by_replica[replica] = tuple(known[-KEPT_STARTS:])

    def fork_in(self, header: SnapshotHeader, tips: Mapping[int, Tip]) -> int:
        """Return the lowest replica id of which a snapshot provably has another history, or 0."""
        for replica in sorted(header.tips.keys() & tips.keys()):
            ours, theirs = tips[replica], header.tips[replica]
            if ours[0] == theirs[0]:
                differs = ours != theirs
            else:
                starts = self.by_replica.get(replica, ()), header.starts.get(replica, ())
                differs = _differ_through(min(ours[0], theirs[0]), *starts)
            if differs:
                return replica
        return 0


def _differ_through(last: int, ours: tuple[Start, ...], theirs: tuple[Start, ...]) -> bool:
    """Return whether two histories that both reach a sequence have different starts up to it."""
    if any(len(starts) >= KEPT_STARTS and starts[0][0] > last for starts in (ours, theirs)):
        # The start that would tell is no longer kept.
        return False
    latest = [
        max([one for one in starts if one[0] <= last], default=None) for starts in (ours, theirs)
    ]
    return latest[0] != latest[1]
