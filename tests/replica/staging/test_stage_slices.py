"""Large commits are staged in slices, with the same result for any events in between."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.errors import InvalidValue, StoreFailed
from crdtmem.replica import long_updates, replica
from crdtmem.replica.effects import Persist, SetTimer
from crdtmem.replica.staging import apply_operation
from crdtmem.replica.staging import stage as staging
from crdtmem.replica.transaction import Transaction
from tests.support.kernel_node import KernelNode, operation, puts, settle

MANY = 5 * apply_operation.STAGED_AT_ONCE


def additions(count: int, key: str = "s") -> Transaction:
    transaction = Transaction()
    for number in range(count):
        transaction.add(operation("set", key, "add", f"e{number}"))
    return transaction


def begun(node: KernelNode) -> None:
    """Stage a slice, and check that there are more."""
    effects = node.replica.stage(node.now_us)
    assert [type(effect) for effect in effects] == [SetTimer]
    assert node.replica.is_staging
    assert node.replica.has_work


def held(node: KernelNode, datatype: str, key: str) -> Any:
    return node.value(key, datatype)


def test_readers_see_nothing_of_a_transaction_until_all_of_it_is_durable() -> None:
    node = KernelNode()
    ticket = node.submit(additions(MANY))
    slices = 0
    while not isinstance(node.replica.stage(node.now_us)[-1], Persist):
        slices += 1
        assert not held(node, "set", "s")
    assert slices >= MANY // apply_operation.STAGED_AT_ONCE - 1
    node.flight = node.replica.flight
    assert ticket not in node.replies
    node.land()
    assert len(held(node, "set", "s")) == MANY
    assert node.replies[ticket].result.count == MANY


def test_writes_queued_between_two_slices_are_committed_in_their_order() -> None:
    node = KernelNode()
    node.submit(additions(MANY))
    begun(node)
    small = [node.submit(puts({"k": number})) for number in range(3)]
    node.run()
    assert [node.replies[ticket].error for ticket in small] == [None] * 3
    assert held(node, "register", "k") == 2


def test_commit_abandoned_between_slices_changes_nothing_and_answers_all_callers() -> None:
    node, other = KernelNode(1), KernelNode(2)
    other.commit(puts({"theirs": 1}))
    node.offer(other.written[0])
    wrong = Transaction()
    wrong.add(operation("counter", "c", "increment", "no number", 1))
    refused, long = node.submit(wrong), node.submit(additions(MANY))
    queued = node.submit(puts({"k": 2}))
    begun(node)
    flight, error = node.replica.flight, StoreFailed("the disk said no")
    assert flight is not None
    node.apply(node.replica.failed(flight, error))
    assert not node.replica.is_staging
    assert node.replies[long].error is error
    assert isinstance(node.replies[refused].error, InvalidValue)
    node.run()
    assert node.replies[queued].error is None
    assert (held(node, "register", "k"), held(node, "set", "s")) == (2, [])
    assert held(node, "register", "theirs") == 1


def test_error_in_late_slice_refuses_the_whole_transaction() -> None:
    node = KernelNode()
    transaction = additions(MANY)
    transaction.add(operation("counter", "c", "increment", "no number", 1))
    ticket = node.submit(transaction)
    node.run()
    assert isinstance(node.replies[ticket].error, InvalidValue)
    assert not held(node, "set", "s")


@pytest.mark.parametrize(
    ("datatype", "name", "members", "result"),
    [
        ("set", "update", [f"e{number}" for number in range(MANY)], MANY),
        ("map", "update", {f"m{number}": number for number in range(MANY)}, MANY),
        ("log", "extend", list(range(MANY)), None),
    ],
)
def test_single_operation_on_many_members_is_staged_in_slices(
    datatype: str, name: str, members: Any, result: Any
) -> None:
    node = KernelNode()
    transaction = Transaction()
    transaction.add(operation(datatype, "k", name, members))
    ticket = node.submit(transaction)
    begun(node)
    node.run()
    (returned,) = node.replies[ticket].result.results
    assert returned == result if result else len(set(returned)) == MANY
    expected = sorted(members) if datatype == "set" else members
    assert held(node, datatype, "k") == expected


STEPS = st.one_of(
    st.tuples(st.just("set"), st.sampled_from(["add", "remove"]), st.tuples(st.integers(0, 3))),
    st.tuples(
        st.just("set"), st.just("update"), st.tuples(st.lists(st.integers(0, 5), unique=True))
    ),
    st.tuples(
        st.just("map"),
        st.just("update"),
        st.tuples(st.dictionaries(st.sampled_from("abc"), st.integers())),
    ),
    st.tuples(st.just("map"), st.just("delete"), st.just(())),
    st.tuples(st.just("log"), st.just("extend"), st.tuples(st.lists(st.integers()))),
    st.tuples(st.just("counter"), st.just("decrement"), st.just((1,))),
    st.tuples(st.just("register"), st.just("set"), st.tuples(st.integers())),
)


@given(st.lists(st.lists(STEPS, min_size=1, max_size=6), max_size=5))
def test_slices_of_any_size_write_the_same_bytes(transactions: list[list[Any]]) -> None:
    def written(size: int) -> Iterator[Any]:
        node = KernelNode()
        with (
            patch.object(apply_operation, "STAGED_AT_ONCE", size),
            patch.object(long_updates, "_LONG", size),
            patch.object(replica, "_STAGED_WEIGHT", size),
            patch.object(replica, "is_large", return_value=True),
        ):
            tickets = []
            for steps in transactions:
                transaction = Transaction()
                for datatype, name, arguments in steps:
                    transaction.add(operation(datatype, "k", name, *arguments))
                tickets.append(node.submit(transaction))
            node.run()
        yield [batch.data for batch in node.written]
        yield [node.replies[ticket].result for ticket in tickets]

    assert list(written(1)) == list(written(1_000))


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["set", "map"]),
            st.sampled_from(["update", "delete"]),
            st.lists(st.sampled_from("abcdef"), unique=True),
        ),
        max_size=8,
    ),
    st.integers(1, 4),
)
def test_members_written_together_are_written_as_if_one_by_one(
    steps: list[Any], per_transaction: int
) -> None:
    def written() -> Any:
        node = KernelNode()
        for start in range(0, len(steps), per_transaction):
            transaction = Transaction()
            for number, (datatype, name, members) in enumerate(steps[start:][:per_transaction]):
                values = dict.fromkeys(members, number) if datatype == "map" else members
                arguments = (values,) if name == "update" else ()
                transaction.add(operation(datatype, "k", name, *arguments))
            node.submit(transaction)
            node.run()
        return [batch.data for batch in node.written], node.replica.state.digest()

    with patch.object(staging.TransactionStage, "put_fields", return_value=False):
        singly = written()
    assert written() == singly


def test_small_write_does_not_wait_for_a_large_one_behind_it() -> None:
    node = KernelNode()
    small, large = node.submit(puts({"k": 1})), node.submit(additions(MANY))
    assert node.stage() is not None
    node.land()
    assert small in node.replies
    assert large not in node.replies
    node.run()
    assert node.replies[large].result.count == MANY


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(10))
def test_acknowledged_writes_are_joined_once_beside_remote_batches_and_failures(seed: int) -> None:
    chance = random.Random(seed)
    nodes = [KernelNode(number) for number in (1, 2, 3)]
    submitted: list[tuple[KernelNode, int, int]] = []
    for node in nodes:
        node.replica.flight_deltas = chance.choice((1, 5, 20))
    with patch.object(replica, "_STAGED_WEIGHT", 4), patch.object(long_updates, "_LARGE", 3):
        for number in range(400):
            node, other = chance.sample(nodes, 2)
            event = chance.random()
            if event < 0.3:
                size = chance.choice((1, 2, 8))
                work = additions(size, f"s{number}")
                work.add(operation("counter", "n", "increment", size))
                submitted.append((node, node.submit(work), size))
            elif event < 0.5:
                for batch in chance.sample(other.written, min(8, len(other.written))):
                    node.offer(batch)
            elif node.flight is not None:
                chance.choice((node.land, node.land, node.fail))()
            elif node.replica.is_staging and event < 0.55:
                node.flight = node.replica.flight
                node.fail()
            else:
                node.apply(node.replica.stage(node.now_us))
        for node in nodes:
            if node.stage() is not None:
                node.land()
            node.run()
        settle(*nodes)
    written = [size for node, ticket, size in submitted if node.replies[ticket].error is None]
    assert 0 < len(written) < len(submitted)
    for node in nodes:
        assert node.digest == nodes[0].digest == node.restarted().digest
        assert node.value("n", "counter") == sum(written)
        sets = [node.value(f"s{number}", "set") for number in range(400)]
        assert sorted(len(held) for held in sets if held) == sorted(written)
