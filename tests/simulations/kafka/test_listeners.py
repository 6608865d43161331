"""Kafka's listeners keep their rules in random plans, and the scenarios notice a broken rule."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crdtmem.node.kafka.lines import numbered
from simulations.random_plans import draw_plan
from simulations.runner import run
from simulations.simulated_stage import run_scenario
from simulations.world import World
from tests.simulations.kafka.listeners import KafkaListeners
from tests.support.depth import deep

FAILOVER, PARTITIONS = (
    str(Path(__file__).with_name(name)) for name in ("failover.py", "partitions.py")
)

BROKEN: dict[str, tuple[str, Any, str, str]] = {
    "numbers before they are stable": (
        "directory.numbered",
        lambda records, _: numbered(records, lambda _: True),
        PARTITIONS,
        "and has been",
    ),
    "claims that wait for nobody": ("placement.CLAIM_PATIENCE_MS", 0, FAILOVER, "only one"),
    "dead nodes that keep their claims": (
        "directory.Directory._is_alive",
        lambda *_: True,
        FAILOVER,
        "still no group",
    ),
}
"""What is replaced by what, the scenario that notices it, and words of its message."""


@pytest.mark.parametrize("name", BROKEN)
def test_scenario_notices_a_broken_rule(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    target, replacement, scenario, words = BROKEN[name]
    monkeypatch.setattr(f"crdtmem.node.kafka.{target}", replacement)
    assert words in run_scenario(scenario).message


@pytest.mark.parametrize("scenario", [FAILOVER, PARTITIONS], ids=["failover", "partitions"])
def test_scenario_holds_and_repeats_exactly(scenario: str) -> None:
    first, second = run_scenario(scenario), run_scenario(scenario)
    assert first.passed, f"{first.verdict}, {first.checker}: {first.message}"
    assert first.trace_hash == second.trace_hash


def add_listeners(world: World) -> None:
    """Start a group with members in every region, and one with a single member."""
    kafka, homes = KafkaListeners(world), sorted({one.region for one in world.machines.values()})
    for home in homes:
        kafka.consume("billing", home)
    kafka.consume("audit", homes[0])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2, 2 + deep(100, usually=2)))
def test_listeners_keep_their_rules_under_random_faults(seed: int) -> None:
    # Listeners learn from the mesh who is alive, so only plans with one count.
    plan = next(one for one in map(draw_plan, range(100 * seed, 100 * seed + 100)) if one.mesh)
    outcome = run(plan, mutate=add_listeners)
    assert outcome.passed, f"plan {plan.seed}, {outcome.checker}: {outcome.message}"
