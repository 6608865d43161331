"""Tests that scenarios have the same verdict with real processes as in the simulator."""

from __future__ import annotations

from pathlib import Path

import pytest

from simulations.errors import BadPlan
from simulations.real_stage import RealStage, run_real
from simulations.scenarios import SCENARIOS
from simulations.simulated_stage import run_scenario
from simulations.stage import Scenario, Stage


@pytest.mark.slow
def test_scenario_holds_in_both_worlds() -> None:
    simulated, real = run_scenario("evicted_returns"), run_real("evicted_returns")
    assert (simulated.verdict, real.verdict) == ("pass", "pass"), real.message
    assert real.calls["ok"] > 100


@pytest.mark.slow
def test_failed_expectation_also_fails_with_processes() -> None:
    def play(stage: Stage) -> None:
        stage.regions("eu-west", "us-east")
        stage.start()
        stage.cut("us-east")
        stage.write("eu-west", "k", 1)
        stage.run(10)
        stage.expect(stage.read("us-east", "k") == 1, "a cut link carries a write")

    planted = Scenario("planted", "Planted", "What must hold does not.", play)
    simulated, real = run_scenario(planted), run_real(planted)
    assert (simulated.verdict, simulated.checker) == (real.verdict, real.checker)
    assert real.verdict == "safety"


@pytest.mark.parametrize("name", [n for n, s in SCENARIOS.items() if s.simulator_only])
def test_simulator_only_scenarios_name_their_reason(name: str) -> None:
    with pytest.raises(BadPlan, match="for the simulator only"):
        run_real(name)


def test_real_stage_refuses_unsupported_faults_and_cleans_up() -> None:
    with RealStage(1, 0.1, lambda _: None) as stage:
        folder: Path = stage._folder
        stage.regions("eu-west")
        for verb in (stage.mend_disks, lambda: stage.clock("eu-west", jump_s=1)):
            with pytest.raises(BadPlan, match="simulator"):
                verb()
        assert folder.exists()
    assert not folder.exists()
