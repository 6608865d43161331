"""Tests which errors of its time a node is excused for, and which not."""

from __future__ import annotations

import pytest

from crdtmem.replica.clocks import Clocks
from simulations.checkers.beliefs import AHEAD, BEHIND, Belief
from simulations.random_plans import draw_plan
from simulations.runner import run
from simulations.world import SECOND, World
from tests.simulations.ground import world_of

HOUR_S = 3_600


@pytest.fixture
def world() -> World:
    made = world_of(3)
    made.run(15)
    return made


def jump(world: World, seconds: int, *names: str) -> None:
    for name in names:
        world.machines[name].clock.jump(seconds * SECOND)


def cut_off(world: World) -> None:
    world.network.cut(["m0"], ["m1", "m2"])
    world.run(45)


def excused_s(world: World, direction: int = AHEAD) -> int:
    """Return the excuse of ``m0`` without the second for measuring."""
    belief = Belief(world, world.machines["m0"], direction)
    return round(belief.excused_us(world.kernel.now_us) / SECOND) - 1


def excused_in_date_s(world: World) -> int:
    belief, now_us = Belief(world, world.machines["m0"], BEHIND), world.kernel.now_us
    return round(belief.excused_in_date_us(now_us, now_us) / SECOND)


def test_right_clocks_excuse_nothing(world: World) -> None:
    assert Belief(world, world.machines["m0"], AHEAD).excused_us(world.kernel.now_us) == 0


@pytest.mark.parametrize("wrong", ["m0", "m1"])
def test_one_wrong_clock_of_three_excuses_nothing(world: World, wrong: str) -> None:
    jump(world, HOUR_S, wrong)
    assert excused_s(world) == 0
    world.run(20)
    assert excused_s(world) == 0


def test_wrong_majority_excuses_its_error_until_it_is_corrected(world: World) -> None:
    jump(world, HOUR_S, "m1", "m2")
    world.run(10)
    assert (excused_s(world), excused_s(world, BEHIND)) == (HOUR_S, 0)
    jump(world, -HOUR_S, "m1")
    world.run(5)
    assert excused_s(world) == HOUR_S
    world.run(30)
    assert excused_s(world) == 0


def test_jump_without_a_witness_excuses_nothing_but_a_small_step_does(world: World) -> None:
    cut_off(world)
    jump(world, HOUR_S, "m0")
    world.run(1)
    assert excused_s(world) == 0
    jump(world, 8, "m0")
    world.run(40)
    assert excused_s(world) == 8


@pytest.mark.parametrize(("machines", "excuse_s"), [(3, 0), (1, HOUR_S)])
def test_wrong_clock_at_a_restart_excuses_only_a_node_without_peers(
    machines: int, excuse_s: int
) -> None:
    world = world_of(machines)
    for machine in world.machines.values():
        machine.stop()
    world.run(1)
    jump(world, HOUR_S, "m0")
    world.machines["m0"].start()
    world.run(60)
    assert excused_s(world) == excuse_s


def test_date_follows_a_wrong_clock_only_for_minutes_or_without_a_majority(world: World) -> None:
    jump(world, -60, "m0")
    assert excused_in_date_s(world) == 60
    jump(world, 60 - HOUR_S, "m0")
    assert excused_in_date_s(world) == 301
    cut_off(world)
    assert excused_in_date_s(world) == HOUR_S


def _restart_beside_one_peer(world: World, step_s: int, *, restarts: bool = True) -> None:
    """Let ``m0``, with a clock that is far ahead, meet only ``m1``, whose clock has stepped."""
    m0 = world.machines["m0"]
    world.machines["m2"].stop()
    world.network.cut(["m0"], ["m1"])
    world.run(45)
    jump(world, HOUR_S, "m0")
    jump(world, step_s, "m1")
    world.run(1)
    if restarts:
        m0.stop()
        m0.start()
    world.network.heal(["m0"], ["m1"])
    world.run(20)


@pytest.mark.parametrize(
    ("step_s", "restarts", "excuse_s"), [(-8, True, 8), (-8, False, 0), (-60, True, 0)]
)
def test_only_a_restarted_node_inherits_the_excuse_of_its_peer(
    world: World, step_s: int, restarts: bool, excuse_s: int
) -> None:
    _restart_beside_one_peer(world, step_s, restarts=restarts)
    assert excused_s(world, BEHIND) == excuse_s


def test_restarted_node_dates_by_the_belief_of_its_only_peer(world: World) -> None:
    _restart_beside_one_peer(world, -8)
    m0 = world.machines["m0"]
    assert round((m0.clock.error_us + m0.engine.clocks.correction_us) / SECOND) == -8
    assert excused_in_date_s(world) == 9


def test_random_world_with_three_wrong_clocks_passes() -> None:
    outcome = run(draw_plan(9593))
    assert outcome.passed, outcome.message


def test_node_that_takes_an_earlier_time_than_its_peer_has_told_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    adopt = Clocks.adopt

    def adopt_earlier(clocks: Clocks, told_us: int, now_us: int) -> None:
        adopt(clocks, told_us and told_us - 5 * SECOND, now_us)

    monkeypatch.setattr(Clocks, "adopt", adopt_earlier)
    outcome = run(draw_plan(9593))
    assert outcome.checker == "expiry"
    assert "behind true time" in outcome.message
