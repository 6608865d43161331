"""The table of planted mutations: defects that the simulator must detect.

Each row has the mutation (see ``planted/vocabulary``), the world in which it shows, the checker
that detects it, and the seed. The checker watches alone, so that no other can hide a failure of it.
To find a seed for a new mutation, choose a world and first try all checkers with many seeds.

Every world is in ``WORLDS`` and every checker in ``CHECKERS``. Every checker is the first one of
some mutation.
"""

from __future__ import annotations

from typing import Final

from tests.simulations.planted import (
    datatypes,
    edits,
    groups,
    kernel,
    membership,
    mesh,
    packing,
    store,
    subjects,
    sync,
    tasks,
)
from tests.simulations.planted.vocabulary import Mutation, Plant


def _plant(plant: Plant, world: str, *catchers: str, seed: int, seeds: int = 10) -> Mutation:
    return Mutation(plant, (plant.__doc__ or "").strip(), world, catchers, seed, seeds)


_ALL: Final = (
    # ---------------------------------------------------------------- kernel
    _plant(kernel.skips_dependencies, "registers", "delivery", seed=1),
    _plant(kernel.names_no_dependencies, "registers", "sessions", seed=1),
    _plant(kernel.stages_before_observed_entries_arrive, "sessions", "sessions", seed=1),
    _plant(kernel.answers_before_it_is_covered, "sessions", "sessions", seed=1),
    _plant(kernel.order_ignores_received_batches, "clocks", "clocks", seed=1),
    _plant(kernel.clock_steps_back_after_a_restart, "clocks", "clocks", seed=3),
    _plant(kernel.last_write_wins_on_join, "registers", "reads", seed=1),
    _plant(kernel.deletes_by_name, "registers", "agreement", seed=2),
    _plant(kernel.forgets_part_of_a_supersession, "registers", "state_rebuild", seed=1),
    _plant(kernel.supersedes_what_was_not_observed, "sessions", "conditions", seed=1),
    _plant(kernel.digest_ignores_removals, "registers", "oracle", seed=1),
    _plant(kernel.drops_the_expired_on_join, "expiring", "oracle", seed=1),
    _plant(kernel.collects_expired_without_a_delta, "expiring", "oracle", seed=1),
    _plant(kernel.never_removes_the_expired, "expiring", "expiry", seed=1),
    _plant(kernel.deletes_by_its_own_clock, "wrong_clocks", "expiry", seed=1),
    _plant(kernel.dates_by_an_outvoted_clock, "wrong_clocks", "expiry", seed=1),
    _plant(kernel.retention_follows_the_wall_clock, "wrong_clocks", "expiry", seed=2),
    _plant(kernel.absent_members_hold_back_nothing, "leases", "expiry", seed=1),
    _plant(kernel.acknowledges_before_the_fsync, "disks", "acknowledged", seed=1),
    _plant(kernel.publishes_before_the_fsync, "crashes", "identities", seed=4),
    _plant(kernel.reuses_a_dot_after_a_failed_commit, "disks", "identities", seed=2),
    _plant(kernel.keeps_a_failed_commit, "disks", "durability", seed=1),
    _plant(kernel.forgets_a_failed_flights_batches, "disks", "liveness", seed=1),
    _plant(kernel.half_a_transaction, "ledgers", "transactions", seed=1),
    _plant(kernel.forgets_operation_ids, "retrying", "counters", seed=21, seeds=30),
    _plant(kernel.copies_are_not_compensated, "retrying", "counters", seed=9, seeds=20),
    _plant(kernel.late_copies_stay, "freezes", "lasting_clients", "semantics", seed=22, seeds=30),
    _plant(kernel.writer_holds_another_operation_id, "registers", "agreement", seed=1),
    _plant(kernel.conditions_are_not_checked, "registers", "conditions", seed=1),
    _plant(kernel.trust_ignored, "trust", "trust", seed=1),
    _plant(kernel.sibling_limit_ignored, "tight", "sibling_limit", seed=1),
    _plant(kernel.answers_durable_everywhere, "registers", "durability", seed=1),
    # ---------------------------------------------------------------- store
    _plant(store.every_other_fsync_is_skipped, "crashes", "durability", seed=1),
    _plant(store.recovers_without_the_last_batch, "crashes", "recovery", seed=1),
    _plant(store.recovers_without_the_checkpoint, "crashes", "oracle", seed=1),
    _plant(store.checkpoint_position_noted_at_the_end, "crashes", "recovery", seed=1),
    _plant(store.checkpoint_beside_a_flight, "checkpoints", "recovery", seed=5),
    _plant(store.cuts_the_log_above_the_checkpoint, "transfers", "recovery", seed=9, seeds=20),
    _plant(store.continues_its_id_after_a_torn_tail, "disks", "recovery", seed=62),
    _plant(store.continues_its_id_after_a_restore, "identities", "identities", seed=1),
    _plant(store.ignores_another_history_of_its_id, "copies", "liveness", seed=1),
    _plant(store.ignores_the_quarantine, "given_up", "recovery", seed=1),
    _plant(store.forgets_the_verdict, "evictions", "identities", seed=1),
    # ---------------------------------------------------------------- sync
    _plant(sync.acknowledges_what_is_not_durable, "disks", "durability", seed=3),
    _plant(sync.sent_counts_as_acknowledged, "registers", "durability", seed=1),
    _plant(sync.requests_are_never_repeated, "differences", "liveness", seed=1),
    _plant(sync.later_batches_put_off_requests, "growing", "liveness", seed=1),
    _plant(sync.forwards_nothing, "streams", "liveness", seed=1),
    _plant(sync.never_requests_dropped_batches_again, "tight", "liveness", seed=1),
    _plant(sync.gaps_are_ignored, "transfers", "liveness", seed=1),
    _plant(sync.credit_is_never_returned, "tight", "liveness", seed=1),
    _plant(sync.inbox_has_no_bound, "relays", "bounds", seed=2),
    _plant(sync.batches_are_joined_without_memory, "small_region", "memory", seed=1),
    _plant(sync.snapshot_brings_back_what_was_removed, "transfers", "resurrection", seed=1),
    _plant(sync.snapshot_replaces_what_was_written_since, "transfers", "joins", seed=1),
    _plant(sync.snapshot_claims_more_than_it_holds, "transfers", "oracle", seed=4),
    _plant(sync.snapshot_lacks_the_writers_region, "transfers", "phantoms", seed=1),
    _plant(sync.queue_has_no_bound, "crowd", "bounds", seed=2),
    _plant(sync.takes_frames_unchecked, "noise", "identities", seed=4),
    _plant(sync.hash_chain_is_not_checked, "forks", "delivery", seed=1),
    _plant(sync.difference_ignores_what_came_since, "differences", "oracle", seed=1),
    _plant(sync.takes_absence_for_evidence, "forgetting", "repair", seed=2),
    _plant(sync.only_whole_frames_end_a_silence, "thin", "traffic", seed=1),
    _plant(sync.requests_ignore_arriving_bytes, "thin", "traffic", seed=1),
    _plant(sync.broken_frames_begin_again, "thin", "traffic", seed=2, seeds=40),
    # ---------------------------------------------------------------- packed tables
    _plant(packing.stale_chunks_are_sent, "packed_transfers", "snapshots", seed=1),
    _plant(packing.unpacked_tables_keep_their_chunks, "shelves", "oracle", seed=2),
    _plant(packing.unreadable_chunks_count_as_empty, "shelves", "oracle", seed=1),
    _plant(packing.replaced_chunks_stay_on_the_shelf, "packed_persons", "erasure", seed=1),
    # ---------------------------------------------------------------- membership
    _plant(membership.stability_ignores_a_member, "removals", "stability", seed=2),
    _plant(membership.stability_counts_early, "relays", "stability", seed=1),
    _plant(membership.collects_before_stability, "removals", "stability", seed=1),
    _plant(membership.writes_before_its_admission, "evictions", "durability", seed=1),
    _plant(membership.evicted_replicas_keep_writing, "evictions", "liveness", seed=1),
    _plant(membership.final_before_all_survivors_know, "given_up", "membership", seed=1),
    _plant(membership.joins_deltas_beyond_a_cut, "given_up", "membership", seed=1),
    _plant(membership.every_replica_decides_about_tasks, "tasks", "tasks", seed=1),
    _plant(membership.silent_members_are_never_proposed, "pods", "former_members", seed=1),
    _plant(membership.erasures_wait_for_former_members, "pods", "former_members", seed=5),
    _plant(membership.silence_evicts_a_lasting_member, "pods", "former_members", seed=1),
    _plant(membership.retirement_waits_for_no_heir, "pods", "acknowledged", seed=1),
    _plant(membership.absence_ends_the_membership, "absences", "lasting_clients", seed=3),
    _plant(membership.returning_members_rescue_nothing, "pods", "rescues", seed=8, seeds=20),
    # ---------------------------------------------------------------- tasks
    _plant(tasks.homes_ignore_due_times, "tasks", "task_decisions", seed=1),
    _plant(tasks.late_workers_overrule_cancellations, "tasks", "task_decisions", seed=1),
    _plant(tasks.ended_leases_drop_their_tasks, "tasks", "task_decisions", seed=1),
    # ---------------------------------------------------------------- the mesh
    _plant(mesh.dead_members_are_never_contacted, "apart", "mesh_convergence", seed=1),
    _plant(mesh.generation_never_rises, "restarts", "incarnations", seed=1),
    _plant(mesh.dead_members_count_as_departed, "apart", "departures", seed=1),
    _plant(mesh.outdated_views_bring_back_departed_members, "leaving", "departures", seed=7),
    _plant(mesh.accusations_are_believed_at_once, "liars", "false_deaths", seed=1),
    _plant(mesh.broadcasts_are_not_remembered, "restarts", "broadcasts", seed=1),
    _plant(mesh.broadcasts_are_never_sent, "restarts", "broadcasts", seed=1),
    # ---------------------------------------------------------------- datatypes
    _plant(datatypes.counts_a_continued_total_again, "resetting", "counters", seed=2),
    _plant(datatypes.reset_writes_no_baselines, "resetting", "counters", seed=2),
    _plant(datatypes.collects_baselines_of_live_fields, "removals", "counters", seed=2),
    _plant(datatypes.spends_the_rights_of_others, "budgets", "budgets", seed=1),
    _plant(datatypes.bounded_counter_reclaims_stranded_rights, "budgets", "budgets", seed=1),
    _plant(datatypes.account_forgets_what_was_spent_beyond_the_cut, "stranded", "budgets", seed=1),
    _plant(datatypes.compaction_forgets_an_update, "documents", "documents", seed=1),
    _plant(datatypes.reads_return_the_latest_arrival, "registers", "agreement", seed=1),
    _plant(datatypes.reads_return_expired_entries, "expiring", "reads", seed=1),
    _plant(datatypes.collects_removals_alone, "sets", "semantics", seed=1),
    _plant(datatypes.pop_takes_all_equal_values, "queues", "semantics", seed=1),
    _plant(datatypes.facts_are_written_blind, "facts", "conditional_appends", seed=1),
    _plant(datatypes.facts_ignore_trust, "facts", "trust", seed=1),
    _plant(datatypes.deletion_removes_labels, "facts", "whole_facts", seed=1),
    _plant(datatypes.labels_are_collected_too_early, "rare_facts", "whole_facts", seed=1),
    _plant(datatypes.fact_index_misses_changes, "facts", "facts", seed=2),
    _plant(datatypes.recall_index_misses_changes, "facts", "recall", seed=1),
    _plant(datatypes.reads_of_the_past_miss_a_change, "registers", "past", seed=1),
    _plant(datatypes.retention_cuts_calls_without_their_answers, "events", "streams", seed=1),
    _plant(datatypes.retention_cuts_what_a_group_has_not_read, "events", "streams", seed=1),
    _plant(datatypes.retention_cuts_what_a_member_lacks, "events", "streams", seed=1),
    _plant(datatypes.gaps_lose_an_event, "events", "streams", seed=1),
    _plant(datatypes.events_lose_their_order, "events", "streams", seed=1),
    _plant(datatypes.views_ignore_late_events, "events", "streams", seed=1),
    _plant(datatypes.groups_pass_events_unread, "events", "streams", seed=1),
    _plant(datatypes.groups_begin_again_elsewhere, "events", "streams", seed=1),
    _plant(groups.buckets_pass_events_unread, "groups", "groups", seed=1),
    _plant(groups.events_overtake_their_key, "groups", "groups", seed=1),
    _plant(groups.transactions_leave_the_position, "groups", "groups", seed=1),
    _plant(datatypes.additions_do_not_supersede_removals, "sets", "semantics", seed=6),
    # ---------------------------------------------------------------- merged edits
    _plant(edits.latest_edit_hides_the_others, "edits", "merges", seed=1),
    _plant(edits.removed_parts_return, "edits", "merges", seed=1),
    _plant(edits.merges_repeat_an_item, "edits", "merges", seed=1),
    _plant(edits.puts_leave_no_stubs, "edits", "merges", seed=1),
    _plant(edits.windows_lose_unlisted, "edits", "merges", seed=14, seeds=20),
    _plant(edits.clean_merges_are_listed, "edits", "merges", seed=1),
    # ---------------------------------------------------------------- erased subjects
    _plant(subjects.erasures_are_never_met, "persons", "erasure", seed=1),
    _plant(subjects.erasures_take_only_what_their_node_held, "persons", "erasure", seed=1),
    _plant(subjects.late_removals_keep_their_places, "persons", "erasure", seed=22, seeds=50),
    _plant(subjects.reports_count_although_erased_data_came_later, "persons", "erasure", seed=2),
    _plant(subjects.erased_bytes_stay_in_stored_snapshots, "absent_persons", "erasure", seed=3),
    _plant(subjects.erased_bytes_stay_in_the_quarantine, "evicted_persons", "erasure", seed=1),
)

MUTATIONS: Final[dict[str, Mutation]] = {mutation.plant.__name__: mutation for mutation in _ALL}
"""Every mutation by name."""
