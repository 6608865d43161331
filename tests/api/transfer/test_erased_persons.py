"""A copy in another memory brings no erased person back, and an erasure treats it as its source."""

from __future__ import annotations

import asyncio

import pytest

from crdtmem import ConditionFailed
from crdtmem.api.files import writer
from crdtmem.api.transfer.copy_memory import copy_memory
from crdtmem.api.transfer.export import to_json
from crdtmem.api.transfer.importing.events import ImportEvent
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.testing import Regions
from tests.membership.text_updates import UPDATES
from tests.support.memories import opened


async def exported(memory, **chosen):
    return [record async for record in memory.export(**chosen)]


async def imported(memory, records, **how):
    lines = enumerate(map(to_json, records), 1)
    events = [ImportEvent("record", "", "export.jsonl", number, body) for number, body in lines]
    return await import_events(memory, events, ("imported",), **how)


def with_two_memories(scene):
    async def run():
        async with await opened("memory:") as source, await opened("memory:") as target:
            await scene(source, target)

    asyncio.run(run())


def notes(memory, person=()):
    return memory.session(about=person).space("notes")


async def fill(space):
    await space.put("city", "Oslo")
    await space.log("talk").append("hello")
    await space.stream("calls").publish("called")
    await space.files.write("diet.md", "no nuts\n")
    await space.document("letter").update(UPDATES[0])
    return await space.facts.add("Alice has diabetes", user="alice")


@pytest.mark.parametrize("door", ["all", "person", "history", "restore", "join", "copy of a copy"])
def test_records_from_before_the_erasure_are_skipped_and_counted(door):
    async def scene(source, target):
        await fill(notes(source, "alice"))
        await notes(source, "alice").put("city", "Rome")
        await notes(source, "bob").put("pet", "dog")
        is_of_alice = door in ("person", "history")
        chosen = {"about": "alice", "history": door == "history"} if is_of_alice else {}
        records = await exported(source, **chosen)
        if door == "restore":
            await imported(target, records)
        await target.erase("alice", reason="asked")
        if door == "copy of a copy":
            async with await opened("memory:") as between:
                await imported(between, records)
                records = await exported(between)
        if door == "join":
            totals = await copy_memory(source, target, "former.db")
        else:
            totals = await imported(target, records, restore=door == "restore")
        assert await target.mentions(about="alice") == []
        assert await exported(target, about="alice", history=True) == []
        assert await notes(target).get("pet") == (None if is_of_alice else "dog")
        ((reason, count),) = totals.skipped.items()
        assert "erased" in reason
        assert count + totals.events == len(records)

    with_two_memories(scene)


def test_newer_records_are_imported_but_no_part_of_what_began_earlier():
    async def scene(source, target):
        space = notes(source, "alice")
        fact = await fill(space)
        await target.erase("alice", reason="asked")
        await space.files.rename("diet.md", "food.md")
        await space.document("letter").update(UPDATES[1])
        await space.facts.update(fact.id, metadata={"checked": True})
        await space.log("talk").append("back again")
        await space.stream("calls").publish("returned")
        await space.files.write("new.md", "tea\n")
        await space.facts.add("Alice likes tea", user="alice")
        await imported(target, await exported(source))
        copy = notes(target)
        assert await copy.log("talk").get() == ["back again"]
        assert [event.value for event in (await copy.stream("calls").read()).events] == ["returned"]
        assert [file.path for file in await copy.files.list()] == ["new.md"]
        assert await copy.files.read("new.md") == "tea\n"
        held = await exported(target)
        assert {record["key"] for record in held}.isdisjoint({"letter", "city", fact.id})
        assert "Alice likes tea" in repr(held)

    with_two_memories(scene)


def test_import_about_an_erased_person_skips_older_unmarked_records():
    async def scene(source, target):
        await notes(source).put("old", 1)
        await target.erase("alice", reason="asked")
        await notes(source).put("new", 2)
        await imported(target, await exported(source), about="alice")
        assert [mention.key for mention in await target.mentions(about="alice")] == ["new"]

    with_two_memories(scene)


def test_programs_own_metadata_s_names_no_person():
    async def scene(source, target):
        await notes(source).log("talk").append("hello", metadata={"s": 5}, ttl_ms=60_000)
        await target.erase("alice", reason="asked")
        await imported(target, await exported(source))
        assert await notes(target).log("talk").get() == ["hello"]

    with_two_memories(scene)


def test_erasure_in_a_copy_refuses_a_value_merged_from_two_persons():
    with Regions("eu", "us") as regions:
        regions.cut("eu")
        for region, person in ("eu", "alice"), ("us", "bob"):
            space = notes(regions.sync(region), person)
            space.update("guests", lambda old, name=person: [*old, name], default=[])
        regions.heal()
        regions.converge()
        records = list(regions.sync("eu").export())
        merged = notes(regions.sync("eu")).get("guests")

    async def scene(_, target):
        await imported(target, records)
        assert await notes(target).get("guests") == merged
        with pytest.raises(ConditionFailed, match="'guests'"):
            await target.erase("alice", reason="asked")
        assert await notes(target).get("guests") == merged

    assert sorted(merged) == ["alice", "bob"]
    with_two_memories(scene)


def test_erasure_in_a_copy_refuses_what_the_previous_release_has_mixed(monkeypatch):
    async def scene(source, target):
        both = notes(source, ["alice", "bob"])
        await both.put("address", "Oslo")
        await both.put("guests", ["bob"])
        await both.update("guests", lambda old: [*old, "alice"])
        await notes(source).files.write("draft.md", "shared\n")
        await notes(source).files.rename("draft.md", "faq.md")
        await notes(source, "alice").files.write("own.md", "hers\n")
        await notes(source).files.insert("own.md", 1, "corrected\n")
        monkeypatch.setattr(writer, "require_same_persons", lambda *_: None)
        await notes(source, "alice").files.insert("faq.md", 1, "alice\n")
        await imported(target, await exported(source))
        with pytest.raises(ConditionFailed, match="nothing was erased") as refusal:
            await target.erase("alice", reason="asked")
        assert refusal.value.details["keys"] == [["notes", "faq.md"], ["notes", "guests"]]
        await notes(target).put("guests", ["bob"])
        await notes(target).files.delete("faq.md")
        await target.erase("alice", reason="asked")
        assert await notes(target).get("guests") == ["bob"]
        assert await notes(target).files.list() == []

    with_two_memories(scene)
