"""Keeps counts of the spaces that a quota has asked for, until the state is replaced."""

from __future__ import annotations

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.digest import SpaceDigests
from crdtmem.crdt.table import State


class SpaceCounts[Counts]:
    """Counts of the published state, by space."""

    def __init__(self, state: State) -> None:
        self._state = state
        # A state whose content is replaced gets other digests.
        self._digests: SpaceDigests | None = None
        self.spaces: dict[SpaceName, Counts] = {}
        """The spaces that were searched."""

    def forget(self) -> None:
        """Drop all counts, after the tables were replaced."""
        self.spaces.clear()

    def _kept(self, space: SpaceName) -> Counts | None:
        """Return the counts of a space, or ``None`` if it has to be searched."""
        if self._digests is not self._state.digests:
            self._digests = self._state.digests
            self.forget()
        return self.spaces.get(space)
