"""Leads a comparison of live dots with one peer, for a difference or for a repair.

The requester pins its dots, and names the sums of its buckets if the peer reads them
(``differing_spaces``). Both sides then sort the dots of the spaces that differ, in steps. Once the
peer's offer has arrived too, the requester asks for ranges until ``set_reconciliation`` is done.

Sorting may take longer than a transfer may rest. So the side that still sorts sends an empty
message from time to time, which all versions take for progress.
"""

from __future__ import annotations

from typing import Final

from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import MalformedFrame
from crdtmem.replica.effects import Effect
from crdtmem.replication.differing_spaces import ALL_SPACES, DifferingSpaces, bucket_sums
from crdtmem.replication.dot_set import DotSet, PinnedDots
from crdtmem.replication.messages import (
    ComparisonAnswer,
    ReconcileBuckets,
    ReconcileExpand,
    ReconcileOffer,
    ReconcileOnly,
)
from crdtmem.replication.session import PeerSession, SyncConfig, SyncHost
from crdtmem.replication.set_reconciliation import Comparison

_RANGES_AT_ONCE: Final = 512


class Requester:
    """One comparison of the dots that are live when it is created."""

    def __init__(
        self, host: SyncHost, config: SyncConfig, session: PeerSession, transfer: int, *, both: bool
    ) -> None:
        """With ``both``, it also finds the dots that only the peer holds."""
        self._config = config
        self._session = session
        self._transfer = transfer
        self._both = both
        self._vector = host.state.vector.copy()
        self._pinned: PinnedDots | None = PinnedDots(host.state)
        self._mine: DotSet | None = None
        self._offer: ReconcileOffer | None = None
        self._sent_us = 0
        # The sums of our buckets, until the peer has said which of them differ.
        self._sums = bucket_sums(host.state, host.limits.frame_bytes)
        self.spaces = ALL_SPACES
        """The spaces that are compared."""
        self.compared = VersionVector()
        """The vector of the peer's dots, from its offer on."""
        self.comparison: Comparison | None = None

    @property
    def is_sorting(self) -> bool:
        """Whether ``sort`` has work."""
        return self._pinned is not None and not self._sums

    @property
    def result(self) -> Comparison | None:
        """The comparison, once it is done."""
        return self.comparison if self.comparison is not None and self.comparison.done else None

    def opening(self) -> list[Effect]:
        """Return the messages to send just before the request for the transfer or the repair."""
        sums = self._sums
        return [self._session.send(ReconcileBuckets(self._transfer, sums))] if sums else []

    def sort(self, now_us: int) -> list[Effect]:
        """Do the next step of sorting our dots; after the last, begin an offered comparison."""
        assert self._pinned is not None
        self._mine = self._pinned.step(self.spaces)
        if self._mine is not None:
            self._pinned = None
            return self._begin()
        if self._offer is None or now_us < self._sent_us + self._config.keep_alive_us:
            return []
        self._sent_us = now_us
        return [self._session.send(ReconcileExpand(self._transfer, ()))]

    def take(self, message: ComparisonAnswer, now_us: int) -> list[Effect]:
        """Continue with a message of the peer; raises ``MalformedFrame``."""
        if isinstance(message, ReconcileOnly):
            if self._sums:
                self.spaces, self._sums = DifferingSpaces(message.flags), b""
            return []
        if isinstance(message, ReconcileOffer):
            if self._offer is not None:
                return []
            # Without a ``ReconcileOnly`` before it, the offer is about all spaces.
            self._offer, self.compared, self._sums = message, message.vector, b""
            self._sent_us = now_us
            return self._begin()
        if self.comparison is None or not message.answers:
            return []
        try:
            self.comparison.take(message.answers)
        except ValueError as error:
            raise MalformedFrame(f"a comparison that does not hold: {error}") from error
        return self._ask(self.comparison)

    def _begin(self) -> list[Effect]:
        if self._mine is None or self._offer is None:
            return []
        self.comparison = Comparison(self._mine, self._offer.tops, both=self._both)
        self.comparison.start(self.compared.meet(self._vector))
        return self._ask(self.comparison)

    def _ask(self, comparison: Comparison) -> list[Effect]:
        if comparison.done:
            return []
        ranges = tuple(comparison.ask(_RANGES_AT_ONCE))
        return [self._session.send(ReconcileExpand(self._transfer, ranges))]
