"""A step of a transaction keeps its value, although the caller changes that before the commit."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import replace

import pytest

from crdtmem import InvalidValue, LimitExceeded, Memory


def test_reused_dict_is_stored_as_it_was_at_each_write(memory):
    row = defaultdict(list)
    with memory.transaction() as both:
        space = both.space("rows")
        for number in range(3):
            row["seen"].append(number)
            space.put(f"one {number}", row)
            space.put_many({f"many {number}": row})
            space.register(f"marked {number}").set(1, metadata=row)
            space.map("map").set(str(number), row)
            space.log("log").append(row)
            space.stream("stream").publish(row)
    wanted, space = [{"seen": [*range(end)]} for end in (1, 2, 3)], memory.space("rows")
    assert [space.get(f"one {number}") for number in range(3)] == wanted
    assert [space.get(f"many {number}") for number in range(3)] == wanted
    marked = [space.register(f"marked {number}").read() for number in range(3)]
    assert [one.siblings[0].metadata for one in marked] == wanted
    assert [*space.map("map").get().values()] == space.log("log").get() == wanted
    assert [event.value for event in space.stream("stream").read().events] == wanted


def test_call_that_is_not_awaited_keeps_its_arguments():
    async def scene():
        async with await Memory.open("memory:") as memory:
            tags = ["drinks"]
            async with memory.transaction() as both:
                both.space("a").facts.of(user="ann").add("Ann likes tea.", tags=tags)
                tags.append("later")
            (fact,) = await memory.space("a").facts.of(user="ann").get_all()
            assert fact.tags == ("drinks",)

    asyncio.run(scene())


def test_value_that_cannot_be_stored_still_refuses_the_whole_transaction(memory):
    def write(value):
        with memory.transaction() as both:
            both.space("refused").put("bad", value)
            both.space("refused").put("good", 1)

    cycle = []
    cycle.append(cycle)
    for value, error in ({"a": object()}, InvalidValue), (cycle, LimitExceeded):
        with pytest.raises(error):
            write(value)
    assert memory.space("refused").keys() == []


def test_page_of_events_can_be_replaced(memory):
    stream = memory.space("pages").stream("calls")
    stream.publish("hello")
    page = replace(stream.read(), ended=False)
    assert ([event.value for event in page.events], page.ended) == (["hello"], False)
