"""Tests a round of repair message by message: its evidence, and what voids or ends it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem.crdt.snapshot import encode_chunks
from crdtmem.errors import ForkDetected, MalformedFrame
from crdtmem.replica.install_snapshot import flat_dots
from crdtmem.replication.anti_entropy import tips_hash, vector_hash
from crdtmem.replication.messages import (
    RepairEntries,
    RepairFind,
    RepairFound,
    RepairSettle,
    RepairStart,
    SnapshotBatches,
    SnapshotRefuse,
)
from tests.replication.damage import REGISTER, forget_in_store
from tests.replication.host import SPACE, Cluster
from tests.replication.sessions import SECOND, kinds, log_of, sent, session_to, write, writer

DIGESTS = b"\1", b"\2"


@pytest.mark.parametrize("holder", [0, 1])
def test_repair_does_not_restore_a_key_that_the_very_last_delta_deleted(holder):
    cluster = Cluster()
    nodes = cluster.node(1), cluster.node(2)
    cluster.mesh()
    write(nodes[0], "k")
    slots = nodes[holder].state.table(SPACE, REGISTER).slots
    deleted = slots["k"]
    nodes[0].operate("register", "k", "delete")
    cluster.settle()
    nodes[holder].state.table(SPACE, REGISTER).slots["k"] = deleted
    nodes[holder].state.rebuild_derived()
    forget_in_store(nodes[holder])
    cluster.settle()
    assert [node.value("k") for node in nodes] == [None, None]


def repair_of():
    """Return replica 2, whose reads of the store are returned as effects, and its repair."""
    host = writer(2, "k")
    host.rederive = lambda request: [request]
    host.find_evidence = lambda request, dots: [(request, dots)]
    return host, host.sync.repair


def start_of(host):
    return RepairStart(7, vector_hash(host.state.vector), tips_hash(host.tips))


def following(**state):
    (host, repair), leader = repair_of(), session_to(1, **state)
    assert repair.start(leader, start_of(host), 0) == [("follow", 1)]
    return host, repair, leader


def test_mismatch_is_reported_once_and_the_lower_id_leads_one_round():
    (_, repair), lower, higher = repair_of(), session_to(1), session_to(3)
    (alarm,), peer_leads = repair.mismatch(lower, DIGESTS, 0)
    assert (alarm.name, alarm.details) == ("digest", {"peer": 1, "ours": "01", "theirs": "02"})
    assert (peer_leads, repair.active) == (True, False)
    assert repair.mismatch(higher, DIGESTS, 0)[0][1:] == [("lead", 3)]
    assert repair.mismatch(higher, DIGESTS, 0) == ([], False)
    repair.closed(lower)
    assert (repair.active, repair.next_us) == (True, 10 * SECOND)
    repair.closed(higher)
    assert not repair.active


def test_leader_trusts_a_sound_state_for_ten_minutes():
    (_, repair), peer = repair_of(), session_to(3)
    repair.mismatch(peer, DIGESTS, 0)
    assert repair.rederived(("lead", 4), True, 0) == repair.evidence_found(("lead", 4), [], 0) == []
    assert kinds(repair.rederived(("lead", 3), True, 0))[-1] is RepairStart
    assert repair.found(peer, RepairFound(9, ()), 0) == []
    assert repair.entries(session_to(4), RepairEntries(1, ()), 0) == []
    repair.keep_alive(peer, 1, SECOND)
    assert repair.handle_timeout(21 * SECOND) == []
    assert sent(repair.handle_timeout(31 * SECOND)) == [SnapshotRefuse(1, "no progress")]
    assert kinds(repair.mismatch(peer, DIGESTS, 600 * SECOND - 1)[0])[-1] is RepairStart
    repair.refused(peer, 2)
    assert repair.mismatch(peer, DIGESTS, 600 * SECOND)[0] == [("lead", 3)]
    (alarm,) = repair.rederived(("lead", 3), False, 0)
    assert (alarm.name, alarm.details, repair.active) == ("rederived", {}, False)


def test_follower_refuses_another_vector_or_history():
    (host, repair), leader = repair_of(), session_to(1)
    moved = replace(start_of(host), vector_hash=bytes(8))
    assert kinds(repair.start(leader, moved, 0)) == [SnapshotRefuse]
    with pytest.raises(ForkDetected):
        repair.start(leader, replace(start_of(host), tips_hash=bytes(8)), 0)
    assert kinds(repair.find(leader, RepairFind(7, ()), 0)) == [SnapshotRefuse]
    assert kinds(repair.settle(leader, RepairSettle(7, (), (), ()), 0)) == [SnapshotRefuse]


@pytest.mark.parametrize(
    "step",
    [
        lambda repair, _: repair.rederived(("follow", 1), True, 0),
        lambda repair, leader: repair.settle(leader, RepairSettle(7, (), (), ()), 0),
    ],
)
def test_write_voids_the_round_of_a_follower(step):
    host, repair, leader = following()
    write(host, "other")
    assert (kinds(step(repair, leader)), repair.active) == ([SnapshotRefuse], False)


def test_evidence_beyond_the_vector_drops_nothing():
    host, repair, leader = following()
    evidence = tuple(log_of(writer(2, "k", "k")))
    answer = repair.settle(leader, RepairSettle(7, evidence, (), ()), 0)
    assert (sent(answer), host.installed) == ([RepairEntries(7, ())], [])


def test_entry_beyond_the_vector_is_not_restored():
    _, repair, leader = following()
    chunks = tuple(filter(None, encode_chunks(writer(2, "k", "later").state)))
    with pytest.raises(MalformedFrame, match="no vector covers"):
        repair.settle(leader, RepairSettle(7, (), (), chunks), 0)


def test_dots_and_evidence_of_a_round_are_limited():
    host, repair, leader = following()
    dots = [2 << 64 | sequence for sequence in range(1, 1_026)]
    found = repair.find(leader, RepairFind(7, flat_dots(dots[1:])), 0)
    assert found == [(("follow", 1), set(dots[1:]))]
    with pytest.raises(MalformedFrame):
        repair.find(leader, RepairFind(7, flat_dots(dots)), 0)
    room = (host.limits.frame_bytes - host.limits.batch_bytes) // 2
    (answer,) = sent(repair.evidence_found(("follow", 1), [bytes(room - 1), b"a", b"b"], 0))
    assert len(answer.evidence) == 2


@pytest.mark.parametrize("sign", ["keep_alive", "expanded"])
def test_follower_forgets_a_round_thirty_seconds_after_the_last_sign(sign):
    _, repair, leader = following()
    getattr(repair, sign)(leader, 7, 10 * SECOND)
    getattr(repair, sign)(leader, 8, 20 * SECOND)
    repair.refused(leader, 8)
    assert (repair.handle_timeout(30 * SECOND), repair.next_us) == ([], 40 * SECOND)
    assert (repair.handle_timeout(40 * SECOND), repair.active) == ([], False)


def test_follower_shows_life_while_it_reads_a_long_log():
    host, repair = repair_of()
    host.state.vector[5] = 199_999
    repair.start(session_to(1), start_of(host), 0)
    assert sent(repair.handle_timeout(10 * SECOND)) == [SnapshotBatches(7, ())]
    assert repair.handle_timeout(20 * SECOND) == []


def test_backlog_of_the_leader_keeps_a_round_until_a_write():
    host, repair, _ = following(queued_since_us=0, backlog_us=40 * SECOND)
    assert sent(repair.handle_timeout(40 * SECOND)) == [SnapshotBatches(7, ())]
    write(host, "other")
    assert repair.handle_timeout(50 * SECOND) == []


def test_follower_forgets_a_refused_round_and_ignores_its_late_reads():
    _, repair, leader = following()
    repair.refused(leader, 7)
    assert (
        repair.rederived(("follow", 1), True, 0)
        == repair.evidence_found(("follow", 1), [], 0)
        == []
    )
    assert not repair.active


def test_refusal_names_the_transfer_and_gives_a_reason():
    host, repair, leader = following()
    answers = repair.rederived(("follow", 1), False, 0)[1:]
    answers += repair.start(leader, replace(start_of(host), vector_hash=bytes(8)), 0)
    answers += repair.find(leader, RepairFind(7, ()), 0)
    answers += repair.settle(leader, RepairSettle(7, (), (), ()), 0)
    assert [(one.transfer, bool(one.reason)) for one in sent(answers)] == [(7, True)] * 4
