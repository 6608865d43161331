"""Buffers remote batches until their dependencies are joined, and detects forks.

A batch is *ready* when it continues its origin's sequence, names the hash of the batch before it,
and the version vector covers its dependencies (which list only changes since that batch). A
batch joined too early would lose the supersession of a dot that is not there yet.

The buffer holds at most ``early_batches`` per origin and ``early_bytes`` in all, but always admits
the next batch of an origin. Half of this room is for *expected* batches, which close a gap: the
latest ones of an origin that keeps writing would else fill it while the first are missing. A batch
refused for lack of room leaves no trace, so the next comparison of vectors requests it again. Two
batches with one dot are a fork and fence the origin.

After a *final* cut, the batches beyond it and all batches that depend on them can never be joined.
They are refused and dropped, as they would wait for ever.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import Enum

from crdtmem.crdt.batch import GENESIS_HASH, Batch
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import ForkDetected
from crdtmem.replica.effects import Alarm

Tip = tuple[int, bytes]
"""The last sequence joined of a replica, and the hash of the batch that ended there."""

NO_TIP: Tip = (0, GENESIS_HASH)


class OfferResult(Enum):
    """The outcome of ``Inbox.offer``."""

    ACCEPTED = "accepted"
    DUPLICATE = "duplicate"
    FULL = "full"
    FENCED = "fenced"
    BEYOND_CUT = "beyond a cut"


class Inbox:
    """Remote batches that are not staged yet."""

    def __init__(self, *, early_batches: int, early_bytes: int) -> None:
        self._limit = early_batches
        self._limit_bytes = early_bytes
        self._waiting: dict[int, dict[int, Batch]] = {}
        self.size = 0
        self.fenced: dict[int, str] = {}
        self.cuts: dict[int, int] = {}
        # The last sequence that can ever be joined, for replicas with a final cut.
        self.ends: dict[int, int] = {}
        self.admits: Callable[[Batch, Iterable[Batch]], bool] = lambda *_: True
        """Decides whether a ready batch is taken now, given all that wait from its origin."""

    def __len__(self) -> int:
        return sum(map(len, self._waiting.values()))

    def offer(
        self,
        batch: Batch,
        vector: Mapping[int, int],
        tips: Mapping[int, Tip],
        *,
        expected: bool = True,
    ) -> OfferResult:
        """Buffer a batch, or return why it is refused; raises ``ForkDetected``.

        ``vector`` and ``tips`` are those of the joined state.
        """
        header = batch.header
        replica, last = header.replica, header.last
        if replica in self.fenced:
            return OfferResult.FENCED
        if last > self.cuts.get(replica, last):
            return OfferResult.BEYOND_CUT
        joined = vector.get(replica, 0)
        waiting = self._waiting.get(replica)
        if header.first <= joined:
            tip_sequence, tip_hash = tips.get(replica, NO_TIP)
            if last == tip_sequence and batch.hash != tip_hash:
                raise self.fork(replica, header.first)
            if last > joined:
                raise self.fork(replica, header.first)
            return OfferResult.DUPLICATE
        if self.ends and self._is_void(batch):
            return OfferResult.BEYOND_CUT
        if header.first == joined + 1 and header.previous_hash != tips.get(replica, NO_TIP)[1]:
            raise self.fork(replica, header.first)
        if waiting is not None and header.first in waiting:
            if waiting[header.first].hash != batch.hash:
                raise self.fork(replica, header.first)
            return OfferResult.DUPLICATE
        part = 1 if expected else 2
        full = waiting is not None and part * len(waiting) >= self._limit
        if full or part * (self.size + len(batch.data)) > self._limit_bytes:
            # The next batch of an origin is always admitted: only it can make progress.
            if header.first != joined + 1:
                return OfferResult.FULL
        self._waiting.setdefault(replica, {})[header.first] = batch
        self.size += len(batch.data)
        return OfferResult.ACCEPTED

    def fork(self, replica: int, sequence: int) -> ForkDetected:
        """Fence a replica that has two batches at one sequence; return the error to raise."""
        self.fenced[replica] = f"two different batches at sequence {sequence}"
        self._drop(replica)
        return ForkDetected(
            f"replica {replica:016x} wrote two different batches at sequence {sequence}",
            hint="a clone or an old backup runs under its id; stop one, see 'crdtmem rescue'",
            replica=replica,
            sequence=sequence,
        )

    def set_cut(self, replica: int, last: int) -> None:
        """Drop and refuse the batches of a replica beyond ``last``, until the next cut."""
        self.cuts[replica] = last
        waiting = self._waiting.get(replica, {})
        for first in [first for first, batch in waiting.items() if batch.header.last > last]:
            self.size -= len(waiting.pop(first).data)

    def settle(self, replica: int, last: int) -> None:
        """Record a final cut, and drop the batches that can no longer be joined."""
        if self.ends.get(replica, last + 1) <= last:
            return
        self.ends[replica] = last
        found = True
        while found:
            found = False
            for waiting in self._waiting.values():
                for first in [first for first, batch in waiting.items() if self._is_void(batch)]:
                    self.size -= len(waiting.pop(first).data)
                    found = True

    def _is_void(self, batch: Batch) -> bool:
        """Return whether a batch can never be joined; if so, its origin ends before it."""
        header, ends = batch.header, self.ends
        replica = header.replica
        void = header.last > ends.get(replica, header.last) or any(
            sequence > ends.get(other, sequence) for other, sequence in header.dependencies.items()
        )
        if void:
            ends[replica] = min(ends.get(replica, header.first), header.first - 1)
        return void

    def take_ready(
        self, vector: VersionVector, tips: dict[int, Tip], limit: int
    ) -> Iterator[Batch]:
        """Yield batches in causal order, advancing ``vector`` and ``tips`` past each.

        Stops after about ``limit`` deltas. Raises ``ForkDetected`` when a batch
        does not continue the hash chain; the batches yielded before stay valid.
        """
        progress = True
        while progress and limit > 0:
            progress = False
            for replica in list(self._waiting):
                while limit > 0:
                    batch = self._next(replica, vector, tips)
                    if batch is None:
                        break
                    progress = True
                    limit -= batch.header.count
                    yield batch

    def _next(self, replica: int, vector: VersionVector, tips: dict[int, Tip]) -> Batch | None:
        """Take the next ready batch of a replica, or ``None``; raises ``ForkDetected``."""
        waiting = self._waiting.get(replica)
        if not waiting:
            self._waiting.pop(replica, None)
            return None
        expected = vector.get(replica, 0) + 1
        batch = waiting.get(expected)
        if batch is None:
            for first in [first for first in waiting if first < expected]:
                self.size -= len(waiting.pop(first).data)
            return None
        header = batch.header
        if header.dependencies and not vector.dominates(header.dependencies):
            return None
        if header.previous_hash != tips.get(replica, NO_TIP)[1]:
            raise self.fork(replica, expected)
        if not self.admits(batch, waiting.values()):
            return None
        del waiting[expected]
        self.size -= len(batch.data)
        last = vector[replica] = header.last
        tips[replica] = (last, batch.hash)
        return batch

    def clear(self) -> None:
        """Drop all batches, as if there had been no room for them."""
        self._waiting.clear()
        self.size = 0

    def give_back(self, batches: list[Batch]) -> None:
        """Buffer the batches of a failed flight again, except those that have arrived again."""
        for batch in batches:
            waiting = self._waiting.setdefault(batch.header.replica, {})
            if batch.header.first not in waiting:
                waiting[batch.header.first] = batch
                self.size += len(batch.data)

    def received_through(self, replica: int, last: int) -> int:
        """Return the last sequence of a replica that is here without a gap after ``last``."""
        waiting = self._waiting.get(replica, {})
        while (batch := waiting.get(last + 1)) is not None:
            last = batch.header.last
        return last

    def _drop(self, replica: int) -> None:
        for batch in self._waiting.pop(replica, {}).values():
            self.size -= len(batch.data)


def written_elsewhere(batch: Batch) -> Alarm:
    """Return the alarm for a peer's batch with our own id: a cloned store, or a lost log tail."""
    message = f"a batch of this replica's own id, through {batch.header.last}, came from a peer"
    return Alarm("fork", message, {"replica": batch.header.replica, "sequence": batch.header.first})
