"""Refuses local writes that would add more keys or entries to a space than its policy allows.

Every region holds the whole memory, so one agent that never stops writing could fill all of them.
Both counts cost nothing to keep: *keys* are the sizes of a space's tables, and its digest counts
the *entries*. For spaces with a quota, a flight's ledger adds the staged entries that are not
published yet. A main space counts together with its users' spaces, whose sums the ``Census`` keeps.

A quota is checked once, at the origin, when a transaction is staged; joins ignore it. So regions
that write at the same time may exceed it together. Then further additions are refused until the
space is below its quota again. Transactions that only remove, or do not change the counts, are
always accepted: a full space can be read, overwritten and emptied.

A key counts as long as it holds any entry, baselines and guards of removals included. A refused
transaction is not counted, nor is a prolongation or an entry in ``parked_entries``.

The deletion of a memory leaves *traces* (``trace_counts``), and is accepted with them. They count
only beyond an *allowance* of the quota's own size. So deleting frees room, and yet a writer that
adds and deletes for ever is stopped. An ending and the cut of an answer need no room either, since
a fact holds few of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import FACT, SET
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.entries import is_moved
from crdtmem.crdt.facts.turns import CUT, ORIGINS, is_trace_key
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.facts.verdicts import NO_CLAIM, VERDICTS
from crdtmem.crdt.policy import SYSTEM_SPACE, Policy
from crdtmem.crdt.prolonging import WHOLE_KEY
from crdtmem.crdt.table import Overlay, Table
from crdtmem.errors import QuotaExceeded
from crdtmem.replica.group_commit import Flight
from crdtmem.replica.parked_entries import ParkedEntries
from crdtmem.replica.prolongation_counts import ProlongationCounts, prolongations_in
from crdtmem.replica.staging.stage import TransactionStage
from crdtmem.replica.trace_counts import TraceCounts, entries_in
from crdtmem.replica.transaction import Operation, PutRun

_REMOVALS: Final = frozenset(
    {"delete", "remove", "discard", "clear", "disable", "_delete", "_merge"}
)
"""Operations that only remove; accepted even if they leave an entry behind as a guard."""

_LEAST_ALLOWANCE: Final = 1_000
_TRACES_PER_CLAIM: Final = 3
"""A marker, a hole, and the digest that the hole leaves to the history."""


Held = Callable[[SpaceName], tuple[int, int]]
"""Returns how many keys and live entries a space holds, with its users' spaces."""


def usage_of(held: tuple[int, int], policy: Policy) -> dict[str, int | None]:
    """Return the numbers of keys and of live entries of a space, each with its quota."""
    return {
        "keys": held[0],
        "quota_keys": policy.quota_keys,
        "entries": held[1],
        "quota_entries": policy.quota_entries,
    }


def only_removes(steps: Iterable[Any]) -> bool:
    """Return whether all steps outside the system's space only remove."""
    return all(
        isinstance(step, Operation) and step.name in _REMOVALS
        for step in steps
        if step.space != SYSTEM_SPACE
    )


def _is_trace(step: Any) -> bool:
    is_add = isinstance(step, Operation) and (step.datatype, step.name) == (SET, "add")
    return is_add and is_trace_key(step.key)


def _needs_no_room(step: Any) -> bool:
    """Return whether a step only removes, ends a fact, or cuts an answer."""
    if not isinstance(step, Operation):
        return False
    if (step.datatype, step.name) != (FACT, "write"):
        return step.name in _REMOVALS
    # With this condition, the write creates no fact.
    if not (step.options and step.options.conditional and step.options.observed):
        return False
    match step.arguments:
        case ({"metadata": {**labels}, **rest},) if rest.keys() == {CLAIM}:
            return labels.keys() == {ORIGINS, CUT}
        case ({**changes},) if changes.keys() == {VERDICTS} and type(changes[VERDICTS]) is dict:
            verdicts = changes[VERDICTS].values()
            return all(type(one) is dict and one.get("other") == NO_CLAIM for one in verdicts)
    return False


def _allowed(traces: int, quota: int | None) -> int:
    """Return how many of a space's traces a quota leaves out."""
    return min(traces, max(quota or 0, _LEAST_ALLOWANCE))


class Uncounted(NamedTuple):
    """The parts of the published state that quotas leave out."""

    parked: ParkedEntries
    prolongations: ProlongationCounts
    traces: TraceCounts

    def taken_from(
        self, held: tuple[int, int], space: SpaceName, policy: Policy
    ) -> tuple[int, int]:
        """Return those of a space's keys and entries that count."""
        parked, traces = self.parked.held(space), self.traces.of_space(space)
        keys = held[0] - parked[0] - _allowed(traces[0], policy.quota_keys)
        entries = held[1] - parked[1] - _allowed(traces[1], policy.quota_entries)
        # A parked trace is taken twice.
        return max(keys, 0), max(entries - self.prolongations.of_space(space), 0)


Ledger = dict[SpaceName, tuple[int, int]]
"""Keys and entries that a flight has added to each space with a quota."""


def begin_quota_check(
    flight: Flight,
    stage: TransactionStage,
    quotas: Mapping[SpaceName, Policy],
    held: Held,
    uncounted: Uncounted,
) -> QuotaCheck | None:
    """Return a ``QuotaCheck`` for a transaction, or ``None`` if it writes to no space with a quota.

    Must be called before the transaction is staged. ``quotas`` has those of the spaces, or their
    main spaces, to which it writes.
    """
    if is_moved(stage.transaction.metadata):
        # A move adds nothing, although its entries are held twice for a while.
        return None
    if not quotas:
        return None
    if flight.ledger is None:
        flight.ledger = {}
    stage.journalled = True
    return QuotaCheck(flight.ledger, stage, quotas, held, uncounted)


class QuotaCheck:
    """Counts the keys and entries that one transaction adds, and checks them against quotas."""

    __slots__ = (
        "_held",
        "_ledger",
        "_parked",
        "_places",
        "_prolonged",
        "_published",
        "_spaces",
        "_staged",
        "_traced",
        "_traces",
    )

    def __init__(
        self,
        ledger: Ledger,
        stage: TransactionStage,
        spaces: Mapping[SpaceName, Policy],
        held: Held,
        uncounted: Uncounted,
    ) -> None:
        self._published = held
        self._parked, prolongations, self._traces = uncounted
        self._ledger = ledger
        self._spaces = spaces
        # The keys that the transaction writes, by table.
        self._places: dict[Table, set[str]] = {}
        # Those that may hold prolongations afterwards, with the number that they hold before.
        self._prolonged: dict[tuple[Table, str], int] = {}
        for step in stage.transaction.steps:
            if main_space_of(step.space) in spaces:
                table = stage.overlay.state.table(step.space, step.datatype)
                keys = step.keys if isinstance(step, PutRun) else (step.key,)
                self._places.setdefault(table, set()).update(keys)
                if isinstance(step, Operation) and step.name == "prolong":
                    self._prolonged[table, step.key] = _prolongations(
                        stage.overlay, table, step.key
                    )
        for table, written in self._places.items():
            for key in _may_be_prolonged(stage.overlay, table, written, prolongations):
                self._prolonged[table, key] = _prolongations(stage.overlay, table, key)
        self._held = self._count(stage.overlay)
        self._traced = {space: self._count_traces(stage.overlay, space) for space in spaces}
        self._staged: Ledger = {}

    def require_room(self, stage: TransactionStage) -> None:
        """Check the staged transaction; raises ``QuotaExceeded``."""
        after = self._count(stage.overlay)
        for space, policy in self._spaces.items():
            keys, entries = self._ledger.get(space, (0, 0))
            more_keys, more_entries = after[space] - self._held[space], stage.entries_added(space)
            for segment in stage.segments if self._parked.keys else ():
                if main_space_of(segment.space) == space:
                    more_entries += self._parked.superseded_by(segment)
            for (table, key), before in self._prolonged.items():
                if main_space_of(table.space) == space:
                    more_entries -= _prolongations(stage.overlay, table, key) - before
            free_keys, free_entries = self._allowed_traces(stage.overlay, space, policy)
            more_keys, more_entries = more_keys - free_keys, more_entries - free_entries
            self._staged[space] = (keys + more_keys, entries + more_entries)
            # What a deletion removes makes room for the next write, but it is never refused itself.
            if (more_keys <= 0 and more_entries <= 0) or _only_deletes(stage, space):
                continue
            if policy.quota_keys is not None and more_keys > 0:
                held = self._published(space)[0] + keys
                _check_quota(space, "quota_keys", policy.quota_keys, held, more_keys)
            if policy.quota_entries is not None and more_entries > 0:
                held = self._published(space)[1] + entries
                _check_quota(space, "quota_entries", policy.quota_entries, held, more_entries)

    def _allowed_traces(
        self, overlay: Overlay, space: SpaceName, policy: Policy
    ) -> tuple[int, int]:
        """Return how many of the keys and entries that the transaction adds the allowance takes."""
        before, after = self._traced[space], self._count_traces(overlay, space)
        if before == after:
            return 0, 0
        held, quotas = self._traces.of_space(space), (policy.quota_keys, policy.quota_entries)
        keys, entries = [
            _allowed(count + new - old, quota) - _allowed(count, quota)
            for count, old, new, quota in zip(held, before, after, quotas, strict=True)
        ]
        return keys, entries

    def _count_traces(self, overlay: Overlay, space: SpaceName) -> tuple[int, int]:
        """Return how many of the transaction's keys in a space hold traces, and their entries."""
        keys = entries = 0
        for table, written in self._places.items():
            if table.datatype == SET and table.space == space:
                for key in filter(is_trace_key, written):
                    fields = [*_fields_held(overlay, table, key)]
                    keys += bool(fields)
                    entries += entries_in([overlay.slot(table, key, one) for one in fields])
        return keys, entries

    def add_to_ledger(self) -> None:
        """Add the checked transaction to the flight's ledger."""
        self._ledger.update(self._staged)

    def _count(self, overlay: Overlay) -> dict[SpaceName, int]:
        """Return how many of the transaction's keys exist, by space."""
        held = dict.fromkeys(self._spaces, 0)
        for table, keys in self._places.items():
            held[main_space_of(table.space)] += _count_held(overlay, table, keys)
            for key in self._parked.vacant(table, keys) if self._parked.keys else ():
                held[main_space_of(table.space)] -= not _is_staged(overlay, table, key)
        return held


def _only_deletes(stage: TransactionStage, space: SpaceName) -> bool:
    """Return whether a transaction needs room in a space only for the traces of its deletions."""
    traces = 0
    for step in stage.transaction.steps:
        if main_space_of(step.space) == space and not _needs_no_room(step):
            if not _is_trace(step):
                return False
            traces += 1
    stage.flush()
    removed = [
        field
        for one in stage.segments
        if one.datatype == FACT and one.values is None and main_space_of(one.space) == space
        for field in one.fields
    ]
    return traces <= _TRACES_PER_CLAIM * removed.count(CLAIM)


def _count_held(overlay: Overlay, table: Table, keys: set[str]) -> int:
    """Return how many of the keys hold an entry, staged changes included."""
    if table.nested:
        return sum(any(True for _ in _fields_held(overlay, table, key)) for key in keys)
    over, base = overlay.flat(table, keys), table.slots
    staged = over.keys() & keys
    return len(base.keys() & (keys - staged)) + sum(bool(over[key]) for key in staged)


def _may_be_prolonged(
    overlay: Overlay, table: Table, keys: set[str], published: ProlongationCounts
) -> set[str]:
    """Return those of some keys that hold prolongations, or may have got one in this flight."""
    if table.nested:
        return keys
    return (published.of_table(table).keys() & keys) | (overlay.flat(table, keys).keys() & keys)


def _prolongations(overlay: Overlay, table: Table, key: str) -> int:
    """Return how many prolongations a key holds, staged changes included."""
    return prolongations_in(overlay.slot(table, key, WHOLE_KEY))


def _is_staged(overlay: Overlay, table: Table, key: str) -> bool:
    if table.nested:
        return bool(overlay.fields(table, key)[0])
    return key in overlay.flat(table, {key})


def _fields_held(overlay: Overlay, table: Table, key: str) -> Iterator[Any]:
    over, base = overlay.fields(table, key)
    yield from (field for field, slot in over.items() if slot)
    yield from (field for field in base if field not in over)


def _check_quota(space: SpaceName, name: str, quota: int, held: int, more: int) -> None:
    """Raise ``QuotaExceeded`` if ``more`` beyond the ``held`` would exceed a quota."""
    if held + more <= quota:
        return
    raise QuotaExceeded(
        f"the space {'/'.join(space):.200} holds {held} {name.removeprefix('quota_')}, and this "
        f"write would add {more}; its quota is {quota}",
        hint="delete what is not needed, or raise the quota in the space's policy",
        space=list(space),
        quota=name,
        limit=quota,
        held=held,
        after=held + more,
    )
