"""Single writes of several callers, staged together, end as if each had been staged alone."""

from __future__ import annotations

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from crdtmem.crdt.batch import decode_batch
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.policy import SYSTEM_SPACE, Policy, policy_key
from crdtmem.replica.transaction import Transaction
from tests.replica.staged_writes import content, finish, put, submit
from tests.support.kernel_node import REGISTER, SPACE, KernelNode, operation, puts, settle

PLACES = st.tuples(st.sampled_from([SPACE, ("plans",)]), st.sampled_from("abcdef"))
WRITES = st.lists(
    st.tuples(
        PLACES,
        st.one_of(st.integers(0, 5), st.just({"kind": "trip", "days": 3})),
        st.sampled_from(["", "ana"]),
        st.integers(0, 1),
        st.sampled_from([None, b"one", b"two", b"three"]),
    ),
    max_size=12,
)


def orders_of(node: KernelNode) -> dict[int, int]:
    """Return the order of each delta that a node wrote, by its dot."""
    batches = [decode_batch(batch.data, known_fields=NESTED) for batch in node.written]
    segments = [segment for batch in batches for segment in batch.segments]
    return {delta[0]: segment.stamp.order for segment in segments for delta in segment.deltas()}


@given(st.lists(WRITES, max_size=3), WRITES)
def test_group_of_puts_stages_what_single_transactions_do(
    groups: list[list[Any]], elsewhere: list[Any]
) -> None:
    together, alone, other = KernelNode(1), KernelNode(1), KernelNode(2)
    for (_, key), value, *_ in elsewhere:
        # Concurrent values become siblings, which a group leaves to the general way.
        other.put(key, value)
        together.put(key, 0)
        alone.put(key, 0)
    for node in (together, alone):
        node.join(other)
    for writes in groups:
        finalized = [
            (space, REGISTER, key, value, 20, author, trust, identity)
            for (space, key), value, author, trust, identity in writes
        ]
        callers = submit(together, finalized)
        finish(together)
        outcomes, orders = [], orders_of(together)
        for caller, write in zip(callers, finalized, strict=True):
            space, datatype, key, value, _, author, trust, identity = write
            # The marks of an edit hold its order, and a group's clock also ticks between writes.
            alone.replica.clock.order = orders[caller.outcome] - 1
            transaction = Transaction(author=author, trust=trust, operation_id=identity)
            transaction.put(space, datatype, key, value)
            outcomes.append(alone.commit(transaction).first)
        assert [caller.outcome for caller in callers] == outcomes
    assert content(together) == content(alone)
    assert together.digest == alone.digest
    settle(together, other)
    assert together.digest == other.digest
    assert together.restarted().digest == together.digest


def test_refused_put_leaves_its_neighbours_accepted_and_in_order() -> None:
    node = KernelNode()
    policy = Policy(quota_keys=1).as_value()
    node.commit(operation("register", policy_key(SPACE), "set", policy, space=SYSTEM_SPACE))
    callers = submit(node, [put("a", 1), put("b", 2), put("a", 3), put("c", 4, space=("free",))])
    finish(node)
    refused = [caller.outcome == "quota_exceeded" for caller in callers]
    assert refused == [False, True, False, False]
    assert node.value("a") == 3


def test_group_whose_commit_failed_can_be_repeated_with_its_operation_ids() -> None:
    node = KernelNode()
    writes = [put("a", 1, b"first"), put("b", 2, b"second")]
    failed = submit(node, writes)
    finish(node, fails=True)
    assert [caller.outcome for caller in failed] == ["store_failed"] * 2
    again = submit(node, writes)
    finish(node)
    assert all(type(caller.outcome) is int for caller in again)
    assert node.value("b") == 2


def test_each_put_of_a_group_counts_in_the_queue() -> None:
    node = KernelNode()
    submit(node, [put("a", 1), put("b", 2), put("c", 3)])
    node.submit(puts({"d": 4}))
    assert node.replica.queues()["transactions"] == 4
    node.run()
    assert node.replica.queues()["transactions"] == 0
