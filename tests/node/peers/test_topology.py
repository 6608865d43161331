"""Which streams a node opens and closes, and which idle peers it compares."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.node.peers.topology import ConnectionPlanner
from crdtmem.replication.link_load import LinkLoad, PeerLoad

SECOND = 1_000_000


def links(me: int, **wanted: str) -> ConnectionPlanner:
    made = ConnectionPlanner(me)
    made.members({int(name[1:]): address for name, address in wanted.items()}, {}, (), 0)
    return made


def test_lower_id_dials_at_once_and_higher_id_after_a_delay() -> None:
    lower, higher = links(1, m2="b:1"), links(2, m1="a:1")
    assert lower.due_actions(0).dial == {2: "b:1"}
    assert higher.due_actions(0).dial == {}
    assert higher.next_deadline_us(0) == 2 * SECOND
    assert higher.due_actions(2 * SECOND).dial == {1: "a:1"}


def test_peer_with_incoming_stream_is_dialled_only_after_it_is_lost() -> None:
    higher = links(2, m1="a:1")
    higher.set_connected([1], SECOND)
    assert higher.next_deadline_us(SECOND) is None
    higher.set_connected([], 5 * SECOND)
    assert higher.due_actions(6 * SECOND).dial == {}
    assert higher.due_actions(7 * SECOND).dial == {1: "a:1"}


def test_unwanted_stream_is_closed_after_grace_period() -> None:
    mine = links(1, m2="b:1")
    mine.set_connected([2], 0)
    mine.members({}, {2: "b:1"}, (), SECOND)
    assert mine.due_actions(SECOND).hang_up == ()
    assert mine.next_deadline_us(SECOND) == 11 * SECOND
    assert mine.due_actions(11 * SECOND).hang_up == (2,)


def test_brief_suspicion_closes_no_stream() -> None:
    mine = links(1, m2="b:1")
    mine.set_connected([2], 0)
    mine.members({}, {2: "b:1"}, (), SECOND)
    mine.members({2: "b:1"}, {}, (), 5 * SECOND)
    assert mine.due_actions(30 * SECOND).hang_up == ()


def test_stream_of_departed_member_is_closed_and_of_unknown_one_kept() -> None:
    mine = links(1)
    mine.set_connected([2, 3], 0)
    mine.members({}, {}, [2], 0)
    # It ends its stream itself, behind what it wrote last.
    assert mine.due_actions(9 * SECOND).hang_up == ()
    assert mine.next_deadline_us(9 * SECOND) == 10 * SECOND
    assert mine.due_actions(60 * SECOND).hang_up == (2,)


def test_idle_peer_with_other_hash_is_compared_once() -> None:
    mine = links(1, m2="b:1")
    mine.set_connected([2], 0)
    mine.own(b"x", 0)
    mine.heard(2, b"y", SECOND // 2)
    assert mine.due_actions(SECOND).compare == ()
    assert mine.next_deadline_us(SECOND) == 3 * SECOND // 2
    assert mine.due_actions(3 * SECOND // 2).compare == (2,)
    assert mine.due_actions(9 * SECOND).compare == (), "the same two hashes are asked about once"
    mine.own(b"z", 9 * SECOND)
    assert mine.due_actions(10 * SECOND).compare == (), "a pause in the writes is no reason"
    assert mine.due_actions(19 * SECOND).compare == (2,)


def test_peer_with_changing_hash_is_not_compared() -> None:
    mine = links(1, m2="b:1")
    mine.set_connected([2], 0)
    mine.heard(2, b"y", 0)
    for second in range(10):
        mine.own(b"%d" % second, second * SECOND)
        assert mine.due_actions(second * SECOND + SECOND // 2).compare == ()


def test_additional_stream_is_opened_for_lasting_difference_and_closed_after_it() -> None:
    mine = links(1)
    mine.members({}, {2: "b:1"}, (), 0)
    mine.own(b"x", 0)
    mine.heard(2, b"y", 0)
    assert mine.due_actions(SECOND).dial == {2: "b:1"}
    mine.set_connected([2], 2 * SECOND)
    assert mine.due_actions(60 * SECOND).hang_up == ()
    mine.own(b"y", 60 * SECOND)
    assert mine.due_actions(61 * SECOND) == ({}, (), (), frozenset())
    assert mine.due_actions(71 * SECOND).hang_up == (2,)


@pytest.mark.parametrize(
    ("relayed", "backlog", "ends"), [({2}, 0, True), ({2}, 1, False), ({4}, 0, False)]
)
def test_additional_stream_ends_during_writes_once_a_peer_relays_its_member(relayed, backlog, ends):
    mine = links(1)
    mine.members({3: "c:1"}, {2: "b:1"}, (), 0)
    mine.own(b"x", 0)
    mine.heard(2, b"y", 0)
    assert 2 in mine.due_actions(SECOND).dial
    mine.set_connected([2, 3], 2 * SECOND)
    load = LinkLoad({2: PeerLoad(backlog=backlog), 3: PeerLoad(frozenset(relayed))}, 0, {})
    for second in range(2, 13):
        mine.own(b"%d" % second, second * SECOND)
        due = mine.due_actions(second * SECOND, load=lambda: load)
    assert (2 not in due.dial, due.hang_up) == (ends, (2,) * ends)


def test_pause_in_writes_opens_no_stream_for_a_hash_that_was_heard_before_them() -> None:
    mine = links(1)
    mine.members({}, {2: "b:1"}, (), 0)
    mine.heard(2, b"old", 0)
    mine.own(b"new", SECOND)
    assert mine.due_actions(5 * SECOND).dial == {}
    # The member may really be behind, and unable to dial.
    assert mine.next_deadline_us(5 * SECOND) == 11 * SECOND
    assert mine.due_actions(11 * SECOND).dial == {2: "b:1"}


@pytest.mark.parametrize(
    ("heard_s", "holds_all", "is_dialled"), [(0, True, False), (0, False, True), (2, True, True)]
)
def test_outdated_hash_opens_no_stream_to_a_member_that_has_acknowledged_everything(
    heard_s, holds_all, is_dialled
):
    mine, load = links(1), LinkLoad({}, 0, {}, lambda _: holds_all)
    mine.members({}, {2: "b:1"}, (), 0)
    mine.own(b"new", SECOND)
    mine.heard(2, b"other", heard_s * SECOND)
    assert (2 in mine.due_actions(11 * SECOND, load=lambda: load).dial) == is_dialled


def test_additional_stream_without_a_relay_ends_only_in_a_pause_of_the_writes() -> None:
    mine, load = links(1), LinkLoad({2: PeerLoad()}, 0, {}, lambda _: True)
    mine.members({}, {2: "b:1"}, (), 0)
    mine.own(b"x", 0)
    mine.heard(2, b"y", 0)
    assert 2 in mine.due_actions(SECOND).dial
    mine.set_connected([2], SECOND)
    mine.own(b"z", 2 * SECOND)
    assert 2 in mine.due_actions(3 * SECOND - 1, load=lambda: load).dial
    assert mine.due_actions(3 * SECOND, load=lambda: load).dial == {}


def test_additional_streams_are_bounded() -> None:
    mine = ConnectionPlanner(1)
    mine.members({}, {one: f"m:{one}" for one in range(2, 12)}, (), 0)
    mine.own(b"x", 0)
    for one in range(2, 12):
        mine.heard(one, b"y", 0)
    assert len(mine.due_actions(SECOND).dial) == 3
    mine.members({}, {}, (), 2 * SECOND)
    assert mine.due_actions(2 * SECOND).dial == {}


steps = st.lists(
    st.one_of(
        st.tuples(st.just("members"), st.sets(st.integers(1, 6)), st.sets(st.integers(1, 6))),
        st.tuples(st.just("streams"), st.sets(st.integers(1, 6)), st.just(set[int]())),
        st.tuples(st.just("heard"), st.sets(st.integers(1, 6)), st.sets(st.integers(1, 2))),
        st.tuples(st.just("own"), st.sets(st.integers(1, 2)), st.just(set[int]())),
    ),
    max_size=30,
)


@given(steps, st.integers(1, 6))
def test_only_live_members_are_dialled_after_any_events(
    given_steps: list[tuple[str, set[int], set[int]]], me: int
) -> None:
    mine = ConnectionPlanner(me)
    living: set[int] = set()
    now_us = 0
    for kind, first, second in given_steps:
        now_us += SECOND
        if kind == "members":
            living = (first | second) - {me}
            wanted = {one: f"m:{one}" for one in first}
            mine.members(wanted, {one: f"m:{one}" for one in second}, (), now_us)
        elif kind == "streams":
            mine.set_connected(first - {me}, now_us)
        elif kind == "heard":
            for one in first:
                mine.heard(one, bytes(sorted(second)), now_us)
        else:
            mine.own(bytes(sorted(first)), now_us)
        seen = mine.due_actions(now_us)
        assert seen.dial.keys() <= living
        assert me not in seen.dial
        due_us = mine.next_deadline_us(now_us)
        assert due_us is None or due_us > now_us


def test_copy_of_node_is_dialled_until_another_member_has_its_address() -> None:
    mine = links(2, m3="c:1")
    mine.doubled("b:1", "x:1")
    assert mine.due_actions(0).dial == {2: "x:1", 3: "c:1"}
    mine.members({3: "c:1"}, {}, (), SECOND)
    assert mine.due_actions(9 * SECOND).dial == {2: "x:1", 3: "c:1"}, "it was not met yet"
    mine.members({3: "c:1"}, {7: "x:1"}, (), 10 * SECOND)
    assert mine.due_actions(10 * SECOND).dial == {3: "c:1"}


def test_own_address_and_members_do_not_count_as_copies() -> None:
    mine = links(2, m3="c:1")
    mine.doubled("b:1", "b:1")
    mine.doubled("b:1", "c:1")
    assert mine.due_actions(0).dial == {3: "c:1"}


def test_node_also_dials_survivors_while_the_mesh_names_an_evicted_member() -> None:
    """A node that was linked to an evicted member alone never got what the survivors wrote."""
    mine = links(5, m2="b:1")
    mine.members({2: "b:1"}, {1: "a:1", 3: "c:1", 4: "d:1", 6: "f:1"}, (), 0)
    mine.set_connected([2, 6], 0)
    leaving = frozenset({2, 3})
    assert mine.due_actions(60 * SECOND, leaving).dial == {2: "b:1", 1: "a:1", 4: "d:1", 6: "f:1"}
    assert mine.due_actions(60 * SECOND, leaving).hang_up == ()
    # Once the eviction is final, the mesh names others.
    assert mine.due_actions(60 * SECOND).hang_up == (6,)
    assert mine.due_actions(60 * SECOND, frozenset({3})).dial == {2: "b:1"}


def test_former_id_at_the_own_address_is_not_dialled() -> None:
    planner = ConnectionPlanner(1, "here:1")
    planner.members({2: "here:1", 3: "there:1"}, {}, (), 0)
    assert planner.due_actions(0).dial == {3: "there:1"}
