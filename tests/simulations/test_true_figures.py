"""The times and verdicts that scenarios report about a catch-up."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem.replication.session import SyncConfig
from simulations.scenarios import SCENARIOS
from simulations.simulated_stage import run_scenario

FIVE = ("eu-central", "us-east", "us-west", "ap-south", "sa-east")


def played(play):
    return run_scenario(replace(next(iter(SCENARIOS.values())), play=play), 7)


def test_outcome_has_the_time_of_the_catch_up():
    measured = []

    def play(stage):
        stage.regions("eu-west", "us-east")
        stage.start()
        stage.cut("eu-west")
        for number in range(20):
            stage.write_noise("eu-west", f"page {number}", 10_000)
        stage.run(30)
        stage.heal()
        stage.links("eu-west", kib_per_s=4)
        measured.append(stage.converge(within_s=300))

    outcome = played(play)
    assert outcome.passed
    assert 30 < outcome.converged_us / 1e6 == pytest.approx(measured[0], abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("heals", [True, False])
def test_steady_writes_fail_convergence_only_if_a_region_stays_behind(heals):
    measured = []

    def play(stage):
        stage.regions(*FIVE)
        stage.start()
        stage.load("registers", rate_per_s=60, for_s=12)
        stage.cut("ap-south")
        stage.run(3)
        if heals:
            stage.heal()
        measured.append(stage.converge(within_s=6))

    assert played(play).verdict == ("pass" if heals else "liveness")
    assert [0 < seconds < 2 for seconds in measured] == [True] * heals


def long_cut(stage, seconds=3_600, **settings):
    stage.allow_large_values(**settings)
    stage.regions("eu-central", "us-east", "ap-south")
    stage.start()
    stage.cut("ap-south")
    for number in range(seconds):
        stage.write_noise("eu-central", f"k{number}", 200)
        stage.run(1)
    stage.heal()
    stage.converge(within_s=120)


@pytest.mark.deep
def test_probes_and_acknowledgements_of_an_hour_are_no_second_copy():
    assert played(long_cut).passed


@pytest.mark.deep
def test_storm_of_probes_is_a_violation():
    outcome = played(lambda stage: long_cut(stage, 300, sync__ping_us=SyncConfig().ping_us // 100))
    assert (outcome.verdict, outcome.checker) == ("safety", "traffic")
