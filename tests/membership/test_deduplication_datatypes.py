"""Tests the compensation of a retry for each datatype that needs one."""

from __future__ import annotations

import pytest

from tests.support.stepped_cluster import Cluster, act


@pytest.mark.parametrize("in_map", [False, True])
@pytest.mark.parametrize("has_past", [False, True])
@pytest.mark.parametrize(
    ("datatype", "steps"),
    [
        ("g_counter", [("increment", 1), ("increment", 4)]),
        ("counter", [("increment", 1), ("decrement", 4), ("decrement", 2)]),
        ("bounded_counter", [("mint", 9), ("consume", 4), ("release", 1)]),
        ("bounded_counter", [("mint", 9), ("burn", 2)]),
        ("log", [("append", 1), ("extend", [2, 3])]),
    ],
)
def test_retry_at_another_node_ends_as_a_single_write(datatype, steps, has_past, in_map):
    place = ("map", "k", "apply", "member", datatype) if in_map else (datatype, "k")
    work = [act("register", "r", "set", 1), act("map", "m", "set", "plain", 1)]
    work += [act(*place, *step) for step in steps]
    values = []
    for writers in "a", "ab":
        cluster = Cluster("ab")
        if has_past:
            cluster["b"].write(*work)
        for name in writers:
            cluster[name].write(*work, retry=b"once", author="ann", trust=2)
        cluster.sync()
        values.append(cluster["a"].value(*place[:2]))
    assert values[0] == values[1]
    stamp = cluster["a"].log[cluster["b"].id][-1].segments[0].stamp
    assert (stamp.author, stamp.trust, stamp.metadata["i"][:6]) == ("ann", 2, b"retry/")
