"""Tests from which peer, and when, the missing events of a stream are requested."""

from __future__ import annotations

from dataclasses import replace

from crdtmem.crdt.streams.event import EventGap, EventPage
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica.effects import FillGap
from crdtmem.replication.messages import EventsPart, EventsRequest
from crdtmem.replication.session import SyncConfig
from crdtmem.replication.stream_gaps import EventGaps
from tests.replication.sessions import SECOND, sent, session_to

PLACE = ("notes",), "events", VersionVector({9: 1}), VersionVector({9: 5})
GAP = EventGap(1, *PLACE)


def gaps_with(*sessions):
    gaps = EventGaps(SyncConfig(), {one.replica: one for one in sessions})
    gaps.note([GAP])
    assert gaps.next_us == 0
    return gaps


def peers(effects):
    return [one.peer for one in effects]


def test_gap_waits_for_a_peer_that_has_all_its_events():
    gaps = gaps_with(session_to(2, {9: 4}))
    assert (gaps.plan(1), gaps.next_us) == ([], 2 * SECOND + 1)


def test_request_moves_on_after_silence_and_after_a_closed_connection():
    second = session_to(3, {9: 5})
    gaps = gaps_with(second, session_to(2, {9: 5}))
    assert (sent(gaps.plan(0)), gaps.next_us) == ([EventsRequest(1, *PLACE)], 10 * SECOND)
    gaps.closed(second)
    assert (gaps.plan(10 * SECOND - 1), gaps.next_us) == ([], 10 * SECOND)
    assert peers(gaps.plan(10 * SECOND)) == [3]
    gaps.closed(second)
    assert peers(gaps.plan(10 * SECOND)) == [2]


def test_peer_that_lacks_the_events_is_left_alone_for_a_while():
    peer = session_to(2, {9: 5})
    gaps = gaps_with(peer)
    gaps.plan(0)
    assert gaps.received(peer, EventsPart(1, (), False, True), 1) == []
    assert [peers(gaps.plan(10 * SECOND + late)) for late in (0, 1)] == [[], [2]]


def test_page_is_taken_once_and_the_next_is_requested_when_it_is_stored():
    peer, page = session_to(2, {9: 5}), EventsPart(1, (), False, False)
    gaps = gaps_with(peer)
    gaps.plan(0)
    assert gaps.received(session_to(3), page, 0) == []
    assert gaps.received(peer, page, 0) == [FillGap(GAP, [], False)]
    assert gaps.received(peer, page, 0) == gaps.plan(99 * SECOND) == []
    assert peers(gaps.filled(1, GAP, 0)) == [2]
    assert gaps.filled(1, None, 0) == gaps.filled(1, None, 0) == []
    assert (len(gaps), gaps.next_us) == (0, None)


def test_gap_shrinks_by_the_writes_that_a_stuck_peer_has_passed():
    peer, part = session_to(2, {9: 5}), EventsPart(1, (), False, True, VersionVector({9: 3, 8: 1}))
    gaps, rest = gaps_with(peer), replace(GAP, after=VersionVector({9: 3}))
    gaps.plan(0)
    assert gaps.received(peer, part, 0) == [FillGap(rest, [], False)]
    assert peers(gaps.filled(1, rest, 0)) == [2]
    assert (gaps.received(peer, part, 0), GAP.after) == ([], {9: 1})


def test_peer_is_told_of_passed_writes():
    gaps, page = gaps_with(), EventPage([], VersionVector({9: 3}), ended=False, stuck=True)
    assert sent(gaps.read(session_to(2), GAP, page))[0].passed == {9: 3}


def test_at_most_eight_gaps_are_filled_at_a_time():
    gaps = gaps_with(session_to(2, {9: 5}))
    gaps.note(EventGap(position, *PLACE) for position in range(1, 12))
    assert [len(gaps.plan(0)), len(gaps.plan(0)), len(gaps.filled(1, None, 0))] == [8, 0, 1]


def test_gap_is_stuck_once_every_peer_that_could_have_its_events_lacks_them():
    sessions = [session_to(2, {9: 5}), session_to(3, {9: 5}), session_to(4, {9: 4})]
    gaps, stuck = gaps_with(*sessions), []
    gaps.plan(0)
    for session in sessions[:2]:
        stuck.append(gaps.stuck(is_alone=False))
        gaps.received(session, EventsPart(1, (), False, True), 0)
    assert (stuck, gaps.stuck(is_alone=False)) == ([[], []], [GAP])
    filling, alarm = gaps.give_up(GAP, replace(GAP, after=GAP.through))
    assert (filling.rows, filling.ended, alarm.details) == ([], True, {"writes": 4})
    assert gaps.stuck(is_alone=False) == []


def test_gap_without_a_peer_is_stuck_only_at_the_only_member():
    assert [gaps_with().stuck(is_alone=alone) for alone in (False, True)] == [[], [GAP]]
