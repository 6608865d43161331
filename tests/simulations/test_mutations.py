"""Tests that the simulator detects every planted mutation, and that every checker detects one."""

from __future__ import annotations

from typing import Any

import pytest

from simulations.checkers import CHECKERS
from simulations.runner import Outcome, run
from tests.simulations.mutations import MUTATIONS
from tests.simulations.planted.vocabulary import Mutation, Patches
from tests.simulations.worlds import WORLDS

NAMES = sorted(MUTATIONS)
QUICK = {
    "answers_before_it_is_covered",
    "answers_durable_everywhere",
    "broadcasts_are_not_remembered",
    "checkpoint_beside_a_flight",
    "clock_steps_back_after_a_restart",
    "collects_expired_without_a_delta",
    "deletes_by_name",
    "final_before_all_survivors_know",
    "forgets_part_of_a_supersession",
    "half_a_transaction",
    "last_write_wins_on_join",
    "latest_edit_hides_the_others",
    "only_whole_frames_end_a_silence",
    "outdated_views_bring_back_departed_members",
    "fact_index_misses_changes",
    "queue_has_no_bound",
    "reads_of_the_past_miss_a_change",
    "sibling_limit_ignored",
    "skips_dependencies",
    "spends_the_rights_of_others",
    "supersedes_what_was_not_observed",
    "trust_ignored",
}
"""Mutations that one short run finds, each by another checker; the others are slow."""

ENOUGH = 30
NOT_WHOLE = {"forks"}
"""Worlds that nobody comes out of whole: a copy that nothing gives away, known to half of all."""


def outcome(mutation: Mutation, seed: int, *catchers: str) -> Outcome:
    """Run a mutation's world with a seed and these checkers."""
    plan = WORLDS[mutation.world](seed)
    with mutation.planted():
        return run(plan, checkers=catchers)


@pytest.mark.parametrize(
    "name",
    [name if name in QUICK else pytest.param(name, marks=pytest.mark.slow) for name in NAMES],
)
def test_checker_catches_the_planted_mutation(name: str) -> None:
    """The known seed comes first. The others are for changes of timing, which may spoil it."""
    mutation = MUTATIONS[name]
    catcher = mutation.catchers[0]
    seeds = dict.fromkeys((mutation.seed, *range(1, mutation.seeds + 1)))
    found = (outcome(mutation, seed, catcher) for seed in seeds)
    assert any(one.checker == catcher for one in found), mutation.breaks


@pytest.mark.slow
@pytest.mark.parametrize("world", sorted({mutation.world for mutation in MUTATIONS.values()}))
def test_same_world_passes_without_the_mutation(world: str) -> None:
    """Otherwise the failure with the mutation would prove nothing."""
    here = [mutation for mutation in MUTATIONS.values() if mutation.world == world]
    catchers = {mutation.catchers[0] for mutation in here}
    found = run(WORLDS[world](here[0].seed), checkers=sorted(catchers))
    # What cannot end well may at least not be blamed on what is planted.
    assert found.passed or (world in NOT_WHOLE and found.checker not in catchers), found


def test_every_checker_is_tripped() -> None:
    """A checker that detects no mutation proves nothing."""
    assert {mutation.catchers[0] for mutation in MUTATIONS.values()} == CHECKERS.keys()


def test_every_mutation_describes_what_it_breaks() -> None:
    assert MUTATIONS.keys() >= QUICK
    assert len(MUTATIONS) >= ENOUGH
    assert all(mutation.breaks for mutation in MUTATIONS.values())


def test_undone_mutations_leave_every_attribute_as_it_was() -> None:
    for name, mutation in MUTATIONS.items():
        with Patches().undoing() as patches:
            mutation.plant(patches)
            touched = list(patches.replaced)
        before: dict[tuple[int, str], Any] = {}
        for owner, attribute, value in touched:
            # The first replacement of an attribute found what belongs there.
            before.setdefault((id(owner), attribute), value)
            assert vars(owner)[attribute] is before[id(owner), attribute], name
        assert touched, name
