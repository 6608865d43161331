"""Indexes the facts of one space by scope, subject, predicate, and whether claims compete.

A *row* is a name and a value, and holds the ids of the facts that have a claim with that value. The
row ``ALL`` holds every fact. A row is read in the order of claims, newest first. Which claim a
reader sees is decided by the read, so a fact is listed at each of its claims, possibly also at
former ones: the reader of a row must check which position counts.
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterable, Iterator, Mapping
from typing import Any, Final

from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes.fact import CLAIM, SCOPES
from crdtmem.crdt.entries import Slot, as_siblings
from crdtmem.crdt.moves import first_position
from crdtmem.crdt.slices import sliced, sorted_in_slices
from crdtmem.crdt.spelling import composed
from crdtmem.crdt.table import Table
from crdtmem.crdt.turns import NO_TURNS, SPEAKERS
from crdtmem.crdt.verdicts import may_conflict
from crdtmem.replica import lazy_order
from crdtmem.replica.filters import Choices, required_choices
from crdtmem.replica.lazy_order import LazyOrder

Row = tuple[str, str]
"""The name and the value under which facts are indexed."""

Listed = tuple[int, int, str]
"""A claim's order and dot, by which it is sorted, and the id of its fact."""

INDEXED: Final = (*SCOPES, "subject", "predicate")
AS_WRITTEN: Final = "="
"""Prefix of a name whose value is indexed as written, without Unicode normalization."""

ALL: Final[Row] = ("", "")
SEVERAL: Final[Row] = ("", "several claims")
_NO_TURN_OF: Final = "no turn of"
"""The name of the row with a user's facts that are no turns, which each prompt reads."""
_NONE: Final[frozenset[str]] = frozenset()


def listed(key: str, claims: Slot | None) -> list[Listed]:
    """Return the positions at which a fact with these claims is listed."""
    return [(*first_position(entry), key) for entry in as_siblings(claims)]


def _rows_of(choices: Choices) -> list[Row]:
    """Return the rows of some names and texts. Only ``ALL`` has the facts that lack a name."""
    rows = [(name, text) for name, text in choices if text is not None]
    return sorted(rows) if len(rows) == len(choices) else [ALL]


class FactRows:
    """The rows of one space.

    ``stale`` holds the ids of changed facts, for which the reader must call ``look_again``.
    """

    __slots__ = ("_orders", "_table", "rows", "sets", "stale")

    def __init__(self, table: Table) -> None:
        self._table = table
        self._orders: dict[Row, LazyOrder[str, Listed]] = {}
        self.sets: dict[Row, set[str]] = {}
        self.rows: dict[str, frozenset[Row]] = {}
        self.stale: dict[str, None] = dict.fromkeys(table.slots)

    def look_again(self, key: str) -> None:
        """Update the rows of a fact that was changed."""
        place = self._table.slots.get(key)
        claims = as_siblings(None if place is None else place.get(CLAIM))
        named = [
            (name, value)
            for _, claim, _ in claims
            for name in INDEXED
            if type(value := claim.get(name)) is str
        ]
        named += [
            (_NO_TURN_OF, user)
            for _, claim, _ in claims
            if type(user := claim.get("user")) is str and claim.get("source") not in SPEAKERS
        ]
        now = frozenset([(name, composed(value)) for name, value in named])
        if accented := [(AS_WRITTEN + name, value) for name, value in named if not value.isascii()]:
            now |= frozenset(accented)
        if len(claims) > 1 or (place is not None and len(place) > 1 and may_conflict(place)):
            now |= {SEVERAL}
        before = self.rows.get(key, frozenset())
        for row in before - now:
            found = self.sets[row]
            found.discard(key)
            if not found:
                del self.sets[row]
        for row in now - before:
            self.sets.setdefault(row, set()).add(key)
        if claims:
            # Also with no rows: ``ALL`` includes facts without scope, subject and predicate.
            self.rows[key] = now
        else:
            self.rows.pop(key, None)
        if self._orders:
            for row in (ALL, *(before | now)):
                order = self._orders.get(row)
                if order is not None and not order.note((key,)):
                    del self._orders[row]

    def ids(self, row: Row) -> Collection[str]:
        """Return the ids that a row holds."""
        return self.rows.keys() if row == ALL else self.sets.get(row, _NONE)

    def size(self, rows: Iterable[Row]) -> int:
        """Return the sum of the lengths of some rows."""
        return sum([len(self.ids(row)) for row in rows])

    def listed_ids(self, rows: list[Row]) -> list[str]:
        """Return the ids in some rows, in an order that repeats while nothing is written."""
        return list(self.rows) if rows == [ALL] else sorted(set().union(*map(self.ids, rows)))

    def fewest(self, asked: Iterable[Row], where: Mapping[str, Any]) -> list[Row]:
        """Return the shortest rows that hold each fact which is in all ``asked`` and matches."""
        options = [[(name, composed(value))] for name, value in asked]
        if "NOT" in where and thaw(where["NOT"]) == NO_TURNS["NOT"]:
            options += [[(_NO_TURN_OF, value)] for [(name, value)] in options if name == "user"]
        if where and (choices := required_choices(where, INDEXED, self._cost)) is not None:
            options.append(_rows_of(choices))
        rows = min(options, key=self.size, default=[ALL])
        # Uniting rows that hold most facts would cost more than it saves.
        return [ALL] if len(rows) > 1 and 2 * self.size(rows) > len(self.rows) else rows

    def _cost(self, choices: Choices) -> int:
        return self.size(_rows_of(choices))

    def positions(self, rows: list[Row]) -> Generator[None, None, list[Listed]]:
        """Return the positions in some rows, oldest first, a slice at a time.

        A fact that is updated meanwhile may be listed at its former position only.
        """
        items: list[Listed] = []
        for part in sliced([key for row in rows for key in self.ids(row)]):
            items += [item for key in part for item in self._listed(key)]
            yield
        return (yield from sorted_in_slices(items))

    def catch_up(self, row: Row) -> Iterator[None]:
        """Update the order of a row, a slice at a time; short rows need none."""
        order = self._orders.get(row)
        if order is None and len(self.ids(row)) > lazy_order.FEW:
            order = self._orders[row] = LazyOrder(lambda: self.ids(row), self._listed)
        if order is not None:
            yield from order.catch_up()

    def _listed(self, key: str) -> list[Listed]:
        place: Mapping[Any, Slot] = self._table.slots.get(key) or {}
        return listed(key, place.get(CLAIM))

    def before(self, row: Row, position: tuple[int, int] | None) -> Iterator[Listed]:
        """Yield the positions in a row before ``position``, newest first.

        Valid directly after ``catch_up`` of the row, until the next write.
        """
        last = None if position is None else (*position, "")
        order = self._orders.get(row)
        if order is not None:
            return order.before(last)
        items = [item for key in self.ids(row) for item in self._listed(key)]
        return iter(sorted([one for one in items if last is None or one < last], reverse=True))
