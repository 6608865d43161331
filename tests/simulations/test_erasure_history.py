"""An erasure cuts the sync log, but members that are present keep a history without gaps."""

from __future__ import annotations

from crdtmem.store.base import KIND_BATCH
from simulations.client_steps import Step
from simulations.node import Machine
from tests.simulations import ground
from tests.simulations.probes import has_scrubbed
from tests.simulations.small_worlds import SmallWorld, put


def _got_snapshot(machine: Machine) -> bool:
    assert machine.executor is not None
    return any(one.kind != KIND_BATCH for one in machine.executor.store.replay(after_ordinal=0))


def test_only_the_absent_member_gets_a_snapshot_after_an_erasure() -> None:
    small = SmallWorld(5)
    *present, absent = small.world.machines.values()
    absent.stop()
    small.do(0, put("ticket", "of ann", about=["ann"]))
    small.clients.perform(Step(0, 1, 0, "erase", {"subject": "ann"}))
    for number in range(200):
        for machine in present:
            ground.put(machine, f"k{number % 7}", number)
        small.world.run(0.02)
    assert all(map(has_scrubbed, present))
    small.settle()
    assert [_got_snapshot(machine) for machine in (*present, absent)] == [False] * 4 + [True]
