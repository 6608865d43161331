"""Tests offset, jumps and drift of simulated clocks."""

from __future__ import annotations

import pytest

from crdtmem.testing.world.devices import Clock
from crdtmem.testing.world.event_heap import EPOCH_US
from simulations.kernel import Kernel
from tests.simulations.small_worlds import SmallWorld

pytestmark = pytest.mark.smoke

HOUR_US = 3_600_000_000


def later(kernel: Kernel, by_us: int) -> None:
    kernel.run(kernel.now_us + by_us)


def test_clock_shows_true_time_by_default() -> None:
    kernel = Kernel(1)
    clock = Clock(kernel)
    later(kernel, 12_345)
    assert clock.now_us() == EPOCH_US + 12_345


def test_jump_shifts_clock_permanently() -> None:
    kernel = Kernel(1)
    clock = Clock(kernel, offset_us=500)
    clock.jump(-2_000)
    assert clock.now_us() == EPOCH_US - 1_500
    later(kernel, HOUR_US)
    assert clock.now_us() == kernel.now_us - 1_500


def test_drift_starts_from_the_shown_time() -> None:
    kernel = Kernel(1)
    clock = Clock(kernel, offset_us=7)
    later(kernel, HOUR_US)
    clock.drift(200)
    assert clock.now_us() == kernel.now_us + 7
    later(kernel, 1_000_000)
    assert clock.now_us() == kernel.now_us + 7 + 200
    clock.drift(-100)
    later(kernel, 1_000_000)
    assert clock.now_us() == kernel.now_us + 7 + 200 - 100


def test_clock_keeps_its_offset_after_drift_ends() -> None:
    kernel = Kernel(1)
    clock = Clock(kernel, drift_ppm=1_000)
    later(kernel, HOUR_US)
    clock.drift(0)
    later(kernel, HOUR_US)
    assert clock.now_us() - kernel.now_us == HOUR_US // 1_000


def test_clock_never_shows_time_before_1970() -> None:
    clock = Clock(Kernel(1))
    clock.jump(-3 * EPOCH_US)
    assert clock.now_us() == 0


def test_reading_leaves_clock_unchanged() -> None:
    kernel = Kernel(1)
    clock = Clock(kernel, offset_us=5, drift_ppm=31)
    later(kernel, HOUR_US)
    assert clock.now_us() == clock.now_us()


def true_delay_us(clock: Clock, until_us: int) -> int:
    """Return the true time until a clock shows ``until_us``; 0 if it already does."""
    left_us, drift_ppm = until_us - clock.now_us(), clock.drift_ppm
    if left_us <= 0:
        return 0
    return left_us * 1_000_000 // (1_000_000 + drift_ppm) + 1 if drift_ppm else left_us


@pytest.mark.parametrize("drift_ppm", [-400, -1, 0, 1, 250])
def test_true_delay_ends_when_clock_shows_the_deadline(drift_ppm: int) -> None:
    kernel = Kernel(1)
    clock = Clock(kernel, offset_us=-90, drift_ppm=drift_ppm)
    until_us = clock.now_us() + 10 * HOUR_US
    delay_us = true_delay_us(clock, until_us)
    later(kernel, delay_us - 2)
    assert clock.now_us() < until_us
    later(kernel, 2)
    assert clock.now_us() >= until_us
    assert true_delay_us(clock, until_us) == 0


@pytest.mark.parametrize("error_us", [HOUR_US, -HOUR_US])
def test_alarm_names_the_wrong_clock_and_ends_once_it_is_set(error_us: int) -> None:
    small = SmallWorld(3)
    world = small.world
    wrong = small.machine(2)

    def named() -> list[set[str]]:
        """Return the machines whose clocks each node names."""
        ids = {machine.engine.replica_id: name for name, machine in world.machines.items()}
        return [{ids[one] for one in m.engine.skew.beyond} for m in world.machines.values()]

    world.run(30)
    assert named() == [set(), set(), set()]
    seen: set[str] = set()

    def is_named_by_all() -> bool:
        seen.update(*named())
        return named() == [{"m2"}] * 3

    wrong.clock.jump(error_us)
    world.run_until(is_named_by_all, "alarms", within_s=60, step_s=0.5)
    wrong.clock.jump(-error_us)
    world.run_until(
        lambda: seen.update(*named()) or not any(named()), "end", within_s=60, step_s=0.5
    )
    world.run(60)
    assert not any(named())
    assert seen == {"m2"}, "no right clock was blamed meanwhile"
