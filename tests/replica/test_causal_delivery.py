"""Tests each rule of the inbox: causal order, limits, forks and cuts."""

from __future__ import annotations

import pytest

from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import ForkDetected
from crdtmem.replica.causal_delivery import Inbox, OfferResult, written_elsewhere
from tests.support.sketches import batch

ACCEPTED, DUPLICATE, FULL, FENCED, BEYOND_CUT = OfferResult


class Receiver:
    """An inbox with the vector and tips of its replica."""

    def __init__(self, batches=100, size=1_000):
        self.inbox = Inbox(early_batches=batches, early_bytes=size)
        self.vector, self.tips = VersionVector(), {}

    def offer(self, *batches, **options):
        return [self.inbox.offer(one, self.vector, self.tips, **options) for one in batches]

    def take(self, limit=100):
        ready = self.inbox.take_ready(self.vector, self.tips, limit)
        return [(one.header.replica, one.header.first) for one in ready]

    @property
    def held(self):
        return len(self.inbox), self.inbox.size


def test_batch_waits_for_its_predecessor_and_all_dependencies():
    node = Receiver()
    node.offer(batch(1, 3), batch(1, 1, 2, after={2: 2}), batch(2, 1))
    assert (node.take(), node.held) == ([(2, 1)], (2, 20))
    node.offer(batch(2, 2))
    assert (node.take(), node.held) == ([(2, 2), (1, 1), (1, 3)], (0, 0))
    assert (node.vector, node.tips) == ({1: 3, 2: 2}, {1: (3, b"3"), 2: (2, b"2")})


@pytest.mark.parametrize(("limit", "taken"), [(0, 0), (1, 1), (2, 1), (3, 2), (4, 2), (5, 3)])
def test_taking_stops_once_the_limit_of_deltas_is_reached(limit, taken):
    node = Receiver()
    node.offer(batch(1, 1, 2), batch(1, 3, 2), batch(2, 1))
    assert len(node.take(limit)) == taken


def test_repeated_batch_is_a_duplicate_before_and_after_its_join():
    node, both = Receiver(), (batch(1, 1), batch(1, 2))
    assert node.offer(*both, *both) == [ACCEPTED, ACCEPTED, DUPLICATE, DUPLICATE]
    node.take()
    assert (node.offer(*both), node.held) == ([DUPLICATE, DUPLICATE], (0, 0))


@pytest.mark.parametrize(("first", "count"), [(2, 1), (2, 2), (3, 1), (5, 1)])
def test_batch_of_another_history_fences_only_its_origin(first, count):
    node = Receiver()
    node.offer(batch(1, 1, 2), batch(1, 5), batch(2, 2))
    node.take()
    with pytest.raises(ForkDetected, match=f"sequence {first}") as raised:
        node.offer(batch(1, first, count, history="copy"))
    assert raised.value.details == {"replica": 1, "sequence": first}
    assert node.held == (1, 10)
    assert node.offer(batch(1, 3), batch(2, 1)) == [FENCED, ACCEPTED]


def test_early_batch_of_another_history_is_found_when_its_turn_comes():
    node = Receiver()
    node.offer(batch(1, 2, history="copy"), batch(1, 1))
    with pytest.raises(ForkDetected, match="sequence 2"):
        node.take()
    assert (node.vector, list(node.inbox.fenced)) == ({1: 1}, [1])


@pytest.mark.parametrize("limits", [{"batches": 4}, {"size": 40}])
@pytest.mark.parametrize(("expected", "room"), [(True, 4), (False, 2)])
def test_full_inbox_admits_only_the_next_batch(limits, expected, room):
    node = Receiver(**limits)
    early = [batch(1, first) for first in range(2, room + 3)]
    assert node.offer(*early, expected=expected) == [ACCEPTED] * room + [FULL]
    assert node.held == (room, 10 * room)
    assert node.offer(batch(1, 1), expected=expected) == [ACCEPTED]


def test_cut_drops_later_batches_until_it_rises():
    node = Receiver()
    node.offer(batch(1, 2), batch(1, 3))
    node.inbox.set_cut(1, 2)
    assert node.held == (1, 10)
    assert node.offer(batch(1, 2), batch(1, 3)) == [DUPLICATE, BEYOND_CUT]
    node.inbox.set_cut(1, 3)
    assert node.offer(batch(1, 3, 2), batch(1, 3)) == [BEYOND_CUT, ACCEPTED]


def test_final_cut_drops_dependent_batches_transitively_and_never_rises():
    node = Receiver()
    node.offer(batch(3, 4, after={2: 2}), batch(2, 2, after={1: 3}), batch(2, 1, after={1: 2}))
    node.inbox.settle(1, 2)
    node.inbox.settle(1, 3)
    assert (node.held, node.inbox.ends) == ((1, 10), {1: 2, 2: 1, 3: 3})
    assert node.offer(batch(1, 3), batch(2, 7), batch(4, 1, after={3: 4})) == [BEYOND_CUT] * 3
    assert node.inbox.ends == {1: 2, 2: 1, 3: 3, 4: 0}
    assert node.offer(batch(1, 1, 2), batch(5, 1, after={6: 1})) == [ACCEPTED] * 2


def test_batches_that_a_snapshot_covers_are_dropped():
    node = Receiver()
    node.offer(batch(1, 2), batch(1, 4))
    node.vector[1] = 2
    assert (node.take(), node.held) == ([], (1, 10))


def test_batches_of_a_failed_flight_are_held_once():
    node = Receiver()
    node.offer(batch(1, 1, 2), batch(1, 5))
    node.inbox.give_back([batch(1, 1, 2), batch(1, 3), batch(2, 1)])
    assert node.held == (4, 40)
    assert [node.inbox.received_through(1, last) for last in (0, 3, 4)] == [3, 3, 5]
    node.inbox.clear()
    assert (node.held, node.inbox.received_through(1, 0)) == ((0, 0), 0)


def test_alarm_for_own_batch_names_its_first_sequence():
    alarm = written_elsewhere(batch(1, 4, 2))
    assert (alarm.name, alarm.details) == ("fork", {"replica": 1, "sequence": 4})
