from __future__ import annotations

import pytest

from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK
from simulations.node import Machine
from simulations.workloads.base import operation, write
from simulations.world import Watcher
from tests.simulations.small_worlds import SmallWorld, read

pytestmark = pytest.mark.smoke


def _set(key: str, value: object, **arguments: object) -> tuple[str, dict[str, object]]:
    return write(operation("s", "register", key, "set", value), **arguments)


def test_history_reads_batch_from_writers_disk_before_peers_receive_it() -> None:
    small = SmallWorld(2)
    small.world.network.cut(["m0"], ["m1"])
    call = small.do(0, _set("k", 1))
    assert call.outcome == "ok"
    assert call.was_durable
    assert call.dots is not None
    batch = small.history.batch_of(call.dots[0])
    assert batch is not None
    assert batch.header.replica == small.machine(0).engine.replica_id
    assert not small.machine(1).engine.state.vector.covers(call.dots[0])


def test_history_knows_write_whose_node_died_before_sending_it() -> None:
    small = SmallWorld(2)
    machine = small.machine(0)
    replica = machine.engine.replica_id
    before = small.history.last(replica)
    # The commit is durable, and the node dies before it tells anybody.
    machine.device.sync_us = 1
    machine.crash_after_effects = 1
    call = small.do(0, _set("k", 1, retries=0))
    assert call.outcome == "unknown"
    assert call.died
    assert small.history.last(replica) == before + 1


def test_history_sums_dependencies_along_a_chain() -> None:
    small = SmallWorld(2)
    there = small.do(1, _set("a", 1))
    small.settle()
    first = small.do(0, _set("b", 1), client=1)
    second = small.do(0, _set("c", 1), client=1)
    assert there.dots
    assert first.dots
    assert second.dots
    for call in (first, second):
        assert call.dots is not None
        batch = small.history.batch_of(call.dots[0])
        assert batch is not None
        context = small.history.context(batch)
        assert context.covers(there.dots[0])
        assert context.get(batch.header.replica, 0) == (call.dots[0] & SEQUENCE_MASK) - 1


def test_view_lists_batches_of_the_last_publication() -> None:
    small = SmallWorld(2)
    news: list[int] = []

    class Reader(Watcher):
        def published(self, machine: Machine) -> None:
            if machine.name == "m1":
                news.extend(batch.header.replica for batch in small.history.views["m1"].news)

    small.world.watchers.append(Reader())
    call = small.do(0, _set("k", 1))
    small.settle()
    assert call.dots is not None
    assert news == [call.dots[0] >> SEQUENCE_BITS]


def test_history_finds_segment_of_a_dot() -> None:
    small = SmallWorld(1)
    rows = [operation("s", "register", f"k{number}", "set", number) for number in range(5)]
    call = small.do(0, write(*rows))
    assert call.dots is not None
    for number in range(5):
        found = small.history.delta(call.dots[0] + number)
        assert found is not None
        segment, at = found
        assert segment.keys[at] == f"k{number}"
    assert small.history.delta(call.dots[0] + 5) is None


def test_retry_at_another_node_counts_once() -> None:
    small = SmallWorld(2)
    first = small.machine(0)
    first.device.sync_us = 1
    first.crash_after_effects = 1
    count = operation("s", "counter", "visits", "increment", 1)
    small.do(0, write(count))
    one, two = [call for call in small.history.calls if call.operation_id is not None]
    assert (one.machine, one.outcome, two.machine, two.outcome) == ("m0", "unknown", "m1", "ok")
    assert one.operation_id == two.operation_id
    small.settle()
    small.world.run(20)
    call = small.do(1, read("s", "counter", "visits"))
    assert call.result.value == 1


def test_moving_client_reads_its_own_writes() -> None:
    small = SmallWorld(3)
    small.do(0, _set("k", "mine"))
    call = small.do(2, read("s", "register", "k"))
    assert call.result.value == "mine"
    assert call.context is not None
    assert call.context.dominates(call.demanded)
    # Without a session it reads what is there, which is nothing yet.
    small.do(0, _set("k", "newer"), client=1)
    stale = small.do(2, read("s", "register", "k", session=False), client=1)
    assert stale.result.value == "mine"


def test_write_based_on_remote_read_supersedes_only_that() -> None:
    small = SmallWorld(2)
    small.do(0, _set("k", "old"))
    small.do(1, read("s", "register", "k"))
    small.world.network.cut(["m0"], ["m1"])
    small.do(1, _set("k", "concurrent"), client=1)
    call = small.do(0, _set("k", "upon old", observe=True, remembered=True))
    assert call.outcome == "ok"
    small.world.network.heal(["m0"], ["m1"])
    small.settle()
    values = small.do(0, read("s", "register", "k"), client=2).result.siblings
    assert sorted(view.value for view in values) == ["concurrent", "upon old"]


def test_write_with_outdated_condition_is_refused() -> None:
    small = SmallWorld(1)
    small.do(0, _set("k", "a"))
    small.do(0, read("s", "register", "k"))
    small.do(0, _set("k", "b"), client=1)
    call = small.do(0, _set("k", "c", expect=True, remembered=True))
    assert (call.outcome, call.code) == ("refused", "condition_failed")


def test_client_waits_for_durability_and_history_records_regions() -> None:
    small = SmallWorld(3)
    call = small.do(0, _set("k", 1, durability="all"))
    regions = {machine.region for machine in small.world.machines.values()}
    assert call.outcome == "ok"
    assert set(call.result) == call.reached == regions
    small.world.network.cut(["m0"], ["m1", "m2"])
    late = small.do(0, _set("k", 2, durability="majority", timeout_ms=500))
    assert (late.outcome, late.code) == ("refused", "durability_timeout")
    assert late.dots is not None


def test_clients_edit_documents() -> None:
    small = SmallWorld(2)
    place = {"space": ["s"], "key": "d"}
    small.do(0, ("edit", {**place, "position": 0, "insert": "hello"}))
    small.settle()
    small.do(1, ("edit", {**place, "position": 5, "insert": " world"}), client=1)
    small.do(1, ("edit", {**place, "position": 0, "delete": 1}), client=1)
    call = small.do(1, read("s", "document", "d"), client=1)
    assert call.result.value == {"text": "ello world"}
