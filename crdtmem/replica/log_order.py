"""Keeps the entries of long logs in canonical order, so that they can be paged from the end.

The order of a log, such as a long conversation, is built when its first page is read. The orders
used last are kept, with up to ``ENTRIES_KEPT`` entries in all.

A page omits the duplicates that retries left, so an order records which transactions carried out
each operation id, where there are several.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from typing import Any, Final

from crdtmem.crdt.batch import Segment, SpaceKey, SpaceName
from crdtmem.crdt.datatypes.log import LogType, canonical_order
from crdtmem.crdt.entries import (
    OPERATION_ID,
    SEQUENCE_BITS,
    Entry,
    Field,
    FieldSlots,
    FirstTransactions,
    as_siblings,
)
from crdtmem.crdt.table import State, Table
from crdtmem.replica.lazy_order import FEW, LazyOrder
from crdtmem.replica.log_offers import Offers
from crdtmem.replica.log_page import OrderPosition, cursor_text
from crdtmem.replica.read_results import SpaceReader
from crdtmem.replica.transaction import Operation

ENTRIES_KEPT: Final = 1_000_000
"""Limit of entries in all orders together. The log that was read last is kept in any case."""

_ENDS: Final = frozenset({"offer", "pop", "remove"})
"""Operations that look for the last entry of a log, or for copies of an entry."""


class LogOrder:
    """The order of one log, and the transactions of each operation id."""

    def __init__(self, table: Table, key: str) -> None:
        self._table = table
        self._key = key
        self._first_noted: FirstTransactions = {}
        # All transactions of the operation ids that several transactions carried out.
        self._repeated: dict[bytes, set[tuple[int, int]]] = {}
        # Removed entries that a reader has passed.
        self._passed: list[OrderPosition] = []
        self._items: LazyOrder[Field, OrderPosition] = LazyOrder(lambda: self.fields, self._places)

    @property
    def fields(self) -> FieldSlots:
        """The slots of the log, by dot."""
        fields: FieldSlots = self._table.slots.get(self._key, {})
        return fields

    @property
    def is_built(self) -> bool:
        """Whether the order was built, so that only changes are to be added."""
        return self._items.is_built

    def note(self, dots: Iterable[Field]) -> bool:
        """Note entries as changed; return false if the order should be dropped."""
        return self._items.note(dots)

    def _places(self, dot: Field) -> list[OrderPosition]:
        entries = as_siblings(self.fields.get(dot))
        for _, _, stamp in entries:
            identity = stamp.metadata.get(OPERATION_ID)
            if identity is not None:
                transaction = stamp.order, stamp.replica
                known = self._first_noted.setdefault(identity, transaction)
                if known != transaction:
                    self._repeated.setdefault(identity, {known}).add(transaction)
        return [canonical_order(entry) for entry in entries]

    def catch_up(self) -> Iterator[None]:
        """Build or update the order, a slice at a time; concurrent readers share this work."""
        if self._passed:
            self._items.discard(self._passed)
            self._passed = []
        return self._items.catch_up()

    def before(self, position: OrderPosition | None) -> Iterator[OrderPosition]:
        """Yield the entries before a position, or all, the last one first.

        Valid until the next write.
        """
        return self._held(self._items.before(position))

    def dots_of(self, transaction: tuple[int, int]) -> Iterator[int]:
        """Yield the dots of a transaction's entries in the log."""
        order, replica = transaction
        for _, dot in self._held(self._items.between((order, 0), (order + 1, 0))):
            if dot >> SEQUENCE_BITS == replica:
                yield dot

    def _held(self, positions: Iterator[OrderPosition]) -> Iterator[OrderPosition]:
        """Yield the positions that hold an entry.

        The others leave the order before its next use. Else a queue from which entries are popped
        would pass all of them again and again.
        """
        fields = self.fields
        for position in positions:
            if position[1] in fields:
                yield position
            else:
                self._passed.append(position)

    def transactions_of(self, identity: bytes) -> Collection[tuple[int, int]]:
        """Return the transactions that carried out an operation id; some may hold no entries."""
        repeated = self._repeated.get(identity)
        if repeated is not None:
            return sorted(repeated)
        noted = self._first_noted.get(identity)
        return () if noted is None else (noted,)

    def shown(self, dot: int, reader: SpaceReader) -> list[Entry]:
        """Return the live entries of a dot, unless they are copies that a retry wrote."""
        return [
            entry
            for entry in reader.live(self.fields.get(dot))
            if not is_copy(entry, self.transactions_of, self._live_of(reader))
        ]

    def _live_of(self, reader: SpaceReader) -> Callable[[tuple[int, int]], bool]:
        """Return a function that tells whether a transaction has a live entry."""
        fields = self.fields
        return lambda one: any(reader.live(fields.get(dot)) for dot in self.dots_of(one))


def is_copy(
    entry: Entry,
    transactions_of: Callable[[bytes], Iterable[tuple[int, int]]],
    is_live: Callable[[tuple[int, int]], bool],
) -> bool:
    """Return whether an earlier transaction with the same operation id has a live entry.

    Transactions are named by their order and replica.
    """
    stamp = entry[2]
    identity = stamp.metadata.get(OPERATION_ID)
    if identity is None:
        return False
    own = stamp.order, stamp.replica
    return any(one < own and is_live(one) for one in transactions_of(identity))


class LogOrders:
    """The orders of one replica's logs."""

    def __init__(self) -> None:
        self._orders: OrderedDict[SpaceKey, LogOrder] = OrderedDict()
        self.offers = Offers()

    def note(self, segment: Segment) -> None:
        """Note the entries that a published segment appended or removed as changed."""
        if not self._orders or segment.datatype != LogType.code:
            return
        noted = {key for key in segment.written_keys if (segment.space, key) in self._orders}
        if not noted:
            return
        changed: dict[str, list[Any]] = {}
        for _, key, field, _, _ in segment.deltas():
            if key in noted:
                changed.setdefault(key, []).append(field)
        for key, fields in changed.items():
            if not self._orders[segment.space, key].note(fields):
                del self._orders[segment.space, key]

    def holds(self, space: SpaceName, key: str) -> bool:
        """Return whether a log has an order."""
        return (space, key) in self._orders

    def drop(self, table: Table) -> None:
        """Drop the orders of a table that is packed: counting their entries would unpack it."""
        if table.datatype == LogType.code:
            for name in [name for name in self._orders if name[0] == table.space]:
                del self._orders[name]

    def forget(self) -> None:
        """Drop all orders, after the state was replaced."""
        self._orders.clear()

    def last(
        self,
        table: Table,
        key: str,
        reader: SpaceReader,
        last: int,
        before: OrderPosition | None,
    ) -> Generator[None, None, tuple[tuple[Entry, ...], str | None]]:
        """Return the same as ``log_page.last_of``, without passing all entries of the log."""
        order = yield from self.ready(table, key)
        found: list[Entry] = []
        for _, dot in order.before(before):
            found += order.shown(dot, reader)
            if len(found) > last:
                break
        page = tuple(found[:last][::-1])
        return page, cursor_text(*canonical_order(page[0])) if len(found) > last else None

    def ready(self, table: Table, key: str) -> Generator[None, None, LogOrder]:
        """Return the updated order of a log, a slice at a time."""
        name = table.space, key
        while True:
            order = self._orders.get(name)
            if order is None:
                order = self._orders[name] = LogOrder(table, key)
                self._drop_oldest()
            self._orders.move_to_end(name)
            yield from order.catch_up()
            if self._orders.get(name) is order:
                return order

    def needed_by(self, state: State, steps: Iterable[Any]) -> list[tuple[Table, str]]:
        """Return the long logs without an order whose last entry some steps of a transaction pop.

        Call ``ready`` for each before the transaction is staged, which cannot wait.
        """
        found: dict[tuple[Table, str], None] = {}
        for step in steps:
            if (
                step.datatype != LogType.code
                or type(step) is not Operation
                or step.name not in _ENDS
            ):
                continue
            table = state.find(step.space, step.datatype)
            order = self._orders.get((step.space, step.key))
            if table is None or (order is not None and order.is_built):
                continue
            if len(table.slots.get(step.key, ())) > FEW:
                found[table, step.key] = None
        return list(found)

    def _drop_oldest(self) -> None:
        held = sum(len(order.fields) for order in self._orders.values())
        while held > ENTRIES_KEPT and len(self._orders) > 1:
            _, order = self._orders.popitem(last=False)
            held -= len(order.fields)
