"""Shows a state as it was at one context while writes go on, for an export.

Before a flight is published, the replica lets each open ``FrozenViews`` keep the places that the
flight changes. So no history is needed, and nothing is copied while nobody writes. Only keys that
existed at the context are kept, each once: the views never hold more than the state did then.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from crdtmem.crdt.batch import Batch, SpaceName
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.entries import as_siblings
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.policy import SYSTEM_SPACE, Policy, policy_space
from crdtmem.crdt.subjects import is_by_erasure
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.table_walks import TableViews
from crdtmem.replica.derived_state import Policies
from crdtmem.replica.facts.users import UserSpaces


class FrozenViews(TableViews):
    """The content of a replica's tables at ``vector``, as long as it is in ``replica.frozen``."""

    def __init__(
        self, state: State, users: UserSpaces, policy: Callable[[SpaceName], Policy]
    ) -> None:
        super().__init__(state, 0)
        self.vector = state.vector.copy()
        self.policy = policy
        self.kept = State(state.shapes)
        """A partial state with the former places of the keys that have changed."""
        self.is_spoiled = False
        """Whether an erasure has removed entries since, or the tables were replaced."""
        self._users, self._has_policies = users, False
        # By main space and id: the spaces in which a fact is kept.
        self._holders: dict[tuple[SpaceName, str], list[SpaceName]] = {}

    def keep(self, batches: Iterable[Batch]) -> None:
        """Keep the places that some batches are about to change."""
        for segment in [segment for batch in batches for segment in batch.segments]:
            space, datatype = segment.space, segment.datatype
            keys = segment.written_keys
            self.is_spoiled |= is_by_erasure(segment.stamp, is_removal=segment.values is None)
            if space == SYSTEM_SPACE and not self._has_policies and any(map(policy_space, keys)):
                policies = Policies(self.state)
                policies.note_all()
                self.policy, self._has_policies = policies.of, True
            table, kept = self.state.table(space, datatype), self.kept.table(space, datatype).slots
            for key in keys:
                place: Any = table.slots.get(key)
                if key not in kept and self._is_older(place):
                    kept[key] = dict(place) if table.nested else place
                    if datatype == FACT:
                        self._holders.setdefault((main_space_of(space), key), []).append(space)
        if self.is_spoiled:
            self.kept = State(self.state.shapes)  # It may hold what was erased.

    def _is_older(self, place: Any) -> bool:
        """Return whether a place that is not kept is from before the context, and not all new."""
        slot = next(iter(place.values()), None) if type(place) is dict else place
        return bool(slot) and self.vector.covers(as_siblings(slot)[0][0])

    def slot(self, space: SpaceName, datatype: int, key: str) -> Any:
        """Return the place of a key at the context, for reading until the next pause."""
        place, kept = super().slot(space, datatype, key), self.kept.find(space, datatype)
        if kept is None:
            return place
        return kept.slots.get(key, place if self._is_older(place) else None)

    def keys(self, table: Table) -> list[str]:
        """Return the keys that a table had at the context, and perhaps some newer ones."""
        kept, slots = self.kept.find(table.space, table.datatype), self.of(table).slots
        return [*slots, *[key for key in (kept.slots if kept else ()) if key not in slots]]

    def spaces_of_fact(self, space: SpaceName, key: str) -> list[SpaceName]:
        """Return, in order, the spaces that hold parts of a fact which ``space`` may hold.

        Call ``users.catch_up`` before.
        """
        main_space = main_space_of(space)
        spaces = {space, *(kept_in := self._holders.get((main_space, key), ()))}
        if kept_in or key in self._users.shared(main_space):
            spaces.update([main_space, *self._users.candidates(main_space, key)])
        return sorted([holder for holder in spaces if self.slot(holder, FACT, key)])
