"""Tests that simulated nodes run the production classes without replaced methods."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from types import FunctionType
from typing import Any

import pytest

import crdtmem.crdt.table
import crdtmem.engine
import crdtmem.membership.durability
import crdtmem.membership.garbage_collection
import crdtmem.membership.members
import crdtmem.membership.membership
import crdtmem.memory.memory
import crdtmem.replica.causal_delivery
import crdtmem.replica.replica
import crdtmem.replication.synchronizer
import crdtmem.runtime.checkpoints
import crdtmem.runtime.executor
import crdtmem.runtime.maintenance
import crdtmem.runtime.recovery
import crdtmem.store.memory
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.testing.world.devices import DeviceFaults
from simulations.executor import VirtualExecutor
from tests.simulations.ground import put_and_wait, world_of

pytestmark = pytest.mark.smoke

# What ``crdtmem.runtime.executor`` asks of a world, and what a machine overrides besides: an
# effect that it may die before, and the handler of defects, which the end of a run passes through.
WORLDS_VERBS = {"wall_us", "elapsed_us", "draw_id", "after", "run_in_store", "run_at_once", "log"}
STATED = {"__init__", "carry_out", "stop_for"}


def own_methods(of: type) -> set[str]:
    kinds = FunctionType, property, staticmethod
    return {name for name, item in vars(of).items() if isinstance(item, kinds)}


def test_simulated_node_consists_of_production_classes() -> None:
    machine = world_of(1).machines["m0"]
    engine, executor = machine.engine, machine.executor
    assert executor is not None
    assert type(engine) is crdtmem.engine.Engine
    assert type(engine.replica) is crdtmem.replica.replica.Replica
    assert type(engine.replica.inbox) is crdtmem.replica.causal_delivery.Inbox
    assert type(engine.state) is crdtmem.crdt.table.State
    assert type(engine.sync) is crdtmem.replication.synchronizer.Sync
    assert type(engine.membership) is crdtmem.membership.membership.Membership
    assert type(engine.epoch) is crdtmem.membership.members.Epoch
    assert type(engine.collector) is crdtmem.membership.garbage_collection.Collector
    assert type(engine.durability) is crdtmem.membership.durability.DurabilityWaits
    assert type(machine.store) is crdtmem.store.memory.MemoryStore
    assert type(machine.services) is crdtmem.runtime.maintenance.Services
    assert type(executor.checkpointer) is crdtmem.runtime.checkpoints.Checkpointer


def test_machines_recover_with_production_code() -> None:
    from simulations import node

    assert vars(node)["open_engine"] is crdtmem.runtime.recovery.open_engine
    assert vars(node)["write_flight"] is crdtmem.runtime.executor.write_flight
    assert vars(crdtmem.memory.memory)["open_engine"] is crdtmem.runtime.recovery.open_engine


def test_virtual_executor_overrides_only_listed_methods() -> None:
    assert VirtualExecutor.__mro__[1] is crdtmem.runtime.executor.Executor
    overridden = own_methods(VirtualExecutor) & own_methods(crdtmem.runtime.executor.Executor)
    assert overridden == WORLDS_VERBS | STATED
    assert set(crdtmem.runtime.executor.Executor.__abstractmethods__) == WORLDS_VERBS


def test_runtime_overrides_only_listed_methods() -> None:
    overridden = own_methods(Runtime) & own_methods(crdtmem.runtime.executor.Executor)
    # It also tells the loop when a flight is out, answers tickets that nobody knows of, and signs.
    assert overridden == WORLDS_VERBS | {
        "__init__",
        "_persist",
        "check_alive",
        "note_landed",
        "run_apart",
        "sign",
        "stop_for",
    }
    for name in ("_persist", "check_alive", "stop_for"):
        assert f"super().{name}(" in inspect.getsource(getattr(Runtime, name))


def test_virtual_executor_adds_only_crashes_before_effects() -> None:
    source = inspect.getsource(VirtualExecutor.carry_out)
    assert source.rstrip().endswith("\n        super().carry_out(effect)")
    assert source.count("raise Crashed") == source.count("raise") == 1
    assert "return" not in source


def test_devices_only_add_faults() -> None:
    assert own_methods(DeviceFaults) - {"__init__", "__repr__", "__eq__", "__replace__"} == {
        "next_sync"
    }
    assert "FaultPlan.next_sync(self)" in inspect.getsource(DeviceFaults.next_sync)


def attributes(thing: Any) -> Iterator[tuple[str, Any]]:
    for name in getattr(thing, "__dict__", ()):
        yield name, getattr(thing, name)


def test_objects_of_a_world_have_no_replaced_methods() -> None:
    world = world_of(3)
    put_and_wait(world.machines["m0"], [("k", 1)])
    world.run(1)
    for machine in world.machines.values():
        engine, executor = machine.engine, machine.executor
        assert executor is not None
        for thing in (
            engine, engine.replica, engine.sync, engine.membership, engine.epoch, executor,
            executor.checkpointer, machine.services, machine.store,
        ):  # fmt: skip
            methods = {name for kind in type(thing).__mro__ for name in own_methods(kind)}
            replaced = [name for name, _ in attributes(thing) if name in methods]
            assert not replaced, f"{type(thing).__name__}.{replaced}"


def test_check_for_replaced_methods_can_fail() -> None:
    engine = world_of(1).machines["m0"].engine
    engine.advance = lambda now_us: []  # type: ignore[method-assign]
    assert "advance" in dict(attributes(engine))
    assert "advance" in own_methods(type(engine))
