"""Tests the deadlines of acknowledgements and probes, to the microsecond."""

from __future__ import annotations

import pytest

from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replication.acknowledgements import NEVER_US, Acknowledger, ConnectionProbes
from crdtmem.replication.messages import Acknowledge, Hears, Hurry, Ping, Pong
from crdtmem.replication.session import SyncConfig
from tests.replication.sessions import SECOND, host_at, sent, session_to


def greeted(vector, **state):
    """Return an acknowledger that has told a session its connections at the time 0."""
    session = session_to(2, **state)
    acknowledger = Acknowledger(host_at(), SyncConfig(), {2: session})
    assert sent(acknowledger.acknowledge(session, 0)) == [Hears({2}, set())]
    acknowledger.host.state.vector.update(vector)
    session.advanced.update(vector)
    return acknowledger, session


@pytest.mark.parametrize(("hurried_until", "due_us"), [(1, 250_000), (SECOND, 10_000)])
def test_acknowledgement_waits_for_its_interval_and_names_only_news(hurried_until, due_us):
    told = VersionVector({4: 2})
    acks, session = greeted({3: 1, 4: 2}, expedited_until_us=hurried_until, acknowledged=told)
    assert (acks.acknowledge(session, 1), acks.next_us) == ([], due_us)
    assert acks.handle_timeout(due_us - 1) == []
    assert sent(acks.handle_timeout(due_us)) == [Acknowledge({3: 1})]
    assert (acks.acknowledge(session, SECOND), acks.next_us) == ([], NEVER_US)


def test_change_of_membership_brings_a_scheduled_acknowledgement_forward():
    acks, session = greeted({3: 1})
    acks.connections_changed()
    assert acks.next_us == session.acknowledge_due_us == 250_000
    acks.expedite_all(5)
    assert acks.next_us == session.acknowledge_due_us == 10_000
    assert session.expedited_until_us == 2 * SECOND + 5
    assert sent(acks.expedite(session, 10_000))[-1] == Acknowledge({3: 1})


def test_request_to_hurry_is_renewed_after_half_of_its_time():
    acks, _ = greeted({})
    found = [sent(acks.request_expedited_all(at)) for at in (1, SECOND, SECOND + 1)]
    assert found == [[Hurry()], [], [Hurry()]]


@pytest.mark.parametrize(
    ("own", "at_us", "is_told"), [(17, SECOND, True), (16, SECOND, False), (17, SECOND - 1, False)]
)
def test_peer_hears_of_a_long_backlog_once(own, at_us, is_told):
    acks, session = greeted({1: own}, owes_own=True, acknowledged=VersionVector({1: own}))
    assert sent(acks.acknowledge(session, at_us)) == [Acknowledge({1: own})] * is_told
    assert session.owes_own is not is_told


def test_vectors_are_forwarded_only_of_members_that_the_peer_does_not_hear():
    acks, session = greeted({})
    acks.update_peer_connections(session, Hears({3, 4}, set()), 0)
    acks.update_peer_connections(session, Hears(set(), {4}), 0)
    acks.host.known = {member: VersionVector({7: 1, 8: 1}) for member in range(1, 6)}
    assert acks.vectors_to_forward(session, SECOND) == {4: {7: 1, 8: 1}, 5: {7: 1, 8: 1}}
    acks.host.known[5][8] = 2
    assert acks.vectors_to_forward(session, 2_007_999) == {}
    assert acks.vectors_to_forward(session, 2_008_000) == {5: {8: 2}}


def probes_of(session, **intervals):
    usual = dict.fromkeys(("hello_us", "ping_us", "digest_us", "silence_us"), 8_000)
    actions = [lambda *_, name=name: [name] for name in ("close", "acknowledge", "compare")]
    probes = ConnectionProbes(SyncConfig(**usual | intervals), {2: session}, *actions)
    probes.connected(session, 100)
    return probes


@pytest.mark.parametrize(
    ("interval", "state", "at_us", "effects"),
    [
        ("hello_us", {"hello": None}, 180, ["close"]),
        ("silence_us", {}, 180, ["close"]),
        ("ping_us", {}, 170, [Ping(170), "acknowledge"]),
        ("digest_us", {}, 170, ["compare"]),
    ],
)
def test_probe_may_be_an_eighth_early_but_closing_may_not(interval, state, at_us, effects):
    probes = probes_of(session_to(2, connected_us=100, **state), **{interval: 80})
    assert probes.next_us == 180
    assert (probes.handle_timeout(at_us - 1), probes.next_us) == ([], 180)
    assert sent(probes.handle_timeout(at_us)) == effects


def test_probes_compare_wall_clocks():
    probes = probes_of(session := session_to(2))
    probes.clocks.wall_lead_us = -30
    assert sent(probes.ping(session, Ping(7), 100)) == [Pong(7, 70)]
    probes.pong(session, Pong(100, 75), 110)
    assert (session.round_trip_us, session.clock_offset_us) == (10, 0)


def test_replica_without_writes_acknowledges_none_of_its_own():
    acks, session = greeted({3: 1}, owes_own=True)
    acks.acknowledge(session, SECOND)
    assert session.acknowledged.get(1, 0) == 0
