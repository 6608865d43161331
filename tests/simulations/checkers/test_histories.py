"""Tests that checkers detect small changes of a history or of a node's behaviour."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from crdtmem.crdt.entries import SEQUENCE_BITS, Entry, Stamp, unpack_dot
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica.effects import Alarm
from crdtmem.runtime import recovery
from crdtmem.runtime.executor import Executor
from crdtmem.runtime.replica_id_change import RETIRED
from simulations.checkers import CHECKERS
from simulations.checkers.base import NewItems
from simulations.errors import LivenessViolation, MachineFailed, SafetyViolation
from simulations.faults import FAULTS
from simulations.ground_truth import Call, Conflict, History
from simulations.node import Machine
from simulations.workloads.base import operation, write
from tests.simulations.small_worlds import (
    SPACE,
    SmallWorld,
    batch_of,
    put,
    read,
    slots,
    trips,
    written_world,
)

pytestmark = pytest.mark.smoke

# ------------------------------------------------------------------ forged histories


def rewind(small: SmallWorld, to: int = 0) -> None:
    """Let the checker process the history again."""
    for tail in vars(small.checker).values():
        if isinstance(tail, NewItems):
            tail._read = to


def test_acknowledged_detects_write_missing_on_one_node() -> None:
    small = written_world("acknowledged")
    call = small.history.calls[0]
    assert call.dots is not None
    call.dots = (call.dots[0] + 1_000, 1)
    assert "neither joined nor quarantined" in trips(small)


def test_acknowledged_detects_other_write_under_acknowledged_dots() -> None:
    small = written_world("acknowledged")
    one, two, _ = small.history.calls
    one.dots = two.dots
    assert "was acknowledged for another write" in trips(small)


def test_sessions_detects_answer_below_demanded_vector() -> None:
    small = written_world("sessions")
    call = small.do(0, read("s", "register", "k"))
    call.context = VersionVector()
    rewind(small)
    assert "does not cover what its client demanded" in trips(small)


def test_sessions_detects_write_without_dependency_on_earlier_read() -> None:
    small = written_world("sessions")
    call = small.do(0, put("k", "newest"))
    assert call.dots is not None
    batch = small.history.batch_of(call.dots[0])
    assert batch is not None
    small.history._contexts[batch.hash] = VersionVector()
    rewind(small)
    call.demanded = {7: 1}
    assert call.context is not None
    call.context = VersionVector(call.context | {7: 1})
    assert "does not depend on" in trips(small)


@pytest.mark.parametrize("entries", [(), ((1 << SEQUENCE_BITS | 1, "x", Stamp(1, 1, 1)),)])
def test_reads_detects_reading_with_wrong_entries(entries: tuple[Entry, ...]) -> None:
    small = SmallWorld(1, ["reads"])
    small.do(0, put("k", "v"))
    call = small.do(0, read("s", "register", "k"))
    call.result._entries = entries
    rewind(small)
    assert "show" in trips(small)


def test_transactions_detects_incomplete_transaction() -> None:
    small = SmallWorld(1, ["transactions"])
    rows = [operation("s", "register", key, "set", 1) for key in ("a", "b")]
    call = small.do(0, write(*rows))
    small.checker.finished()
    assert call.dots is not None
    batch = small.history.batch_of(call.dots[0])
    assert batch is not None
    batch.segments[-1] = replace(batch.segments[-1], keys=("a", "z"))
    assert "lacks its set" in trips(small)


def test_transactions_detects_acknowledgement_with_wrong_dots() -> None:
    small = written_world("transactions")
    call = small.do(0, put("a", 1))
    assert call.dots is not None
    call.dots = (call.dots[0], 2)
    rewind(small)
    assert "are not one" in trips(small)


def test_transactions_detects_refused_transaction_that_was_written() -> None:
    small = written_world("transactions")
    call = small.history.calls[0]
    call.dots, call.outcome, call.code = None, "refused", "condition_failed"
    rewind(small)
    assert "but was written" in trips(small)


def test_conditions_detects_superseded_entry_outside_observation() -> None:
    small = SmallWorld(1, ["conditions"])
    small.do(0, put("k", "a"))
    call = small.do(0, put("k", "b", observe=True))
    call.observed = frozenset()
    assert "had not observed" in trips(small)


def test_conditions_detects_write_with_failed_condition() -> None:
    small = SmallWorld(1, ["conditions"])
    small.do(0, put("k", "a"))
    call = small.do(0, put("k", "b", expect=True))
    assert call.observed
    call.observed = call.observed | {7 << SEQUENCE_BITS | 1}
    assert "was written under a condition" in trips(small)


def test_delivery_detects_shrinking_vector() -> None:
    small = written_world("delivery")
    machine = small.machine(1)
    machine.engine.state.vector = VersionVector()
    small.history.published(machine)
    with pytest.raises(SafetyViolation, match="its vector went from"):
        small.checker.published(machine)


def test_delivery_detects_missing_dependency() -> None:
    small = written_world("delivery")
    small.do(1, put("answer", 1))
    small.settle()
    state = small.machine(1).engine.state
    question = small.machine(0).engine.replica_id
    state.vector = VersionVector((r, n) for r, n in state.vector.items() if r != question)
    assert "without all its dependencies" in trips(small)


def test_delivery_detects_incomplete_batch() -> None:
    small = SmallWorld(1, ["delivery"])
    small.do(0, write(*(operation("s", "register", key, "set", 1) for key in ("a", "b"))))
    machine = small.machine(0)
    state, own = machine.engine.state, machine.engine.replica_id
    small.checker._before["m0"] = VersionVector()  # type: ignore[attr-defined]
    small.history.views["m0"].vector = VersionVector({own: state.vector[own] - 1})
    with pytest.raises(SafetyViolation, match="within a batch"):
        small.checker.published(machine)


def test_delivery_detects_supersession_of_unseen_dot() -> None:
    small = written_world("delivery")
    batch = small.history.log[-1]
    small.history._effects[batch.hash] = ([], [7 << SEQUENCE_BITS | 1])
    rewind(small)
    with pytest.raises(SafetyViolation, match="which it never saw"):
        small.checker.published(small.machine(0))


@pytest.mark.parametrize(("order", "physical_us"), [(1, 1 << 60), (1 << 60, 1)])
def test_clocks_detects_orders_and_stamps_that_fall(order: int, physical_us: int) -> None:
    small = written_world("clocks")
    batch = small.history.log[-1]
    *_, metadata, first = batch.transactions[0]
    batch.transactions[0] = (order, physical_us, metadata, first)
    rewind(small)
    assert "after" in trips(small)


def test_clocks_detects_order_below_that_of_a_dependency() -> None:
    small = written_world("clocks")
    call = small.do(1, put("answer", 1))
    assert call.dots is not None
    cause = batch_of(small, small.history.calls[1].dots)
    order, physical_us, metadata, first = cause.transactions[0]
    cause.transactions[0] = (order + 10**12, physical_us, metadata, first)
    rewind(small, small.history.log.index(batch_of(small, call.dots)))
    assert "but depends on" in trips(small)


def test_stability_detects_removal_collected_too_early() -> None:
    small = SmallWorld(3, ["stability"])
    small.do(0, write(operation("s", "set_remove_wins", "crew", "add", "Bob")))
    small.settle()
    small.world.network.cut(["m0"], ["m1", "m2"])
    small.do(0, write(operation("s", "set_remove_wins", "crew", "remove", "Bob")))
    for machine in (1, 2):
        small.do(machine, put("k", "concurrent"), client=machine)
    small.world.network.heal(["m0"], ["m1", "m2"])
    small.settle()
    small.world.run(30)
    assert "crew" not in slots(small.machine(0), "set_remove_wins")
    small.checker.finished()
    (collecting,) = [
        batch
        for batch in small.history.log
        for written in small.history.transactions(batch)
        if written.operation_id is None and written.segments[0].space == SPACE
    ]
    # As if the collector had heard of nothing but the removal.
    removal = batch_of(small, small.history.calls[1].dots).header
    known = VersionVector({removal.replica: removal.last})
    small.history._contexts[collecting.hash] = known
    assert "that had not seen it" in trips(small)


# ------------------------------------------------------------------ forged lives


def test_durability_detects_publication_before_fsync(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    small = SmallWorld(1, ["durability"])
    monkeypatch.setattr(
        Executor, "_persist", lambda self, flight: self._written(flight, None, None)
    )
    with pytest.raises(SafetyViolation, match="its disk does not hold"):
        small.do(0, put("k", 1))


def test_durability_detects_answer_before_fsync() -> None:
    small = written_world("durability")
    small.history.calls[0].was_durable = False
    rewind(small)
    assert "before its disk held it" in trips(small)


def test_durability_detects_region_named_without_the_write() -> None:
    small = SmallWorld(2, ["durability"])
    call = small.do(0, put("k", 1, durability="all"))
    call.reached = frozenset({small.machine(0).region})
    rewind(small)
    assert "where no disk holds it" in trips(small)


def _without_the_last_record(machine: Machine) -> None:
    """Remove the last record from a disk in a way that the store cannot detect."""
    disk = machine.device.disk
    disk.lose_tail(1)
    assert disk.mark is not None
    disk.mark = replace(disk.mark, position=disk.position)


def test_recovery_detects_missing_data_after_start() -> None:
    small = written_world("recovery")
    machine = small.machine(0)
    machine.crash()
    _without_the_last_record(machine)
    with pytest.raises(SafetyViolation, match="it came back without"):
        machine.start()


def test_recovery_detects_new_id_without_reason() -> None:
    small = written_world("recovery")
    machine = small.machine(0)
    machine.crash()
    machine.device.disk.mark = None
    with pytest.raises(SafetyViolation, match="though no fault harmed"):
        machine.start()


def given_up(small: SmallWorld) -> Machine:
    """Return a machine that has to retire its id, because it holds data beyond a cut."""
    machine = small.machine(1)
    cuts = {small.machine(0).engine.replica_id: 0}
    executor = machine.executor
    assert executor is not None
    executor.apply(machine.engine.membership.retire("a test", cuts))
    return machine


def test_quarantine_counts_as_a_disk_only_for_the_writes_that_it_holds() -> None:
    small = written_world("durability")
    earlier, regions = small.history.calls[0].context, {small.machine(n).region for n in (0, 1)}
    small.world.network.cut(["m0"], ["m1"])
    machine = given_up(small)
    small.world.run(1)
    assert not small.history.views[machine.name].durable.dominates(earlier)
    later = small.do(0, put("k", 2)).context
    assert small.history.regions_reached(earlier) == regions
    assert small.history.regions_reached(later) == {small.machine(0).region} != regions


def test_recovery_detects_data_beyond_cuts_after_retirement(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    small = written_world("recovery")
    monkeypatch.setattr(recovery, "set_aside", lambda store, retirement: None)
    given_up(small)
    with pytest.raises(MachineFailed) as caught:
        small.world.run(2)
    assert "still holds" in str(caught.value.__cause__)


@pytest.mark.parametrize("is_obeyed", [True, False])
def test_recovery_applies_durable_verdict_to_next_start(
    is_obeyed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    small = written_world("recovery")
    machine = given_up(small)
    disk = machine.device.disk
    small.world.run_until(lambda: RETIRED in disk.metadata, "verdict", within_s=5, step_s=0.0005)
    machine.crash()
    if is_obeyed:
        machine.start()
        assert RETIRED not in disk.metadata
        return
    monkeypatch.setattr(recovery, "set_aside", lambda store, retirement: None)
    with pytest.raises(SafetyViolation, match="still holds"):
        machine.start()


def test_recovery_ignores_verdict_that_was_not_durable() -> None:
    small = written_world("recovery")
    machine = given_up(small)
    replica = machine.engine.replica_id
    machine.crash()
    assert RETIRED not in machine.device.disk.metadata
    machine.start()
    assert machine.engine.replica_id == replica
    small.settle()
    small.world.finished()


def test_identities_detects_reused_dot() -> None:
    small = written_world("identities")
    machine = small.machine(0)
    small.world.network.cut(["m0"], ["m1"])
    machine.crash()
    _without_the_last_record(machine)
    machine.start()
    small.world.run(1)
    with pytest.raises(SafetyViolation, match="has another content"):
        small.do(0, put("k", "other"), client=1)


def test_identities_detects_batch_missing_on_its_writers_disk() -> None:
    small = written_world("identities")
    batch = small.history.log[0]
    small.history.unsourced.append((batch, "m1"))
    assert "writer's disk never held" in trips(small)


def test_identities_detects_id_without_proof_by_its_store(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    small = written_world("identities")
    machine = small.machine(0)
    old = machine.engine.replica_id
    machine.crash()
    machine.device.disk.mark = None
    monkeypatch.setattr(machine, "draw_id", lambda: old)
    with pytest.raises(SafetyViolation, match="cannot prove it"):
        machine.start()


def test_identities_excuses_undetectable_copy() -> None:
    small = written_world("identities")
    machine = small.machine(0)
    backup = machine.device.disk.copy()
    small.do(0, put("k", "after the backup"))
    machine.crash()
    machine.device.disk.restore(backup, with_mark=True)
    small.world.harmed(machine, "restored")
    machine.start()
    assert small.history.copied == {machine.engine.replica_id}
    written = batch_of(small, small.history.calls[0].dots)
    small.history.conflicts.append(Conflict(written, written, "m0"))
    small.checker.finished()


Forge = Callable[[Machine], None]


def _flood(machine: Machine) -> None:
    machine.replica.inbox.size = 1 << 40


def _crowd(machine: Machine) -> None:
    limit = machine.engine.limits.queue_bytes
    machine.replica._queue.size = 100 * limit


@pytest.mark.parametrize("forge", [_flood, _crowd])
def test_bounds_detects_queue_beyond_its_limit(forge: Forge) -> None:
    small = written_world("bounds")
    forge(small.machine(1))
    assert "the limit is" in trips(small)


def test_liveness_detects_call_without_answer() -> None:
    small = written_world("liveness")
    call = small.do(0, put("k", 1))
    call.ended_us = None
    small.history.begin(call)
    assert "has waited since" in trips(small, LivenessViolation)


def test_liveness_detects_late_answer() -> None:
    small = written_world("liveness")
    call = small.do(0, read("s", "register", "k"))
    call.deadline_us -= 60_000_000
    assert "too late" in trips(small, LivenessViolation)


def test_liveness_detects_nodes_that_differ() -> None:
    small = written_world("liveness")
    small.world.network.cut(["m0"], ["m1"])
    small.do(0, put("k", 1))
    assert "its vector differs" in trips(small, LivenessViolation)


def test_every_checker_describes_its_guarantee() -> None:
    assert len({checker.about for checker in CHECKERS.values()}) == len(CHECKERS)
    assert all(checker.name == name for name, checker in CHECKERS.items())
    assert isinstance(History, type)


def test_sibling_limit_detects_blind_write_beyond_the_limit() -> None:
    small = written_world("sibling_limit")
    small.checker.finished()
    config = small.world.config
    small.world.config = replace(config, limits=replace(config.limits, siblings=1))
    rewind(small)
    assert "observed none of the 1 siblings; the limit is 1" in trips(small)


def ranked_life() -> SmallWorld:
    """Return a world in which a trusted author overwrote the entry of a less trusted one."""
    small = SmallWorld(1, ["trust"])
    small.do(0, ("policy", {"space": ["s"], "trust_ordered": True}))
    for number in range(4):
        small.do(0, put("other", number))
    for trust in (1, 2, 0):
        small.do(0, put("k", f"of trust {trust}", trust=trust))
    small.checker.finished()
    rewind(small)
    return small


def pretend(call: Call, **arguments: object) -> None:
    """Change the arguments of a call's step after the fact."""
    call.step = replace(call.step, arguments={**call.step.arguments, **arguments})


def test_trust_detects_superseded_entry_of_higher_trust() -> None:
    small = ranked_life()
    # Who wrote over an entry of trust 1 turns out to be trusted less.
    pretend(small.history.calls[-2], trust=0)
    assert "was written with higher trust" in trips(small)


def test_trust_detects_surviving_entry_of_lower_trust() -> None:
    small = ranked_life()
    pretend(small.history.calls[-1], trust=3)
    assert "does not supersede" in trips(small)


def forked_life(checker: str, copy_keys: list[str], trust: int = 0) -> SmallWorld:
    """Return a world in which ``m0`` wrote ``k`` after joining the writes of a copy of ``m1``.

    Before that, ``m1`` itself wrote ``k`` under the copy's first dot, and nobody heard it.
    """
    small = SmallWorld(2, [checker])
    small.settle()
    world, original = small.world, small.machine(1)
    world.network.cut(["m1"], ["m0"])
    FAULTS["clone"].apply(world, {"machine": "m1", "hidden": True})
    world.network.cut(["m1"], ["m1-copy"])
    small.do(1, put("k", "of the original"), client=1)
    for key in copy_keys:
        small.do(2, put(key, "of the copy", trust=trust), client=2)
    world.run(5)
    assert small.history.forked == {original.engine.replica_id}
    assert small.do(0, put("k", "after the fork")).outcome == "ok"
    return small


def test_trust_accepts_write_that_never_met_other_history_of_forked_id() -> None:
    forked_life("trust", ["other"]).checker.finished()


def test_sibling_limit_ignores_other_history_of_forked_id() -> None:
    small = forked_life("sibling_limit", ["other"])
    config = small.world.config
    small.world.config = replace(config, limits=replace(config.limits, siblings=1))
    rewind(small)
    small.checker.finished()


def test_trust_detects_surviving_entry_in_joined_history_of_forked_id() -> None:
    small = forked_life("trust", ["other", "k"], trust=2)
    small.checker.finished()
    rewind(small)
    pretend(small.history.calls[-1], trust=3)
    assert "does not supersede" in trips(small)


def test_documents_detects_missing_update() -> None:
    small = SmallWorld(1, ["documents"])
    for text in ("one", "two"):
        small.do(0, ("edit", {"space": ["s"], "key": "d", "position": 0, "insert": text}))
    small.checker.finished()
    held = slots(small.machine(), "document")["d"]
    held.pop(max(held))
    assert "must show {'text': 'twoone'}" in trips(small)


@pytest.mark.parametrize(("what", "words"), [("dropped", "dropped"), ("restored", "brought back")])
def test_repair_detects_repair_without_evidence(what: str, words: str) -> None:
    small = written_world("repair")
    small.checker.finished()
    old, new, _ = small.history.calls
    call = new if what == "dropped" else old
    assert call.dots is not None
    details = {"dropped": [], "restored": [], what: [str(unpack_dot(call.dots[0]))]}
    with pytest.raises(SafetyViolation, match=words):
        small.checker.alarmed(small.machine(), Alarm("repaired", "", details))


def test_repair_detects_lost_entry_that_was_not_restored() -> None:
    small = written_world("repair")
    call = small.history.calls[1]
    assert call.dots is not None
    small.world.harmed(small.machine(), f"lost entry {call.dots[0]}")
    small.checker.finished()
    slots(small.machine()).clear()
    assert "which one node had lost, is missing here too" in trips(small)
