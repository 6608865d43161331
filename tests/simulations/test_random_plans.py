"""Tests that a seed always gives the same random plan, and that plans cover every feature."""

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from simulations import random_plans
from simulations.checkers import CHECKERS
from simulations.client_steps import Step
from simulations.faults import FAULTS
from simulations.plan import Plan, world_config
from simulations.random_plans import draw_plan
from simulations.workloads import WORKLOADS

RECORDED = [name for name, workload in WORKLOADS.items() if workload.needs]
SEEDS = range(80)


@pytest.fixture(autouse=True)
def no_recordings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave out recordings, which take seconds to read and may be missing."""
    for name in RECORDED:
        monkeypatch.setattr(type(WORKLOADS[name]), "available", False)


def test_seed_always_draws_the_same_plan() -> None:
    plan = draw_plan(1).to_json()
    assert draw_plan(1).to_json() == plan
    assert Plan.from_json(plan).to_json() == plan


def test_random_plans_are_valid_and_use_every_feature() -> None:
    plans = [draw_plan(seed) for seed in SEEDS]
    known = {"fault": FAULTS, "workload": WORKLOADS, "checker": CHECKERS}
    for plan in plans:
        plan.check(known)  # type: ignore[arg-type]
        assert all(0 <= step.at_us <= plan.safety_us for step in plan.steps)
        assert all(0 <= item.at_us <= plan.safety_us for item in plan.injections)
        assert list(plan.steps) == sorted(plan.steps, key=lambda step: step.at_us)
        world_config(plan.config)
    faults = Counter(item.fault for plan in plans for item in plan.injections)
    workloads = Counter(name for plan in plans for name in plan.workloads)
    drawable = {name for name, workload in WORKLOADS.items() if not workload.needs}
    assert faults.keys() == FAULTS.keys()
    assert workloads.keys() == drawable
    assert {plan.topology for plan in plans} == {"mesh", "ring", "star"}
    assert {len(plan.machines) for plan in plans} >= {2, 3, 4, 5, 6, 7}
    assert any(not plan.injections for plan in plans)


def _recorded_steps(
    _: object, random: Random, clients: int, machines: int, duration_us: int, rate_per_s: float
) -> list[Step]:
    return [Step(random.randrange(duration_us), 0, 0, "read", {}) for _ in range(5)]


def test_recordings_only_add_steps_to_a_plan(monkeypatch: pytest.MonkeyPatch) -> None:
    """A seed depends on a recording only if the plan names it."""
    monkeypatch.setattr(random_plans, "_RECORDED", 1 / 2)
    seeds = SEEDS[:40]
    without = [draw_plan(seed) for seed in seeds]
    for name in RECORDED:
        monkeypatch.setattr(type(WORKLOADS[name]), "available", True)
        monkeypatch.setattr(type(WORKLOADS[name]), "steps", _recorded_steps)
    named: Counter[str] = Counter()
    for seed, before in zip(seeds, without, strict=True):
        plan = draw_plan(seed)
        recorded = [name for name in plan.workloads if name in RECORDED]
        named.update(recorded)
        if not recorded:
            assert plan == before
            continue
        first = 1 + max((step.client for step in before.steps), default=-1)
        kept = tuple(step for step in plan.steps if step.client < first)
        assert replace(plan, workloads=before.workloads, steps=kept) == before
        assert len(plan.steps) == len(kept) + 5
    assert named.keys() == set(RECORDED)
    assert len(seeds) / 4 < named.total() < len(seeds) * 3 / 4


def test_steady_writes_slow_down_only_for_an_inbox_that_is_too_small_for_the_round_trip() -> None:
    plans = [plan for plan in map(draw_plan, range(300)) if plan.steady_per_s]
    slowed = [plan for plan in plans if plan.steady_per_s < 20]
    assert slowed
    assert {plan.config.get("limits.early_batches_per_peer") for plan in slowed} == {3}
    assert len(slowed) < len(plans) / 5
