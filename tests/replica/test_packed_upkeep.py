"""Expiry and garbage collection do their work in packed tables, and unpack no others."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.pack_tables import pack_table
from crdtmem.crdt.table import State
from crdtmem.membership.garbage_collection import Collector
from crdtmem.replica import expiry
from crdtmem.replica.derived_state import collectible_keys
from tests.replica.exchanges import at, expire
from tests.support.kernel_node import NOW_US, KernelNode, operation
from tests.support.stepped_cluster import SPACE, Cluster, act

_LABELLED = {"claim": {"text": "likes tea"}, "tags": {"drinks": True}}


def _pack_all(state: State) -> None:
    for table in state.packing.unpacked():
        pack_table(table)


def _with_expiring_values(spaces: int, keys: int) -> KernelNode:
    """Return a node whose space n has a key k that expires 1,000 n + k + 1 after the start."""
    node = KernelNode()
    node.replica.state.packing.allowance_bytes = 0
    for number in range(spaces):
        node.commit(
            *[
                operation("register", f"k{key}", "set", 1, space=("app", str(number)),
                          expires_at_us=NOW_US + 1_000 * number + key + 1)
                for key in range(keys)
            ]
        )  # fmt: skip
    _pack_all(node.replica.state)
    return node


def test_recovery_queues_one_item_for_a_packed_table_and_expiry_unpacks_only_that() -> None:
    node = _with_expiring_values(spaces=5, keys=40)
    replica, packing = node.replica, node.replica.state.packing
    before = packing.decodings, packing.misses
    replica.expiry.recover(replica.state, replica.identity.replica)
    assert (len(replica.expiry), packing.decodings) == (5, before[0])
    at(10, node)
    expire(node)
    assert packing.misses == before[1] + 1
    assert [table.size for table in replica.state.tables.values()] == [30, 40, 40, 40, 40]
    assert len(replica.expiry) < 10
    for time_us, keys in ((11, 189), (39, 161), (3_020, 60), (5_000, 0)):
        at(time_us, node)
        expire(node)
        assert replica.census.keys() == keys
    assert len(replica.expiry) == 0


def test_sweep_replaces_the_items_of_packed_tables_and_loses_no_expiry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(expiry, "_LEAST_SWEPT", 50)
    node = _with_expiring_values(spaces=50, keys=20)
    assert len(node.replica.expiry) < 300
    at(100_000, node)
    rounds = 0
    while node.replica.expiry.next_us() is not None:
        expire(node)
        rounds += 1
    assert (node.digest, rounds) == ((0, 0), 3), "a round reads at most 20 packed tables"


def test_recovery_queues_no_packed_table_of_another_replica() -> None:
    replica = _with_expiring_values(spaces=2, keys=2).replica
    replica.expiry.recover(replica.state, 7)
    assert len(replica.expiry) == 0
    replica.expiry.inherit(replica.state, [replica.identity.replica])
    assert len(replica.expiry) == 2


def test_collector_queues_no_fact_that_has_a_claim() -> None:
    a = Cluster("a")["a"]
    a.write(act("fact", "f", "write", _LABELLED))
    a.collector.take_over(a.replica.collectible, a.replica.state)
    assert len(a.collector) == 0


@pytest.mark.parametrize("found_by", ["write", "start", "snapshot"])
def test_collector_removes_the_labels_of_a_deleted_fact_from_a_packed_table(found_by: str) -> None:
    cluster = Cluster("ab")
    a, b = cluster["a"], cluster["b"]
    state = a.replica.state
    a.write(act("fact", "f", "write", _LABELLED), act("fact", "kept", "write", _LABELLED))
    a.write(replace(act("fact", "g", "write", _LABELLED), space=("other",)))
    cluster.sync()
    a.write(act("fact", "f", "delete"))
    b.write(act("fact", "f", "write", {"tags": {"late": True}}))
    cluster.sync()
    _pack_all(state)
    if found_by != "write":
        a.collector, a.replica.collectible = Collector(), {}
    if found_by == "start":
        a.replica.collectible = collectible_keys(state)
    elif found_by == "snapshot":
        a.collector.note_installed(state)
    assert (a.collect(), state.packing.misses) == (1, 1)
    assert list(state.tables[SPACE, DATATYPES["fact"].code].slots) == ["kept"]


def test_collector_reads_few_packed_tables_in_a_round_and_unpacks_none_while_it_waits() -> None:
    cluster = Cluster("ab")
    a = cluster["a"]
    packing: Any = a.replica.state.packing
    for number in range(25):
        a.write(replace(act("set_remove_wins", "s", "remove", 1), space=("app", str(number))))
    _pack_all(a.replica.state)
    assert (a.collect(), packing.decodings, a.collector.has_more) == (0, 0, False)
    cluster.sync()
    rounds = [(a.collect(), a.collector.has_more)]
    while a.collector.has_more:
        rounds.append((a.collect(), a.collector.has_more))
    assert rounds == [(20, True), (5, False)]
