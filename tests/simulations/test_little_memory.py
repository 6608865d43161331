"""A region with memory for a quarter of what the others write never exceeds it, and catches up."""

from __future__ import annotations

from dataclasses import replace

import pytest

from simulations.node import Machine
from simulations.plan import Injection
from simulations.runner import Run
from simulations.world import Watcher
from tests.simulations.worlds import WORLDS


class Peaks(Watcher):
    """Notes the most memory that each machine has used in the safety phase."""

    def __init__(self) -> None:
        self.bytes: dict[str, int] = {}

    def published(self, machine: Machine) -> None:
        if not machine.world.heals:
            used_bytes = machine.memory.used_bytes()
            self.bytes[machine.name] = max(self.bytes.get(machine.name, 0), used_bytes)


# The workload also pops and deletes logs, so only some seeds let them grow far enough.
@pytest.mark.slow
@pytest.mark.parametrize("seed", [6, 10])
def test_region_with_a_quarter_of_the_memory_stays_below_its_ceiling(seed: int) -> None:
    plan = WORLDS["small_region"](seed)
    small, ceiling = plan.machines[-1].name, 4_000
    limited = {"machine": small, "bytes": ceiling, "for_us": plan.safety_us}
    plan = replace(plan, injections=(Injection(0, "little_memory", limited),))
    run = Run(plan, checkers=["memory", "liveness", "acknowledged"])
    peaks = Peaks()
    run.world.watchers.append(peaks)
    outcome = run.play()
    assert outcome.passed, outcome.message
    assert peaks.bytes.pop(small) <= ceiling
    assert min(peaks.bytes.values()) > 3 * ceiling


def test_node_above_its_limit_takes_changes_again_after_the_limit_is_raised() -> None:
    plan = WORLDS["small_region"](6)
    small, raised_us = plan.machines[-1].name, plan.safety_us // 2
    limits = [(0, 1), (raised_us, 1 << 30)]
    injections = tuple(
        Injection(at_us, "little_memory", {"machine": small, "bytes": size, "for_us": 1 << 40})
        for at_us, size in limits
    )
    outcome = Run(replace(plan, injections=injections), checkers=["memory", "liveness"]).play()
    assert outcome.passed, outcome.message
