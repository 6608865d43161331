"""Runs staged in bulk give the same result as their operations staged one by one."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.running_totals import TOTAL_LIMIT
from crdtmem.errors import InvalidValue, LimitExceeded
from crdtmem.replica.transaction import CountRun, Operation, PutRun, Transaction
from tests.replica.staged_writes import decoded, entries
from tests.support.kernel_node import SPACE, KernelNode, puts, settle

COUNTER = DATATYPES["counter"].code
REGISTER = DATATYPES["register"].code
KEYS = st.sampled_from([f"agents/{name}" for name in "abcdefghijkl"])


def one_by_one(steps: list[Operation]) -> Transaction:
    """A transaction whose operations are not gathered into runs."""
    transaction = Transaction()
    transaction.steps += steps
    return transaction


@given(
    st.lists(st.lists(st.tuples(KEYS, st.integers(0, 5)), min_size=1, max_size=20), max_size=4),
    st.lists(st.tuples(KEYS, st.integers(1, 3)), max_size=5),
)
def test_increments(
    transactions: list[list[tuple[str, int]]], elsewhere: list[tuple[str, int]]
) -> None:
    bulk, single, other = KernelNode(1), KernelNode(1), KernelNode(2)
    if elsewhere:
        foreign = Transaction()
        for key, amount in elsewhere:
            foreign.count(SPACE, COUNTER, key, amount)
        foreign.add(Operation(SPACE, COUNTER, elsewhere[0][0], "reset"))
        other.commit(foreign)
        bulk.join(other)
        single.join(other)
    for items in transactions:
        run = Transaction()
        for key, amount in items:
            run.add(Operation(SPACE, COUNTER, key, "increment", (amount,)))
        assert [type(step) for step in run.steps] == [CountRun]
        bulk.commit(run)
        single.commit(
            one_by_one([Operation(SPACE, COUNTER, k, "increment", (n,)) for k, n in items])
        )
    assert entries(bulk) == entries(single)
    assert bulk.digest == single.digest
    for ours, theirs in zip(bulk.written, single.written, strict=True):
        assert decoded(ours) == decoded(theirs)
    settle(bulk, other)
    assert bulk.digest == other.digest


@given(st.lists(st.lists(st.tuples(KEYS, st.integers()), min_size=1, max_size=20), max_size=4))
def test_plain_writes(transactions: list[list[tuple[str, int]]]) -> None:
    bulk, single = KernelNode(1), KernelNode(1)
    for items in transactions:
        run = Transaction()
        for key, value in items:
            run.put(SPACE, REGISTER, key, value % 1000)
        assert [type(step) for step in run.steps] == [PutRun]
        bulk.commit(run)
        single.commit(
            one_by_one([Operation(SPACE, REGISTER, k, "set", (v % 1000,)) for k, v in items])
        )
    assert entries(bulk) == entries(single)
    assert bulk.digest == single.digest
    for ours, theirs in zip(bulk.written, single.written, strict=True):
        assert decoded(ours) == decoded(theirs)


WRITES = st.tuples(
    KEYS,
    st.sampled_from([0, -1, 1 << 63, None, "text", ("a", "list")]),
    st.sampled_from(["", "ann"]),
)


@given(st.lists(st.lists(WRITES, min_size=1, max_size=5), max_size=4), st.lists(WRITES, max_size=3))
def test_single_write_is_staged_to_the_same_bytes_as_by_steps(
    flights: list[list[tuple[str, Any, str]]], elsewhere: list[tuple[str, Any, str]]
) -> None:
    single, stepwise, other = KernelNode(1), KernelNode(1), KernelNode(2)
    stepwise.replica._stage_single = lambda *_: False  # type: ignore[method-assign]
    for key, value, author in elsewhere:
        other.put(key, value, author=author, trust=3)
    for number, writes in enumerate(flights):
        for node in (single, stepwise):
            if number == 1:
                # In the same flight as the writes.
                for batch in other.written:
                    node.offer(batch)
            for key, value, author in writes:
                node.submit(puts({key: value}, author=author))
            node.run()
    assert entries(single) == entries(stepwise)
    assert single.digest == stepwise.digest
    assert [batch.data for batch in single.written] == [batch.data for batch in stepwise.written]
    assert single.restarted().digest == single.digest


def test_total_beyond_the_limit_undoes_the_whole_transaction() -> None:
    node = KernelNode(1)
    node.commit(Operation(SPACE, COUNTER, "a", "increment", (TOTAL_LIMIT,)))
    run = Transaction()
    run.count(SPACE, COUNTER, "b", 1)
    run.count(SPACE, COUNTER, "a", 1)
    with pytest.raises(LimitExceeded):
        node.commit(run)
    assert node.value("b", "counter") == 0
    assert node.value("a", "counter") == TOTAL_LIMIT
    node.commit(Operation(SPACE, COUNTER, "b", "increment", (2,)))
    assert node.value("b", "counter") == 2


def test_one_flight_writes_keys_again_in_bulk_and_undoes_a_refused_transaction() -> None:
    keys = [f"k{number}" for number in range(10)]
    together, single = KernelNode(1), KernelNode(1)

    def run(amount: int, *, is_refused: bool = False) -> Transaction:
        transaction = Transaction()
        for key in keys:
            transaction.put(SPACE, REGISTER, key, amount)
        for key in keys:
            transaction.count(SPACE, COUNTER, key, amount)
        if is_refused:
            transaction.add(Operation(SPACE, COUNTER, "full", "increment", (1,)))
        return transaction

    for node in (together, single):
        node.commit(Operation(SPACE, COUNTER, "full", "increment", (TOTAL_LIMIT,)))
    tickets = [together.submit(run(amount, is_refused=amount == 3)) for amount in (1, 2, 3, 4)]
    together.run()
    with pytest.raises(LimitExceeded):
        together.answer(tickets[2])
    for amount in (1, 2, 4):
        single.commit(run(amount))
    assert together.value("k3", "counter") == 7
    assert entries(together) == entries(single)
    assert together.digest == single.digest


@pytest.mark.parametrize("amount", [-1, 1.5, True, "1", None])
def test_amount_that_cannot_be_counted_is_refused(amount: Any) -> None:
    node = KernelNode(1)
    with pytest.raises(InvalidValue):
        node.commit(Operation(SPACE, COUNTER, "a", "increment", (amount,)))
    assert node.value("a", "counter") == 0


def test_common_prefixes_of_keys_are_encoded_once() -> None:
    node = KernelNode(1)
    run = Transaction()
    for number in range(50):
        run.put(SPACE, REGISTER, f"conversation/0001/turn/{number:02d}", number)
    node.commit(run)
    assert len(node.written[0].data) < 50 * 8
    other = KernelNode(2)
    other.join(node)
    assert other.digest == node.digest
    assert other.value("conversation/0001/turn/49") == 49
