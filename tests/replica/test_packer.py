"""The packer keeps unpacked tables within their allowance, and packs the least recently used."""

from __future__ import annotations

import gc
import tracemalloc
from typing import Any

import pytest

from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.facts.user_spaces import user_space
from crdtmem.crdt.table import Table
from crdtmem.replica import packer
from crdtmem.replica.packer import weight_of
from crdtmem.replica.transaction import Transaction
from tests.support.kernel_node import REGISTER, KernelNode, operation, puts

VALUE = "x" * 10_000
ROOM = 105_000
"""An allowance for ten tables of one ``VALUE``."""


def node_with(allowance_bytes: int, users: int = 0, replica: int = 1) -> KernelNode:
    node = KernelNode(replica)
    node.replica.state.packing.allowance_bytes = allowance_bytes
    node.replica.packer.overshoot_bytes = packer.OVERSHOOT_BYTES
    for user in range(users):
        node.commit(puts({"k": VALUE}, space=(f"u{user}",)))
        settle(node)
    return node


def settle(node: KernelNode) -> None:
    while node.replica.pack():
        continue


def table_of(node: KernelNode, user: int) -> Table:
    return node.replica.state.table((f"u{user}",), REGISTER)


def read(node: KernelNode, user: int) -> Any:
    return node.replica.peek((f"u{user}",), "k", node.now_us)


def unpacked(node: KernelNode) -> set[str]:
    return {table.space[0] for table in node.replica.state.packing.unpacked()}


def test_tables_written_longest_ago_are_packed() -> None:
    node = node_with(ROOM, 30)
    assert unpacked(node) == {f"u{user}" for user in range(20, 30)}
    assert [read(node, user) for user in range(30)] == [VALUE] * 30


def test_table_that_is_only_read_stays_unpacked() -> None:
    node = node_with(ROOM, 12)
    assert read(node, 0) == VALUE
    misses = node.replica.state.packing.misses
    for user in range(12, 60):
        node.commit(puts({"k": VALUE}, space=(f"u{user}",)))
        settle(node)
        assert read(node, 0) == VALUE
    assert node.replica.state.packing.misses == misses
    assert node.replica.state.packing.hits > 0


def test_overwrites_pack_nothing_in_small_memory() -> None:
    node = node_with(ROOM, 4)
    for _ in range(100):
        node.commit(puts({"k": VALUE}, space=("u3",)))
        settle(node)
    assert {type(table) for table in node.replica.state.tables.values()} == {Table}


def test_large_table_neither_is_packed_nor_displaces_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("crdtmem.crdt.pack_tables.TABLE_BYTES", 2 * ROOM)
    monkeypatch.setattr(packer, "TABLE_BYTES", 2 * ROOM)
    node = node_with(ROOM, 4)
    for part in range(5):
        node.commit(puts({f"{part}/{at}": VALUE for at in range(30)}, space=("large",)))
        settle(node)
    assert node.replica.state.packing.packed_tables == 0


def test_table_in_use_stays_unpacked_if_it_alone_exceeds_allowance() -> None:
    node = node_with(ROOM, 3)
    for at in range(30):
        node.commit(puts({f"k{at}": VALUE}, space=("busy",)))
        settle(node)
    assert (unpacked(node), node.replica.state.packing.misses) == ({"busy"}, 0)
    assert node.replica.packer.is_stuck


def test_tiny_tables_are_not_packed_until_they_grow() -> None:
    node = node_with(5_000)
    for user in range(50):
        node.commit(puts({"k": 1}, space=(f"u{user}",)))
    assert node.replica.state.packing.packed_tables == 0
    for user in range(3):
        node.commit(puts({"more": VALUE}, space=(f"u{user}",)))
    assert [table_of(node, user).packed is not None for user in range(3)] == [True, True, False]


@pytest.mark.slow
@pytest.mark.parametrize(
    "value", [7, "x" * 50_000, [0.5 + at for at in range(300)], {"a": {"b": "text " * 9}, "c": 1}]
)
def test_weight_is_near_memory_that_unpacking_takes(value: Any) -> None:
    node = node_with(0)
    for at in range(60):
        node.replica.state.packing.allowance_bytes = None if at < 59 else 0
        node.commit(puts({f"key {at}": value}, space=("u0",)))
    table = table_of(node, 0)
    assert table.packed is not None
    gc.collect()
    tracemalloc.start()
    try:
        table.unpack()
        taken_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0.6 < weight_of(table) / taken_bytes < 1.6


def test_reader_that_holds_slots_sees_later_writes() -> None:
    node = node_with(ROOM, 1)
    held = table_of(node, 0).slots
    for user in range(1, 30):
        node.commit(puts({"k": VALUE}, space=(f"u{user}",)))
    node.commit(puts({"k": "new"}, space=("u0",)))
    assert held["k"][1] == "new"
    assert node.replica.state.packing.packed_tables > 15


def test_packer_waits_for_end_of_flight() -> None:
    node = node_with(10 * ROOM, 110)
    assert read(node, 0) == VALUE
    node.submit(puts({"k": "new"}, space=("u1",)))
    assert node.stage() is not None
    before = unpacked(node)
    assert not node.replica.pack()
    assert unpacked(node) == before
    assert node.replica.state.packing.excess_bytes > 0


def test_reads_in_one_step_stay_within_overshoot_and_caches_hear_later() -> None:
    node = node_with(ROOM, 60)
    packing, heard = node.replica.state.packing, list[Table]()
    packing.on_pack.append(heard.append)
    node.replica.packer.overshoot_bytes = ROOM
    for user in range(50):
        assert read(node, user) == VALUE
        assert packing.unpacked_bytes <= 2 * ROOM
    assert not heard
    settle(node)
    assert table_of(node, 0) in heard


@pytest.mark.sampled
@pytest.mark.parametrize("is_remote", [False, True])
def test_transaction_over_many_packed_tables_stays_within_overshoot(is_remote: bool) -> None:
    writer = node_with(ROOM, 80)
    node = node_with(ROOM, replica=2) if is_remote else writer
    wide = Transaction()
    for user in range(80):
        wide.add(operation("register", "k", "set", f"{user}{VALUE}", space=(f"u{user}",)))
    if is_remote:
        deliver(writer, node)
    packing, most = node.replica.state.packing, [0]
    relieve, node.replica.packer.overshoot_bytes = packing.on_excess, ROOM

    def measure() -> None:
        most.append(packing.unpacked_bytes)
        relieve()

    packing.on_excess = measure
    writer.commit(wide)
    if is_remote:
        deliver(writer, node)
    assert ROOM < max(most) < 2.5 * ROOM
    assert [read(node, user) for user in range(80)] == [f"{at}{VALUE}" for at in range(80)]
    assert node.replica.state.digest() == writer.replica.state.digest()


def test_main_space_beyond_the_allowance_stays_unpacked_while_its_users_are_written() -> None:
    writer, node, app = node_with(1 << 30), node_with(ROOM, replica=2), ("app",)
    node.replica.packer.overshoot_bytes = 0

    def add(space: tuple[str, ...], key: str, user: str) -> None:
        made = Transaction()
        claim = {"text": key + VALUE, "user": user}
        made.add(operation("fact", key, "write", {CLAIM: claim}, space=space))
        writer.commit(made)
        deliver(writer, node)
        settle(node)

    for number in range(20):
        add(app, f"old{number}", "u0")
    state, packed = node.replica.state, list[Table]()
    state.packing.on_pack.append(packed.append)
    for number in range(20):
        add(user_space(app, f"u{number % 5}"), f"new{number}", f"u{number % 5}")
    assert packed
    assert state.table(app, FACT) not in packed
    node.commit(puts({"k": VALUE}))
    settle(node)
    assert state.table(app, FACT).packed is not None


def deliver(writer: KernelNode, reader: KernelNode) -> None:
    for batch in writer.log[len(reader.log) :]:
        reader.replica.offer(batch)
    reader.run()


def test_flight_ends_after_unpacking_some_tables() -> None:
    node = node_with(0, 80)
    follower = node_with(0, replica=2)
    deliver(node, follower)
    for user in range(80):
        node.submit(puts({"k": user}, space=(f"u{user}",)))
    flight = node.stage()
    assert flight is not None
    assert len(flight.local) == 32
    node.land()
    node.run()
    deliver(node, follower)
    assert [size for kind, size in follower.order if kind == "persist"][-3:] == [1, 1, 1]
    assert [read(follower, user) for user in range(80)] == list(range(80))


def test_replay_of_log_stays_within_allowance() -> None:
    writer, node = node_with(ROOM, 60), node_with(ROOM)
    for batch in writer.log:
        node.replica.recover_batch(batch)
        assert node.replica.state.packing.unpacked_bytes < 1.1 * ROOM
    node.replica.recovered({})
    assert node.replica.state.digest() == writer.replica.state.digest()
