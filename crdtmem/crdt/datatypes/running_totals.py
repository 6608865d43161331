"""Running totals: counts that stay exact across retries, resets and late arrivals.

A replica writes only its own *fields*. A field is a chain of running totals, each of which
supersedes and contains the one before. It is named by the dot of its first total, its *birth*, and
continued only while its replica holds a live total in it; afterwards a new field begins, so that an
old chain is never continued by mistake.

A reset does not subtract. For each observed field it writes a *baseline* equal to the observed
total, which supersedes that total. A field counts the amount by which its total exceeds its
baselines, joined by maximum. A total written concurrently with the reset contains the reset amount,
so the difference is exactly the concurrent increment.

All entries of a key share one slot. Values, with ``width`` amounts, are::

    total     (distance, amount, …)             born ``distance`` dots before itself
    baseline  (replica, sequence, amount, …)    of the field born at that dot

Trailing zero amounts of a total are left out. An amount is an integer that only grows, or a sorted
tuple of ``(name, integer)`` pairs that only grow.

Once a baseline is stable, the field's replica has joined it: either its continued total is known
here, or it can never continue the field. So stable baselines of a field without a live total are
removed, and several stable baselines of one field are merged.

Of two totals in one field the later dot wins. Baselines never expire. A reset is refused if an
observed field has been continued since.

Running totals per replica are Shapiro et al.'s counters (2011); births and baselines avoid the
double counting of pruned and reset counters in Riak, Pekko and Antidote.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final

from crdtmem.crdt.batch import REMOVED, Segment
from crdtmem.crdt.columns import Rows
from crdtmem.crdt.datatypes.base import FlatType, Reader, Rest, WriteView
from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK, Entry, Slot, as_siblings
from crdtmem.errors import ConditionFailed, InvalidValue, LimitExceeded

Amounts = tuple[Any, ...]

TOTAL_LIMIT: Final = (1 << 63) - 1
"""The largest running total, which fits a signed 64-bit integer."""


def check_amount(amount: object, verb: str, opposite: str = "") -> int:
    """Return the amount if it is an integer of at least 0; raises ``InvalidValue``."""
    if type(amount) is not int:
        raise InvalidValue(
            f"cannot {verb} by {amount!r:.40}: expected a whole number",
            hint="amounts are whole numbers; count in the smallest unit (cents, milliseconds)",
        )
    if amount < 0:
        raise InvalidValue(
            f"cannot {verb} by {amount}, which is negative",
            hint=f"use {opposite}" if opposite else "amounts are not negative",
        )
    return amount


def observed_totals(view: WriteView, entries: Iterable[Entry]) -> set[int]:
    """Return the dots that a reset may supersede.

    Each entry is judged alone: the totals of two copies of one increment contain other counts.
    """
    return {dot for entry in entries for dot in view.supersede((entry,))}


@dataclass(slots=True)
class RunningField:
    """The totals and baselines of one field, in dot order."""

    birth: int
    totals: list[Entry] = field(default_factory=list)
    baselines: list[Entry] = field(default_factory=list)

    @property
    def owner(self) -> int:
        """The replica that writes this field."""
        return self.birth >> SEQUENCE_BITS

    def total(self, width: int) -> Amounts:
        """Return the latest total, all zeros if there is none."""
        return amounts_of(self.totals[-1], width) if self.totals else (0,) * width

    def excess(self, width: int) -> Amounts:
        """Return by how much the latest total exceeds the baselines, never below zero."""
        total = self.total(width)
        if not self.baselines:
            return total
        base = _joined(entry[1][2:] for entry in self.baselines)
        return tuple(map(_beyond, total, base, strict=False))


class RunningTotals(FlatType):
    """The common part of all counters: reading fields, resets, garbage collection."""

    collectible = True
    expiring = False
    width: ClassVar[int]
    """The number of amounts in a total."""

    def is_total(self, value: Any) -> bool:
        """Return whether the value of a delta is a total, and no baseline or removal."""
        return type(value) is tuple and len(value) <= self.width + 1

    def fields(self, entries: Iterable[Entry]) -> dict[int, RunningField]:
        """Return the entries as fields, by birth dot."""
        found: dict[int, RunningField] = {}
        longest = self.width + 1
        for entry in entries:
            value = entry[1]
            total = len(value) <= longest
            birth = entry[0] - value[0] if total else value[0] << SEQUENCE_BITS | value[1]
            running = found.get(birth)
            if running is None:
                running = found[birth] = RunningField(birth)
            (running.totals if total else running.baselines).append(entry)
        return found

    def exists(self, place: Slot | None, reader: Reader) -> bool:
        """Return whether the counter has any total; baselines alone belong to a deleted counter."""
        longest = self.width + 1
        return any(len(value) <= longest for _, value, _ in as_siblings(place))

    def delete(self, view: WriteView) -> None:
        """Subtract the observed count, and remove the counter from listings.

        A concurrent increment survives in full. Raises ``ConditionFailed`` if an observed total has
        been continued since it was read.
        """
        view.remove(self.put_baselines(view))

    def put_baselines(self, view: WriteView) -> list[int]:
        """Stage a baseline for each observed field; returns the dots that need none.

        These are totals of zero in fields without baselines: the caller supersedes them in the next
        delta that it stages.
        """
        allowed = observed_totals(view, view.slot())
        found = self.fields(view.slot()).values()
        self._require_unchanged(view, found, allowed)
        bare: list[int] = []
        for running in found:
            totals = [entry for entry in running.totals if entry[0] in allowed]
            if not totals:
                continue
            old = [entry for entry in running.baselines if entry[0] in allowed]
            base = _joined([amounts_of(totals[-1], self.width), *(entry[1][2:] for entry in old)])
            if not any(base) and not running.baselines:
                bare += [entry[0] for entry in totals]
                continue
            birth = (running.owner, running.birth & SEQUENCE_MASK)
            view.put((*birth, *base), [entry[0] for entry in totals + old])
        return bare

    def _require_unchanged(
        self, view: WriteView, found: Iterable[RunningField], allowed: set[int]
    ) -> None:
        """Refuse to reset a total that was observed, but has been continued since.

        The slot no longer holds the observed amount. A guessed baseline would lose either a part of
        the reset or an increment.
        """
        if view.observed is None:
            return
        for running in found:
            if not running.totals or running.totals[-1][0] in allowed:
                continue
            latest = running.totals[-1]
            if any(running.birth <= dot < latest[0] for dot in view.observed):
                raise ConditionFailed(
                    f"the {self.name} {view.key!r:.80} has counted on since it was read",
                    hint="read it again and repeat, or reset without an Observed",
                )

    def unnoticed(self, entries: tuple[Entry, ...]) -> frozenset[int]:
        """Return the baselines of fields without a live total, which count nothing."""
        if all(self.is_total(value) for _, value, _ in entries):
            return frozenset()
        fields = self.fields(entries).values()
        return frozenset(
            [e[0] for running in fields if not running.totals for e in running.baselines]
        )

    def replaced(
        self, held: tuple[Entry, ...], rest: Rest, dot: int, value: Any, superseded: Iterable[int]
    ) -> Iterable[tuple[int, int]]:
        """Return the baselines that a delta removes, or replaces by one that contains them."""
        baselines = {entry[0] for entry in held if not self.is_total(entry[1])}
        gone = [dot for dot in superseded if dot in baselines]
        if value is REMOVED:
            return [(baseline, 0) for baseline in gone]
        if len(value) <= self.width + 1 or len(gone) < len(tuple(superseded)):
            return ()
        return [(baseline, dot) for baseline in gone]

    def leaves_behind(self, segment: Segment) -> bool:
        """Return whether the segment holds a baseline."""
        longest, values = self.width + 1, segment.values or ()
        if type(values) is Rows:
            return len(values[0]) > longest
        # Joins accept values of any shape, which other versions may write.
        return any(type(value) is tuple and len(value) > longest for value in values)

    def collect(self, view: WriteView, stable: Callable[[int], bool]) -> None:
        """Remove stable baselines of fields without a live total; merge those of other fields."""
        for running in self.fields(view.slot()).values():
            settled = [entry for entry in running.baselines if stable(entry[0])]
            dots = [entry[0] for entry in settled]
            if settled and not running.totals:
                view.remove(dots)
            elif len(settled) > 1:
                birth = (running.owner, running.birth & SEQUENCE_MASK)
                view.put((*birth, *_joined(entry[1][2:] for entry in settled)), dots)


def amounts_of(total: Entry, width: int) -> Amounts:
    """Return the amounts of a total, with its trailing zeros restored."""
    amounts: Amounts = total[1][1:]
    return amounts if len(amounts) == width else amounts + (0,) * (width - len(amounts))


def _joined(many: Iterable[Amounts]) -> Amounts:
    """Return the maximum of several amounts, by component."""
    return tuple(_join_component(column) for column in zip(*many, strict=True))


def _join_component(column: tuple[Any, ...]) -> Any:
    """Join one column: integers by maximum, pairs by the maximum per name."""
    if all(type(item) is int for item in column):
        return max(column)
    pairs: dict[int, int] = {}
    for item in column:
        for name, amount in item or ():
            pairs[name] = max(pairs.get(name, 0), amount)
    return tuple(sorted(pairs.items()))


def _beyond(total: Any, base: Any) -> Any:
    """Return by how much one component exceeds its baseline."""
    if type(total) is int and type(base) is int:
        return total - base if total > base else 0
    floor = dict(base or ())
    return tuple(
        (name, amount - floor.get(name, 0))
        for name, amount in total or ()
        if amount > floor.get(name, 0)
    )


def require_within_limit(total: int, name: str) -> int:
    """Return a running total if it fits 63 bits; raises ``LimitExceeded``."""
    if total > TOTAL_LIMIT:
        raise LimitExceeded(
            f"a {name} would count beyond {TOTAL_LIMIT}",
            hint="reset it, or count in a larger unit",
        )
    return total
