"""Tests from which peer, and when, the missing events of a stream are requested."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem.crdt.features import PREVIOUS_FEATURES
from crdtmem.crdt.streams.event import EventGap, EventPage
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica.effects import FillGap
from crdtmem.sync.messages import EventsPart, EventsRequest
from crdtmem.sync.session import SyncConfig
from crdtmem.sync.stream_gaps import EventGaps
from tests.sync.sessions import SECOND, hello_of, sent, session_to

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


def test_previous_release_is_not_told_of_passed_writes():
    gaps, page = gaps_with(), EventPage([], VersionVector({9: 3}), ended=False, stuck=True)
    previous = session_to(3, hello=hello_of(3, features=tuple(PREVIOUS_FEATURES)))
    assert sent(gaps.read(session_to(2), GAP, page))[0].passed == {9: 3}
    assert sent(gaps.read(previous, GAP, page))[0].body() == (1, (), False, True)


def test_at_most_eight_gaps_are_filled_at_a_time():
    gaps = gaps_with(session_to(2, {9: 5}))
    gaps.note(EventGap(position, *PLACE) for position in range(1, 12))
    assert [len(gaps.plan(0)), len(gaps.plan(0)), len(gaps.filled(1, None, 0))] == [8, 0, 1]


def searching(others=(2, 3)):
    """Return the gaps, their two peers, and the effects after both peers have lacked the events."""
    sessions = [session_to(2, {9: 5}), session_to(3, {9: 5})]
    gaps = gaps_with(*sessions)
    gaps.other_members = lambda: frozenset(others)
    gaps.plan(0)
    gaps.received(sessions[0], EventsPart(1, (), False, True), 0)
    return gaps, sessions, gaps.received(sessions[1], EventsPart(1, (), False, True), 0)


def answered(gaps, sessions, asked, *lacking):
    """Answer the open question at each peer; return the effects."""
    number = sent(asked)[0].gap
    parts = [EventsPart(number, (), not lacks, lacks) for lacks in lacking]
    return [one for pair in zip(sessions, parts, strict=False) for one in gaps.received(*pair, 0)]


def test_gap_ends_without_writes_that_every_member_lacks():
    gaps, sessions, effects = searching()
    for sequence in (2, 3, 4, 5):
        assert peers(effects) == [2, 3]
        assert {(one.after[9], one.through[9]) for one in sent(effects)} == {
            (sequence - 1, sequence)
        }
        effects = answered(gaps, sessions, effects, True, True)
    filling, alarm = effects
    assert (filling.rows, filling.ended, alarm.details) == ([], True, {"writes": 4})


@pytest.mark.parametrize("lacking", [(True, False), (False, True)])
def test_gap_keeps_the_writes_from_the_first_that_a_member_holds(lacking):
    gaps, sessions, effects = searching()
    effects = answered(gaps, sessions, effects, True, True)
    filling, _ = answered(gaps, sessions, effects, *lacking)
    assert (filling.gap.after, filling.ended, GAP.after) == ({9: 2}, False, {9: 1})


def test_silent_member_proves_no_loss():
    gaps, sessions, effects = searching()
    assert answered(gaps, sessions, effects, True) == []
    assert sent(gaps.plan(10 * SECOND)) == [EventsRequest(1, *PLACE)]
    assert answered(gaps, sessions, effects, True, True) == []


@pytest.mark.parametrize("others", [(2, 3, 4), (2, 3, 9)], ids=["unreached member", "origin"])
def test_nothing_is_given_up_while_a_member_was_not_asked(others):
    assert searching(others)[2] == []
