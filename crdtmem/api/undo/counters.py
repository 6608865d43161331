"""Computes what a counter would count without some writes of one author.

Each version of a counter is a running total of one replica, so the difference to the total before
is what its author has counted. A reset is a baseline: it takes back all that the total had reached
by then. So the count without the writes is the sum of the other steps above the other baselines.
The corrections of earlier undos, and the steps that they corrected, are left out as well.

The first total after a gap in the history contains steps of unknown authors. It can be kept as a
whole, but not undone in part.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from crdtmem.api.undo.places import GAP_REASON, UndoContext
from crdtmem.api.undo.writes import (
    AuthorWrites,
    EarlierUndos,
    NotUndone,
    UndoPlan,
    UndoStep,
    dot_of,
    is_missing,
)
from crdtmem.api.versions import Version
from crdtmem.crdt.datatypes.counter import CounterType
from crdtmem.crdt.entries import pack_dot
from crdtmem.replica.place_operations import Place, operation_at, retraction

_WIDTH = 2
"""The number of amounts of a total: counted up, and counted down."""

Amounts = tuple[int, int]


@dataclass(slots=True)
class _TotalChange:
    """A change of a running total from ``before`` to ``after``, or a reset of that total.

    For a reset, ``after`` is the total that was reached and no longer counts. ``by`` is the version
    that made the change if the author or an undo wrote it, else ``None``.
    """

    before: Amounts
    after: Amounts
    by: Version | None


@dataclass(slots=True)
class _RunningTotalHistory:
    """The history of one running total of a counter.

    ``steps`` are its increments and decrements, in order. ``baselines`` are its resets, each with
    the total that was reached by then; only what is counted above the highest of them is in the
    value.
    """

    steps: list[_TotalChange] = field(default_factory=list)
    baselines: dict[str, _TotalChange] = field(default_factory=dict)


class CounterHistory:
    """Replays a counter's versions, and plans the write that undoes an author's changes."""

    def __init__(self, writes: AuthorWrites) -> None:
        self._writes = writes
        self._undos = EarlierUndos(writes.author)
        self._chains: dict[int, _RunningTotalHistory] = {}
        self._live: dict[str, Version] = {}
        # Entries from a snapshot that were replaced: a concurrent reset may name them again.
        self._replaced: set[str] = set()
        # The versions whose predecessors are missing, and whether the gap may be a recent one.
        self._after_gap: list[Version] = []
        self._is_recent = False
        # The versions from before the beginning of the history, which are known only as a base.
        self._kept: set[str] = set()

    def add(self, version: Version, missing: Sequence[Sequence[int]]) -> None:
        """Add the next version. ``missing`` are the deltas that the history no longer holds."""
        if version.superseded is None or (missing and self._replaces_missing(version, missing)):
            self._after_gap.append(version)
            self._is_recent |= bool(self._writes.unknown(missing))
            self._drop_superseded_totals(version)
        gone = [self._live.pop(dot) for dot in version.superseded or () if dot in self._live]
        self._replaced.update(one.dot for one in gone if one.superseded is None)
        is_own = self._undos.note(version) or version.author == self._writes.author
        if version.superseded is not None and missing and is_missing(version.dot, missing):
            self._kept.add(version.dot)
        by = version if is_own and version.dot not in self._kept else None
        if by is None and any(map(_is_total, gone)) and _resets(version):
            self._extend_reset_to_cleared_totals(version)
        if version.removed:
            return
        self._live[version.dot] = version
        value: list[Any] = version.value
        if _is_total(version):
            self._count(version, value, by)
            return
        chain = self._chains.setdefault(pack_dot(value[0], value[1]), _RunningTotalHistory())
        replaced = version.superseded or ()
        if replaced and all(dot in chain.baselines for dot in replaced):
            # Garbage collection has merged baselines, which changes nothing.
            return
        chain.baselines[version.dot] = _TotalChange((0, 0), (value[2], value[3]), by)

    def _replaces_missing(self, version: Version, missing: Sequence[Sequence[int]]) -> bool:
        """Return whether a version replaces an entry that the history no longer holds."""
        return any(
            dot not in self._live and dot not in self._replaced and is_missing(dot, missing)
            for dot in version.superseded or ()
        )

    def _drop_superseded_totals(self, version: Version) -> None:
        """Remove the earlier versions of this version's running total from the live entries.

        The versions that superseded them are missing from the history, so they would still look
        live.
        """
        if version.removed or not _is_total(version):
            return
        for dot, one in list(self._live.items()):
            if _is_total(one) and _field_dot_of(one) == _field_dot_of(version):
                del self._live[dot]

    def _extend_reset_to_cleared_totals(self, version: Version) -> None:
        """Apply another author's reset also to the running totals that were already reset.

        The earlier reset may be among the writes to undo. Undoing it must not bring back a count
        that the later reset would have cleared.
        """
        counted = {_field_dot_of(one) for one in self._live.values() if _is_total(one)}
        for birth, chain in self._chains.items():
            if birth not in counted and chain.steps:
                chain.baselines[f"{version.dot} {birth}"] = _TotalChange(
                    (0, 0), chain.steps[-1].after, None
                )

    def _count(self, version: Version, value: list[Any], by: Version | None) -> None:
        chain = self._chains.setdefault(_field_dot_of(version), _RunningTotalHistory())
        up, down = (*value[1:], 0, 0)[:_WIDTH]
        before = chain.steps[-1].after if chain.steps else (0, 0)
        if value[0] and not chain.steps:
            self._after_gap.append(version)
        last = chain.steps[-1] if chain.steps else None
        if last is not None and last.by is None and by is None:
            last.after = (up, down)
        else:
            chain.steps.append(_TotalChange(before, (up, down), by))

    # ------------------------------------------------------------------ the difference

    def plan(self, place: Place, by: UndoContext, plan: UndoPlan) -> None:
        """Add to a plan the increment, decrement or delete that undoes the author's steps."""
        shown = None if place.path is None else list(place.path)
        moves = [
            move
            for chain in self._chains.values()
            for move in (*chain.steps, *chain.baselines.values())
        ]
        if not self._is_known_despite_gap():
            plan.left.append(NotUndone(shown, GAP_REASON))
            return
        if not self._after_gap and all(map(self._is_left_out, moves)):
            # Nobody else has ever counted here.
            totals = [one for one in self._live.values() if _is_total(one)]
            if reason := by.refusal(one.trust for one in totals):
                plan.left.append(NotUndone(shown, reason))
            elif totals:
                step = retraction(place, map(dot_of, self._live.values()))
                plan.removals.append(UndoStep(step, by.trust))
                plan.undone.append(shown)
            return
        difference = self._value(without=True) - self._value(without=False)
        if not difference:
            return
        if difference < 0 and place.datatype != CounterType.code:
            plan.left.append(NotUndone(shown, f"it only counts up: the author added {-difference}"))
            return
        new = [move.by for move in moves if move.by is not None and self._is_new(move.by)]
        if reason := by.refusal(one.trust for one in new):
            plan.left.append(NotUndone(shown, reason))
            return
        word = "increment" if difference > 0 else "decrement"
        plan.steps.append(
            UndoStep(
                operation_at(place, word, abs(difference)), by.trust_over(one.trust for one in new)
            )
        )
        plan.once += [str(difference), *[one.dot for one in new], *self._undos.undone]
        plan.undone.append(shown)

    def _is_known_despite_gap(self) -> bool:
        """Return whether the value after the undo can be computed, even if versions are missing.

        An earlier undo is normally ignored together with the changes that it corrected, but these
        may be among the missing versions. So an undo from before ``since_us`` is treated as an
        ordinary change, and a later one that may reach into the gap makes the value unknown.
        """
        if not self._after_gap:
            return True
        writes = self._writes
        end_us = max(version.order for version in self._after_gap)
        for version, mark in self._undos.marks():
            if version.physical_us < writes.since_us:
                self._undos.forget(version)
            elif mark.since_us <= end_us and (self._is_recent or mark.since_us < writes.since_us):
                return False
        doubted = [
            one for one in self._after_gap if one.dot in self._live or one.dot not in self._kept
        ]
        return not any(writes.include(one) or self._undos.wrote(one) for one in doubted)

    def _is_new(self, version: Version) -> bool:
        """Return whether a version is one of the writes, and was not taken back before."""
        return self._writes.include(version) and not self._undos.took_back(version)

    def _is_left_out(self, move: _TotalChange) -> bool:
        """Return whether a change is excluded from the counter's value after the undo.

        Excluded are the writes to undo, earlier undos, and the writes that these have undone.
        """
        return move.by is not None and (
            self._writes.include(move.by)
            or self._undos.wrote(move.by)
            or self._undos.took_back(move.by)
        )

    def _value(self, *, without: bool) -> int:
        """Return the count, of everything or without the writes."""
        total = 0
        for chain in self._chains.values():
            steps, baselines = chain.steps, list(chain.baselines.values())
            if without:
                steps = [move for move in steps if not self._is_left_out(move)]
                baselines = [move for move in baselines if not self._is_left_out(move)]
            for column, sign in enumerate((1, -1)):
                base = max([move.after[column] for move in baselines], default=0)
                total += sign * sum(
                    max(0, move.after[column] - max(move.before[column], base)) for move in steps
                )
        return total


def _is_total(version: Version) -> bool:
    """Return whether a version is a running total, and no baseline."""
    return len(version.value) <= _WIDTH + 1


def _field_dot_of(total: Version) -> int:
    """Return the dot of the first version of a running total, which identifies its field."""
    distance: int = total.value[0]
    return dot_of(total) - distance


def _resets(version: Version) -> bool:
    """Return whether a version belongs to a reset or a delete, and so continues no total."""
    if version.removed or not _is_total(version):
        return True
    return not any(version.value)
