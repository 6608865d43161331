"""Tests campaigns: their summary, the required paths, and their end."""

import ast
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from simulations import campaign as module
from simulations import random_plans
from simulations.campaign import Summary, run_campaign, run_seed
from simulations.errors import LivenessViolation, MachineFailed, TimedOut
from simulations.faults import FAULTS
from simulations.operators import refound_cluster
from simulations.plan import Injection
from simulations.random_plans import draw_plan
from simulations.rare_paths import LONG, SELDOM, SOMETIMES, SURE, Coverage
from simulations.runner import Outcome, run
from simulations.simulated_stage import run_scenario
from simulations.worker_pool import Lost
from tests.simulations.ground import admitted, put_and_wait, run_short_plan, short_plan, world_of
from tests.simulations.worlds import Recipe

SOURCES = Path(module.__file__).parent


def test_campaign_sums_up_the_outcomes_of_its_seeds() -> None:
    seen: list[int] = []
    summary = run_campaign(
        range(31, 33), jobs=1, progress=lambda so_far: seen.append(so_far.runs), work=run_short_plan
    )
    assert seen == [1, 2]
    found = summary.as_dict()
    assert (found["runs"], found["failures"], found["seeds"]) == (2, [], [31, 32])
    assert summary.exit_code == 0
    alone = [run_short_plan(seed) for seed in range(31, 33)]
    assert summary.simulated_us == sum(outcome.simulated_us for outcome in alone)
    assert summary.faults == sum((Counter(outcome.injected) for outcome in alone), Counter())
    assert summary.faults


def test_seed_whose_worker_was_late_or_died_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """``test_worker_pool`` tests the processes themselves."""
    lost = {5: Lost(late=True, exit_code=-9), 6: Lost(late=False, exit_code=-9)}

    def workers(_: object, seeds: range, *, jobs: int, within_s: float) -> Iterator[Any]:
        assert (jobs, within_s) == (1, 10.0), "both runs of a seed count"
        yield from ((seed, lost.get(seed, Outcome(seed))) for seed in seeds)

    monkeypatch.setattr(module, "run_in_workers", workers)
    summary = run_campaign(range(4, 8), jobs=1, seed_s=5.0, twice=True)
    late, died = summary.as_dict()["failures"]
    assert (late["seed"], late["verdict"], late["checker"]) == (5, "timeout", "wall clock")
    assert "10 s" in late["message"]
    assert late["repeat"] == "python -m simulations run --seed 5"
    assert (died["seed"], died["verdict"]) == (6, "crash")
    assert "-9" in died["message"]
    assert (summary.runs, summary.exit_code) == (4, MachineFailed.exit_code)


def test_violation_exit_code_outranks_timeout() -> None:
    summary = Summary(1, 2)
    summary.add(Outcome(1, verdict="timeout"))
    assert summary.exit_code == TimedOut.exit_code == 14
    summary.add(Outcome(2, verdict="liveness"))
    assert summary.exit_code == LivenessViolation.exit_code


def test_seed_with_two_different_traces_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "draw_plan", short_plan)
    assert run_seed(1, twice=True).passed
    hashes = iter(("one", "two"))

    def unsteady(_: object) -> Outcome:
        return Outcome(5, trace_hash=next(hashes))

    monkeypatch.setattr(module, "run", unsteady)
    outcome = run_seed(5, twice=True)
    assert (outcome.verdict, outcome.checker) == ("crash", "determinism")


def test_summary_lists_failures_with_repeat_command() -> None:
    summary = Summary(1, 2)
    summary.add(Outcome(2, verdict="liveness", checker="x", message="late"))
    summary.add(Outcome(1, verdict="safety", checker="y", message="wrong"))
    found = summary.as_dict()["failures"]
    assert [failure["seed"] for failure in found] == [1, 2]
    assert found[0]["repeat"] == "python -m simulations run --seed 1"
    assert summary.exit_code == 10


def test_long_campaign_fails_for_missed_paths() -> None:
    asked = {name for name, rare in SOMETIMES.items() if rare.one_in != SELDOM}
    nothing = Coverage()
    nothing.add({}, dict.fromkeys(FAULTS, 1), 10)
    assert nothing.missed == []
    nothing.add({}, dict.fromkeys(FAULTS, 1), LONG)
    assert set(nothing.missed) == asked
    nothing.add(dict.fromkeys(asked, 1), {})
    assert nothing.missed == []
    faultless = Coverage()
    faultless.add(dict.fromkeys(SOMETIMES, 1), {}, LONG)
    assert faultless.missed == [f"the fault {name}" for name in FAULTS]
    summary = Summary(1, 1)
    summary.coverage = faultless
    assert summary.exit_code == 13


def test_path_is_required_only_after_enough_opportunities() -> None:
    """A working path is missed by chance only once in e^20 campaigns."""
    rare = SOMETIMES["a torn write"]
    coverage = Coverage()
    coverage.add({}, {"pause": 1}, SURE * rare.one_in)
    coverage.add({}, {"torn_write": 2}, SURE * rare.one_in - 1)
    assert "a torn write" not in coverage.missed
    coverage.add({}, {"torn_write": 1})
    assert "a torn write" in coverage.missed


@pytest.mark.slow
def test_long_campaign_has_enough_opportunities_for_every_path(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise, a path could stop working without any failure."""
    # Recordings take seconds to read, and draw no faults.
    monkeypatch.setattr(random_plans, "_RECORDED", 0)
    drawn = Coverage()
    seeds = range(300)
    for seed in seeds:
        drawn.add({}, {injection.fault: 1 for injection in draw_plan(seed).injections})
    for name, rare in SOMETIMES.items():
        expected = drawn.opportunities[name] * LONG / len(seeds)
        assert expected > 1.2 * SURE * rare.one_in, name
    for name in FAULTS:
        # One run in fifteen at the least, by far: see what is asked of faults.
        assert drawn.struck[name] * 20 > len(seeds), name


_PAUSED = {"machine": "eu-west", "for_us": 16_000_000}
_HELD = {"pairs": [["eu-west", "us-east"], ["us-east", "eu-west"]], "for_us": 4_500_000}


@pytest.mark.parametrize(
    ("path", "drill", "fault", "arguments"),
    [
        (
            "a client gave up waiting",
            Recipe(("registers",), machines=2, safety_s=17.0, rate_per_s=4.0),
            "pause",
            _PAUSED,
        ),
        (
            "a stream dropped for its unread bytes",
            Recipe(
                ("large",),
                machines=2,
                safety_s=5.0,
                rate_per_s=40.0,
                config={"buffer_bytes": 80_000},
            ),
            "isolate",
            _HELD,
        ),
    ],
)
def test_special_plan_reaches_path_too_rare_for_campaigns(
    path: str, drill: Recipe, fault: str, arguments: dict[str, Any]
) -> None:
    plan = replace(drill(1), injections=(Injection(500_000, fault, arguments),))
    outcome = run(plan)
    assert outcome.passed, outcome.message
    assert outcome.reached[path]


@pytest.mark.slow
def test_scenario_reaches_a_resumed_snapshot() -> None:
    assert run_scenario("snapshot_over_breaking_line").reached["a snapshot resumed"]


def test_cluster_without_members_is_founded_again() -> None:
    world = world_of(2)
    old = {name: machine.device.disk.copy() for name, machine in world.machines.items()}
    for name, machine in world.machines.items():
        put_and_wait(machine, [(name, "later")])
    for name, machine in world.machines.items():
        machine.stop()
        machine.device.disk.restore(old[name])
    world.start()
    world.run(5)
    assert not any(machine.replica.writable for machine in world.up())
    refound_cluster(world)
    world.run_until(lambda: admitted(world), "cluster that may write", within_s=60)
    assert world.reached["a cluster founded anew"] == 1


def test_every_seldom_path_has_its_own_test() -> None:
    here = Path(__file__).read_text(encoding="utf-8")
    for name, rare in SOMETIMES.items():
        if rare.one_in == SELDOM:
            assert here.count(f'"{name}"') >= 1, name


def _said() -> Iterator[str]:
    """Yield, as patterns, the names in all calls of ``sometimes``."""
    sources = (path.read_text(encoding="utf-8") for path in sorted(SOURCES.rglob("*.py")))
    for source in sources:
        for node in ast.walk(ast.parse(source)) if ".sometimes(" in source else ():
            if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)):
                continue
            if node.func.attr == "sometimes":
                for part in ast.walk(node.args[0]):
                    if isinstance(part, ast.JoinedStr):
                        pieces = [
                            re.escape(str(piece.value)) if isinstance(piece, ast.Constant) else ".+"
                            for piece in part.values
                        ]
                        yield "".join(pieces)
                        break
                    if isinstance(part, ast.Constant) and isinstance(part.value, str):
                        yield re.escape(part.value)


def test_rare_path_table_matches_the_code() -> None:
    patterns = set(_said())
    for pattern in patterns:
        assert any(re.fullmatch(pattern, name) for name in SOMETIMES), pattern
    for name in SOMETIMES:
        assert any(re.fullmatch(pattern, name) for pattern in patterns), name
