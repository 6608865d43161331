"""A caller catches up with the members behind any relays, and does not wait for lost ones."""

from __future__ import annotations

from collections import Counter
from itertools import combinations, count, pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.replication.framing import encode_frame
from crdtmem.replication.messages import NamedReplicas, RollAnswer, RollCall, RollStatus
from crdtmem.replication.replica_names import MOST_NAMES
from crdtmem.replication.roll_call import LIFETIME_US, MOST_ROLLS
from tests.replication.host import Cluster
from tests.replication.sessions import SECOND, sent
from tests.support.depth import examples

CHAIN = [*pairwise(range(1, 5))]
DIAMOND = [(1, 2), (1, 3), (2, 4), (3, 4), (4, 5)]
REGIONS = [*combinations((1, 2, 3), 2), *combinations((4, 5, 6), 2), (2, 5), (3, 6)]
NOBODY = NamedReplicas(0, (), b"")
PROMPT_US = 100_000


class Graph(Cluster):
    """Members with some connections. Links in ``silent`` lose everything, and stay open."""

    def __init__(self, links, seed=0):
        super().__init__(seed)
        self.silent, self._tickets = set(), count()
        self.at = {one: self.node(one) for one in sorted({end for link in links for end in link})}
        for one, node in self.at.items():
            node.sync.catch_ups.other_members = lambda one=one: self.at.keys() - {one}
        self.links = {(a, b): self.connect(self.at[a], self.at[b]) for a, b in links}
        self.pass_s(0.6)

    def send(self, node, stream, data):
        if stream not in self.silent:
            super().send(node, stream, data)

    def write(self, *writers):
        """Publish a write at each of some members, and return all members' vectors."""
        tickets = [(self.at[one], self.at[one].put(key=self.now_us)) for one in writers]
        self.run(lambda: all(ticket in node.replies for node, ticket in tickets))
        return {one: node.state.vector.copy() for one, node in self.at.items()}

    def begin(self, caller=1, within_us=60 * SECOND):
        node, ticket = self.at[caller], f"call {next(self._tickets)}"
        node.run(node.sync.catch_ups.begin(ticket, self.now_us, self.now_us + within_us))
        return node, ticket, self.now_us

    def outcome(self, call):
        """Return the members that a call misses, and how long it took."""
        node, ticket, began_us = call
        self.run(lambda: ticket in node.replies, limit_s=100)
        return node.replies[ticket].result, self.now_us - began_us

    def call(self, caller=1, *, missed=(), within_us=60 * SECOND):
        """Check a call after a write at every member, and return how long it took."""
        published = self.write(*self.at)
        found, took_us = self.outcome(self.begin(caller, within_us))
        assert found == [*missed]
        for member in self.at.keys() - missed:
            assert self.at[caller].state.vector.dominates(published[member])
        return took_us

    def messages(self, kind):
        """Return the sender, the receiver and the message for all that were sent of a kind."""
        return [
            (one, stream.other(node).replica_id, message)
            for one, node in self.at.items()
            for stream, message in node.sent_in_full()
            if isinstance(message, kind)
        ]

    def is_idle(self):
        return not any(node.sync.roll_calls.open for node in self.nodes)

    def inject(self, sender, receiver, message):
        """Hand a message to a node, and return its effects without carrying them out."""
        stream = self.links[min(sender, receiver), max(sender, receiver)]
        return sent(self.at[receiver].sync.receive(stream, encode_frame(message), self.now_us))


@pytest.mark.sampled
@pytest.mark.parametrize("links", [CHAIN, DIAMOND, REGIONS], ids=["chain", "diamond", "regions"])
def test_call_brings_the_writes_of_all_members_behind_relays(links):
    graph = Graph(links)
    for caller in graph.at:
        assert graph.call(caller) < PROMPT_US
    graph.run(graph.is_idle, limit_s=0.1)


def test_call_waits_for_relay_with_slow_disk():
    graph = Graph(CHAIN)
    graph.at[3].disk_us = 300_000
    graph.write(4)
    assert graph.outcome(graph.begin())[0] == []
    assert graph.at[1].state.vector == {4: 1}


def test_relay_acknowledges_a_write_that_it_does_not_forward_before_its_answer():
    graph = Graph(CHAIN)
    above = graph.at[2].sync.by_replica[1]
    above.lazy.add(4)
    above.acknowledged_us = graph.now_us + SECOND
    graph.at[2].disk_us = 30_000
    graph.write(4)
    assert graph.outcome(graph.begin())[0] == []
    assert graph.at[1].state.vector == {4: 1}


def test_call_brings_write_of_dead_member_that_only_a_far_one_holds():
    graph = Graph([*CHAIN, (4, 5)])
    graph.write(5)
    graph.run(lambda: 5 in graph.at[4].state.vector)
    graph.cut(graph.links[4, 5])
    assert graph.outcome(graph.begin())[0] == [5]
    assert graph.at[1].state.vector == {5: 1}


def test_answer_does_not_count_for_call_that_began_after_its_roll_call():
    graph = Graph(CHAIN)
    first = graph.begin()
    graph.run(lambda: any(graph.messages(RollAnswer)))
    graph.at[4].disk_us = 1
    graph.write(4)
    assert first[1] not in graph.at[1].replies
    assert graph.outcome(graph.begin())[0] == []
    assert graph.at[1].state.vector == {4: 1}


def test_full_mesh_has_no_roll_call_even_with_a_dead_member():
    graph = Graph([*combinations(range(1, 5), 2)])
    graph.call()
    for one in 1, 2, 3:
        graph.cut(graph.links[one, 4])
    graph.pass_s(0.6)
    assert graph.call(missed=[4]) < PROMPT_US
    assert not graph.messages(RollCall | RollAnswer)


def test_concurrent_calls_share_the_next_roll_call():
    graph = Graph(CHAIN)
    calls = [graph.begin() for _ in range(100)]
    assert [graph.outcome(call)[0] for call in calls] == [[]] * 100
    assert [link for *link, _ in graph.messages(RollCall)] == [[1, 2], [1, 2], [2, 3], [2, 3]]


def test_member_without_route_is_missed_at_once():
    graph = Graph(CHAIN)
    graph.cut(graph.links[3, 4])
    assert graph.call(missed=[4]) < PROMPT_US


@pytest.mark.parametrize(("relay", "missed"), [(3, [4]), (2, [3, 4]), (1, [2, 3, 4])])
def test_member_that_its_relay_doubts_is_missed_at_once(relay, missed):
    graph = Graph(CHAIN)
    graph.at[relay].sync.by_replica[relay + 1].is_doubted = True
    assert graph.call(missed=missed) < PROMPT_US


@pytest.mark.parametrize(("relay", "missed"), [(3, [4]), (2, [3, 4]), (1, [2, 3, 4])])
def test_silent_link_costs_only_the_first_call_a_wait(relay, missed):
    graph = Graph(CHAIN)
    graph.silent.add(graph.links[relay, relay + 1])
    assert graph.call(missed=missed) < 5.5 * SECOND
    assert graph.call(missed=missed) < PROMPT_US


def test_silent_member_does_not_hold_up_the_answers_of_others():
    graph = Graph([*CHAIN, (3, 5)])
    graph.silent.add(graph.links[3, 5])
    graph.call(missed=[5], within_us=SECOND // 4)


def test_roll_calls_become_rare_while_they_wait_for_a_silent_member():
    graph = Graph(CHAIN)
    graph.silent.add(graph.links[3, 4])
    for _ in range(200):
        graph.begin(within_us=SECOND // 10)
        graph.pass_s(0.01)
    assert Counter(sender for sender, *_ in graph.messages(RollCall))[1] < 16


def test_relay_that_falls_silent_after_its_pong_is_given_up():
    graph = Graph(CHAIN)
    graph.silent.add(graph.links[3, 4])
    call = graph.begin()
    graph.pass_s(0.5)
    graph.silent.add(graph.links[1, 2])
    missed, took_us = graph.outcome(call)
    assert missed == [4]
    assert took_us < 6.5 * SECOND


def test_relay_that_dies_during_the_call_ends_it():
    graph = Graph(CHAIN)
    call = graph.begin()
    graph.run(lambda: len(graph.messages(RollCall)) == 2)
    graph.cut(graph.links[2, 3])
    graph.cut(graph.links[3, 4])
    missed, took_us = graph.outcome(call)
    assert missed == [3, 4]
    assert took_us < PROMPT_US
    graph.run(graph.is_idle, limit_s=0.1)


@pytest.mark.parametrize("seed", range(4))
def test_call_takes_another_route_after_its_relay_dies(seed):
    graph = Graph(DIAMOND, seed)
    published, call = graph.write(5), graph.begin()
    graph.run(lambda: bool(graph.at[4].sync.roll_calls.open))
    (roll,) = graph.at[4].sync.roll_calls.open.values()
    dead = roll.above.replica
    graph.cut(graph.links[1, dead])
    graph.cut(graph.links[dead, 4])
    assert set(graph.outcome(call)[0]) <= {dead}
    assert graph.at[1].state.vector.dominates(published[5])


def test_connection_that_is_not_announced_yet_is_used():
    graph = Graph(CHAIN)
    graph.cut(graph.links[3, 4])
    graph.pass_s(0.6)
    graph.call(missed=[4])
    graph.connect(graph.at[3], graph.at[4])
    graph.run(lambda: 4 in graph.at[3].sync.by_replica)
    graph.pass_s(0.02)
    graph.call()


def test_relay_that_cannot_join_gives_up_and_frees_its_roll_call():
    graph = Graph(CHAIN)
    graph.at[3].disk_us = 10 * LIFETIME_US
    graph.write(4)
    assert graph.outcome(graph.begin(within_us=SECOND))[0] == [4]
    graph.run(graph.is_idle, limit_s=LIFETIME_US / SECOND)


def test_newcomer_does_not_relay():
    graph = Graph(CHAIN)
    graph.at[2].waits = True
    assert graph.outcome(graph.begin())[0] == [3, 4]


def test_relay_answers_repeated_own_and_surplus_roll_calls_with_nobody():
    graph = Graph(CHAIN)
    for serial in range(1, MOST_ROLLS + 1):
        assert not graph.inject(1, 2, RollCall(1, serial, NOBODY))
        if serial == 1:
            for key in (1, 1), (2, 1):
                answer = RollAnswer(*key, RollStatus.ENDED, NOBODY)
                assert graph.inject(3, 2, RollCall(*key, NOBODY)) == [answer]
    assert graph.inject(1, 2, RollCall(9, 1, NOBODY)) == [
        RollAnswer(9, 1, RollStatus.ENDED, NOBODY)
    ]


def test_answer_to_another_roll_call_is_ignored():
    graph = Graph(CHAIN)
    graph.silent.add(graph.links[1, 2])
    call = graph.begin(within_us=SECOND)
    ((caller, serial),) = graph.at[1].sync.roll_calls.open
    both = NamedReplicas(0, (3, 4), b"\3")
    assert not graph.inject(2, 1, RollAnswer(caller, serial - 1, RollStatus.ENDED, both))
    assert graph.outcome(call)[0] == [2, 3, 4]


@pytest.mark.parametrize(
    "message",
    [
        RollCall(1, 1, NamedReplicas(0, (1,), b"\2")),
        RollCall(1, 1, NamedReplicas(5, (), b"")),
        RollCall(1, 1, NamedReplicas(0, tuple(range(1, 2 * MOST_NAMES)), b"\xff" * 2_000)),
        RollAnswer(1, 1, RollStatus.ENDED, NamedReplicas(0, (), b"\1")),
        RollAnswer(1, 1, 3, NOBODY),
    ],
)
def test_malformed_message_closes_its_connection(message):
    graph = Graph(CHAIN)
    graph.inject(1, 2, message)
    assert 1 not in graph.at[2].sync.by_replica
    assert graph.is_idle()


@pytest.mark.property
@settings(max_examples=examples(30))
@given(st.data())
def test_call_joins_what_each_member_that_it_does_not_miss_had_published(data):
    size = data.draw(st.integers(3, 8))
    members = st.integers(1, size)
    links = {(data.draw(st.integers(1, b - 1)), b) for b in range(2, size + 1)}
    links |= data.draw(st.sets(st.sampled_from([*combinations(range(1, size + 1), 2)]), max_size=5))
    graph = Graph(sorted(links), data.draw(st.integers(0, 99)))
    graph.latency_us = 100, data.draw(st.sampled_from([1_000, 80_000]))
    for node in graph.nodes:
        node.disk_us = data.draw(st.sampled_from([100, 40_000]))
    calls, has_fault = [], False

    def are_answered():
        for call in [call for call in calls if call[1] in call[0].replies]:
            calls.remove(call)
            node, ticket, published = call
            missed = node.replies[ticket].result
            assert has_fault or not missed
            assert all(
                node.state.vector.dominates(published[one]) for one in graph.at.keys() - missed
            )
        return not calls

    for _ in range(data.draw(st.integers(1, 5))):
        graph.at[data.draw(members)].put(key=graph.now_us)
        for _ in range(data.draw(st.integers(0, 40))):
            graph.step()
            are_answered()
        published = graph.write()
        calls.append((*graph.begin(data.draw(members))[:2], published))
        if fault := data.draw(st.sampled_from([None, None, None, graph.cut, graph.silent.add])):
            has_fault = True
            fault(graph.links[data.draw(st.sampled_from(sorted(links)))])
    graph.run(are_answered, limit_s=20)
    graph.run(graph.is_idle, limit_s=20)
