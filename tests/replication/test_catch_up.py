"""A caller waits for what the reachable members hold, and is told the others by name."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from crdtmem import connect
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import Closed, Forbidden, Overloaded
from crdtmem.replication.messages import Acknowledge, Hurry, Ping, Pong
from crdtmem.testing import Regions
from tests.replication.host import LIMITS, Cluster

_TRIP = ("trip",)


@pytest.fixture
def regions():
    with Regions("eu", "us", "ap") as made:
        made.converge()
        yield made


def catch_up(regions, timeout_ms=60_000):
    """Return the regions that America misses, and the simulated seconds of the call."""

    async def timed():
        clock = asyncio.get_running_loop().time
        began_s = clock()
        missed = await regions["us"]._catch_up(_TRIP, timeout_ms)
        return [name.split("/")[0] for name in missed], clock() - began_s

    return regions.run(timed())


def test_lone_member_answers_at_once():
    with Regions("us") as regions:
        assert catch_up(regions) == ([], 0)


@pytest.mark.parametrize("delay_ms", [0, 2_000])
@pytest.mark.parametrize("door", ["memory", "shared", "url"])
def test_call_brings_write_that_is_on_its_way(regions, door, delay_ms):
    url = regions.url("us")

    async def read(memory):
        await regions["eu"].space(*_TRIP).put("city", "Rome")
        assert await memory.space(*_TRIP).get("city") is None
        assert await memory._catch_up(_TRIP, 10_000) == []
        return await memory.space(*_TRIP).get("city")

    async def scenario():
        if door != "url":
            return await (read(regions["us"]) if door == "memory" else shared.ask(read))
        async with connect(url) as client:
            return await read(client)

    shared = regions.shared("us")
    regions.delay("eu", "us", ms=delay_ms)
    assert regions.run(scenario()) == "Rome"


def test_call_takes_one_round_trip(regions):
    missed, seconds = catch_up(regions)
    assert not missed
    assert seconds < 0.15


def test_call_waits_for_batch_that_the_answer_overtakes():
    with Regions("eu", "us", mbit_per_s=1) as regions:
        regions.converge()
        large = b"".join([regions["eu"].draw_number().to_bytes(8) for _ in range(100_000)])
        regions.sync("eu").space(*_TRIP).put("map", large)
        assert catch_up(regions)[0] == []
        assert regions.sync("us").space(*_TRIP).get("map") == large


@pytest.mark.parametrize("one_way", [False, True])
def test_silent_link_costs_one_short_wait_until_it_heals(regions, one_way):
    regions.cut("us", "eu", one_way=one_way)
    missed, seconds = catch_up(regions)
    assert missed == ["eu"]
    assert seconds < 5.5
    missed, seconds = catch_up(regions)
    assert missed == ["eu"]
    assert seconds < 0.15
    regions.heal()
    regions.advance(ms=30_000)
    assert catch_up(regions)[0] == []


def test_wait_ends_at_the_time_out(regions):
    regions.cut("eu")
    assert catch_up(regions, 500) == (["eu"], pytest.approx(0.5, abs=0.01))


def test_member_behind_relay_is_asked_in_one_round_trip_of_its_route(regions):
    regions.cut("eu", "us")
    regions.advance(ms=30_000)
    regions.sync("eu").space(*_TRIP).put("city", "Rome")
    missed, seconds = catch_up(regions)
    assert not missed
    assert seconds < 2 * 0.15
    assert regions.sync("us").space(*_TRIP).get("city") == "Rome"


def test_member_without_route_is_named_without_a_wait(regions):
    regions.cut("eu")
    regions.advance(ms=30_000)
    regions.sync("ap").space(*_TRIP).put("city", "Rome")
    missed, seconds = catch_up(regions)
    assert missed == ["eu"]
    assert seconds < 0.15
    assert regions.sync("us").space(*_TRIP).get("city") == "Rome"


def test_crashed_member_is_named_until_it_is_evicted(regions):
    regions.crash("eu")
    assert catch_up(regions)[0] == ["eu"]
    regions.lose("eu")
    regions.converge()
    assert catch_up(regions)[0] == []


def test_crash_of_own_node_ends_the_call(regions):
    async def scenario():
        regions.cut("eu")
        call = asyncio.ensure_future(regions["us"]._catch_up(_TRIP, 60_000))
        await asyncio.sleep(0)
        regions.crash("us")
        with pytest.raises(Closed):
            await call

    regions.run(scenario())


def test_key_needs_only_to_read_the_space(regions):
    key, url = regions.create_key("ada", role="read", spaces=["trip"]), regions.url("us")

    async def scenario():
        async with connect(url, key=key) as client:
            assert await client._catch_up(_TRIP, 10_000) == []
            with pytest.raises(Forbidden):
                await client._catch_up(("other",), 10_000)

    regions.run(scenario())


class Pair:
    """Two connected replicas without membership, of which ``here`` makes the calls."""

    def __init__(self, **settings):
        self.cluster = Cluster()
        self.here, self.there = self.cluster.node(1, **settings), self.cluster.node(2)
        self.cluster.mesh()
        self.cluster.pass_s(1)
        self.session = self.here.sync.by_replica[2]
        self.here.sent.clear()

    def begin(self, ticket):
        now_us = self.here.now_us
        self.here.run(self.here.sync.catch_ups.begin(ticket, now_us, now_us + 60_000_000))

    def outcome(self, ticket):
        self.cluster.run(lambda: ticket in self.here.replies)
        return self.here.replies[ticket].result


def test_concurrent_calls_share_the_next_probe():
    pair, tickets = Pair(), [f"call {number}" for number in range(100)]
    for ticket in tickets:
        pair.begin(ticket)
    assert [pair.outcome(ticket) for ticket in tickets] == [[]] * 100
    assert [type(sent) for _, sent in pair.here.sent_in_full()] == [Hurry, Ping, Hurry, Ping]


def test_calls_beyond_the_limit_are_refused():
    pair = Pair(limits=replace(LIMITS, waiters=1))
    pair.begin("first")
    pair.begin("second")
    assert isinstance(pair.here.replies["second"].error, Overloaded)
    assert pair.outcome("first") == []


def test_own_batches_are_acknowledged_before_the_answer():
    pair = Pair()
    pair.there.put(city="Rome")
    pair.cluster.pass_s(0.5)
    pair.there.sent.clear()
    pair.begin("call")
    assert pair.outcome("call") == []
    sent = [message for _, message in pair.there.sent_in_full()]
    assert sent[0] == Acknowledge(VersionVector({2: 1}))
    assert isinstance(sent[1], Pong)


def test_member_that_is_reported_as_down_is_not_asked():
    pair = Pair()
    pair.session.is_doubted = True
    pair.begin("call")
    assert pair.here.replies["call"].result == [2]
    assert not pair.here.sent


def test_member_that_becomes_known_during_the_call_counts():
    pair = Pair()
    pair.begin("call")
    pair.here.sync.catch_ups.other_members = lambda: {2, 3}
    assert pair.outcome("call") == [3]
