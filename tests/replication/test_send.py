"""Tests which batches a peer is sent directly, and which from the log."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace

import pytest

from crdtmem.errors import HistoryGap, MalformedFrame, StoreCorrupt, StoreFailed
from crdtmem.replica.effects import ReadLog
from crdtmem.replication.messages import Batches, Gap, Request
from crdtmem.replication.send import BatchSender
from tests.replication.host import CONFIG
from tests.replication.sessions import host_at, kinds, sent, session_to
from tests.support.sketches import batch


def sender_at(vector):
    return BatchSender(host_at(vector), CONFIG)


def read(serial, *dots):
    return ReadLog((2, serial), *dots, CONFIG.read_bytes)


@pytest.mark.parametrize(
    ("state", "effects"),
    [
        ({"credit_out": 10}, [Batches]),
        ({"credit_out": 9}, [ReadLog]),
        ({"own_sent": 0}, [ReadLog]),
        ({"own_sent": 0, "own_floor": 1}, [ReadLog]),
        ({"own_sent": 0, "own_floor": 2}, []),
        ({"serving": {1: (1, 1)}}, [ReadLog]),
        ({"reading": (7, 1, 5)}, []),
        ({"reading": (7, 3, 1)}, [Batches]),
        ({"is_sent_state": True}, []),
    ],
)
def test_new_batch_is_pushed_only_to_a_peer_that_keeps_up(state, effects):
    session = session_to(2, **{"own_sent": 1} | state)
    assert kinds(sender_at({1: 2}).push(session, [batch(1, 2)])) == effects


@pytest.mark.parametrize(("credit", "sizes"), [(1, []), (6, [2]), (7, [2, 5]), (8, [2, 5, 1])])
def test_forwarding_skips_known_batches_and_ends_at_the_first_without_credit(credit, sizes):
    session = session_to(2, {3: 1}, credit_out=credit, forwarded={4: 1})
    new = [batch(5, first, size=size) for first, size in enumerate((2, 5, 1), 1)]
    frames = sent(sender_at({}).forward(session, [batch(3, 1), batch(4, 1), *new]))
    assert [len(data) for frame in frames for data in frame.batches] == sizes
    assert not session.outbox


@pytest.mark.parametrize(("first", "last"), [(5, 5), (6, 4)])
def test_forwarded_batch_extends_a_served_range_that_it_follows(first, last):
    session = session_to(2, serving={3: (2, 4)})
    assert sender_at({3: 9}).forward(session, [batch(3, first)]) == [read(1, 3, 2, last)]


def test_origins_take_turns_and_skip_what_the_peer_holds():
    sender, session = sender_at({3: 4, 4: 1, 5: 1}), session_to(2, {3: 1, 5: 1})
    asked = Request(((5, 1, 1), (3, 1, 4), (4, 1, 1)))
    assert sender.request(session, asked) == [read(1, 3, 2, 4)]
    assert sender.log_read(session, 9, []) == []
    for serial, last, more in (1, 3, [read(2, 4, 1, 1)]), (2, 1, [read(3, 3, 4, 4)]), (3, 4, []):
        stored = [SimpleNamespace(last_sequence=last, data=b"x")]
        assert sent(sender.log_read(session, serial, stored)) == [Batches((b"x",)), *more]
    assert session.serving == {}


@pytest.mark.parametrize(("result", "floor"), [([], 6), (HistoryGap("cut", resume=3), 3)])
def test_truncated_log_is_answered_with_its_floor(result, floor):
    session = session_to(2, reading=(1, 1, 1), serving={1: (1, 5)})
    assert sent(sender_at({1: 5}).log_read(session, 1, result)) == [Gap(1, floor)]


def test_damaged_log_is_a_gap_with_an_alarm_and_a_failed_read_is_neither():
    sender = sender_at({3: 5})
    alarm, gap = sent(sender.log_read(session_to(2, reading=(1, 3, 1)), 1, StoreCorrupt("bad")))
    assert (alarm.name, alarm.details, gap) == ("store", {"code": "store_corrupt"}, Gap(3, 6))
    assert "bad" in alarm.message
    assert sender.log_read(session_to(2, reading=(1, 3, 1)), 1, StoreFailed("busy")) == []


@pytest.mark.parametrize("dots", [(3, 1, 6), (4, 1, 1)])
def test_request_beyond_the_published_vector_is_malformed(dots):
    with pytest.raises(MalformedFrame):
        sender_at({3: 5}).request(session_to(2), Request((dots,)))


@pytest.mark.parametrize(("origin", "floor"), [(1, 1), (3, 0)])
def test_request_that_crossed_its_batches_is_put_off_once(origin, floor):
    sender, asked = sender_at({origin: 1}), Request(((origin, 1, 1),))
    session = session_to(2, flushed={origin: 1}, own_sent=1, own_floor=1)
    assert sent(sender.request(session, asked)) == [Gap(origin, floor)]
    assert sender.request(session, asked) == [read(1, origin, 1, 1)]


def test_two_requests_that_crossed_one_backlog_are_both_put_off():
    sender, session = sender_at({3: 9}), session_to(2, flushed={3: 9})
    answers = [kinds(sender.request(session, Request((dots,)))) for dots in [(3, 1, 4), (3, 5, 9)]]
    assert answers == [[Gap], [Gap]]
    assert kinds(sender.request(session, Request(((3, 1, 9),)))) == [ReadLog]


def test_nothing_is_forwarded_behind_a_queue_or_beside_a_snapshot():
    for state in {"is_sent_state": True}, {"outbox": deque([(1, 1, bytes(9_000))])}:
        session = session_to(2, **state)
        assert (sender_at({}).forward(session, [batch(3, 1)]), session.forwarded) == ([], {})


def test_served_range_of_a_replica_that_is_no_longer_held_is_dropped():
    session = session_to(2, serving={3: (1, 4)})
    assert (sender_at({}).pump(session), session.serving) == ([], {})
