"""Tests what one round of the collector writes, and what it leaves in its queue."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem.crdt.datatypes.codes import REGISTER, SET
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.crdt.pack_tables import pack_table
from crdtmem.crdt.policy import SYSTEM_SPACE, Policy, policy_key
from crdtmem.crdt.policy_choices import as_request, changed
from crdtmem.membership.garbage_collection import WHOLE_TABLE, _Trial
from crdtmem.replica.transaction import Operation
from tests.support.kernel_node import KernelNode, operation
from tests.support.sketches import entry
from tests.support.stepped_cluster import SPACE, Cluster, act


def removals(keys, element="x"):
    return [act("set_remove_wins", str(key), "remove", element) for key in range(keys)]


def round_of(node, **options):
    replica = node.replica
    node.collector.take_over(replica.collectible, replica.state)
    return node.collector.transactions(node.epoch, replica.state, replica.policy, **options)


@pytest.mark.parametrize(
    ("keys", "options", "sizes", "has_more"),
    [
        (51, {}, [50, 1], False),
        (3, {"keys_per_round": 3}, [3], False),
        (4, {"keys_per_round": 3}, [3], True),
        (4, {"limits": replace(DEFAULT_LIMITS, batch_deltas=6)}, [3, 1], False),
    ],
)
def test_round_and_transactions_are_bounded(keys, options, sizes, has_more):
    node = Cluster("a")["a"]
    policy = changed(as_request(Policy(trust_ordered=False), SPACE), None, 1)
    node.write(Operation(SYSTEM_SPACE, REGISTER, policy_key(SPACE), "set", (policy,)))
    node.write(*removals(keys, "é"), trust=2)
    made = round_of(node, **options)
    found = [(len(one.steps), one.weight, one.size, one.trust) for one in made]
    assert found == [(size, size, 22 * size, 0) for size in sizes]
    assert (node.collector.has_more, len(node.collector)) == (has_more, keys)


def test_only_the_lowest_member_collects_and_all_queues_empty_afterwards():
    cluster = Cluster("ab")
    a, b = cluster.nodes.values()
    a.write(*removals(1), act("counter", "n", "increment", 1), act("counter", "n", "delete"))
    assert (a.collect(), len(a.collector)) == (0, 2)
    for written, queued in ([0, 2], [2, 2]), ([0, 0], [0, 0]):
        cluster.sync()
        assert [b.collect(), a.collect()] == written
        assert [len(b.collector), len(a.collector)] == queued


def test_packed_table_that_is_queued_as_a_whole_is_collected():
    node, steps = Cluster("a")["a"], removals(2)
    node.write(*steps)
    pack_table(node.replica.state.table(SPACE, steps[0].datatype))
    node.replica.collectible[SPACE, steps[0].datatype] = {WHOLE_TABLE: None}
    assert [node.collect(), node.collect(), len(node.collector)] == [2, 0, 0]


def test_trial_counts_deltas_and_needs_the_trust_of_replaced_entries_only_to_write():
    table = KernelNode().replica.state.table(SPACE, SET)
    slots = table.slots["k"] = {"a": entry(1, 1, trust=2), "b": entry(1, 2, trust=3)}
    trial = _Trial(table, "k", slots)
    for field, trust, size in ("new", 0, 25), ("a", 2, 48):
        trial.put("x", trial.supersede(trial.slot(field)), field)
        assert (trial.trust, trial.size_bytes) == (trust, size)
    trial = _Trial(table, "k", slots)
    trial.remove_each([*trial.fields(), ("empty", ())])
    assert (trial.trust, trial.deltas, trial.size_bytes, [*trial.touched]) == (0, 2, 42, ["a", "b"])


def test_round_decodes_at_most_twenty_packed_tables():
    node = Cluster("a")["a"]
    steps = [operation("set_remove_wins", "k", "remove", 1, space=(str(one),)) for one in range(21)]
    node.write(*steps)
    for step in steps:
        assert pack_table(node.replica.state.table(step.space, step.datatype))
    (made,) = round_of(node)
    assert (len(made.steps), node.collector.has_more) == (20, True)
