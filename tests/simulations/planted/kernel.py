"""Mutations of the replica: causality, joins, the order of effects, retries. See ``vocabulary``."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from typing import Any

from crdtmem.crdt import join as joining
from crdtmem.crdt import table
from crdtmem.crdt.batch import Batch, Segment
from crdtmem.crdt.digest import DotDigest
from crdtmem.crdt.entries import EMPTY, OPERATION_ID, Entry, Slot, Stamp, as_siblings
from crdtmem.crdt.hybrid_clock import HybridClock
from crdtmem.crdt.table import Overlay
from crdtmem.engine import Engine
from crdtmem.errors import CrdtmemError, StoreError
from crdtmem.membership.deduplication import Retries
from crdtmem.membership.durability import DurabilityWaits
from crdtmem.replica.causal_delivery import Inbox
from crdtmem.replica.clocks import Clocks
from crdtmem.replica.effects import Effect, Reply
from crdtmem.replica.expiry import ExpiryQueue
from crdtmem.replica.group_commit import Flight, LocalBatch, Pending
from crdtmem.replica.known_operations import KnownOperations
from crdtmem.replica.late_copies import LateCopies
from crdtmem.replica.removal_rounds import RemovalRounds
from crdtmem.replica.replica import Replica
from crdtmem.replica.staging import apply_operation
from crdtmem.replica.staging import bulk as staging_bulk
from crdtmem.replica.staging import stage as staging
from crdtmem.replica.staging.views import StagedView
from crdtmem.replica.transaction import Operation, PutRun, Transaction
from crdtmem.runtime.executor import Executor, InStore, Procedure, answer, write_flight
from crdtmem.store import open_transaction
from tests.simulations.planted.vocabulary import Patches

# The highest number of parts: more would only take longer.
_FEW = 6
_JOINERS = (joining, table, staging, staging_bulk)


# ------------------------------------------------------------------ causality


def skips_dependencies(patches: Patches) -> None:
    """A batch is joined after its origin's earlier batches, but without its dependencies."""
    offer = Inbox.offer

    def bare(self: Inbox, batch: Batch, *joined: Any, expected: bool) -> Any:
        independent = replace(batch, header=replace(batch.header, dependencies={}))
        return offer(self, independent, *joined, expected=expected)

    patches.replace(Inbox, "offer", bare)


def names_no_dependencies(patches: Patches) -> None:
    """A batch does not name its dependencies."""
    close = LocalBatch.close
    patches.replace(LocalBatch, "close", lambda self, previous, _: close(self, previous, {}))


def stages_before_observed_entries_arrive(patches: Patches) -> None:
    """A write is staged before the entries of its ``Observed`` have arrived."""
    patches.replace(Pending, "covered", lambda self, vector: True)


def answers_before_it_is_covered(patches: Patches) -> None:
    """A wait for a context is answered at once."""

    def wait(self: Replica, ticket: Any, *_: Any) -> list[Effect]:
        return [Reply(ticket, self.context)]

    patches.replace(Replica, "wait", wait)


def order_ignores_received_batches(patches: Patches) -> None:
    """The order of the hybrid clock does not advance when a batch is received."""
    patches.replace(HybridClock, "receive", lambda self, order: None)


def clock_steps_back_after_a_restart(patches: Patches) -> None:
    """After a restart, the hybrid clock starts from the machine's clock."""
    patches.replace(HybridClock, "recover", lambda self, order, physical_us: None)
    patches.replace(Replica, "recover_batch", _without_its_order(Replica.recover_batch))


def _without_its_order(recover_batch: Any) -> Any:
    def recover(self: Replica, batch: Batch) -> None:
        order = self.clock.order
        recover_batch(self, batch)
        self.clock.order = order

    return recover


# ------------------------------------------------------------------ joining


def last_write_wins_on_join(patches: Patches) -> None:
    """A joined entry supersedes its concurrent siblings."""

    def displace(
        slot: Slot | None, entry: Entry | None, superseded: Iterable[int], removed: list[int]
    ) -> Slot:
        if entry is None:
            plain: Slot = join_slot(slot, entry, superseded, removed)
            return plain
        removed += [old[0] for old in as_siblings(slot) if old[0] != entry[0]]
        return entry

    join_slot = patches.everywhere(_JOINERS, "join_slot", displace)


def deletes_by_name(patches: Patches) -> None:
    """A removal removes everything in its place, not only the dots that its writer had observed."""

    def clear(
        slot: Slot | None, entry: Entry | None, superseded: Iterable[int], removed: list[int]
    ) -> Slot:
        if entry is not None:
            plain: Slot = join_slot(slot, entry, superseded, removed)
            return plain
        removed += [old[0] for old in as_siblings(slot)]
        return EMPTY

    join_slot = patches.everywhere(_JOINERS, "join_slot", clear)


def forgets_part_of_a_supersession(patches: Patches) -> None:
    """A write that supersedes several siblings lists only the first of them."""

    def first_only(superseded: tuple[int, ...], dot: int) -> Any:
        return as_column_item(superseded[:1], dot)

    as_column_item = patches.everywhere((staging, staging_bulk), "as_column_item", first_only)


def supersedes_what_was_not_observed(patches: Patches) -> None:
    """A write supersedes everything that its replica holds of the place."""
    patches.replace(StagedView, "supersede", StagedView.supersede_all)


def trust_ignored(patches: Patches) -> None:
    """A write supersedes entries of higher trust than its author's."""

    def all_of_them(self: StagedView, entries: Iterable[Entry]) -> tuple[int, ...]:
        return tuple(entry[0] for entry in entries)

    patches.replace(StagedView, "supersede_all", all_of_them)


def digest_ignores_removals(patches: Patches) -> None:
    """The digest counts added entries, but not removed ones."""
    patches.replace(DotDigest, "remove", lambda self, dots: None)
    patches.replace(DotDigest, "remove_before", lambda self, first_dot, distances: None)


def drops_the_expired_on_join(patches: Patches) -> None:
    """A replica does not join entries that have expired by its own clock."""
    stage = Replica.stage
    now_us = 0

    def stage_now(self: Replica, at_us: int) -> list[Effect]:
        nonlocal now_us
        now_us = at_us + self.clocks.date_lead_us
        return stage(self, at_us)

    join = Overlay.join

    def join_living(self: Overlay, segment: Segment) -> None:
        expires_at_us = segment.stamp.expires_at_us
        if expires_at_us is None or expires_at_us > now_us:
            join(self, segment)

    patches.replace(Replica, "stage", stage_now)
    patches.replace(Overlay, "join", join_living)


def collects_expired_without_a_delta(patches: Patches) -> None:
    """A timer removes expired entries from the state without writing a delta."""
    due = ExpiryQueue.due

    def drop(self: ExpiryQueue, now_us: int, state: Any, *more: Any) -> tuple[None, bool]:
        transaction, needs_proof = due(self, now_us, state, *more)
        overlay = Overlay(state)
        for step in () if transaction is None else transaction.steps:
            assert isinstance(step, Operation)
            place = state.table(step.space, step.datatype)
            name, dots, _ = step.arguments
            over, base = overlay.names(place, step.key)
            held = base.get(name if place.nested else step.key)
            removed = overlay.removed_of(step.space)
            over[name if place.nested else step.key] = joining.join_slot(held, None, dots, removed)
            overlay.emptied = True
        overlay.publish()
        return None, needs_proof

    patches.replace(ExpiryQueue, "due", drop)


def never_removes_the_expired(patches: Patches) -> None:
    """No replica writes removals of expired entries."""
    patches.replace(ExpiryQueue, "due", lambda self, *_: (None, False))
    patches.replace(ExpiryQueue, "next_us", lambda self: None)


def deletes_by_its_own_clock(patches: Patches) -> None:
    """A node believes its wall clock when it removes entries and cuts streams."""
    patches.replace(Clocks, "believed_lead_us", property(lambda self: self.wall_lead_us))


def dates_by_an_outvoted_clock(patches: Patches) -> None:
    """A node dates writes by its wall clock, whatever its peers show."""
    patches.replace(Clocks, "stamp_us", lambda self, now_us: now_us + self.wall_lead_us)


def retention_follows_the_wall_clock(patches: Patches) -> None:
    """A policy cuts events by the wall clock."""
    patches.replace(Executor, "believed_us", lambda self: self.wall_us())


def absent_members_hold_back_nothing(patches: Patches) -> None:
    """A node removes what a member beyond a partition may have prolonged."""
    patches.replace(RemovalRounds, "proven_for", lambda self, dot: self.proven_us)


# ------------------------------------------------------------------ the order of effects


def acknowledges_before_the_fsync(patches: Patches) -> None:
    """Callers are answered when their group commit is handed to the disk."""
    persist = Executor._persist

    def hasty(self: Executor, flight: Flight) -> None:
        for reply in self.engine.replica._answers(flight):
            if type(reply.ticket) is not Transaction:
                answer(reply)
        persist(self, flight)

    patches.replace(Executor, "_persist", hasty)


def publishes_before_the_fsync(patches: Patches) -> None:
    """A group commit is published, sent and answered while the disk still writes it."""

    def hasty(self: Executor, flight: Flight) -> None:
        work = partial(write_flight, self.store, flight, self.clocks.stamp_us(self.steady_us()))

        def written(_: Any, error: BaseException | None) -> None:
            self.note_landed(flight)
            if isinstance(error, StoreError):
                self.store.reopen()

        self.run_in_store(work, written)
        self.attempt(lambda: self.engine.persisted(flight, self.steady_us()))

    patches.replace(Executor, "_persist", hasty)


def reuses_a_dot_after_a_failed_commit(patches: Patches) -> None:
    """A failed commit counts as lost, and its sequences are used again."""
    _judge_failed_commits(patches, {})
    append = open_transaction.PendingWrites.append

    def anywhere(self: open_transaction.PendingWrites, records: Any, arrived_at_us: int) -> None:
        # The store's own check against reused dots has to be disabled as well.
        self.heads.clear()
        append(self, records, arrived_at_us)

    patches.replace(open_transaction.PendingWrites, "append", anywhere)


class _Everything(dict[int, int]):
    """The heads of a store that seems to hold every sequence."""

    def get(self, key: int, default: Any = None) -> Any:
        return 1 << 62


def keeps_a_failed_commit(patches: Patches) -> None:
    """A failed commit counts as durable, and its callers get an acknowledgement."""
    _judge_failed_commits(patches, _Everything())


def _judge_failed_commits(patches: Patches, heads: dict[int, int]) -> None:
    """Judge a failed commit by these heads instead of those in the store."""
    mend = Executor._mend

    def judge(self: Executor, flight: Flight, error: StoreError) -> Procedure[None]:
        real = mend(self, flight, error)
        reading = InStore(self.store.heads)
        try:
            step = next(real)
            while True:
                try:
                    outcome = yield step
                except CrdtmemError as again:
                    step = real.throw(again)
                else:
                    step = real.send(heads if step == reading else outcome)
        except StopIteration:
            return

    patches.replace(Executor, "_mend", judge)


def forgets_a_failed_flights_batches(patches: Patches) -> None:
    """Remote batches of a failed commit are dropped, but never requested again."""
    patches.replace(Inbox, "give_back", lambda self, batches: None)


# ------------------------------------------------------------------ transactions and clients


def half_a_transaction(patches: Patches) -> None:
    """The operations of a transaction are committed one by one."""
    submit = Engine.submit

    def piecemeal(
        self: Engine, ticket: Any, transaction: Transaction, now_us: int, **waits: Any
    ) -> list[Effect]:
        self.replica.flight_deltas = 1
        parts = list(_single_steps(transaction.steps))
        if len(parts) > _FEW:
            return submit(self, ticket, transaction, now_us, **waits)
        effects: list[Effect] = []
        for step in parts[:-1]:
            part = Transaction(author=transaction.author, trust=transaction.trust)
            part.metadata = transaction.metadata
            part.steps.append(step)
            effects += submit(self, None, part.finalize(self.limits), now_us, **waits)
        transaction.steps = parts[-1:]
        return effects + submit(self, ticket, transaction.finalize(self.limits), now_us, **waits)

    patches.replace(Engine, "submit", piecemeal)


def _single_steps(steps: Iterable[PutRun | Operation]) -> Iterable[PutRun | Operation]:
    for step in steps:
        if isinstance(step, Operation):
            yield step
            continue
        for key, value in zip(step.keys, step.values, strict=True):
            run = type(step)(step.space, step.datatype)
            run.keys.append(key)
            run.values.append(value)
            yield run


def forgets_operation_ids(patches: Patches) -> None:
    """A repeated operation id is not recognised, and no copy is compensated."""
    patches.replace(KnownOperations, "find", lambda self, identity: None)
    copies_are_not_compensated(patches)


def copies_are_not_compensated(patches: Patches) -> None:
    """The second copy of a retried operation is not compensated."""
    patches.replace(Retries, "due", lambda self, *_: [])


def writer_holds_another_operation_id(patches: Patches) -> None:
    """A writer's entries hold another operation id than its batch; the digests stay equal."""

    def decode_stamp(*origin_and_metadata: Any) -> Stamp:
        *origin, metadata = origin_and_metadata
        return decoded(*origin, {**metadata, OPERATION_ID: b"other"})

    decoded = patches.replace(staging, "decode_stamp", decode_stamp)


def conditions_are_not_checked(patches: Patches) -> None:
    """A conditional write succeeds, whatever its place holds."""
    patches.replace(apply_operation, "require_observed", lambda key, held, observed, now_us: None)


def sibling_limit_ignored(patches: Patches) -> None:
    """A blind write succeeds beyond the limit on siblings."""
    patches.replace(apply_operation, "is_limited", lambda held, options: False)
    patches.replace(apply_operation, "check_sibling_limit", lambda overlay, run, limits: None)


def answers_durable_everywhere(patches: Patches) -> None:
    """A wait for ``majority`` or ``all`` ends when the write is durable on its own node."""
    patches.replace(DurabilityWaits, "_regions_counted", lambda self, holders: self.regions())


def late_copies_stay(patches: Patches) -> None:
    """The copy of a retried write stays after a later write has replaced its other copy."""
    patches.replace(LateCopies, "_removals", lambda self, _overlay: iter(()))
