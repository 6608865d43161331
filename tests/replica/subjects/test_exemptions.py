"""Tests which erasures an exemption covers, and what follows for the newcomer's writes."""

from __future__ import annotations

from copy import copy
from dataclasses import replace
from itertools import permutations

import pytest

from crdtmem.crdt.entries import pack_dot
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.subjects import DONE
from crdtmem.replica.subjects.exemptions import EXEMPT, Exemptions
from tests.support.erasure_sketches import erased_ann, note
from tests.support.kernel_node import KernelNode


def key_of(newcomer):
    return f"{EXEMPT}{newcomer:016x} {1:016x}"


def report(node, identity, *members):
    for member in members:
        node.put(f"{DONE}{identity} {member:016x}", {}, space=ERASURES_SPACE)


def admit(node, newcomer, erasures, limits=DEFAULT_LIMITS):
    """Return the erasures from which a newcomer is exempted; all lower ids are members."""
    exemptions, state = node.replica.erased.exemptions, node.replica.state
    for write in exemptions.operations(newcomer, 1, erasures, range(1, newcomer), state, limits):
        node.commit(write)
    return [one for one in erasures if exemptions.covers(one, newcomer)]


def test_exemption_covers_only_erasures_that_all_members_have_reported():
    report(node := KernelNode(), "a", 1, 2)
    report(node, "b", 1)
    assert admit(node, 3, "ab") == ["a"]
    report(node, "b", 2)
    assert admit(node, 4, "ab") == ["a"]
    report(node, "b", 3, 4)
    assert admit(node, 5, "ab") == ["a", "b"]
    assert not node.replica.erased.is_done("c", 5)


def test_exemption_is_bounded_and_repeats_no_erasure_of_an_earlier_one():
    node, erasures = KernelNode(), [f"{number:031}" for number in range(40)]
    for identity in erasures:
        report(node, identity, 1, 2)
    assert admit(node, 3, erasures, replace(DEFAULT_LIMITS, value_bytes=1024)) == erasures[:16]
    for identity in erasures[16:]:
        report(node, identity, 3)
    assert admit(node, 4, erasures) == admit(node, 5, erasures) == erasures
    assert len(node.log[-1].data) < 250


def test_exemptions_are_read_in_any_order():
    for records in permutations([(2, ("", "a")), (3, (key_of(2), "b")), (4, (key_of(3),))]):
        exemptions = Exemptions()
        for newcomer, value in records:
            exemptions.note(key_of(newcomer), value)
        exempt = [[one for one in range(6) if exemptions.covers(name, one)] for name in "ab"]
        assert exempt == [[2, 3, 4], [3, 4]]


@pytest.mark.parametrize("value", [True, (), ("", "e", {}), ("unknown", "e")])
def test_malformed_exemption_covers_nothing(value):
    note(erased := erased_ann(), 9, 2, key_of(1), value)
    assert erased.has_unreported(1)


def test_exempt_replica_keeps_its_writes_and_searches_its_store_without_records():
    erased = erased_ann()
    assert erased.has_unreported(1)
    note(erased, 9, 2, key_of(1), ("", "e"))
    assert (erased.take_seen_records(), erased.has_unreported(1)) == ([], False)
    assert erased.late_arrivals == 1
    for held in erased, copy(erased):
        assert not held.is_written_before(held.erasures["e"], pack_dot(1, 1))
        assert held.is_written_before(held.erasures["e"], pack_dot(2, 1))
