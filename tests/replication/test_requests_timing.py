"""Tests when a missing range is requested, from which peer, and how much of it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from crdtmem.replication.requests import Requests
from crdtmem.replication.session import SyncConfig
from tests.replication.sessions import SECOND, session_to

CONFIG = SyncConfig()
ORIGIN = 9


def lacking(last, batches=20, size=1 << 20):
    limits = SimpleNamespace(early_batches_per_peer=batches, early_bytes=size)
    requests = Requests(CONFIG, limits=limits)
    requests.lost({ORIGIN: last}, {}, 0)
    return requests


def asked(requests, sessions, now_us=0, joined=0, cut=999):
    plan = requests.plan(sessions, {ORIGIN: joined} if joined else {}, lambda _: cut, now_us)
    return [(one.replica, *dots[1:]) for one, ranges in plan.ranges.items() for dots in ranges]


@pytest.mark.parametrize(
    ("other", "is_source", "due_us"),
    [
        (session_to(3), False, 50_000),
        (session_to(3), True, 50_000),
        (session_to(3, round_trip_us=7), True, 50_007),
        (session_to(3, round_trip_us=9 * SECOND), True, 2_050_000),
        (session_to(3, hello=None, connected_us=-5), False, 2 * SECOND - 5),
        (session_to(3, hello=None, connected_us=5), False, 2 * SECOND),
        (session_to(ORIGIN, {ORIGIN: 1}, gaps={ORIGIN: 1}), False, 2 * SECOND),
        (session_to(ORIGIN, {ORIGIN: 1}, gaps={ORIGIN: 2}), False, 50_000),
        (session_to(ORIGIN), False, 350_000),
        (session_to(ORIGIN, round_trip_us=7, received_us=-9 * SECOND), False, 250_014),
        (session_to(ORIGIN, received_us=-10 * SECOND), False, 50_000),
        (session_to(ORIGIN, queued_since_us=0, backlog_us=3), False, 10 * SECOND + 3),
    ],
)
def test_gap_is_requested_once_it_cannot_be_on_its_way(other, is_source, due_us):
    requests = Requests(CONFIG, {ORIGIN: other if is_source else None}.get)
    sessions = [session_to(2, {ORIGIN: 1}), other]
    requests.notice({ORIGIN: 1}, {}, 0)
    assert (asked(requests, sessions), requests.next_us) == ([], due_us)
    assert asked(requests, sessions, due_us)
    assert requests.goals() == {ORIGIN: 1}


def test_request_without_progress_moves_from_the_origin_to_the_nearest_peer():
    requests = lacking(5)
    peers = [session_to(one, {ORIGIN: 5}, round_trip_us=one) for one in (3, 2, ORIGIN)]
    assert asked(requests, peers) == [(ORIGIN, 1, 5)]
    assert asked(requests, peers, SECOND, joined=1) == []
    assert asked(requests, peers, 11 * SECOND - 1, joined=1) == []
    assert requests.next_us == 11 * SECOND
    assert asked(requests, peers, 11 * SECOND, joined=1) == [(2, 2, 5)]
    assert [one.failures for one in peers] == [0, 0, 1]
    assert [requests.missing(held) for held in ({}, {ORIGIN: 1}, {ORIGIN: 7})] == [5, 4, 0]
    assert (asked(requests, peers, joined=5), len(requests), requests.next_us) == ([], 0, None)


def test_next_window_is_requested_from_the_same_peer_once_half_of_it_is_free():
    requests, peer = lacking(17), session_to(2, {ORIGIN: 17})
    assert asked(requests, [peer]) == [(2, 1, 10)]
    assert [requests.covers(ORIGIN, sequence) for sequence in (10, 11)] == [True, False]
    both = [session_to(ORIGIN, {ORIGIN: 17}), peer]
    found = [asked(requests, both, joined=joined) for joined in (5, 6, 7)]
    assert found == [[], [(2, 11, 16)], [(2, 17, 17)]]


@pytest.mark.parametrize(("size", "window"), [(1, 30), (100, 15), (9_000, 1)])
def test_window_fills_half_of_the_inbox_by_the_sizes_so_far(size, window):
    requests = lacking(99, size=1_000)
    for deltas in 2, 4:
        requests.arrived(ORIGIN, deltas, size)
    assert asked(requests, [session_to(2, {ORIGIN: 99})]) == [(2, 1, window)]


def test_refused_request_waits_for_a_publication_or_the_next_check():
    requests, peers = lacking(5), [session_to(2, {ORIGIN: 5})]
    requests.refused(ORIGIN)
    assert (asked(requests, peers), requests.next_us) == ([], 10 * SECOND)
    requests.published()
    assert asked(requests, peers)
    requests.refused(ORIGIN)
    assert (requests.goals(), requests.covers(ORIGIN, 1)) == ({}, False)
    assert asked(requests, peers, 10 * SECOND)


def test_request_ends_at_a_cut_and_goes_on_when_the_cut_rises():
    requests, peers = lacking(5), [session_to(2, {ORIGIN: 4})]
    assert asked(requests, peers, cut=2) == [(2, 1, 2)]
    assert asked(requests, peers, joined=2, cut=2) == []
    assert not requests.is_asked(peers[0], ORIGIN)
    assert asked(requests, peers, joined=2) == [(2, 3, 4)]
    requests.cancel(peers[0], 8)
    requests.cancel(session_to(3))
    assert requests.is_asked(peers[0], ORIGIN)


def test_snapshot_is_requested_from_a_peer_within_the_cuts():
    requests = lacking(5)
    peers = [session_to(last, {ORIGIN: last}, gaps={ORIGIN: 2}) for last in (5, 4)]
    assert requests.plan(peers, {}, lambda _: 4, 0).snapshot_from is peers[1]
    plan = requests.plan(peers, {}, lambda _: 4, 1, may_join=lambda _: False)
    assert (plan.snapshot_from, requests.next_us) == (None, 10 * SECOND + 1)


@pytest.mark.parametrize("was_requested", [False, True])
def test_old_gap_waits_after_a_break_for_the_origin_that_introduces_itself(was_requested):
    requests, back_us = Requests(CONFIG), 60 * SECOND
    (requests.lost if was_requested else requests.notice)({ORIGIN: 5}, {}, 0)
    relay = session_to(2, {ORIGIN: 5}, connected_us=back_us)
    unknown = session_to(3, hello=None, connected_us=back_us + 5)
    assert asked(requests, [relay, unknown], back_us + 9) == []
    assert requests.next_us == back_us + CONFIG.push_us
    # Connections that never introduce themselves delay the request only once.
    unknown.connected_us = back_us + CONFIG.push_us
    assert asked(requests, [relay, unknown], back_us + CONFIG.push_us) == [(2, 1, 5)]
