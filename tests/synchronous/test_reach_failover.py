"""An adapter's handle stops only the names whose writes a lost node has taken with it."""

from __future__ import annotations

import time

import pytest

from crdtmem.errors import DurabilityTimeout, NotCovered
from crdtmem.integrations.run_events import RunEvents
from crdtmem.synchronous.reach import AdapterMemory, call_for, sync_method
from tests.support.unreplicated import two_regions

_SPACE = ("chats", "open")


class Chats(AdapterMemory):
    async def asay(self, name, text, **options):
        def put(memory):
            return memory.session(**options).space(*_SPACE).put(name, text)

        await self.ask_for(name, _SPACE, put)

    async def aread(self, name):
        return await self.ask_for(name, _SPACE, lambda memory: memory.space(*_SPACE).get(name))

    async def anames(self, space):
        return await self.ask_for(None, space, lambda memory: memory.space(*space).keys())

    say, read, names = sync_method(asay), sync_method(aread), sync_method(anames)
    run = sync_method(AdapterMemory.ask)


@pytest.fixture
def outage():
    with two_regions() as made:
        yield made


@pytest.fixture
def chats(outage):
    chats = Chats(outage.shared)
    chats.say("ann", "first")
    chats.say("bob", "first")
    with outage.unreplicated():
        chats.say("ann", "second")
        assert chats.read("bob") == "first"
    return chats


def test_only_name_with_unreplicated_write_waits_for_its_node(outage, chats):
    assert chats.read("bob") == "first"
    began_s = time.monotonic()  # The regions simulate this clock.
    chats.say("newcomer", "first")
    chats.say("bob", "second")
    assert time.monotonic() - began_s < 0.1
    for call in (lambda: chats.read("ann"), lambda: chats.say("ann", "third")):
        with pytest.raises(NotCovered, match="the last write of this user"):
            call()
    outage.end()
    assert [*map(chats.read, ["ann", "bob", "newcomer"])] == ["second", "second", "first"]


def test_listing_waits_for_all_names_of_its_space(outage, chats):
    for space in (_SPACE, _SPACE[:1]):
        with pytest.raises(NotCovered):
            chats.names(space)
    assert chats.names(("other",)) == []
    outage.end()
    assert chats.names(_SPACE) == ["ann", "bob"]


def test_standby_of_plain_call_knows_the_writes_of_each_name(chats):
    assert chats.run(lambda memory: memory.space(*_SPACE).get("bob")) == "first"
    with pytest.raises(NotCovered):
        chats.run(lambda memory: call_for(memory, "ann", _SPACE, lambda one: one.joined()))


def test_write_whose_durability_timed_out_counts(outage):
    chats = Chats(outage.shared)
    chats.say("ann", "first")
    with outage.unreplicated(), pytest.raises(DurabilityTimeout):
        chats.say("ann", "second", durability="all", timeout_ms=100)
    with pytest.raises(NotCovered):
        chats.read("ann")


def test_events_of_all_runs_go_on_at_next_node(outage):
    with RunEvents(outage.shared) as events:
        with outage.unreplicated():
            events.add("message", "Hello", "ann")
            events.begin_run("ann")
            events.add("call", "search", "ann", begins=1)
            events.close()
        events.add("message", "Hello", "bob")
        events.add("result", "found", ends=1)
    stream = outage.regions.sync("us").space("runs").stream("events")
    assert [(one.key, one.kind) for one in stream.read().events] == [
        ("bob", "message"),
        ("ann", "result"),
    ]
