from __future__ import annotations

import json
from random import Random

import pytest

from crdtmem.crdt.datatypes import DATATYPES
from simulations.client import STEPS, Clients
from simulations.client_steps import KEYED, Step
from simulations.ground_truth import History
from simulations.plan import world_config
from simulations.workloads import WORKLOADS, replays
from simulations.workloads.bulky import LARGE_VALUES, bulky
from tests.simulations.ground import world_of
from tests.support.capabilities import needs
from tests.support.depth import quick_first

DRAWN = [name for name, workload in WORKLOADS.items() if not workload.needs]
RECORDED = [name for name, workload in WORKLOADS.items() if workload.needs]
SECOND = 1_000_000


def _steps(name: str, seed: int = 7, rate_per_s: float = 20.0) -> list[Step]:
    return WORKLOADS[name].steps(Random(seed), 4, 3, 10 * SECOND, rate_per_s)


@pytest.mark.parametrize("name", DRAWN)
def test_workload_draws_equal_json_steps_from_a_seed(name: str) -> None:
    steps = _steps(name)
    assert steps == _steps(name)
    assert steps != _steps(name, seed=8)
    assert [step.at_us for step in steps] == sorted(step.at_us for step in steps)
    assert 100 < len(steps) < 300
    for step in steps:
        assert step.kind in STEPS
        assert 0 <= step.client < 4
        assert 0 <= step.machine < 3
        assert json.loads(json.dumps(dict(step.arguments))) == dict(step.arguments)


@pytest.mark.smoke
@pytest.mark.parametrize("name", quick_first(DRAWN, 6))
def test_workload_runs_on_a_node(name: str) -> None:
    limits = world_config(LARGE_VALUES if name == bulky.name else {}).limits
    world = world_of(1, start=False, limits=limits)
    history = History(world)
    clients = Clients(world, history)
    world.start()
    world.run(1)
    clients.schedule(_steps(name, rate_per_s=10))
    world.run_until(lambda: clients.idle and world.elapsed_s > 12, "end of it", within_s=60)
    outcomes = [call.outcome for call in history.calls]
    assert outcomes.count("ok") > 0.4 * len(outcomes)
    # What is refused is refused for what it is, never for a step that makes no sense.
    assert not {call.code for call in history.calls} & {"unknown_name", "error", "local"}


def test_workloads_together_use_every_datatype_and_step() -> None:
    kinds: set[str] = set()
    datatypes: set[str] = set()
    for name in DRAWN:
        for step in _steps(name, rate_per_s=50):
            kinds.add(step.kind)
            datatypes.update(row[1] for row in step.arguments.get("operations", ()))
            if step.kind in KEYED:
                datatypes.add(KEYED[step.kind])
    assert kinds == STEPS.keys() - {"update"}
    assert datatypes == DATATYPES.keys()


@pytest.mark.needs_data
@pytest.mark.parametrize(
    "name",
    # Making the updates of a text takes seconds.
    [pytest.param(name, marks=[pytest.mark.slow] * (name == "editing")) for name in RECORDED],
)
def test_recordings_are_converted_to_steps(name: str) -> None:
    needs("data")
    steps = _steps(name)
    assert len(steps) > 50
    assert steps == _steps(name)
    for step in steps:
        assert json.loads(json.dumps(dict(step.arguments))) == dict(step.arguments)


def test_absent_recording_causes_a_warning(
    monkeypatch: pytest.MonkeyPatch, tmp_path: object
) -> None:
    monkeypatch.setattr(replays, "DATA", tmp_path)
    for name in RECORDED:
        with pytest.warns(UserWarning, match="absent"):
            assert _steps(name) == []
