"""Runs the longest scenario, which has a slice of its own."""

import pytest

from simulations.simulated_stage import run_scenario


@pytest.mark.timeout(3_600)
def test_thousand_members_come_and_go_without_an_operator() -> None:
    outcome = run_scenario("thousand_members_come_and_go")
    assert outcome.passed, f"{outcome.verdict}, {outcome.checker}: {outcome.message}"
    assert outcome.reached["a member retired"] > 400
    assert "an eviction proposed" not in outcome.reached
