"""Prolongations count for no quota, and make no room in one."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem import Policy
from crdtmem.crdt.prolonging import is_prolongation
from crdtmem.errors import QuotaExceeded
from crdtmem.testing import Regions
from tests.replica.exchanges import at, expire
from tests.replica.staged_writes import set_policy
from tests.support.depth import examples
from tests.support.kernel_node import SPACE, KernelNode, operation, puts, settle, transaction_of

WRITES = {"register": ("set", 1), "flag": ("enable",), "set": ("add", "a"), "log": ("append", 1)}
WRITES["map"] = "set", ["a"], 1


def written(kind: str, key: str = "k") -> Any:
    return operation(kind, key, *WRITES[kind], ttl_ms=10)


def values(node: KernelNode) -> int:
    held = [entry for table, _, _, entry in node.replica.state.entries() if table.space == SPACE]
    return sum(not is_prolongation(entry) for entry in held)


@pytest.mark.parametrize("kind", WRITES)
def test_full_space_prolongs_a_value_and_takes_no_further_one(kind: str) -> None:
    node = KernelNode()
    set_policy(node, quota_entries=2)
    node.commit(written(kind))
    node.put("other", 1)
    node.commit(operation(kind, "k", "prolong", ttl_ms=100))
    for one in node, node.restarted():
        at(99_000, one)
        assert one.read("k", kind).exists
        assert one.replica.held_for_quota(SPACE) == (2, 2)
        assert one.replica.census.greatest_shares() == {"entries": 1.0}
        with pytest.raises(QuotaExceeded):
            one.put("third", 1)


@pytest.mark.parametrize("is_published", [False, True])
def test_overwritten_prolongation_makes_no_room(is_published: bool) -> None:
    node = KernelNode()
    set_policy(node, quota_entries=1)
    node.commit(written("register"))
    node.submit(transaction_of(operation("register", "k", "prolong", ttl_ms=100)))
    if is_published:
        node.run()
    with pytest.raises(QuotaExceeded):
        node.commit(puts({"k": 2, "other": 1}))


@pytest.mark.property
@settings(max_examples=examples(200))
@given(
    st.lists(
        st.tuples(
            st.integers(0, 1),
            st.sampled_from(["write", "write", "prolong", "prolong", "delete", "sync", "wait"]),
            st.sampled_from(sorted(WRITES)),
            st.sampled_from("ab"),
        ),
        max_size=25,
    )
)
def test_quota_counts_just_the_values_after_any_writes(steps: Any) -> None:
    nodes, now_us = [KernelNode(1), KernelNode(2)], 0
    set_policy(nodes[0], quota_entries=4)
    settle(*nodes)
    for number, name, kind, key in steps:
        node = nodes[number]
        before = values(node)
        if name == "write":
            with suppress(QuotaExceeded):
                node.commit(written(kind, key))
            assert values(node) <= max(4, before)
        elif name == "sync":
            settle(*nodes)
        elif name == "wait":
            at(now_us := now_us + 3_000_000, *nodes)
            expire(*nodes)
        else:
            node.commit(operation(kind, key, name, ttl_ms=5_000 if name == "prolong" else None))
        assert [one.replica.held_for_quota(SPACE)[1] for one in nodes] == [*map(values, nodes)]


@pytest.mark.slow
def test_expired_prolongation_that_waits_for_a_member_makes_no_room() -> None:
    with Regions("eu", "us") as regions:
        space = regions.sync("eu").space("s")
        space.set_policy(Policy(quota_entries=1))
        space.log("l").append(1, ttl_ms=60_000)
        regions.converge()
        regions.cut("us")
        regions.advance(180_000)
        assert regions["eu"].runtime.engine.replica.expiry.parked.keys
        space.put("a", 1)
        with pytest.raises(QuotaExceeded):
            space.put("b", 1)
