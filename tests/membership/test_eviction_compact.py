"""Tests votes with short-lived and retiring members, and clusters with many former members."""

from __future__ import annotations

from random import Random

import pytest

from crdtmem.crdt.features import FEATURES
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import ConditionFailed
from crdtmem.membership.eviction import Evictions
from crdtmem.membership.members import (
    IDENTITY_PREFIX,
    MEMBER_PREFIX,
    REGISTER,
    Epoch,
    records_of,
)
from crdtmem.replica.transaction import Operation
from tests.membership.world import ACTIONS, Step, World
from tests.support import engines
from tests.support.depth import deep
from tests.support.former_members import add_former_members
from tests.support.stepped_cluster import Cluster, Node, act


def nodes_of(names: str, short_lived: str = ""):
    cluster = Cluster(names, short_lived=short_lived)
    return cluster, *cluster.nodes.values()


def members_at(node: Node) -> str:
    return "".join(sorted(node.epoch.records[one].node for one in node.epoch.members))


def admitted(cluster: Cluster, names: str) -> list[Node]:
    """Return new members that are lost directly after their admission."""
    nodes = [cluster.node(name) for name in names]
    for node in nodes:
        cluster["a"].admit(node)
    return nodes


def come_and_go(cluster: Cluster, count: int) -> None:
    for _ in range(count):
        visitor = cluster.node(f"visitor-{len(cluster.nodes)}")
        cluster["a"].admit(visitor)
        cluster["a"].evict(visitor)
        cluster.sync("ab")


def test_three_lasting_members_evict_twelve_short_lived_ones_in_one_round():
    cluster, a, b, _ = nodes_of("abc", "defghijklmno")
    lost = [node.id for node in admitted(cluster, "defghijklmno")]
    a.write(*a.evictions.propose(a.epoch, a.vector, *lost))
    cluster.sync("abc")
    assert (members_at(b), len(b.log[b.id])) == ("abc", 1)


def test_force_evicts_twelve_of_fifteen_after_seven_unforced_proposals():
    cluster = Cluster("abc")
    for number, node in enumerate(admitted(cluster, "defghijklmno")):
        cluster["a"].evict(node, forced=number >= 7)
    cluster.sync("abc")
    assert members_at(cluster["b"]) == "abc"


def test_short_lived_members_give_their_side_no_majority():
    _, a, b, *_ = nodes_of("abcde", "cde")
    with pytest.raises(ConditionFailed, match="1 of 2 lasting members"):
        a.evict(b)


def test_short_lived_members_vote_once_no_lasting_member_is_left():
    cluster, a, b, c = nodes_of("abc", "bc")
    b.evict(a, forced=True)
    cluster.sync("bc")
    with pytest.raises(ConditionFailed, match="1 of 2 members"):
        b.evict(c)


def test_sides_that_suspect_each_others_short_lived_members_agree_after_the_heal():
    cluster, a, b, c, d = nodes_of("abcd", "cd")
    c.evict(d)
    d.evict(c)
    cluster.sync("ac")
    cluster.sync("bd")
    assert members_at(a) == members_at(b) == "abcd"
    cluster.sync()
    assert members_at(a) == members_at(b) == "ab"
    assert a.evictions.disputes == b.evictions.disputes == []


def test_round_ends_after_a_survivor_was_lost_in_it():
    cluster, a, b, c, d = nodes_of("abcd", "cd")
    d.write(act("counter", "n", "increment"))
    c.pull(d)
    a.evict(d)
    c.pull(a)
    a.pull(c)
    cluster.sync("ab")
    assert members_at(a) == "abcd"
    a.evict(c)
    cluster.sync("ab")
    assert (members_at(b), b.value("counter", "n")) == ("ab", 1)


def test_one_of_two_members_retires_and_the_last_is_refused():
    cluster, a, b = nodes_of("ab")
    a.retire()
    cluster.sync()
    assert (members_at(b), a.halted.cuts, a.alarms) == ("b", {a.id: a.vector[a.id]}, [])
    with pytest.raises(ConditionFailed, match="no lasting member") as raised:
        b.retire()
    assert raised.value.details == {"passing": False}


def test_latest_voter_stays_if_all_retire_at_once():
    cluster, a, b, c, d = nodes_of("abcd", "d")
    for node in a, c, b:
        node.retire()
    d.pull(b)
    cluster.sync()
    assert (members_at(d), b.halted, b.evictions.retiring) == ("bd", None, set())


def test_voter_retires_only_after_the_eviction_that_it_has_promised():
    cluster, a, b, c = nodes_of("abc")
    a.evict(c)
    with pytest.raises(ConditionFailed, match="needs this member's vote"):
        a.retire()
    cluster.sync("ab")
    a.retire()
    cluster.sync("ab")
    assert members_at(b) == "b"


def test_retiring_member_stays_after_it_has_evicted_its_lost_heir_by_force():
    _, a, b = nodes_of("ab")
    a.retire()
    a.evict(b, forced=True)
    assert (members_at(a), a.evictions.retiring, a.evictions.disputes) == ("a", set(), [])


def test_votes_do_not_grow_with_former_members():
    cluster, a, b, c = nodes_of("abc")
    c.write(act("counter", "n", "increment"))
    a.evict(c)
    cluster.sync("ab")
    come_and_go(cluster, 2)
    size = len(b.log[b.id][-1].data)
    come_and_go(cluster, 10)
    assert len(b.log[b.id][-1].data) <= size + 2
    restarted = Evictions(a.id)
    restarted.refresh(a.replica.state)
    assert restarted.closed == b.epoch.settled
    assert {member.features for member in b.epoch.records.values()} == {FEATURES}
    c.pull(a)
    assert c.halted.cuts[c.id] == 0


def test_stored_acknowledgements_omit_former_members_and_lose_nothing():
    cluster, a, b, c = nodes_of("abc", "c")
    c.retire()
    cluster.sync()
    value, restarted = a.epoch.to_value(), Epoch(a.id)
    ((member, newest, _),) = value["acknowledged"]
    assert (member, c.id in newest) == (b.id, False)
    restarted.from_value(value)
    assert restarted.acknowledged(b.id) == b.vector
    (newcomer,) = admitted(cluster, "d")
    assert [a.epoch.lag(one.id, a.vector) for one in (b, newcomer)] == [1, sum(a.vector.values())]


def test_first_write_becomes_stable_directly_after_another_origin_has_ended():
    _, a, b = nodes_of("ab")
    a.epoch.settle(b.id, 1)
    for origins in {b.id: 1}, {b.id: 1, 9: 1}:
        published = VersionVector({**a.vector, **origins})
        assert a.epoch.stable_vector(published) == published


def test_compact_records_keep_sponsor_features_public_key_and_cluster_id():
    (sponsor,) = engines.World(1).cluster("a")
    add_former_members([sponsor], 2)
    last = max(sponsor.engine.epoch.records.values(), key=lambda member: member.order)
    admission, key = (
        records_of(sponsor.engine.state, prefix, last.replica)[0][1]
        for prefix in (MEMBER_PREFIX, IDENTITY_PREFIX)
    )
    assert "sponsor" not in admission
    assert admission["cluster_id"] == f"{sponsor.id:016x}"
    assert (last.sponsor, last.features, last.identity) == (sponsor.id, FEATURES, key.hex())


@pytest.mark.parametrize("value", [[], [0, b"short"], [0, "text"], [-1, b""], [0, b"", 4], -1])
def test_malformed_compact_vote_decides_nothing(value):
    _, a, b = nodes_of("ab")
    for key in f"promise:{a.id:016x}", f"former:{b.id:016x}", f"retire:{b.id:016x}":
        a.write(Operation(SYSTEM_SPACE, REGISTER, key, "set", (value,)))
    assert (members_at(a), a.evictions.promises, a.evictions.proposals) == ("ab", {}, [])


def run(seed: int, *rare: str) -> list[Node]:
    """Run a random schedule, check that one cluster is left, and return its running members."""
    random = Random(seed)
    world = World(short_lived="".join(random.sample("bcdefg", random.randrange(7))))
    common = [one for one in ACTIONS if one != "gossip" or seed % 2]
    actions, pick = (*common, *rare), random.randrange
    world.run(Step(pick(7), random.choice(actions), pick(7), pick(64)) for _ in range(60))
    world.converge()
    evicted = {one for node in world.nodes for one in node.epoch.settled}
    known = {one for node in world.nodes if node.id not in evicted for one in node.epoch.records}
    running = [node for node in world.nodes if node.halted is None and node.epoch.is_member]
    assert any(node.id in known - evicted - node.epoch.short_lived for node in running), seed
    return [node for node in running if node.id not in evicted]


@pytest.mark.deep
def test_suspicions_and_retirements_end_without_an_operator():
    for seed in range(deep(400, usually=60)):
        for node in run(seed, "admit", "suspect", "retire"):
            assert (node.evictions.is_idle, node.evictions.disputes) == (True, []), seed


@pytest.mark.deep
def test_rules_hold_when_operators_evict_among_retirements():
    for seed in range(deep(400, usually=60)):
        run(seed, "admit", "evict", "retire")
