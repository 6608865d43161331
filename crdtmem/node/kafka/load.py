"""Counts a producer's batch by its unpacked bytes, against admission and the rate of its API key.

Admission has counted the frame. What a batch may grow by is counted before it is unpacked, and
corrected afterwards. Without room it cannot wait in admission's queue: its frame is held meanwhile,
and such frames would wait for each other. So it waits for one of the few places of *large* batches,
whose holders wait for no admission, and its request counts like a slow frame.

A batch counts by at most ``limits.batch_bytes``, since it is committed a transaction at a time. The
places bound the rest of its bytes, which would else keep the requests of all other clients waiting.

The verb ``commit`` counts what it writes against the key's rate. The rest of the unpacked bytes,
such as those of blanks in JSON or of a refused batch, are added when the batch is done.
"""

from __future__ import annotations

from collections.abc import Sequence

from crdtmem.common.wall_clock import elapsed_us
from crdtmem.node.access.rates import written_bytes
from crdtmem.node.kafka.caller import Caller, patience_ms
from crdtmem.replica.transaction import Operation, Transaction


class Load:
    """What one batch takes of the node, until ``close``."""

    __slots__ = (
        "_caller", "_grown_bytes", "_has_place", "_rate", "_sent_bytes", "_timeout_ms",
        "unpaid_bytes",
    )  # fmt: skip

    def __init__(
        self, caller: Caller, sent_bytes: int, is_compressed: bool, timeout_ms: int
    ) -> None:
        self._caller, self._sent_bytes, self._timeout_ms = caller, sent_bytes, timeout_ms
        rate = caller.key.rate if is_compressed and caller.key is not None else None
        self._rate = rate if rate is not None and rate.limits_bytes else None
        self._grown_bytes = 0
        self._has_place = False
        self.unpaid_bytes = 0
        """The bytes that were unpacked, or may have been, and that no commit has counted."""

    async def reserve(self, most_bytes: int, *, is_large: bool) -> None:
        """Wait until the batch may be unpacked to so many bytes.

        Raises ``Overloaded`` if the key is so far beyond its rate that a commit would not wait.
        """
        caller, more_bytes = self._caller, most_bytes - self._sent_bytes
        self.count(0)
        lacks_room = more_bytes > 0 and not caller.share.may_grow(more_bytes)
        if (is_large or lacks_room) and not self._has_place:
            caller.share.note_slow(caller.share.size_bytes)
            await caller.service.large_batches.take(caller.key_id)
            self._has_place = True
        if self._rate is not None:
            self._rate.admit_write(elapsed_us() + 1_000 * patience_ms(self._timeout_ms))
        self.count(most_bytes)
        self.unpaid_bytes = most_bytes

    def count(self, size_bytes: int) -> None:
        """Tell admission the size of the batch."""
        size_bytes = min(size_bytes, self._caller.memory.limits.batch_bytes)
        share, grown_bytes = self._caller.share, max(size_bytes - self._sent_bytes, 0)
        if grown_bytes != self._grown_bytes:
            share.grow(grown_bytes - self._grown_bytes)
            self._grown_bytes = grown_bytes
            if self._has_place:
                share.note_slow(share.size_bytes)

    def note_commit(self, operations: Sequence[Operation]) -> None:
        """Deduct what the commit of some operations counts against the key's rate."""
        if self._rate is not None:
            transaction = Transaction()
            transaction.steps += operations
            self.unpaid_bytes -= written_bytes((None, transaction))

    def yield_place(self) -> None:
        """Count the batch as slow, and give its place away if admission has room for more."""
        self._caller.share.note_slow(self._caller.share.size_bytes)
        if self._has_place and self._caller.share.may_grow(0):
            self._give_place_back()

    def close(self, _: object = None) -> None:
        """Release what the batch holds, and count the rest of its bytes against the key's rate."""
        if self._rate is not None and self.unpaid_bytes > 0:
            self._rate.count_write(self.unpaid_bytes, elapsed_us())
        if self._grown_bytes:
            self._caller.share.grow(-self._grown_bytes, done_bytes=self._grown_bytes)
        if self._has_place:
            self._give_place_back()

    def _give_place_back(self) -> None:
        self._has_place = False
        self._caller.service.large_batches.give_back(self._caller.key_id)
