"""Tests erasures of subjects where a fault comes at the worst moment, and with rescued writes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from simulations.checkers.erasure import content_of
from simulations.node import Machine
from simulations.runner import Run
from tests.simulations.machines.rescuers import lost_on, rescue_on
from tests.simulations.probes import has_scrubbed
from tests.simulations.small_worlds import SmallWorld, put, slots
from tests.simulations.worlds import WORLDS

_LATE = "private000001;"
_ERASE: tuple[str, dict[str, Any]] = ("erase", {"subject": "ann"})


def _until(small: SmallWorld, condition: Callable[[], bool], what: str) -> None:
    small.world.run_until(condition, what, within_s=60, step_s=0.001)


def _holds(machine: Machine, text: str) -> bool:
    return any(text.encode() in data for _, data in content_of(machine))


def _erased_without(absent: int, machines: int) -> SmallWorld:
    """Return a world in which one machine wrote about a subject that the others erased."""
    small = SmallWorld(machines)
    name = f"m{absent}"
    others = [other for other in small.world.machines if other != name]
    small.world.network.cut([name], others)
    small.do(absent, put("late", _LATE, about=["ann"]))
    small.do(0, _ERASE, client=1)
    _until(small, lambda: all(has_scrubbed(small.world.machines[o]) for o in others), "erasure")
    small.world.network.heal([name], others)
    return small


def test_entry_goes_on_arrival_although_its_writer_is_lost() -> None:
    small = _erased_without(2, machines=3)
    writer, here = small.machine(2), small.machine()
    replica = writer.engine.replica_id
    last = writer.engine.state.vector[replica]
    _until(small, lambda: here.engine.state.vector.get(replica, 0) >= last, "arrival")
    writer.crash(silent=True)
    small.world.run(1)
    assert "late" not in slots(here)
    assert "late" not in slots(small.machine(1))


def test_restart_erases_the_bytes_that_arrived_before_it() -> None:
    small = _erased_without(1, machines=2)
    here = small.machine()
    _until(small, lambda: _holds(here, _LATE), "arrival")
    here.crash()
    small.machine(1).crash()
    here.start()
    _until(small, lambda: not _holds(here, _LATE), "erased bytes")


def test_restored_node_serves_nothing_that_was_erased_since() -> None:
    small = SmallWorld(3)
    small.do(0, put("old", _LATE, about=["ann"]))
    small.settle()
    restored = small.machine(2)
    backup = restored.device.disk.copy()
    restored.stop()
    restored.start()
    small.do(0, _ERASE)
    small.settle()
    restored.crash()
    restored.device.disk.restore(backup)
    restored.start()
    assert "old" in slots(restored)
    wait = restored.engine.membership.state_wait
    assert wait.is_waiting
    _until(small, lambda: not wait.is_waiting, "state of the cluster")
    assert "old" not in slots(restored)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 6))
def test_rescued_writes_stay_erased(seed: int) -> None:
    run = Run(WORLDS["evicted_persons"](seed), checkers=["erasure", "oracle", "agreement"])

    def work() -> None:
        for phase in (run.found, run.schedule, run.safety, run.liveness):
            phase()
        while any(map(lost_on, run.world.up())):
            for machine in list(run.world.up()):
                rescue_on(machine)
            run.world.run(1)
        run.world.run_until(run.is_scrubbed, "end of all erasures", within_s=60)
        run.world.finished()

    outcome = run.judge(work)
    assert outcome.passed, outcome.message
