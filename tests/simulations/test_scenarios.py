"""Runs every scenario as ``python -m simulations run`` does: with its own seed and whole load."""

from __future__ import annotations

import ast
import inspect
from pathlib import Path

import pytest

import simulations.scenarios
from simulations.errors import BadPlan
from simulations.scenarios import SCENARIOS, load_scenario
from simulations.simulated_stage import SimulatedStage, run_scenario
from simulations.stage import Scenario, Stage

FOLDER = Path(simulations.scenarios.__file__ or "").parent
_IN_ITS_OWN_SLICE = "thousand_members_come_and_go"


@pytest.mark.scenario
@pytest.mark.parametrize("name", [name for name in SCENARIOS if name != _IN_ITS_OWN_SLICE])
def test_scenario_holds(name: str) -> None:
    outcome = run_scenario(name)
    assert outcome.passed, f"{outcome.verdict}, {outcome.checker}: {outcome.message}"
    assert outcome.calls["ok"] > 0


def test_later_load_adds_no_task_under_the_key_of_an_earlier_one() -> None:
    stage = SimulatedStage(1)
    stage.regions("eu-west")
    stage.start()
    for _ in range(3):
        stage.load("tasks", rate_per_s=10, for_s=3)
        stage.run(5)
    assert stage.played is not None
    steps = [call.step for call in stage.played.history.calls if call.step.kind == "task"]
    added = [step.arguments["key"] for step in steps if step.arguments["do"] == "add"]
    # Tasks with a key of the user are added again on purpose.
    added = [key for key in added if not key.startswith("task/key-")]
    assert len(set(added)) == len(added) > 15


@pytest.mark.smoke
def test_table_contains_scenarios_of_every_file() -> None:
    files = {path.stem for path in FOLDER.glob("*.py")} - {"__init__"}
    assert files == {scenario.play.__module__.rpartition(".")[2] for scenario in SCENARIOS.values()}


@pytest.mark.smoke
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario_states_what_must_hold_and_uses_only_the_stage(name: str) -> None:
    scenario = SCENARIOS[name]
    assert "What must hold" in " ".join(scenario.about.split())
    assert "\n\n" in scenario.about, "a sentence, then what must hold"
    source = Path(inspect.getfile(scenario.play)).read_text(encoding="utf-8")
    # No scenario reaches past the stage, but for the map of the world.
    imported = {
        node.module for node in ast.walk(ast.parse(source)) if isinstance(node, ast.ImportFrom)
    }
    assert imported <= {"simulations.stage", "simulations.region_latency"}


# ---------------------------------------------------------------------- verdicts


def scenario_of(play: object) -> Scenario:
    return Scenario("planted", "Planted", "What must hold does not.", play)  # type: ignore[arg-type]


def test_failed_expectation_is_a_safety_violation() -> None:
    def play(stage: Stage) -> None:
        stage.regions("eu-west", "us-east")
        stage.start()
        stage.expect(stage.read("eu-west", "k") == 1, "a key is there that nobody wrote")

    outcome = run_scenario(scenario_of(play))
    assert (outcome.verdict, outcome.checker, outcome.exit_code) == ("safety", "expectation", 10)
    assert "nobody wrote" in outcome.message


def test_missed_deadline_is_a_liveness_violation() -> None:
    def play(stage: Stage) -> None:
        stage.regions("eu-west", "us-east")
        stage.start()
        stage.cut("eu-west")
        stage.write("eu-west", "k", 1)
        stage.run(1)
        stage.converge(within_s=5)

    outcome = run_scenario(scenario_of(play))
    assert (outcome.verdict, outcome.exit_code) == ("liveness", 11)


def test_exception_in_scenario_is_a_crash() -> None:
    def play(stage: Stage) -> None:
        stage.regions("eu-west")
        stage.start()
        raise ZeroDivisionError

    outcome = run_scenario(scenario_of(play))
    assert (outcome.verdict, outcome.checker) == ("crash", "ZeroDivisionError")


def test_remaining_faults_are_healed_at_the_end_of_a_scenario() -> None:
    stage = SimulatedStage(3)

    def play(stage: Stage) -> None:
        stage.regions("eu-west", "us-east", "us-west")
        stage.start()
        stage.cut("us-east")
        stage.disk("us-west", full=True)
        stage.write("us-east", "k", "alone")
        stage.run(2)
        stage.crash("eu-west")
        stage.pause("us-west")

    outcome = run_scenario(scenario_of(play), stage=stage)
    assert outcome.passed, outcome.message
    assert all(stage.is_up(machine) for machine in stage.machines)
    assert [stage.read(machine, "k") for machine in stage.machines] == ["alone"] * 3


# ---------------------------------------------------------------------- verbs


def test_stage_accepts_machine_and_region_names() -> None:
    stage = SimulatedStage(1)
    stage.regions("eu-west", "us-east", machines=2)
    stage.start(topology="hubs")
    assert stage.named("eu-west") == ["eu-west-1", "eu-west-2"]
    assert stage.named(["us-east-2", "eu-west"]) == ["us-east-2", "eu-west-1", "eu-west-2"]
    assert stage.others("eu-west") == ["us-east-1", "us-east-2"]
    with pytest.raises(BadPlan, match="nowhere"):
        stage.named("nowhere")


def test_receipt_shows_outcome_of_a_write() -> None:
    stage = SimulatedStage(1)
    stage.regions("eu-west", "us-east")
    stage.start()
    fine = stage.write("eu-west", "k", 1)
    wrong = stage.do("eu-west", "counter", "n", "increment", -1)
    assert fine.outcome == "waiting"
    stage.run(1)
    assert fine.ok
    assert (wrong.outcome, wrong.code) == ("refused", "invalid_value")
    stage.crash("us-east")
    down = stage.write("us-east", "k", 2)
    assert (down.outcome, down.code) == ("refused", "overloaded")


def test_stage_impairs_and_heals_links() -> None:
    stage = SimulatedStage(1)
    stage.regions("eu-west", "us-east")
    stage.start()
    link = stage.world.network.link("eu-west", "us-east")
    clean_us = link.latency_us
    stage.links("eu-west", loss=0.5, latency_ms=900, kib_per_s=4)
    assert (link.loss, link.latency_us, link.bytes_per_s) == (0.5, 900_000, 4_096)
    with pytest.raises(BadPlan, match="colour"):
        stage.links("eu-west", colour=3)
    stage.one_way("us-east")
    assert link.cut
    assert not stage.world.network.link("us-east", "eu-west").cut
    stage.heal()
    assert (link.loss, link.latency_us, link.bytes_per_s, link.cut) == (0.0, clean_us, 0, False)


@pytest.mark.parametrize(
    ("play", "words"),
    [
        (lambda stage: stage.fault("earthquake"), "earthquake"),
        (lambda stage: stage.load("nothing"), "nothing"),
        (lambda stage: stage.restore("eu-west"), "no backup"),
        (lambda stage: stage.regions("us-east"), "use add"),
        (lambda stage: (stage.crash("eu-west"), stage.read("eu-west", "k")), "is down"),
    ],
)
def test_stage_refuses_impossible_calls_with_reason(play: object, words: str) -> None:
    stage = SimulatedStage(1)
    stage.regions("eu-west")
    stage.start()
    with pytest.raises(BadPlan, match=words):
        play(stage)  # type: ignore[operator]


# ---------------------------------------------------------------------- files


def test_scenario_is_loaded_from_a_users_file(tmp_path: Path) -> None:
    file = tmp_path / "mine.py"
    file.write_text(
        '"""Mine. What must hold: nothing."""\nTITLE = "Mine"\nSEED = 11\n'
        'def play(stage):\n    stage.regions("eu-west")\n    stage.start()\n'
    )
    scenario = load_scenario(str(file))
    assert (scenario.name, scenario.title, scenario.seed) == ("mine", "Mine", 11)
    assert run_scenario(str(file)).seed == 11
    assert run_scenario(str(file), 12).seed == 12


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("TITLE = 'x'\ndef play(stage): ...", "docstring"),
        ("'''About.'''\ndef play(stage): ...", "TITLE"),
        ("'''About.'''\nTITLE = 'x'", "play"),
        ("'''About.'''\nimport nothing_of_that_name", "nothing_of_that_name"),
        ("def", "cannot be read"),
    ],
)
def test_invalid_scenario_file_is_refused_with_reason(
    tmp_path: Path, text: str, words: str
) -> None:
    file = tmp_path / "mine.py"
    file.write_text(text)
    with pytest.raises(BadPlan, match=words):
        load_scenario(str(file))


def test_unknown_scenario_is_refused() -> None:
    with pytest.raises(BadPlan, match="region_loss"):
        load_scenario("no_such_scenario")
