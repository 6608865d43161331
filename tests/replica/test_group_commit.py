"""Transactions that share a flight leave what they leave one after the other."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.crdt.entries import pack_dot
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import LocalError
from crdtmem.replica.staging.member_runs import merged_results
from crdtmem.replica.transaction import Transaction
from tests.replica.staged_writes import entries, set_policy
from tests.support.kernel_node import NOW_US, KernelNode, operation, settle

VALUES = st.sampled_from([1, 2, "a", "é", True, (1,), {"a": 1}, {"a": 2, "b": 1}])
NAMES = st.sampled_from(["a", "b", "é", "e\u0301"])
DOTS = st.lists(st.tuples(st.integers(1, 2), st.integers(1, 12)), max_size=3)
CLAIMS = st.fixed_dictionaries(
    {"text": st.sampled_from(["x", "y"])}, optional={"subject": NAMES, "object": st.integers(0, 1)}
)
FACTS = st.fixed_dictionaries(
    {},
    optional={
        "claim": CLAIMS,
        "tags": st.dictionaries(NAMES, st.booleans(), max_size=2),
        "metadata": st.dictionaries(NAMES, st.one_of(st.none(), VALUES), max_size=2),
        "decision": st.just("said"),
    },
)


def _step(datatype: str, name: str, *arguments: Any) -> Any:
    return st.tuples(st.just(datatype), st.just(name), st.tuples(*arguments))


STEPS = {
    "log": (
        _step("log", "append", VALUES),
        _step("log", "extend", st.lists(st.sampled_from(["a", "b"]), max_size=3)),
        _step("log", "pop"),
        _step("log", "pop"),
        _step("log", "remove", DOTS),
        _step("log", "delete"),
    ),
    "fact": (
        _step("fact", "write", FACTS),
        _step("fact", "write", FACTS),
        _step("fact", "delete"),
    ),
    "members": (
        _step("map", "set", NAMES, VALUES),
        _step("map", "update", st.dictionaries(NAMES, VALUES, max_size=3)),
        _step("map", "delete", NAMES),
        _step("map", "delete"),
        _step("set", "add", NAMES),
        _step("set", "remove", NAMES),
    ),
    "values": (
        _step("register", "set", VALUES),
        _step("register", "delete"),
        _step("counter", "increment", st.integers(0, 3)),
        _step("counter", "decrement", st.integers(0, 3)),
    ),
}
OPTIONS = st.one_of(
    st.just({}),
    st.just({}),
    st.fixed_dictionaries(
        {},
        optional={
            "expires_at_us": st.sampled_from([NOW_US - 5, NOW_US + 5, NOW_US + 15]),
            "ttl_ms": st.sampled_from([1, 2]),
            "observed": st.frozensets(st.tuples(st.integers(1, 2), st.integers(1, 12)), max_size=3),
            "conditional": st.booleans(),
            "metadata": st.sampled_from([{}, {"c": 1}]),
        },
    ),
)


def _transactions(*steps: Any) -> Any:
    """Return lists of transactions: steps with key and options, operation id and trust."""
    return st.lists(
        st.tuples(
            st.lists(
                st.tuples(st.sampled_from("kl"), st.one_of(steps), OPTIONS), min_size=1, max_size=4
            ),
            st.sampled_from([None, None, b"1", b"2", b"3"]),
            st.integers(0, 1),
        ),
        max_size=6,
    )


POLICIES = st.sampled_from(
    [{}, {}, {"trust_ordered": True}, {"resolver": "merge"}, {"quota_keys": 3}]
)


def _transaction(drawn: Any, vector: VersionVector, *, is_gathered: bool = False) -> Transaction:
    """Return a transaction; of the drawn dots it observed those that a vector covers."""
    steps, identity, trust = drawn
    # A retry has the trust of its first attempt. Else a node would remove a copy between two
    # single flights, and the later transaction would get other dots than in a shared flight.
    trust = trust if identity is None else int(identity) % 2
    transaction = Transaction(author="ada", trust=trust, operation_id=identity)
    if is_gathered:
        transaction.run_results = []
    for key, (datatype, name, arguments), options in steps:
        given = dict(options)
        if "observed" in given:
            dots = [pack_dot(*dot) for dot in given["observed"]]
            given["observed"] = frozenset(dot for dot in dots if vector.covers(dot))
        transaction.add(operation(datatype, key, name, *arguments, **given))
    return transaction


def _answer(node: KernelNode, ticket: int, transaction: Transaction) -> Any:
    """Return what a caller is told: results and dots, or the error."""
    try:
        done = node.answer(ticket)
    except LocalError as error:
        return type(error), str(error)
    results = merged_results(done.results, transaction.run_results or [])
    return results, done.first, done.count, done.repeated


def _submitted(node: KernelNode, transaction: Transaction) -> int | tuple[Any, str]:
    try:
        return node.submit(transaction)
    except LocalError as error:
        return type(error), str(error)


@pytest.mark.deep
@pytest.mark.parametrize("kinds", [*[(kind,) for kind in STEPS], tuple(STEPS)], ids="-".join)
@given(st.data(), POLICIES, st.booleans())
def test_one_flight_leaves_what_single_flights_leave(
    kinds: tuple[str, ...], data: st.DataObject, policy: Any, is_gathered: bool
) -> None:
    steps = [step for kind in kinds for step in STEPS[kind]]
    earlier, elsewhere, later = (data.draw(_transactions(*steps)) for _ in range(3))
    # Transactions with an operation id are retried at the other node.
    elsewhere = [*elsewhere, *(drawn for drawn in earlier if drawn[1] is not None)]
    together, single, other = KernelNode(1), KernelNode(1), KernelNode(2)
    if policy:
        set_policy(other, **policy)
    for node in (together, single):
        node.join(other)
        for drawn in earlier:
            _submitted(node, _transaction(drawn, node.replica.state.vector))
            node.run()
    # What arrives is older or newer than what is held.
    other.now_us += data.draw(st.sampled_from([-3, 3]))
    for drawn in elsewhere:
        _submitted(other, _transaction(drawn, other.replica.state.vector))
        other.run()
    for node in (together, single):
        node.now_us += 10
        for batch in other.written:
            node.offer(batch)
    if "quota_keys" in policy:
        # A quota does not count what arrives in the flight itself.
        together.run()
    seen = together.replica.state.vector.copy()
    single.run()
    answers: list[list[Any]] = [[], []]
    submitted = []
    for drawn in later:
        transaction = _transaction(drawn, seen, is_gathered=is_gathered)
        submitted.append((_submitted(together, transaction), transaction))
        plain = _transaction(drawn, seen)
        ticket = _submitted(single, plain)
        single.run()
        answers[1].append(_answer(single, ticket, plain) if type(ticket) is int else ticket)
    together.run()
    for ticket, transaction in submitted:
        answers[0].append(_answer(together, ticket, transaction) if type(ticket) is int else ticket)
    assert answers[0] == answers[1]
    assert entries(together) == entries(single)
    assert together.digest == single.digest
    settle(together, other)
    assert together.digest == other.digest
    assert entries(together) == entries(other)
