"""Chooses the dependencies that this replica's next batch names.

A batch names the sequences of other replicas that rose since the batch before it. They are noted as
they rise, because the version vector has an entry for every former member and is too long to
compare at each write. The first batch after a start, a snapshot or a failed commit names them all.
"""

from __future__ import annotations

from collections.abc import Mapping


class Dependencies:
    """The sequences of other replicas that no batch of this replica has named yet."""

    def __init__(self, own: int) -> None:
        self._own = own
        # ``None`` while the dependencies of the previous batch are unknown.
        self._risen: dict[int, int] | None = None

    def note(self, replica: int, last: int) -> None:
        """Note that a replica's deltas up to ``last`` are staged or joined."""
        if self._risen is not None:
            self._risen[replica] = last

    def forget(self) -> None:
        """Let the next batch name the whole vector."""
        self._risen = None

    def take(self, vector: Mapping[int, int]) -> dict[int, int]:
        """Return the dependencies of a batch that is written at ``vector``."""
        named = dict(vector) if self._risen is None else self._risen
        self._risen = {}
        named.pop(self._own, None)
        return named
