"""Tests founding, sponsoring and retiring on one replica, step by step."""

from __future__ import annotations

from dataclasses import astuple
from unittest.mock import Mock

import pytest

from crdtmem.crdt.features import FEATURES
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import ConditionFailed, InvalidValue, UnknownName
from crdtmem.membership.members import (
    Epoch,
    announcement_operation,
    identity_operation,
)
from crdtmem.membership.membership import Membership
from crdtmem.membership.node_info import NodeInfo
from tests.replication.sessions import SECOND, hello_of
from tests.support.kernel_node import KernelNode, operation
from tests.support.sketches import batch

KEY = "ab" * 32


class Node(KernelNode):
    """A replica with its membership, started from the batches of other nodes."""

    def __init__(self, replica, *copied, found=False, **info):
        super().__init__(replica)
        self.join(*copied)
        self.membership = Membership(self.replica, NodeInfo(f"node-{replica}", **info))
        self.epoch = self.membership.epoch
        self.carry_out(self.membership.start(0, found=found))

    def carry_out(self, effects=()):
        self.apply(effects)
        self.apply(self.membership.published(True, 0))
        while self.stage():
            self.membership.staged(self.flight)
            self.land()
            self.apply(self.membership.published(True, 0))

    def greet(self, replica, holds=(), dialled=True, **fields):
        hello = hello_of(replica, holds, **fields)
        self.carry_out(self.membership.greeted(hello, 0, dialled=dialled))

    @property
    def raised(self):
        return [(alarm.name, alarm.details) for alarm in self.alarms]


def founder_with(*others):
    node = Node(1)
    for other in others:
        node.greet(other)
    return node


def ending(effects):
    return effects[-1].cuts, effects[-1].is_whole


@pytest.mark.parametrize(
    ("info", "members", "alarms"),
    [
        ({}, {1}, []),
        ({"peers": 1}, set(), []),
        ({"joins": True}, set(), []),
        ({"peers": 1, "found": True}, {1}, []),
        ({"clustered": True}, set(), [("not a member", {"members": []})]),
        ({"predecessor": 5}, set(), [("not a member", {"members": []})]),
        ({"clustered": True, "isolated": True}, set(), []),
    ],
)
def test_only_a_new_lone_store_founds_a_cluster_unasked(info, members, alarms):
    node = Node(1, **info)
    assert (node.epoch.members, node.raised) == (members, alarms)
    assert node.replica.writable is node.membership.state_wait.is_founder is bool(members)
    assert node.membership.founding == len(members)
    assert node.membership.clustered is info.get("clustered", False)


@pytest.mark.parametrize(
    ("peer", "fields", "joins", "members"),
    [
        (3, {"peers": 1}, False, {2, 3}),
        (3, {"peers": 1}, True, set()),
        (1, {"peers": 1}, False, set()),
        (3, {"peers": 2}, False, set()),
        (3, {"peers": 1, "cluster_id": 9}, False, set()),
    ],
)
def test_lowest_of_new_nodes_founds_once_both_have_dialled(peer, fields, joins, members):
    node = Node(2, peers=1, joins=joins)
    node.greet(peer, **fields)
    assert not node.replica.writable
    node.greet(peer, dialled=False, **fields)
    assert (node.epoch.members, node.membership.clustered) == (members, bool(members))


def test_copy_of_a_lone_store_evicts_its_former_ids_but_that_of_a_member_waits():
    first = Node(1)
    second = Node(2, first, predecessor=1)
    third = Node(3, first, second, predecessor=2, predecessor_last=4)
    assert (third.epoch.members, third.membership.former_ids()) == ({3}, {1, 2})
    assert (third.epoch.records[3].predecessor_last, third.membership.clustered) == (4, False)
    assert Node(3, founder_with(2), predecessor=1).raised == [("not a member", {"members": [2]})]


def test_store_is_clustered_with_the_flight_that_admits_the_first_newcomer():
    node = Node(1)
    node.membership.greeted(hello_of(2, predecessor=7, predecessor_last=8), 0, dialled=True)
    node.membership.staged(node.stage())
    assert node.membership.clustered
    node.membership.unstaged()
    assert not node.membership.clustered
    node.land()
    node.carry_out()
    member = node.epoch.records[2]
    assert (member.predecessor, member.predecessor_last, member.features) == (7, 8, FEATURES)
    assert (node.epoch.name_of(2), node.epoch.name_of(3), member.cluster_id) == ("eu/node-2", "", 1)


def test_newcomer_with_more_of_an_evicted_replica_waits_until_its_sponsor_holds_as_much():
    node, evicted = Node(1), KernelNode(9)
    evicted.put("k", 1)
    node.membership.evictions.note_cuts({9: 1})
    node.greet(2, {9: 1})
    assert node.raised == [("not admitted", {"newcomer": 2, "evicted": 9})]
    node.join(evicted)
    node.carry_out()
    assert node.epoch.members == {1, 2}


def test_newcomer_writes_once_a_member_holds_all_and_waits_ten_seconds_for_the_rest():
    node = Node(2, joins=True, identity=KEY)
    node.membership.held_by_peers = lambda: VersionVector({1: 9})
    node.join(founder_with(2))
    node.carry_out(node.membership.acknowledge(1, {1: 1}, 0))
    assert (node.replica.writable, node.membership.yields_to(1, False)) == (False, True)
    node.carry_out(node.membership.acknowledge(1, {1: 2}, 0))
    assert (node.epoch.identities(), node.replica.state.vector[2]) == ({2: KEY}, 1)
    for at_us, is_waiting in (10 * SECOND - 1, True), (10 * SECOND, False):
        node.membership.published(False, at_us)
        assert node.membership.state_wait.is_waiting is is_waiting


@pytest.mark.parametrize("is_borrowed", [False, True])
def test_exclusion_covers_a_public_key_unless_another_node_has_it(is_borrowed):
    node, other = founder_with(2, 3), KernelNode(2)
    other.commit(identity_operation(2, KEY.upper()), identity_operation(3, KEY))
    node.put(f"identity:{1:016x}", KEY.upper() if is_borrowed else "g" * 64, space=SYSTEM_SPACE)
    node.join(other)
    node.carry_out()
    node.carry_out(node.membership.exclude(2, 0))
    found = [node.epoch.excludes(*peer) for peer in ((2, ""), (5, ""), (5, KEY))]
    assert found == [True, False, not is_borrowed]
    assert node.epoch.identities() == ({1: KEY} if is_borrowed else {})
    node.epoch.settled |= {2: 2, 3: 0, 8: 0}
    assert node.epoch.evicted_identities() == [KEY] * (not is_borrowed)
    for replica, error in (1, InvalidValue), (9, UnknownName):
        with pytest.raises(error):
            node.membership.exclude(replica, 0)


def test_retirement_names_the_deltas_that_stay_and_happens_once():
    assert ending(Node(1).membership.evicted_by_peer(2, 5)) == ({1: 5}, True)
    assert ending(Node(1).membership.identity_questioned("more")) == ({1: 0}, False)
    assert ending(Node(1).membership.fork_lost(7, 2)) == ({7: 0}, True)
    node = founder_with(2)
    node.epoch.acknowledge(2, {1: 1})
    node.carry_out(node.membership.start(0, found=True))
    node.epoch.acknowledge(2, {1: 2})
    effects = node.membership.identity_questioned("more")
    assert (ending(effects), node.raised) == (({1: 1}, False), [("not founded", {})])
    assert effects[-1].reason == node.replica.halted == "a peer holds more"
    assert node.membership.retire("again", {}) == node.membership.fork_lost(7, 2) == []


def test_sides_that_evicted_each_other_go_on_until_one_rejoins():
    node = founder_with(2, 3, 4, 5)
    with pytest.raises(ConditionFailed):
        node.membership.rejoin()
    node.epoch.settled |= {3: 0, 4: 0}
    node.epoch.acknowledge(4, {2: 6})
    node.apply(node.membership.evicted_by_peer(3, 5) + node.membership.evicted_by_peer(4, 4))
    assert node.raised == [("given up on both sides", {"peer": 3, "cut": 5})]
    assert ending(node.membership.rejoin()) == ({1: 4, 2: 6, 5: 0}, True)


def test_queued_promise_is_replaced_and_not_written_twice():
    node = founder_with(2, 3)
    node.apply(node.membership.propose(3, forced=False, now_us=0))
    node.stage()
    node.land()
    written = node.replica.state.vector[1]
    node.apply(node.membership.published(True, 0))
    node.carry_out(node.membership.acknowledge(2, {3: 4}, 0))
    assert node.replica.state.vector[1] == written + 1


def test_proposal_binds_the_inbox_and_awaits_the_other_survivors():
    node = founder_with(2, 3)
    membership, evictions = node.membership, node.membership.evictions
    node.epoch.acknowledge(2, {3: 4})
    node.carry_out(membership.propose(3, forced=False, now_us=0))
    assert [evictions.awaited(node.epoch, one) for one in (2, 3)] == [None, {2}]
    assert [membership.take_through(one, {}) for one in (2, 3)] == [(1 << 64) - 1, 4]
    assert [evictions.may_join({3: last}) for last in (4, 5)] == [True, False]
    found = [membership.yields_to(*fork) for fork in ((2, True), (2, False), (3, True), (9, True))]
    assert found == [True, False, False, False]
    with pytest.raises(ConditionFailed, match=r"eu/node-2 .*eu/node-3 .* 1 of 3") as raised:
        membership.propose(2, forced=False, now_us=0)
    assert raised.value.details == {"passing": False}
    node.replica.inbox.fork(2, 1)
    assert [membership.take_through(2, held) for held in ({}, {2: 3})] == [0, 3]


def test_snapshot_beyond_a_history_that_was_given_up_is_suspected():
    membership = Node(1).membership
    membership.lost = {**membership.replica.tips, 5: (1, b"other")}
    assert [membership.suspected_fork_in(one) for one in ({1: 1}, {1: 2}, {5: 2})] == [0, 1, 0]


def test_unchanged_member_is_not_parsed_again():
    node = founder_with(2)
    member = node.epoch.records[2]
    assert node.epoch.refresh(node.replica.state) is False
    assert node.epoch.records[2] is member


def test_malformed_admission_counts_and_a_malformed_promise_does_not():
    node = Node(1)
    for key in f"member:{2:016x}", "member:3", "member:" + "g" * 16, f"promise:{1:016x}":
        node.commit(operation("register", key, "set", 5, space=SYSTEM_SPACE))
    node.carry_out()
    assert (node.epoch.members, node.membership.evictions.promises) == ({1, 2}, {})
    assert astuple(node.epoch.records[2])[:7] == (2, "", "", 1, 1, None, 0)


def test_newcomer_that_took_too_much_of_an_evicted_replica_retires_before_it_writes():
    sponsor, evicted, node = founder_with(2, 3), KernelNode(3), Node(4, joins=True)
    sponsor.carry_out(sponsor.membership.propose(3, forced=False, now_us=0))
    sponsor.greet(4)
    evicted.put("k", 1)
    node.join(sponsor, evicted)
    node.membership.is_covered = lambda: True
    assert ending(node.membership.published(True, 0)) == ({3: 0}, True)
    assert f"{3:016x}" in node.replica.halted


def test_upgraded_member_announces_its_features_and_key_once():
    node = Node(1, identity=KEY)
    node.commit(announcement_operation(1, ()), identity_operation(1, "cd" * 32))
    before = node.replica.state.vector[1]
    node.carry_out(node.membership.published(True, 0))
    assert (node.epoch.records[1].features, node.epoch.identities()) == (FEATURES, {1: KEY})
    assert node.replica.state.vector[1] == before + 2


def test_new_epoch_excludes_no_peer():
    assert not Epoch(1).excludes(2, KEY)


@pytest.mark.parametrize("replica", [1, 2])
def test_only_a_remote_batch_is_news_for_stability(replica):
    epoch = Epoch(1)
    epoch.has_news = False
    epoch.note_batch(batch(replica, 1).header)
    assert epoch.has_news is (replica == 2)


def test_newcomer_announces_its_key_at_the_time_of_its_admission():
    node = Node(2, joins=True, identity=KEY)
    node.join(founder_with(2))
    node.membership.is_covered, node.membership.write = lambda: True, Mock(return_value=[])
    node.membership.published(True, 5)
    node.membership.write.assert_called_once_with([identity_operation(2, KEY)], 5)


def test_queued_promise_is_replaced_when_another_proposal_outdates_it():
    proposer = founder_with(2, 3, 4, 5)
    voter = Node(2, proposer, peers=1)
    voter.carry_out(voter.membership.acknowledge(1, proposer.replica.state.vector, 0))
    known = len(proposer.log)
    for victim in (4, 5):
        proposer.carry_out(proposer.membership.propose(victim, forced=False, now_us=0))
    for written in proposer.log[known:]:
        voter.replica.offer(written)
        # A flight that changes the system space takes no local transaction, so the promise waits.
        voter.stage()
        voter.land()
        voter.apply(voter.membership.published(True, 0))
    voter.run()
    voter.membership.evictions.refresh(voter.replica.state)
    assert set(voter.membership.evictions.promises[2].taken) == {4, 5}
