"""Tests an erasure that a memory takes from the record of another shard."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem.crdt.subjects import ERASURE, MANY_SUBJECTS, erasure_of, record_value
from crdtmem.runtime.subjects.copied_erasures import copy_erasures, offered_value
from tests.membership.text_updates import UPDATES
from tests.support.away import between
from tests.support.memories import fresh_url, with_memory


def erasure(name, at_us, places=()):
    value = record_value(b"secret", name, places, "asked", "dpo", at_us)
    return erasure_of(ERASURE + name, 1, value)


def test_offered_record_has_the_first_time_and_no_places():
    held = replace(erasure("ann", 5, [bytes(16)]), authors={b"a" * 32, b"b" * 32}, first_us=3)
    offered = erasure_of(ERASURE + "ann", 1, offered_value(held))
    assert offered == replace(held, places=frozenset(), at_us=3, first_us=0)


@pytest.mark.parametrize("is_wider", [False, True])
def test_copy_takes_marked_entries_and_those_of_many_persons(is_wider):
    async def body(memory):
        ann, bo, many = (
            memory.session(about=one).space("s") for one in ("ann", "bo", MANY_SUBJECTS)
        )
        await ann.put("ann", 1)
        await ann.document("draft").update(UPDATES[0])
        await bo.put("bo", 1)
        await many.put("older", 1)
        given = replace(erasure("ann", between(memory)), is_wider=is_wider)
        await many.put("newer", 1)
        held = memory.engine.replica.erased.erasures
        await copy_erasures(memory.runtime, memory.slicer, [given])
        assert set(await bo.all_keys()) == {"bo"}
        assert held["ann"].at_us > held["ann"].first_us == given.at_us
        assert len(held["ann"].places) == 3
        receipt, (listed,) = await memory.receipt("ann"), await memory.erasures()
        assert "from another one" in receipt["not_covered"]["unmarked"]
        assert ("copies" in receipt["waits"]) is bool(listed["copies_wait"]) is is_wider

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("is_event", [False, True])
@pytest.mark.parametrize("dated_us", [1, 1 << 60])
def test_copy_takes_what_was_written_before_it_whatever_its_date(is_event, dated_us):
    async def body(memory):
        async def write(person, text):
            space = memory.session(about=person).space("s")
            await (space.stream("e").publish(text) if is_event else space.put(text, text))

        await write("ann", "note before")
        await write("bo", "note of another")
        await copy_erasures(memory.runtime, memory.slicer, [erasure("ann", dated_us)])
        await write("ann", "note after")
        left = sorted(mention.text for mention in await memory.mentions("note"))
        assert left == ["note after", "note of another"]

    with_memory(fresh_url(), body)
