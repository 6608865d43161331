"""An acknowledgement that a caller awaits crosses any relays without waiting for their timers."""

from __future__ import annotations

from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replication.acknowledgements import Acknowledger
from crdtmem.replication.awaited import AwaitedAcknowledgements
from crdtmem.replication.broadcast_tree import BroadcastTree
from crdtmem.replication.messages import Awaits, Holders, Hurry
from crdtmem.replication.session import SyncConfig
from tests.replication.sessions import SECOND, host_at, sent, session_to
from tests.support.depth import examples
from tests.support.engines import World

HOP_US = 25_000
"""The most that a hop takes: 5 ms each way, a commit, and the 10 ms between acknowledgements."""


def linked(count, links, seed=0):
    """Return a world and its nodes, which keep only some connections."""
    world = World(seed)
    nodes = world.cluster("abcdefg"[:count])
    for a, b in combinations(range(count), 2):
        if (a, b) not in links:
            world.cut(nodes[a], nodes[b])
    world.spend(3)
    return world, nodes


def wait_us(world, node, key):
    """Write, and return how long it takes until all regions are known to hold the write."""
    node.put(key, 1)
    began_us, vector = world.now_us, node.engine.state.vector.copy()
    node.run(node.engine.await_durability(key, vector, "all", began_us, began_us + 10 * SECOND))
    world.until(lambda: key in node.replies, "answer")
    assert len(node.replies[key].result) == len(world.nodes)
    return world.now_us - began_us


@pytest.mark.sampled
@pytest.mark.parametrize("count", [3, 6])
def test_write_at_the_end_of_a_chain_waits_only_for_the_network(count):
    world, nodes = linked(count, {(a, a + 1) for a in range(count - 1)})
    for number in range(8):
        assert wait_us(world, nodes[0], f"key {number}") < HOP_US * (count - 1)
        world.spend([0, 0.6, 3][number % 3])


@pytest.mark.property
@settings(max_examples=examples(10))
@given(st.data())
def test_write_waits_only_for_the_network_in_any_connected_graph(data):
    count = data.draw(st.integers(3, 6))
    links = {(data.draw(st.integers(0, b - 1)), b) for b in range(1, count)}
    links |= data.draw(st.sets(st.sampled_from([*combinations(range(count), 2)]), max_size=3))
    world, nodes = linked(count, links, data.draw(st.integers(0, 9)))
    for number, writer in enumerate(data.draw(st.lists(st.sampled_from(nodes), max_size=6))):
        assert wait_us(world, writer, f"key {number}") < HOP_US * (count - 1)


def relay():
    """Return the routes of node 1, with its sessions to the waiting node 2 and to node 3."""
    above, below = session_to(2, peer_connections={1}), session_to(3, peer_connections={1, 4})
    host, sessions = host_at({1: 5}), {2: above, 3: below}
    host.known = {member: VersionVector() for member in (2, 3, 4)}
    acknowledger = Acknowledger(host, SyncConfig(), sessions)
    routes = AwaitedAcknowledgements(acknowledger, BroadcastTree(host, sessions), sessions)
    return routes, acknowledger, above, below


def test_notice_goes_once_a_second_and_only_to_a_peer_with_further_connections():
    routes, *_ = relay()
    found = [sent(routes.request(at_us)) for at_us in (1, SECOND, SECOND + 1)]
    assert found == [[Hurry(), Hurry(), Awaits(1, 5)], [], [Hurry(), Hurry(), Awaits(1, 5)]]


def test_relay_passes_a_notice_on_only_once():
    routes, _, above, below = relay()
    assert sent(routes.notice(above, Awaits(2, 7), 0)) == [Awaits(2, 7)]
    for again in Awaits(2, 7), Awaits(2, 6), Awaits(1, 9):
        assert routes.notice(below, again, 100 * SECOND) == []


def test_relay_merges_reports_that_follow_each_other_and_forgets_an_old_route():
    routes, acknowledger, above, below = relay()
    routes.notice(above, Awaits(2, 7), 0)

    def report(member, vector, at_us):
        acknowledger.host.known[member].join(vector)
        return [*map(type, sent(routes.reported(below, {member: vector}, at_us)))]

    assert report(3, {9: 1}, 0) == []
    assert report(3, {2: 7}, 0) == [Holders]
    assert (report(4, {2: 7}, 1_000), acknowledger.next_us) == ([], 10_000)
    assert Holders in map(type, sent(acknowledger.handle_timeout(10_000)))
    assert above.forwarded_vectors == {3: {2: 7, 9: 1}, 4: {2: 7}}
    assert report(4, {2: 8}, 2 * SECOND) == []
