"""Indexes of the history: what was written to each key, and what each client asked for.

``Places`` has all deltas of a key, and its live entries at a vector: those whose delta the vector
covers, and that no covered delta supersedes. It uses neither joins nor tables, so it does not share
their defects. Of two batches with the same dots, the first one counts, except in ``histories``.

Some guarantees concern operations: an increment counts once, a removal wins over additions that it
had not seen. A checker that derived operations from deltas would share the defects of the code that
wrote the deltas. So ``Operations`` follows a transaction's operation id back to the client's step.
An ``Applied`` is one such transaction, with its operations, dots, canonical rank and the vector
that its writer had joined. If a retry was written twice, the copy of lowest rank *stands*.

Transactions without a client are left out: garbage collection, expiry and compensations.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from crdtmem.crdt.batch import REMOVED, Batch, KeyPlace, SpaceName
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.entries import RESCUE, SEQUENCE_BITS, SEQUENCE_MASK, Field, Stamp, parse_dot
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.membership.rescue import RESCUE_PREFIX
from simulations.checkers.base import Checker, NewItems
from simulations.client_steps import KEYED
from simulations.ground_truth import Call, History
from simulations.node import Machine
from simulations.world import World


def place_of(arguments: Mapping[str, Any], datatype: str = "") -> KeyPlace:
    """Return the place that a step's arguments name; ``datatype`` overrides theirs."""
    code = DATATYPES[datatype or arguments["datatype"]].code
    return tuple(arguments["space"]), code, arguments["key"]


class Delta(NamedTuple):
    """One delta of a key."""

    dot: int
    field: Field | None
    value: Any
    superseded: tuple[int, ...]
    stamp: Stamp

    @property
    def removes_only(self) -> bool:
        """Whether the delta adds no entry."""
        return self.value is REMOVED


class Places:
    """The deltas of every key, by (space, code, key)."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._new_batches = NewItems(history.log)
        self._deltas: dict[KeyPlace, list[Delta]] = {}

    def deltas(self, space: SpaceName, code: int, key: str) -> list[Delta]:
        """Return all deltas of a key that were ever durable."""
        for batch in self._new_batches:
            for place, delta in _deltas_in(batch):
                self._deltas.setdefault(place, []).append(delta)
        return self._deltas.get((space, code, key), [])

    def histories(self, place: KeyPlace, vector: Mapping[int, int]) -> list[list[Delta]]:
        """Return the deltas of a key, once for each history that a replica at a vector may hold.

        A vector does not say which history of a forked id was joined, only that a batch of that
        history ends at its sequence. Without forks there is one history.
        """
        found = [self.deltas(*place)]
        for replica in sorted(self._history.forked & vector.keys()):
            if branches := self._branches(place, replica, vector[replica]):
                found = [
                    [one for one in deltas if one.dot >> SEQUENCE_BITS != replica] + branch
                    for deltas in found
                    for branch in branches
                ]
        return found

    def _branches(self, place: KeyPlace, replica: int, last: int) -> list[list[Delta]]:
        """Return a forked id's deltas of a key, for each of its batches that ends at a sequence."""
        chains = [
            self._history.between({}, {replica: last}, {replica: (last, tip.hash)})
            for tip in self._history.by_hash.values()
            if (tip.header.replica, tip.header.last) == (replica, last)
        ]
        return [
            [delta for batch in chain for at, delta in _deltas_in(batch) if at == place]
            for chain in chains
        ]

    def live(
        self, space: SpaceName, code: int, key: str, vector: Mapping[int, int]
    ) -> dict[int, Delta]:
        """Return the entries of a key at a vector, by dot."""
        return live_among(self.deltas(space, code, key), vector)


def _deltas_in(batch: Batch) -> Iterator[tuple[KeyPlace, Delta]]:
    for segment in batch.segments:
        for dot, name, field, value, superseded in segment.deltas():
            place = (segment.space, segment.datatype, name)
            yield place, Delta(dot, field, value, superseded, segment.stamp)


def live_among(deltas: Iterable[Delta], vector: Mapping[int, int]) -> dict[int, Delta]:
    """Return the entries that the deltas of one key leave at a vector, by dot."""
    found: dict[int, Delta] = {}
    superseded_dots: set[int] = set()
    for delta in deltas:
        if covers(vector, delta.dot):
            superseded_dots.update(delta.superseded)
            if not delta.removes_only:
                found[delta.dot] = delta
    return {dot: delta for dot, delta in found.items() if dot not in superseded_dots}


def competing(code: int, deltas: Iterable[Delta]) -> list[Delta]:
    """Return the deltas whose entries compete in a reading: of a fact, only the claims."""
    return [delta for delta in deltas if code != FACT or delta.field == CLAIM]


def covers(vector: Mapping[int, int], dot: int) -> bool:
    """Return whether a vector covers a dot."""
    return vector.get(dot >> SEQUENCE_BITS, 0) >= dot & SEQUENCE_MASK


@dataclass(frozen=True, slots=True)
class RequestedOperation:
    """One requested operation. ``lifetime_us`` is the one that it sets, or prolongs to."""

    place: KeyPlace
    name: str
    arguments: tuple[Any, ...]
    lifetime_us: int | None = None


@dataclass(frozen=True, slots=True, eq=False)
class Applied:
    """One transaction of a client, as one replica wrote it.

    ``call`` is the attempt that it answers: the last one at that replica, if any is known.
    ``context`` is the batch's context. It does not include the replica's own deltas before
    ``first``; see ``basis``. A rescue has the transaction that it repeats as its ``original``.
    """

    operation_id: bytes
    call: Call
    asked: tuple[RequestedOperation, ...]
    first: int
    count: int
    rank: tuple[int, int]
    physical_us: int
    context: VersionVector
    is_rescue: bool = False
    original: Applied | None = None

    @property
    def replica(self) -> int:
        """The id of the replica that wrote it."""
        return self.first >> SEQUENCE_BITS

    @property
    def basis(self) -> VersionVector:
        """The writer's vector when the transaction was staged, its own deltas included."""
        vector = VersionVector(self.context)
        vector[self.replica] = (self.first & SEQUENCE_MASK) - 1
        return vector

    @property
    def last_sequence(self) -> int:
        """The sequence of the last delta."""
        return (self.first & SEQUENCE_MASK) + self.count - 1

    def is_in(self, vector: Mapping[int, int]) -> bool:
        """Return whether a vector covers the transaction."""
        return vector.get(self.replica, 0) >= self.last_sequence

    def saw(self, other: Applied) -> bool:
        """Return whether ``other`` was joined at the writer when this transaction was staged."""
        if other.replica == self.replica:
            return other.first < self.first
        return self.context.get(other.replica, 0) >= other.last_sequence


class Operations:
    """All client transactions that were ever durable. Call ``update`` before reading."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._new_batches = NewItems(history.log)
        self._new_calls = NewItems(history.calls)
        self._calls: dict[bytes, list[Call]] = {}
        self._by_place: dict[KeyPlace, list[Applied]] = {}
        self.copies: dict[bytes, list[Applied]] = {}
        # The ids of the operations with several copies.
        self.retried: dict[bytes, None] = {}
        # All transactions in the order of their discovery, for a ``NewItems``.
        self.found: list[Applied] = []
        # The keys whose state does not follow from the clients' operations: an erasure removes data
        # from each node at another time, and the parts of a rescue have ids of their own.
        self.unchecked: set[KeyPlace] = set()
        self._personal: dict[str, set[KeyPlace]] = {}

    def update(self) -> None:
        """Read new calls and batches from the history."""
        for call in self._new_calls:
            if call.operation_id is not None:
                self._calls.setdefault(call.operation_id, []).append(call)
        for batch in self._new_batches:
            for written in self._history.transactions(batch):
                name = written.operation_id
                if name is not None and name in self._calls:
                    context = self._history.context(batch)
                    rank = (written.order, written.first)
                    replica = written.first >> SEQUENCE_BITS
                    call = self._latest_attempt(name, replica)
                    asked = tuple(_asked(call))
                    applied = Applied(
                        name,
                        call,
                        asked,
                        written.first,
                        written.count,
                        rank,
                        written.physical_us,
                        context,
                        RESCUE in written.metadata,
                        self._original(name, written.metadata.get(RESCUE)),
                    )
                    self.copies.setdefault(name, []).append(applied)
                    if len(self.copies[name]) > 1:
                        self.retried[name] = None
                    self.found.append(applied)
                    for place in dict.fromkeys(item.place for item in asked):
                        self._by_place.setdefault(place, []).append(applied)
                        given = call.step.arguments
                        for subject in (*given.get("about", ()), given.get("author", "")):
                            self._personal.setdefault(subject, set()).add(place)
                elif name is not None and name.startswith(RESCUE_PREFIX):
                    for segment in written.segments:
                        self.unchecked.update(
                            (segment.space, segment.datatype, k) for k in segment.written_keys
                        )
        for subject in self._history.erased & self._personal.keys():
            self.unchecked |= self._personal[subject]

    def _original(self, name: bytes, dot: object) -> Applied | None:
        first = parse_dot(dot)
        return next((one for one in self.copies.get(name, ()) if one.first == first), None)

    def _latest_attempt(self, name: bytes, replica: int) -> Call:
        attempts = self._calls[name]
        return next((c for c in reversed(attempts) if c.replica == replica), attempts[-1])

    def attempts(self, applied: Applied) -> list[Call]:
        """Return all attempts of an operation at the replica that wrote this copy."""
        calls = self._calls[applied.operation_id]
        return [call for call in calls if call.replica == applied.replica]

    def places(self) -> list[KeyPlace]:
        """Return every key that a client transaction concerned, sorted."""
        return sorted(self._by_place)

    def at(self, place: KeyPlace) -> list[Applied]:
        """Return the transactions that concerned a key, in the order of their discovery."""
        return self._by_place.get(place, [])

    def standing(self, applied: Applied, vector: Mapping[int, int]) -> bool:
        """Return whether this copy counts, among the copies that a vector covers."""
        copies = [copy for copy in self.copies[applied.operation_id] if copy.is_in(vector)]
        return applied is min(copies, key=lambda copy: copy.rank, default=applied)


class TransactionChecker(Checker):
    """Checks each client transaction once, some time after it became durable."""

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._places = history.index(Places)
        self._operations = history.index(Operations)
        self._new = NewItems(self._operations.found)

    def published(self, machine: Machine) -> None:
        """Check new transactions, at random moments. Delay is harmless: they do not change."""
        if self.is_drawn():
            self._check_new_transactions()

    def finished(self) -> None:
        """Check the remaining transactions."""
        self._check_new_transactions()

    def _check_new_transactions(self) -> None:
        self._operations.update()
        for applied in self._new:
            self.check(applied)

    @abstractmethod
    def check(self, applied: Applied) -> None:
        """Check one transaction; raises ``Violation``."""


def _asked(call: Call) -> Iterator[RequestedOperation]:
    arguments, kind = call.step.arguments, call.step.kind
    if kind in KEYED:
        given = (arguments["amount"],) if kind == "transfer" else ()
        # A step on facts writes a varying number of deltas, so it keeps the step's name.
        name = "update" if kind == "edit" else kind
        yield RequestedOperation(place_of(arguments, KEYED[kind]), name, given)
    if kind == "revise":
        yield RequestedOperation(place_of(arguments), kind, ())
    for space, datatype, key, name, given, *options in arguments.get("operations", ()):
        place = (tuple(space), DATATYPES[datatype].code, key)
        ttl_ms = given[0] if name == "prolong" else options[0].get("ttl_ms") if options else None
        yield RequestedOperation(place, name, tuple(given), ttl_ms and ttl_ms * 1_000)
