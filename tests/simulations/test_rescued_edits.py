"""Tests that edits merge after they were made on members that were removed meanwhile."""

from __future__ import annotations

from dataclasses import replace

import pytest

from simulations.checkers.merges import Merges
from simulations.checkers.operations import Operations
from simulations.plan import Injection, Plan
from simulations.runner import run
from tests.simulations.worlds import Recipe

_SECOND = 1_000_000


def plan_with_rescues(seed: int) -> Plan:
    """Return a plan in which half of the clients edit beside two members that are cut off."""
    plan = Recipe(("edits",), machines=3, rate_per_s=1.5, safety_s=90.0, liveness_s=120.0)(seed)
    pods = {"peers": [plan.machines[0].name], "ends": ["stays"] * 2}
    cut = {"for_us": 12 * _SECOND, "cut_us": 50 * _SECOND}
    steps = [
        replace(
            step,
            machine=-1 - step.client // 2 if step.client % 2 else step.machine,
            arguments={**step.arguments, "session": False},
        )
        for step in plan.steps
    ]
    return replace(
        plan,
        config={"evict_after_us": 10 * _SECOND, "remove_after_us": 12 * _SECOND},
        steps=tuple(steps),
        injections=(Injection(0, "short_lived", pods | cut),),
    )


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_rescued_edits_merge_with_those_of_the_members_that_stayed(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rescued: list[bool] = []
    finished = Merges.finished

    def counting(checker: Merges) -> None:
        finished(checker)
        rescued.extend(one.is_rescue for one in checker.history.index(Operations).found)

    monkeypatch.setattr(Merges, "finished", counting)
    outcome = run(plan_with_rescues(seed))
    assert outcome.passed, outcome.message
    assert any(rescued)
