"""Tests that checkers pass in correct worlds, and detect small changes of a state."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from crdtmem.crdt.entries import SEQUENCE_BITS, Entry, Stamp, as_slot
from crdtmem.crdt.version_vector import VersionVector
from simulations.checkers import CHECKERS, watch
from simulations.errors import LivenessViolation, SafetyViolation
from simulations.workloads import WORKLOADS
from simulations.workloads.base import operation, write
from tests.simulations.small_worlds import SPACE, SmallWorld, put, read, slots, trips, written_world

# ------------------------------------------------------------------ good lives


def test_all_checkers_pass_in_correct_world_with_crashes_and_cuts() -> None:
    small = SmallWorld(3, None, checkpoint_bytes=4_000)
    for workload in WORKLOADS.values():
        if not workload.needs:
            small.clients.schedule(workload.steps(Random(5), 3, 3, 4_000_000, 4))
    world, crashed = small.world, small.machine(1)
    world.after(1, world.network.cut, ["m0"], ["m1", "m2"])
    world.after(2, world.network.heal, ["m0"], ["m1", "m2"])
    world.after(1.5, crashed.crash)
    world.after(2.5, crashed.start)
    world.run(5)
    world.run_until(lambda: small.clients.idle, "answers", within_s=120)
    small.settle()
    world.run(15)
    small.settle()
    world.finished()
    outcomes = [call.outcome for call in small.history.calls]
    assert outcomes.count("ok") > 100
    assert len(small.checkers) == len(CHECKERS) >= 20


def test_checkers_leave_the_trace_unchanged() -> None:
    digests = set()
    choices: tuple[tuple[str, ...] | None, ...] = ((), None)
    for names in choices:
        small = SmallWorld(2, names, seed=9)
        small.clients.schedule(WORKLOADS["registers"].steps(Random(2), 3, 2, 3_000_000, 30))
        small.world.run(5)
        digests.add(small.world.trace.digest())
    assert len(digests) == 1


def test_watch_refuses_unknown_checker() -> None:
    small = SmallWorld(1)
    with pytest.raises(KeyError):
        watch(small.world, small.history, ["nobody"])


# ------------------------------------------------------------------ forged states


def test_oracle_detects_lost_entry() -> None:
    small = written_world("oracle")
    del slots(small.machine(1))["k"]
    small.machine(1).engine.state.rebuild_derived()
    assert "lost" in trips(small)


def test_oracle_detects_returned_entry() -> None:
    small = written_world("oracle")
    _bring_back(small)
    assert "came back" in trips(small)


def _bring_back(small: SmallWorld) -> None:
    """Restore the overwritten entry beside the one that superseded it."""
    machine = small.machine(1)
    dot, _, stamp = slots(machine)["k"]
    old: Entry = (dot - 1, "old", stamp)
    slots(machine)["k"] = as_slot([old, (dot, "new", stamp)])
    machine.engine.state.rebuild_derived()


def test_oracle_detects_vector_beyond_written_deltas() -> None:
    small = written_world("oracle")
    state = small.machine(1).engine.state
    replica = small.machine(0).engine.replica_id
    state.vector = VersionVector(state.vector | {replica: state.vector[replica] + 1})
    assert "were ever durable" in trips(small)


def test_resurrection_detects_returned_entry_at_once_and_at_the_end() -> None:
    small = written_world("resurrection")
    _bring_back(small)
    assert "has come back" in trips(small)


def test_resurrection_detects_entry_beside_its_successor() -> None:
    small = written_world("resurrection", 1)
    machine = small.machine(0)
    original = machine.replica.persisted

    def persisted(flight: Any, now_us: int) -> Any:
        held = slots(machine)["k"]
        effects = original(flight, now_us)
        slots(machine)["k"] = as_slot([held, slots(machine)["k"]])
        return effects

    machine.replica.persisted = persisted  # type: ignore[method-assign]
    with pytest.raises(SafetyViolation, match="survives what superseded it"):
        small.do(0, put("k", "newest"))


def test_phantoms_detects_changed_value_under_same_dot() -> None:
    small = written_world("phantoms")
    dot, _, stamp = slots(small.machine(1))["k"]
    slots(small.machine(1))["k"] = (dot, "never", stamp)
    assert "was written as 'new'" in trips(small)


def test_phantoms_detects_entry_in_wrong_place() -> None:
    small = written_world("phantoms")
    table = slots(small.machine(1))
    table["elsewhere"] = table.pop("k")
    assert "is held at" in trips(small)


def test_phantoms_detects_transaction_without_request() -> None:
    small = SmallWorld(1, ["phantoms"])
    small.history.begin = lambda call: None  # type: ignore[method-assign]
    with pytest.raises(SafetyViolation, match="no client requested"):
        small.do(0, put("k", 1))


def test_phantoms_detects_operation_written_twice_by_one_replica() -> None:
    small = SmallWorld(1, ["phantoms"])
    small.machine(0).replica.operations.find = lambda identity: None  # type: ignore[method-assign]
    small.do(0, put("k", 1))
    small.clients.client(0)._operations = 0
    with pytest.raises(SafetyViolation, match="a second time"):
        small.do(0, put("k", 1))


def test_agreement_detects_different_digests_at_equal_vectors() -> None:
    small = written_world("agreement")
    small.machine(1).engine.state.digest_of(SPACE).add([1 << SEQUENCE_BITS | 1])
    assert "different digests" in trips(small)


def test_agreement_detects_different_answers_at_equal_vectors() -> None:
    small = written_world("agreement")
    dot, _, stamp = slots(small.machine(1))["k"]
    slots(small.machine(1))["k"] = (dot, "other", stamp)
    assert "value" in trips(small)


def test_agreement_detects_different_expiries_of_one_entry() -> None:
    small = written_world("agreement")
    dot, value, stamp = slots(small.machine(1))["k"]
    other = Stamp(stamp.replica, stamp.order, stamp.physical_us, expires_at_us=1 << 61)
    slots(small.machine(1))["k"] = (dot, value, other)
    assert "entries" in trips(small)


def test_state_rebuild_detects_state_that_differs_from_store() -> None:
    small = written_world("state_rebuild")
    dot, _, stamp = slots(small.machine(1))["k"]
    slots(small.machine(1))["k"] = (dot, "other", stamp)
    assert "1 entries differ" in trips(small)


def test_joins_detects_missing_entry_in_joined_state() -> None:
    small = written_world("joins")
    del slots(small.machine(1))["k"]
    assert "it lacks" in trips(small)


def test_counters_detects_total_off_by_one() -> None:
    small = SmallWorld(2, ["counters"])
    small.do(0, write(operation("s", "counter", "c", "increment", 3)))
    small.settle()
    small.checker.finished()
    dot, total, stamp = slots(small.machine(1), "counter")["c"]
    slots(small.machine(1), "counter")["c"] = (dot, (total[0], total[1] + 1), stamp)
    assert "shows 4; possible is 3" in trips(small)


def test_counters_subtracts_only_increments_that_a_reset_saw() -> None:
    small = SmallWorld(2, ["counters"])
    small.do(0, write(operation("s", "counter", "c", "increment", 3)))
    small.settle()
    small.world.network.cut(["m0"], ["m1"])
    small.do(0, write(operation("s", "counter", "c", "reset")))
    small.do(1, write(operation("s", "counter", "c", "increment", 5)), client=1)
    small.world.network.heal(["m0"], ["m1"])
    small.settle()
    assert small.do(1, read("s", "counter", "c"), client=2).result.value == 5
    small.checker.finished()


def test_counters_detects_wrong_reading() -> None:
    small = SmallWorld(1, ["counters"])
    small.do(0, write(operation("s", "counter", "c", "increment", 3)))
    call = small.do(0, read("s", "counter", "c"))
    call.result.value = 2
    assert "shows 2" in trips(small)


def test_budgets_detects_overspending() -> None:
    small = SmallWorld(1, ["budgets"])
    small.do(0, write(operation("s", "bounded_counter", "b", "mint", 10)))
    small.do(0, write(operation("s", "bounded_counter", "b", "consume", 4)))
    small.checker.finished()
    table = slots(small.machine(0), "bounded_counter")
    dot, (distance, minted, burned, _), stamp = table["b"]
    table["b"] = (dot, (distance, minted, burned, 11), stamp)
    assert "holds -1 rights" in trips(small)


def test_budgets_detects_rights_without_mint() -> None:
    small = SmallWorld(1, ["budgets"])
    small.do(0, write(operation("s", "bounded_counter", "b", "mint", 10)))
    table = slots(small.machine(0), "bounded_counter")
    dot, (distance, minted), stamp = table["b"]
    table["b"] = (dot, (distance, minted + 5), stamp)
    assert "15 of 'b' is available of 10" in trips(small)


@pytest.mark.smoke
def test_entry_that_expires_while_its_writer_is_down_is_removed() -> None:
    small = SmallWorld(2, ["expiry"])
    small.do(0, write(operation("s", "register", "k", "set", 1, ttl_ms=5_000)))
    small.machine(0).crash()
    small.world.run(20)
    small.settle()
    small.world.run(1)
    assert slots(small.machine(0)) == slots(small.machine(1)) == {}


def test_expiry_detects_expired_entry_at_its_origin() -> None:
    small = written_world("expiry")
    *_, stamp = slots(small.machine(1))["k"]
    stamp.expires_at_us = 1
    assert "kept it" in trips(small, LivenessViolation)
