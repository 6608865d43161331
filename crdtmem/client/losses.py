"""``Losses``: lowers what a client has seen once writes are lost, and reports each loss once.

See ``api.lost_writes``. The report waits for the first call that is not a service's, so a program
learns of the loss also if a worker of the same client has met it first.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from crdtmem.api.lost_writes import IS_SERVICE, log_loss, lost_detail, without_lost
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import NotCovered


class _Keeper(Protocol):
    seen: Context


class Losses:
    """The losses of one client. ``keepers`` have its contexts, one for each shard."""

    def __init__(self) -> None:
        self.keepers: list[_Keeper] = []
        self.unreported: dict[int, int] = {}
        self.count = 0
        """How often the client has given up writes."""
        self._accepted: dict[int, int] = {}

    def accept(self, lost: Mapping[int, int]) -> None:
        """Go on without the writes beyond some cuts."""
        for keeper in self.keepers:
            keeper.seen = without_lost(keeper.seen, lost)
        self.count += 1
        log_loss(lost)
        # A late answer, or a feed's cursor, may bring writes back that were given up before.
        self.unreported.update(lost.items() - self._accepted.items())
        self._accepted.update(lost)

    def report(self) -> None:
        """Raise ``NotCovered`` for the losses that are unreported, unless a service calls."""
        if self.unreported and not IS_SERVICE.get():
            raise self.take_error("repeat the call: the client goes on without those writes")

    def take_error(self, hint: str) -> NotCovered:
        """Return the error for the unreported losses, which then count as reported."""
        lost, self.unreported, rest = self.unreported, {}, Context()
        for keeper in self.keepers:
            rest = rest.merge(keeper.seen)
        return NotCovered(
            "writes that this client has seen will never arrive: their node has lost them, or was "
            "removed from the cluster before it had passed them on",
            hint=hint,
            context=str(rest),
            lost=lost_detail(lost),
            resume=str(rest),
        )
