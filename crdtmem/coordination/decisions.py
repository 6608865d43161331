"""Defines how one replica decides for the cluster: it reads requests, and commits its decisions.

A request is a register in a space below that of the user, so it is replicated, stored and recovered
like all data. A replica decides from its published state, in one transaction per decision.

* A decision replaces a register only on condition that it still holds the entries that were read.
* While a decision about a register is being committed, the register is *busy*: no further decision
  is made about it.
* A decision whose commit is refused is made again a second later.
* A decision carries the subjects of the entries that it replaces or answers, and none is made from
  an erased entry: see ``replica.subjects.derived_writes``.
"""

from __future__ import annotations

import heapq
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, ClassVar, Final

from crdtmem.coordination.reachability import Reachability
from crdtmem.crdt.batch import Segment, SpaceKey, SpaceName
from crdtmem.crdt.entries import Entry, as_siblings
from crdtmem.crdt.shelved_entries import block_of
from crdtmem.crdt.table import State
from crdtmem.membership.members import REGISTER, Epoch, replica_text
from crdtmem.replica.subjects.derived_writes import DerivedWrite, is_erased
from crdtmem.replica.subjects.erased import ErasedSubjects
from crdtmem.replica.transaction import Operation, Options, Transaction

PATIENCE_US: Final = 2_000_000
"""How long a member may take to answer before another one is asked."""

_RETRY_US: Final = 1_000_000
"""How long after a refused commit a decision is made again."""

_AT_ONCE: Final = 1_000
"""How many registers are looked at before other work has its turn."""


@dataclass(slots=True, unsafe_hash=True)
class DecisionTicket:
    """Identifies a decision while it is being committed.

    ``places`` are the registers that the decision changes; they stay busy until the commit ends.
    """

    decider: Decider
    places: tuple[SpaceKey, ...]


PreparedDecision = tuple[DecisionTicket, Transaction]
"""A decision that is ready to be committed: its ticket and its unfinalized transaction."""


class Decider(ABC):
    """Base class for components that watch request registers and commit decisions about them.

    A subclass watches the registers of every space whose name ends in its ``label``.
    """

    label: ClassVar[str]
    """The last label of the spaces of these registers."""

    def __init__(self, epoch: Epoch, erased: ErasedSubjects, reachability: Reachability) -> None:
        self._epoch = epoch
        self._reachability = reachability
        self._erased = erased
        self._own = replica_text(epoch.own)
        self._now_us = 0
        self._busy: dict[SpaceKey, None] = {}
        self._clear()

    def _clear(self) -> None:
        # A plain dict would pass over all deleted keys to find its first one.
        self._changed: OrderedDict[SpaceKey, None] = OrderedDict()
        self._timers: list[tuple[int, SpaceName, str]] = []

    def recover(self, state: State) -> None:
        """Look at all registers again: after a start, a snapshot or an eviction."""
        self._clear()
        for space in state.index.spaces(REGISTER, self.label):
            slots = state.tables[space, REGISTER].slots
            # Nothing is left to decide about an entry on the shelf.
            keys = sorted([key for key, slot in slots.items() if block_of(slot) is None])
            self._changed.update({(space, key): None for key in keys})

    def note(self, segment: Segment) -> None:
        """Note a published segment of a space with this label."""
        if segment.datatype == REGISTER:
            self._changed.update({(segment.space, key): None for key in segment.written_keys})

    def note_commit(self, decision: DecisionTicket, *, refused: bool) -> None:
        """Release the registers of a decision whose commit has ended.

        If the commit was ``refused``, the registers are examined again after a pause.
        """
        for place in decision.places:
            self._busy.pop(place, None)
            if refused:
                self._recheck_at(self._now_us + _RETRY_US, place)

    def _recheck_at(self, at_us: int, place: SpaceKey) -> None:
        heapq.heappush(self._timers, (at_us, *place))

    def next_us(self) -> int | None:
        """Return when a register has to be looked at again."""
        if self._changed:
            return self._now_us
        return self._timers[0][0] if self._timers else None

    @abstractmethod
    def due(self, state: State, now_us: int) -> list[PreparedDecision]:
        """Return the decisions to commit now, each as an unfinalized transaction."""

    def _has_changes(self, now_us: int) -> bool:
        self._now_us = now_us
        while self._timers and self._timers[0][0] <= now_us:
            self._changed[heapq.heappop(self._timers)[1:]] = None
        return bool(self._changed)

    def _take_changed(self) -> Iterator[SpaceKey]:
        """Yield the next changed registers; a busy one is yielded once its commit is published."""
        for _ in range(_AT_ONCE):
            place = next(iter(self._changed), None)
            if place is None:
                return
            del self._changed[place]
            if place not in self._busy:
                yield place

    def _live(self, state: State, place: SpaceKey) -> list[Entry]:
        """Return the entries of a register that have not expired, and that no erasure concerns."""
        return live_entries(state, place, self._erased, self._now_us)

    def _values(self, state: State, place: SpaceKey) -> list[Any]:
        """Return the values of the live entries of a register."""
        return [value for _, value, _ in self._live(state, place)]

    def _begin(self, state: State, places: Iterable[SpaceKey]) -> DerivedWrite:
        """Return the empty transaction of a decision that replaces or answers some registers."""
        return DerivedWrite((*place, one) for place in places for one in self._live(state, place))

    def _replace(
        self,
        transaction: DerivedWrite,
        held: tuple[Entry, ...],
        place: SpaceKey,
        value: Any,
        expires_at_us: int | None = None,
    ) -> None:
        """Add a write that replaces the entries of a register, or with ``None`` deletes them.

        The transaction gets the highest trust of these entries, so that it can supersede them in a
        space that orders writes by trust.
        """
        transaction.trust = max([transaction.trust, *(entry[2].trust for entry in held)])
        observed = frozenset(entry[0] for entry in held)
        options = Options(observed, conditional=True, expires_at_us=expires_at_us)
        name, given = ("delete", ()) if value is None else ("set", (value,))
        transaction.add_with_subjects(Operation(place[0], REGISTER, place[1], name, given, options))
        self._busy[place] = None


def entries_of(state: State, place: SpaceKey) -> tuple[Entry, ...]:
    """Return the entries of a register."""
    table = state.find(place[0], REGISTER)
    return () if table is None else as_siblings(table.slot(place[1]))


def live_entries(state: State, place: SpaceKey, erased: ErasedSubjects, now_us: int) -> list[Entry]:
    """Return the entries of a register that have not expired, and that no erasure concerns."""
    return [
        entry
        for entry in entries_of(state, place)
        if ((expires_at_us := entry[2].expires_at_us) is None or expires_at_us > now_us)
        and not (erased.erasures and is_erased((*place, entry), erased, state))
    ]
