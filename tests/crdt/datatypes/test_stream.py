"""Tests the positions, cuts and attributes that the state holds of a stream."""

from __future__ import annotations

import pytest

from crdtmem import ConditionFailed, Context, InvalidValue
from crdtmem.crdt.datatypes.stream import begin_of, positions_of
from crdtmem.crdt.version_vector import VersionVector
from tests.support.kernel_node import SPACE, KernelNode, operation, settle


def do(node, *step):
    node.commit(operation("stream", "k", *step))


def at(last):
    return str(Context({1: last} if last else {}))


def test_conditional_commit_needs_the_present_position_and_may_go_back():
    node = KernelNode()
    do(node, "commit_from", "g", at(5), at(0))
    with pytest.raises(ConditionFailed):
        do(node, "commit_from", "g", at(6), at(4))
    do(node, "commit_from", "g", at(3), at(5))
    assert positions_of(node.replica.state, SPACE, "k") == {"g": {1: 3}}


def test_concurrent_positions_and_attributes_join_to_the_greatest():
    nodes = KernelNode(1), KernelNode(2)
    for node, number in zip(nodes, (5, 3), strict=True):
        do(node, "commit", "g", at(number))
        do(node, "set", "a", number)
    settle(*nodes)
    assert node.value("k", "stream") == {"groups": {"g": at(5)}, "attributes": {"a": 5}}
    do(node, "forget", "g")
    do(node, "set", "a", None)
    assert not list(node.replica.state.entries())


def test_cut_covers_only_joined_events_and_outlasts_a_lower_cut_and_a_delete():
    node = KernelNode()
    for step in ("publish", 1), ("publish", 2), ("cut", at(9)), ("cut", at(1)), ("delete",):
        do(node, *step)
    place = node.replica.state, SPACE, "k"
    assert [begin_of(*place, stable=VersionVector({1: last})) for last in (3, 4)] == [{}, {1: 2}]
    assert (begin_of(*place, "archive"), node.read("k", "stream").exists) == ({}, False)


@pytest.mark.parametrize(
    ("step", "word"),
    [
        (("publish", 1, 2), "kind"), (("set", 1, 2), "name"), (("cut", at(1), "x"), "form"),
        (("commit", 1, ""), "group"), (("commit_from", 1, "", ""), "group"),
        (("forget", 1), "group"), (("share", 1, "join", ()), "group"),
    ],
)  # fmt: skip
def test_wrong_argument_is_named(step, word):
    with pytest.raises(InvalidValue, match=f" {word} "):
        do(KernelNode(), *step)
