"""Plans the move of a main space's facts to the spaces of their users, in bounded steps.

``crdt.facts.moves`` describes how one fact moves. Here the facts are taken user by user, so that
each user's table is unpacked once, and in *windows*, which share one wait for causal stability.

The move keeps no record of its progress. Whatever it has left to do is in the state: facts in the
main space, and markers in the users' spaces. So it may stop after any step, and run on several
members at once. It ends with a survey of the main space, after everything written so far has become
stable.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.entries import Entry, Field, as_siblings
from crdtmem.crdt.facts.moves import MOVING, OF_MOVE
from crdtmem.crdt.facts.user_spaces import user_space
from crdtmem.crdt.prolonging import is_prolongation
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica.read_results import SpaceReader
from crdtmem.replica.replica import Replica
from crdtmem.replica.staging.moves import COPY, SETTLE
from crdtmem.replica.subjects.derived_writes import DerivedWrite, is_erased
from crdtmem.replica.transaction import Committed, Operation, Transaction

WINDOW: Final = 5_000
"""The most facts that have pending copies at a time, and so take twice their memory."""

_FACTS_PER_STEP: Final = 100
_SURVEYED_AT_ONCE: Final = 500
_ENTRY_BYTES: Final = 200
"""About the bytes of a copy and a marker besides key, field, value and metadata."""

_ROUNDS: Final = 10
"""A round leaves only the facts that were written to the main space during it."""

Step = list[Transaction] | VersionVector | None
"""Transactions to commit, a vector that has to become causally stable, or a pause."""

_Fact = tuple[SpaceName, str]
"""The space of a user, and the id of a fact."""


@dataclass(slots=True)
class Survey:
    """The facts in a main space: their ids by their user's space, and how many have no one user."""

    ids: dict[SpaceName, list[str]] = field(default_factory=dict)
    without_user: int = 0

    @property
    def movable(self) -> int:
        """The number of facts that have a user."""
        return sum(map(len, self.ids.values()))


class FactMove:
    """One run of the move of a main space, on one replica.

    ``replica`` returns the replica, which changes when the node gives up its id. ``now_us`` returns
    the time, by which entries have expired.
    """

    def __init__(
        self, replica: Callable[[], Replica], main_space: SpaceName, now_us: Callable[[], int]
    ) -> None:
        self._replica = replica
        self._main_space = main_space
        self._now_us = now_us
        self.moved = 0
        """The facts that this run has taken out of the main space."""
        self.users: set[SpaceName] = set()
        """The spaces to which it has moved them."""
        self.total: int | None = None
        """``moved`` and the facts that the last survey found; ``None`` before the first one."""

    def steps(self) -> Generator[Step, Any, Survey]:
        """Yield the steps of the move; return the final survey of the main space.

        The caller commits the transactions of a step in their order, and sends back a list with the
        ``Committed`` of each, or ``None`` for one that ``ConditionFailed``. After a vector it
        continues once that is causally stable.
        """
        for number in range(_ROUNDS + 1):
            # After this wait every member knows the policy, and its earlier writes are here.
            yield self._replica().state.vector.copy()
            if not number:
                yield from self._move((yield from self._unsettled()))
            survey = yield from self.survey()
            self.total = self.moved + survey.movable
            if not survey.ids or number == _ROUNDS:
                break
            yield from self._move((space, key) for space, ids in survey.ids.items() for key in ids)
        return survey

    def survey(self) -> Generator[None, None, Survey]:
        """Return the facts of which the main space holds a live entry, a slice at a time."""
        found, slots = Survey(), self._slots(self._main_space)
        for keys in sliced(list(slots), _SURVEYED_AT_ONCE):
            reader = self._reader()
            for key in keys:
                place = slots.get(key)
                if place is None or not _live_entries(place, reader):
                    continue
                if not reader.of_key(place).live(place.get(CLAIM)):
                    # Labels whose claim is in a user's space already, or is deleted.
                    place = self._replica().facts.users.place(self._main_space, key) or {}
                users = [
                    claim[1].get("user") for claim in reader.of_key(place).live(place.get(CLAIM))
                ]
                spaces = {user and user_space(self._main_space, user) for user in users}
                if len(spaces) == 1 and (space := min(spaces)):
                    found.ids.setdefault(space, []).append(key)
                elif spaces:
                    found.without_user += 1
            yield
        return found

    def _unsettled(self) -> Generator[None, None, list[_Fact]]:
        """Return the facts with markers, which an interrupted move has left."""
        found: list[_Fact] = []
        for space in list(self._replica().facts.users.of(self._main_space)):
            slots = self._slots(space)
            for keys in sliced(list(slots), _SURVEYED_AT_ONCE):
                found += [(space, key) for key in keys if MOVING in slots.get(key, ())]
                yield
        return found

    def _move(self, facts: Iterable[_Fact]) -> Generator[Step, Any]:
        """Copy and settle facts, a window at a time."""
        for window in sliced(facts, WINDOW):
            # Small limits on transactions leave room for 20 entries a fact.
            size = max(1, min(_FACTS_PER_STEP, self._replica().limits.batch_deltas // 40))
            for part in sliced(window, size):
                yield self._copies(part)
            stable = self._replica().state.vector.copy()
            yield stable
            for part in sliced(window, size):
                yield from self._settle(part, stable)

    def _settle(self, facts: list[_Fact], stable: VersionVector) -> Generator[Step, Any]:
        """Settle facts, in transactions that each hold all removals of their facts."""
        room, made = 0, list[Transaction]()
        limits = self._replica().limits
        most = min(limits.batch_deltas, limits.batch_bytes // (2 * limits.key_bytes))
        for space, key in facts:
            # Each original, spare copy and marker takes one removal.
            places = [
                self._replica().state.table(one, FACT).slots for one in (space, self._main_space)
            ]
            count = sum(len(as_siblings(s)) for one in places for s in one.get(key, {}).values())
            if not made or count > room:
                made.append(_of_move(Transaction()))
                room = most
            room -= count
            made[-1].add(Operation(space, FACT, key, SETTLE, (stable.covers,)))
        outcomes: list[Committed | None] = yield made
        for transaction, committed in zip(made, outcomes, strict=True):
            results = zip(transaction.steps, committed.results, strict=True) if committed else ()
            spaces = [step.space for step, has_moved in results if has_moved]
            self.moved += len(spaces)
            self.users.update(spaces)

    def _copies(self, facts: list[_Fact]) -> list[Transaction]:
        """Return the transactions that copy facts: a transaction has one author and one trust."""
        groups: dict[tuple[bool, str, int], list[tuple[_Fact, Field, Entry]]] = {}
        slots = self._replica().state.table(self._main_space, FACT).slots
        reader = self._reader()
        for space, key in facts:
            entries = _live_entries(slots.get(key, {}), reader)
            if any(self._is_erased(key, entry) for _, entry in entries):
                # The erasure is about to remove or change it; the next round takes the rest.
                continue
            claiming = {(one[2].author, one[2].trust) for name, one in entries if name == CLAIM}
            for name, entry in entries:
                writer = entry[2].author, entry[2].trust
                # Labels of other authors come last, since a label needs a claim.
                group = groups.setdefault((writer not in claiming, *writer), [])
                group.append(((space, key), name, entry))
        return [made for _, group in sorted(groups.items()) for made in self._copying(group)]

    def _copying(self, group: list[tuple[_Fact, Field, Entry]]) -> Iterator[Transaction]:
        """Yield transactions, each within half the limits, that copy entries of one author."""
        limits = self._replica().limits
        part: list[tuple[_Fact, Entry]] = []
        size = 0
        for fact, name, entry in group:
            needed = len(pack((fact, name, entry[1], entry[2].metadata))) + _ENTRY_BYTES
            is_full = (
                4 * len(part) >= limits.batch_deltas or 2 * (size + needed) > limits.batch_bytes
            )
            if part and is_full:
                yield self._transaction(part)
                part, size = [], 0
            part.append((fact, entry))
            size += needed
        yield self._transaction(part)

    def _transaction(self, part: list[tuple[_Fact, Entry]]) -> Transaction:
        """Return the transaction that copies some entries on behalf of their author."""
        made = DerivedWrite([(self._main_space, key, entry) for (_, key), entry in part], FACT)
        made.author, made.trust = part[0][1][2].author, part[0][1][2].trust
        dots: dict[_Fact, set[int]] = {}
        for fact, entry in part:
            dots.setdefault(fact, set()).add(entry[0])
        for (space, key), chosen in dots.items():
            made.add(Operation(space, FACT, key, COPY, (chosen,)))
        return _of_move(made)

    def _is_erased(self, key: str, entry: Entry) -> bool:
        replica = self._replica()
        return is_erased((self._main_space, key, entry), replica.erased, replica.state, FACT)

    def _slots(self, space: SpaceName) -> dict[str, Any]:
        """Return the facts of one table for reading; a packed table stays packed."""
        table = self._replica().state.find(space, FACT)
        return {} if table is None else table.view().slots

    def _reader(self) -> SpaceReader:
        return SpaceReader(self._now_us(), self._replica().policy(self._main_space))


def _live_entries(place: dict[Field, Any], reader: SpaceReader) -> list[tuple[Field, Entry]]:
    """Return the unexpired entries of a fact as they are stored, claims first.

    Expired ones stay in the main space until their removal.
    """
    reader, found = reader.of_key(place), []
    for name in sorted(place, key=lambda name: name != CLAIM):
        live = {entry[0] for entry in reader.live(place[name])}
        for entry in as_siblings(place[name]):
            lasts = is_prolongation(entry) and (entry[2].expires_at_us or 0) > reader.now_us
            if lasts or entry[0] in live:
                found.append((name, entry))
    return found


def _of_move(transaction: Transaction) -> Transaction:
    """Mark a transaction as one of the move. Its operations are internal, and not finalized."""
    transaction.metadata = OF_MOVE
    return transaction
