"""Mutations of datatypes and reads. See ``vocabulary``."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from crdtmem.api.facts import Facts
from crdtmem.api.streams import stream as streams
from crdtmem.api.streams import views
from crdtmem.coordination import reclaiming
from crdtmem.coordination.stranded import Account
from crdtmem.crdt import chunks, differences, join, merge_states
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes import fact, flag, log, remove_wins, yjs_updates
from crdtmem.crdt.datatypes import set as sets
from crdtmem.crdt.datatypes.base import WriteView
from crdtmem.crdt.datatypes.bounded import BoundedCounterType
from crdtmem.crdt.datatypes.fact import FactType
from crdtmem.crdt.datatypes.running_totals import RunningField, RunningTotals
from crdtmem.crdt.entries import Entry, Field, Siblings, Slot
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.streams import event
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.history.log_index import LogIndex
from crdtmem.membership.garbage_collection import Collector
from crdtmem.membership.members import MEMBER_PREFIX, system_entries
from crdtmem.recall.indexer import RecallIndexer
from crdtmem.replica import derived_state
from crdtmem.replica.facts.index import FactIndex
from crdtmem.replica.read_results import SpaceReader
from crdtmem.replica.staging import apply_operation
from crdtmem.replica.transaction import Operation, Options
from crdtmem.runtime.streams import retention
from crdtmem.store.streams.table import EventTable
from tests.simulations.planted.vocabulary import Patches

# ------------------------------------------------------------------ removals


def collects_removals_alone(patches: Patches) -> None:
    """Garbage collection removes a stable removal, but keeps the additions beside it."""

    def collect(
        view: WriteView, entries: tuple[Entry, ...], stable: Any, name: Field | None = None
    ) -> None:
        view.remove([dot for dot, value, _ in entries if value is False and stable(dot)], name)

    patches.everywhere((remove_wins, sets, flag), "collect_removals", collect)


def additions_do_not_supersede_removals(patches: Patches) -> None:
    """Where removal wins, an addition supersedes only what its writer had read."""

    def put(view: WriteView, name: Field | None = None) -> int:
        return view.put(True, view.supersede(view.slot(name)), name)

    patches.everywhere((remove_wins, sets, flag), "put_presence", put)


# ------------------------------------------------------------------ logs


def pop_takes_all_equal_values(patches: Patches) -> None:
    """A pop takes all equal values that one operation appended, as if they were copies."""

    def copies_of(named: list[Entry], view: WriteView) -> list[tuple[Field, Entry]]:
        alike = {(entry[2].metadata.get("i"), entry[1]) for entry in named}
        held = [(field, entry) for field, entries in view.fields() for entry in entries]
        return [
            (field, entry)
            for field, entry in held
            if entry not in named and (entry[2].metadata.get("i"), entry[1]) in alike
        ]

    patches.replace(log, "_copies_of", copies_of)


# ------------------------------------------------------------------ facts


def facts_are_written_blind(patches: Patches) -> None:
    """A write based on a read of a fact supersedes later claims as well."""
    operation = vars(Facts)["_operation"]

    def blind(self: Facts, *arguments: Any, options: Options) -> Operation:
        given = replace(options, observed=None, conditional=False)
        written: Operation = operation(self, *arguments, options=given)
        return written

    patches.replace(Facts, "_operation", blind)


def facts_ignore_trust(patches: Patches) -> None:
    """A claim supersedes others regardless of trust."""

    def orders_by_trust(policy: Any, space: Any, datatype: int, *place: Any) -> bool:
        return datatype != FactType.code and original(policy, space, datatype, *place)

    original = patches.replace(apply_operation, "orders_by_trust", orders_by_trust)


def deletion_removes_labels(patches: Patches) -> None:
    """A delete removes the labels of a fact at once, although an edit may be concurrent."""
    patches.replace(fact, "is_label", lambda field: False)


def labels_are_collected_too_early(patches: Patches) -> None:
    """The labels of a deleted fact are collected before the deletion is stable."""
    patches.replace(Collector, "_may_be_claimed", lambda *_: False)


def fact_index_misses_changes(patches: Patches) -> None:
    """The index of facts misses all published changes."""
    patches.replace(FactIndex, "note", lambda self, segment: None)


def recall_index_misses_changes(patches: Patches) -> None:
    """The recall index keeps the facts that a space had at its first query."""
    patches.replace(RecallIndexer, "_published", lambda self, batches: None)


# ------------------------------------------------------------------ the past


def reads_of_the_past_miss_a_change(patches: Patches) -> None:
    """The log index leaves out the latest record that changed a place."""
    find = vars(LogIndex)["find"]

    def missing(self: LogIndex, places: Iterable[Any], after: int) -> list[int]:
        found: list[int] = find(self, places, after)
        return found[:-1]

    patches.replace(LogIndex, "find", missing)


# ------------------------------------------------------------------ counters


def counts_a_continued_total_again(patches: Patches) -> None:
    """If a field has several totals, or a baseline, its whole total counts again."""

    def whole(self: RunningField, width: int) -> Any:
        return self.total(width)

    patches.replace(RunningField, "excess", whole)


def reset_writes_no_baselines(patches: Patches) -> None:
    """A reset removes the totals, but writes no baselines for late ones."""

    def bare(self: RunningTotals, view: WriteView) -> list[int]:
        return list(view.supersede(view.slot()))

    patches.replace(RunningTotals, "put_baselines", bare)


def collects_baselines_of_live_fields(patches: Patches) -> None:
    """Garbage collection removes a stable baseline whose field still counts."""

    def collect(self: RunningTotals, view: WriteView, stable: Any) -> None:
        for running in self.fields(view.slot()).values():
            view.remove([entry[0] for entry in running.baselines if stable(entry[0])])

    patches.replace(RunningTotals, "collect", collect)


def spends_the_rights_of_others(patches: Patches) -> None:
    """A bounded counter spends the rights of all replicas that are known here."""

    def require(self: BoundedCounterType, view: WriteView, amount: int, verb: str) -> None:
        found = self.holdings(view.slot())
        if amount > sum(holding.rights for holding in found.values()):
            view_require(self, view, amount, verb)

    view_require = patches.replace(BoundedCounterType, "_require", require)


def bounded_counter_reclaims_stranded_rights(patches: Patches) -> None:
    """A replica with a new id spends the rights that its former id had left when it was copied."""

    def require(self: BoundedCounterType, view: Any, amount: int, verb: str) -> None:
        state = view._stage.overlay.state
        own = dict(system_entries(state, MEMBER_PREFIX)).get(view.replica, [])
        former = {int(str(value.get("predecessor", "0")), 16) for _, value, _ in own}
        found = self.holdings(view.slot())
        if amount > sum(found[holder].rights for holder in {view.replica, *former} & found.keys()):
            view_require(self, view, amount, verb)

    view_require = patches.replace(BoundedCounterType, "_require", require)


def account_forgets_what_was_spent_beyond_the_cut(patches: Patches) -> None:
    """An evicted node that returns takes back all rights that it held at its cut."""

    def unspent(account: Account, *others: Any) -> Any:
        return proven(replace(account, totals={}), *others)

    proven = patches.replace(reclaiming, "unspent", unspent)


# ------------------------------------------------------------------ documents and reading


def compaction_forgets_an_update(patches: Patches) -> None:
    """Compaction merges all stable updates of a document except the last, but removes them all."""

    def short(updates: list[bytes]) -> Any:
        return compact(updates[:-1])

    compact = patches.replace(yjs_updates, "compact", short)


def reads_return_the_latest_arrival(patches: Patches) -> None:
    """Of several siblings, a read returns the one that arrived last at this replica."""

    def unsorted(entries: list[Entry]) -> Slot:
        return entries[0] if len(entries) == 1 else Siblings(entries)

    patches.everywhere((join, merge_states, chunks, differences), "as_slot", unsorted)
    patches.replace(SpaceReader, "resolve", lambda self, entries: entries[-1][1])


def reads_return_expired_entries(patches: Patches) -> None:
    """Reads return expired entries until their removal arrives."""
    live = SpaceReader.live

    def all_of_them(self: SpaceReader, slot: Any) -> tuple[Entry, ...]:
        now_us, self.now_us = self.now_us, 0
        try:
            return live(self, slot)
        finally:
            self.now_us = now_us

    patches.replace(SpaceReader, "live", all_of_them)


# ------------------------------------------------------------------ streams


def keep_events_for_a_second(patches: Patches) -> None:
    """Let each policy keep events for one day, and let a day last a second."""
    patches.replace(derived_state, "DEFAULT_POLICY", Policy(events_days=1))
    patches.replace(retention, "_DAY_US", 1_000_000)
    patches.replace(retention, "_LOOK_EVERY_US", 500_000)


def retention_cuts_calls_without_their_answers(patches: Patches) -> None:
    """A policy cuts calls that wait for an answer."""
    keep_events_for_a_second(patches)
    patches.replace(EventTable, "answers", lambda *_: [0])


def retention_cuts_what_a_group_has_not_read(patches: Patches) -> None:
    """A policy cuts events that a group has not read."""
    keep_events_for_a_second(patches)
    patches.replace(retention, "positions_of", lambda *_: {})


def retention_cuts_what_a_member_lacks(patches: Patches) -> None:
    """A policy cuts events that an unreachable member has not joined."""
    keep_events_for_a_second(patches)
    patches.replace(retention, "ANSWER_DAYS", 0)
    init = retention.CutSearch.__init__

    class Everything(VersionVector):
        def get(self, _: int, default: Any = 0) -> Any:
            return 1 << 40

        covers = get

    def hasty(self: Any, place: Any, begin: Any, kept: Any) -> None:
        init(self, place, begin, {**kept, "": Everything()})

    patches.replace(retention.CutSearch, "__init__", hasty)


def gaps_lose_an_event(patches: Patches) -> None:
    """A node drops the first of the events that it fetches after a snapshot."""
    fill = EventTable.fill

    def drop(self: EventTable, gap: Any, rows: Any, **more: Any) -> None:
        fill(self, gap, rows[1:], **more)

    patches.replace(EventTable, "fill", drop)


def events_lose_their_order(patches: Patches) -> None:
    """An event that a store reads from the log gets another place in the canonical order."""
    patches.replace(event, "pack", lambda parts: pack((parts[0] // 2, *parts[1:])))


def views_ignore_late_events(patches: Patches) -> None:
    """A view folds events in the order in which they arrive."""
    patches.replace(views, "order_key", lambda _: (0, 0))


def groups_pass_events_unread(patches: Patches) -> None:
    """A consumer commits all events of a page, although it took only some."""
    patches.replace(streams.Subscription, "cursor", property(lambda self: self._end))


def groups_begin_again_elsewhere(patches: Patches) -> None:
    """A consumer reads from the first event, wherever its group stands."""

    async def none(*_: Any) -> list[Any]:
        return []

    patches.replace(streams.StreamPlace, "states", none)
