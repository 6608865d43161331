"""Tests clusters whose spaces keep their history only for seconds."""

from __future__ import annotations

from collections.abc import Iterator
from unittest import mock

import pytest

from crdtmem.crdt.policy import HIDDEN_SPACES, Policy
from crdtmem.replica import derived_state
from crdtmem.replica.derived_state import Policies
from crdtmem.runtime import checkpoints, history_expiry
from crdtmem.store.base import KIND_MARKER
from simulations.campaign import run_seed
from simulations.node import Machine
from simulations.simulated_stage import SimulatedStage
from tests.support.depth import deep

_SECOND_US = 1_000_000


_SHORT = Policy(history_days=1)


def _every_space(policies: Policies) -> dict[tuple[str, ...], Policy]:
    return {space: _SHORT for space, _ in policies._state.tables if space not in HIDDEN_SPACES}


@pytest.fixture(autouse=True)
def _short_days() -> Iterator[None]:
    """Let each space keep one day of history, and let a day last two seconds."""
    every_space = property(_every_space, lambda policies, _: None)
    with (
        mock.patch.object(Policies, "with_history_limit", every_space, create=True),
        mock.patch.object(derived_state, "DEFAULT_POLICY", _SHORT),
        mock.patch.object(history_expiry, "DAY_US", 2 * _SECOND_US),
        mock.patch.object(history_expiry, "_REST_US", _SECOND_US // 2),
        mock.patch.object(checkpoints, "_FIRST_LOOK_US", _SECOND_US),
        mock.patch.object(checkpoints, "_LOOK_EVERY_US", _SECOND_US),
    ):
        yield


def _holds(machine: Machine, text: bytes) -> bool:
    """Return whether a machine's disk contains a text anywhere."""
    disk = machine.device.disk
    chunks = [chunk for saved in disk.checkpoints for chunk in saved.chunks]
    return any(text in data for data in (*chunks, *(record.data for record in disk.records)))


def test_member_absent_for_longer_than_the_history_gets_a_snapshot() -> None:
    stage = SimulatedStage(7)
    stage.regions("eu-west", "us-east", "ap-southeast")
    stage.start()
    stage.write("eu-west", "city", "ancient Rome")
    stage.run(1)
    stage.converge()
    machines = stage.world.machines
    assert all(_holds(machine, b"ancient Rome") for machine in machines.values())
    stage.stop("ap-southeast")
    stage.write("us-east", "city", "Oslo")
    stage.run(20)
    assert [name for name in machines if _holds(machines[name], b"ancient Rome")] == [
        "ap-southeast"
    ]
    stage.restart("ap-southeast")
    stage.converge()
    assert stage.read("ap-southeast", "city") == "Oslo"
    assert any(
        record.kind == KIND_MARKER for record in machines["ap-southeast"].device.disk.records
    )
    stage.run(20)
    assert not any(_holds(machine, b"ancient Rome") for machine in machines.values())


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_random_worlds_with_short_histories_pass() -> None:
    for seed in range(1, 1 + deep(12, usually=3)):
        outcome = run_seed(seed)
        assert outcome.passed, f"{seed}: {outcome.verdict}, {outcome.checker}: {outcome.message}"
