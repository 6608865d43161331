"""Finds the stranded rights of bounded counters, and works out which of them were not spent.

Rights are stranded with an evicted replica, which may have spent them beyond its cut. Only its own
store knows: if the node kept running and retired the id itself, it has all writes of that id. An
``Account`` keeps the totals among these writes, and ``unspent`` compares them with the cluster's.

A store that was copied, restored or damaged has no account, since its former id may have written
more elsewhere. Then an operator has to say how much was spent: see ``reclaiming``. Only a process
that has outlived the loss can still give an account, from its state in RAM.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import Batch, Segment
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.datatypes.bounded import (
    BoundedCounterType,
    former_holder_of,
    transfer_targets,
)
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.member import parse_field
from crdtmem.crdt.datatypes.running_totals import Amounts
from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK, Entry, Field
from crdtmem.crdt.field_order import are_lone
from crdtmem.crdt.table import State
from crdtmem.membership.members import Epoch, Outsiders
from crdtmem.membership.reconstruct_operations import PastDelta, columns, held_at, place_of
from crdtmem.replica.place_operations import Place
from crdtmem.replica.transaction import Operation, Transaction

HOLDING_BUDGETS: Final = frozenset({BoundedCounterType.code, MapType.code})
"""The datatypes whose segments may change a bounded counter."""

_KIND: Final = BoundedCounterType()
_FIELD_END: Final = pack(BoundedCounterType.code)
"""The last byte of a map's field that holds a bounded counter."""


class Settlement(NamedTuple):
    """Takes ``amount`` stranded rights of a counter away from the evicted replica ``holder``.

    Of these rights, ``spent`` count as consumed and ``burned`` as destroyed. The rest can be spent
    again.
    """

    place: Place
    holder: int
    amount: int
    spent: int = 0
    burned: int = 0


def own_transaction(operation: Operation) -> Transaction:
    """Return a transaction that the replica writes by itself."""
    transaction = Transaction(author="crdtmem")
    transaction.add(operation)
    return transaction


def rights_transaction(place: Place, method: str, *amounts: int) -> Transaction:
    """Return the internal transaction that calls ``settle`` or ``hand_over`` of a counter."""
    code = BoundedCounterType.code if place.path is None else MapType.code
    arguments = (place.path, method, *amounts)
    return own_transaction(Operation(place.space, code, place.key, "_rights", arguments))


def bounded_counter_places(state: State) -> Iterator[Place]:
    """Yield the places of all bounded counters, also of those in maps."""
    code = BoundedCounterType.code
    for space in state.index.spaces(code):
        yield from (Place(space, key, None, code) for key in state.tables[space, code].slots)
    for space in state.index.spaces(MapType.code):
        table = state.tables[space, MapType.code]
        if table.packed is not None and not table.packed.has_budgets:
            continue
        for key, fields in table.view().slots.items():
            for field in filter(_may_be_bounded_counter, fields):
                member = parse_field(field)
                if member is not None and member.datatype == code:
                    yield Place(space, key, member.path, code)


def _may_be_bounded_counter(field: Field | None) -> bool:
    return type(field) is bytes and field.endswith(_FIELD_END)


def _budget_deltas(segment: Segment) -> Iterator[tuple[Place, PastDelta]]:
    """Yield the deltas of a segment that change bounded counters."""
    in_map = segment.datatype == MapType.code and segment.fields and not are_lone(segment.fields)
    if in_map or segment.datatype == BoundedCounterType.code:
        for dot, key, field, value, superseded in segment.deltas():
            if not in_map or _may_be_bounded_counter(field):
                delta = PastDelta(segment, dot, key, field, value, superseded)
                place, _ = place_of(delta)
                if place.datatype == BoundedCounterType.code:
                    yield place, delta


def rights_of(replica: int, place: Place, state: State) -> int:
    """Return the rights that a replica holds of a bounded counter."""
    holding = _KIND.holdings(held_at(place, state)).get(replica)
    return 0 if holding is None else holding.rights


def place_order(place: Place) -> tuple[Any, ...]:
    """Return the key by which the places of bounded counters are sorted."""
    return place.space, place.key, place.path or ()


class StrandedIndex:
    """The bounded counters with stranded rights.

    All counters are read once after a start, a snapshot or a change of the members. In between,
    only a transfer to an outsider strands more, and only changed counters are read again.
    """

    def __init__(self, epoch: Epoch) -> None:
        self._epoch, self._gone = epoch, Outsiders(epoch)
        # The members when all counters were read.
        self._members: frozenset[int] | None = None
        # Per counter the entries that were read, and their stranded rights by holder.
        self._read: dict[Place, tuple[tuple[Entry, ...], dict[int, int]]] = {}

    def forget(self) -> None:
        """Read all counters again at the next call of ``find``."""
        self._members = None

    def note(self, segment: Segment) -> None:
        """Note a published segment."""
        for place, delta in _budget_deltas(segment) if self._members is not None else ():
            if any(target in self._gone for target in transfer_targets(delta.value)):
                self._read.setdefault(place, ((), {}))

    def find(self, state: State) -> dict[Place, dict[int, int]]:
        """Return the stranded rights by counter and holder. Do not modify the inner maps."""
        if self._epoch.members != self._members:
            self._members = self._epoch.members
            self._read = dict.fromkeys(bounded_counter_places(state), ((), {}))
        known, self._read = self._read, {}
        for place, (before, rights) in known.items():
            entries = held_at(place, state)
            found = rights if entries == before else _stranded_by_holder(entries, self._gone)
            if found:
                self._read[place] = entries, found
        return {place: rights for place, (_, rights) in self._read.items()}


def _stranded_by_holder(entries: Iterable[Entry], gone: Container[int]) -> dict[int, int]:
    held = sorted(_KIND.holdings(entries).items())
    return {holder: one.rights for holder, one in held if holder in gone and one.rights > 0}


# ------------------------------------------------------------------ accounts


@dataclass(slots=True, unsafe_hash=True)
class Account:
    """The writes of a retired replica id to bounded counters, as its own store recorded them.

    The account covers the sequences after ``after``, up to and including ``last``. ``totals`` maps
    the digest of a counter's place to the last running total of each field, as ``(sequence,
    value)``. The value is ``None`` for a delete or a settlement, after which the account proves
    nothing about that counter.

    An account ``of_state`` lists every counter and field that the replica's state had at ``last``.
    What it lacks was deleted or erased, so it proves nothing about that.
    """

    replica: int
    after: int
    last: int
    totals: Mapping[str, Iterable[tuple[int, Any]]]
    of_state: bool = False

    def encode(self) -> bytes:
        """Return the account as a store keeps it."""
        parts = self.replica, self.after, self.last, sorted(self.totals.items())
        return pack((*parts, True) if self.of_state else parts)

    @classmethod
    def decode(cls, data: bytes) -> Account:
        """Return the account that ``encode`` has made."""
        replica, after, last, totals, *of_state = unpack(data)
        return cls(replica, after, last, dict(totals), *of_state)


def account_of(replica: int, last: int, quarantined: Iterable[Batch]) -> Account:
    """Build the ``Account`` of a retired replica id from its intact quarantined batches.

    ``last`` is the last sequence that the id wrote. The account reaches back from there to the
    first missing batch.
    """
    ending = {batch.header.last: batch for batch in quarantined}
    totals: dict[str, dict[int, tuple[int, Any]]] = {}
    after = last
    while after in ending:
        batch = ending[after]
        after = batch.header.first - 1
        for place, delta in (one for part in batch.segments for one in _budget_deltas(part)):
            sequence, value = delta.dot & SEQUENCE_MASK, _plain_total(delta.value)
            fields = totals.setdefault(_digest(place), {})
            birth = 0 if value is None else sequence - value[0]
            if sequence > fields.get(birth, (0,))[0]:
                fields[birth] = sequence, value
    return Account(replica, after, last, {name: [*of.values()] for name, of in totals.items()})


def account_of_state(replica: int, state: State) -> Account:
    """Build the ``Account`` of a replica from its own state, which has all of its writes."""
    totals = {
        _digest(place): [
            (dot & SEQUENCE_MASK, _plain_total(value))
            for dot, value, _ in held_at(place, state)
            if dot >> SEQUENCE_BITS == replica
        ]
        for place in bounded_counter_places(state)
    }
    return Account(replica, 0, state.vector.get(replica, 0), totals, of_state=True)


def _plain_total(value: Any) -> Any:
    """Return the value of a running total; ``None`` for a removal, a baseline or a settlement."""
    is_total = _KIND.is_total(value)
    return value if is_total and former_holder_of(value) is None else None


def _lacks_field(account: Account, place: Place, entries: Iterable[Entry]) -> bool:
    """Return whether an account ``of_state`` lacks a counter, or a total of its own in it."""
    if (listed := account.totals.get(_digest(place))) is None:
        return True
    births = {sequence - value[0] for sequence, value in listed if value is not None}
    return any(
        dot >> SEQUENCE_BITS == account.replica and (dot & SEQUENCE_MASK) - value[0] not in births
        for dot, value, _ in entries
        if _plain_total(value) is not None
    )


def _digest(place: Place) -> str:
    """Return a digest of a place, so that an account outlasts an erasure without naming a key."""
    return hashlib.blake2b(pack(place_order(place)), digest_size=16).hexdigest()


def unspent(
    account: Account, place: Place, state: State, never_received: Callable[[int], bool]
) -> Settlement | None:
    """Return the settlement of one counter that follows from an account, or ``None``.

    The *cut* is the last sequence of the retired id that the cluster has joined. Rights that the id
    consumed or burned after the cut are counted as such. Rights that it released after the cut are
    lost, and a rescue repeats its mints. Rights that it transferred after the cut stay stranded,
    because the target may have spent them, unless ``never_received(target)`` is true.
    """
    holder, cut = account.replica, state.vector.get(account.replica, 0)
    entries = held_at(place, state)
    if account.of_state:
        # The store may also have a commit whose confirmation never reached the replica.
        if cut < account.last and _lacks_field(account, place, entries):
            return None
    elif not account.after <= cut <= account.last:
        return None
    if any(former_holder_of(entry[1]) == holder for entry in entries):
        return None
    fields = _KIND.fields(entries)
    spent = burned = in_doubt = 0
    for sequence, value in account.totals.get(_digest(place), ()):
        if sequence <= cut:
            continue
        if value is None:
            return None
        known = fields.get(holder << SEQUENCE_BITS | sequence - value[0])
        total: Amounts = (0,) * _KIND.width if known is None else known.total(_KIND.width)
        *before, sent_before = total
        *after, sent = columns(value, _KIND.width)
        _, burns, consumes, releases = (new - old for old, new in zip(before, after, strict=True))
        spent, burned = spent + consumes - releases, burned + burns
        earlier = dict(sent_before or ())
        in_doubt += sum(n - earlier.get(to, 0) for to, n in sent or () if not never_received(to))
    rights = rights_of(holder, place, state)
    spent = min(max(spent, 0), rights)
    burned = min(max(burned, 0), rights - spent)
    amount = max(rights - max(in_doubt, 0), spent + burned)
    return Settlement(place, holder, amount, spent, burned) if amount > 0 else None
