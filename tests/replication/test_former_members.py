"""Former members cost nothing in a write, and little in the log and in a join."""

from __future__ import annotations

import asyncio
import shutil
import sys
from collections import Counter

import pytest

from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.folds import Fold
from crdtmem.crdt.version_vector import VersionVector, token_entries
from crdtmem.history.gaps import SnapshotGap, gaps_value, read_gaps
from crdtmem.memory.memory import Memory
from crdtmem.replica.dependencies import Dependencies, add_folded
from crdtmem.replication.anti_entropy import published_hash, vector_hash
from crdtmem.replication.send import REPLAYED_FORMER_MEMBERS
from tests.support.engines import PATIENCE_US, EngineNode, World
from tests.support.former_members import add_former_members, copy_to_file


def joined_after(former: int) -> tuple[EngineNode, EngineNode]:
    """Return the founder of a cluster with some former members, and a member that joined later."""
    world = World(1)
    (founder,) = world.cluster("a")
    add_former_members([founder], former, at_once=20)
    new = world.node("new").start()
    world.link(new, founder)
    world.until(lambda: new.engine.replica.writable, "admission")
    world.settle()
    return founder, new


def first_dependencies(node: EngineNode) -> dict[int, int]:
    headers = (batch.header for flight in node.flights for batch in flight.batches)
    return next(header.dependencies for header in headers if header.replica == node.id)


def lines_of_writes(former: int) -> int:
    """Count the lines of Python that both members run for writes and their acknowledgements."""
    nodes, events = joined_after(former), Counter[str]()

    def count(_frame, event, _argument):
        events[event] += 1
        return count

    def write(node: EngineNode) -> None:
        vector, ticket, now_us = (
            token_entries(node.put("key", 1).context),
            object(),
            node.world.now_us,
        )
        node.run(node.engine.await_durability(ticket, vector, "all", now_us, now_us + PATIENCE_US))
        node.world.until(lambda: ticket in node.replies, "durability")

    for node in nodes * 2:
        write(node)
    tracer = sys.gettrace()
    sys.settrace(count)
    try:
        for node in nodes * 10:
            write(node)
    finally:
        sys.settrace(tracer)
    return events["line"]


@pytest.mark.slow
def test_hash_in_probes_is_that_of_the_complete_vector() -> None:
    (node,) = World(1).cluster("a")
    for former in 0, 20, 1, 10:
        add_former_members([node], former)
        for value in range(2):
            node.put("key", value)
            assert published_hash(node.engine.state) == vector_hash(node.engine.state.vector)
    assert node.engine.state.folds.linked


@pytest.mark.slow
def test_write_runs_no_more_lines_after_more_former_members():
    assert lines_of_writes(240) < 1.05 * lines_of_writes(40)


@pytest.mark.sampled
@pytest.mark.parametrize("beyond", [0, 1])
def test_newcomer_takes_a_snapshot_only_after_many_former_members(beyond):
    founder, new = joined_after(REPLAYED_FORMER_MEMBERS + beyond)
    assert sum(flight.installation is not None for flight in new.flights) == beyond
    founder.put("later", 1)
    founder.world.until(lambda: new.get("later"), "pushed write", limit_s=0.04)
    assert new.engine.state.digest() == founder.engine.state.digest()


@pytest.mark.slow
def test_first_batch_names_no_folded_member_and_its_moment_has_all(tmp_path):
    founder, new = joined_after(40)
    written = new.put("key", 1).context
    assert first_dependencies(new).keys() == {founder.id}
    founder.world.settle()
    copy_to_file(founder, tmp_path / "store.db")

    async def moment() -> VersionVector:
        async with await Memory.open(tmp_path / "store.db", region="a") as memory:
            return (await memory.moment(dot=f"{new.id:016x}:1")).vector

    assert asyncio.run(moment()) == written.vector
    assert len(written.vector) == 42


def test_dependencies_are_restored_through_the_fold_of_a_folded_writer():
    dependencies, vector = Dependencies(9), VersionVector({1: 5, 2: 7, 3: 4, 4: 2, 5: 3})
    dependencies.folds = [
        Fold(2 << 64 | 6, 0, VersionVector({1: 5})),
        Fold(3 << 64 | 4, 0, VersionVector({2: 7, 5: 2})),
        Fold(3 << 64 | 5, 0, VersionVector({4: 2, 6: 1})),
    ]
    named = VersionVector(dependencies.take(vector))
    assert named == {3: 4, 4: 2, 5: 3}
    add_folded(named, dependencies.folds)
    assert named == vector


@pytest.mark.slow
def test_announced_gap_has_one_span_for_the_folded_members():
    founder, new = joined_after(40)
    ends = sorted(new.engine.state.vector.items())
    gaps = [SnapshotGap(7, tuple((one, 1 + (one == founder.id), last) for one, last in ends))]
    value = unpack(pack(gaps_value(new.engine, gaps)))
    assert len(value[0][1]) == 2
    assert read_gaps(founder.engine, value) == gaps


@pytest.mark.slow
def test_copied_store_of_the_last_member_waits_for_no_former_member(tmp_path):
    (node,) = World(1).cluster("a")
    add_former_members([node], 20)
    copy_to_file(node, tmp_path / "store.db")
    shutil.copy(tmp_path / "store.db", tmp_path / "copy.db")

    async def open_copy() -> None:
        async with await Memory.open(tmp_path / "copy.db", region="a") as memory:
            assert memory.replica_id != node.id
            assert memory.engine.replica.writable

    asyncio.run(open_copy())
