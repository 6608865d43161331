"""An export shows one context while the memory is written to, and an import reads the same."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from crdtmem import ConditionFailed, HistoryGap, Memory, Policy, connect
from crdtmem.api.transfer.export import to_json
from crdtmem.api.transfer.importing.events import ImportEvent
from crdtmem.api.transfer.importing.writing import ImportTotals, import_events
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.runtime.subjects import export as person_export
from crdtmem.testing import Regions
from tests.support.memories import fresh_url, opened, with_memory
from tests.support.stream_events import after_retention, all_events

type Records = list[dict[str, Any]]


async def _listed(records: AsyncIterator[dict[str, Any]]) -> Records:
    return [record async for record in records]


async def _import(memory: Memory, records: Records, **how: Any) -> ImportTotals:
    lines = [ImportEvent("record", "", "file", *line) for line in enumerate(to_json(records), 1)]
    return await import_events(memory, lines, ("copy",), **how)


def _with_client(body: Callable[[Any], Awaitable[None]], seed: int) -> None:
    async def run(url: str) -> None:
        async with await connect(url) as client:
            await body(client)

    with Regions("eu", seed=seed) as regions:
        regions.advance(days=seed)  # An import keeps no time that lies in its future.
        regions.run(run(regions.url("eu")))


async def _write_round(memory: Any, number: int) -> None:
    """Change a key of every datatype, add keys, and delete those of the round before."""
    space = memory.space("shop")
    await space.put("register", number)
    await space.put(f"round {number}", True)
    await space.delete(f"round {number - 1}")
    await memory.space(f"space {number}").put("new", number)
    await space.multi_value("multi").set(number)
    for wins in False, True:
        flag = space.flag("flag", disable_wins=wins)
        await (flag.disable() if number % 2 else flag.enable())
        await space.counter("counter", grow_only=wins).increment(number + 1)
        await space.set("set", remove_wins=wins).update([number, number + 1])
        await space.set("set", remove_wins=wins).discard(number - 1)
    await space.bounded_counter("budget").mint(10)
    await space.bounded_counter("budget").consume(3)
    await space.map("map").set(["rounds", str(number)], number)
    await space.map("map").apply("visits", "counter", "increment", 2)
    await space.log("log").append(number)
    await space.document("document").append_text("text", f"round {number}. ")
    await space.files.write("notes.md", f"round {number}\n")
    await space.facts.of(user="ann").set("ann", "round", number)
    await space.set_policy(Policy(history_days=number + 1))
    orders = space.stream("orders")
    call = await orders.publish(number, kind="call", key=str(number), headers={"try": 1})
    await orders.publish("done", kind="result", answers=call.dot)
    await orders.set("round", number)
    reader = await orders.subscribe("billing")
    await reader.take(1)
    await reader.commit()


async def _stream_reading(stream: Any) -> Any:
    """Return the events and each group's unread ones, with numbers in place of dots."""
    events = await all_events(stream)
    numbers = {event.dot: number for number, event in enumerate(events)}
    unread = {
        group: [numbers[event.dot] for event in (await stream.read(after=cursor)).events]
        for group, cursor in (await stream.groups()).items()
    }
    parts = "value", "kind", "key", "headers", "author", "at_us", "about"
    shown = [[getattr(event, part) for part in parts] for event in events]
    return shown, [numbers.get(event.answers, event.answers) for event in events], unread


async def _reading(memory: Any) -> dict[Any, Any]:
    """Return all that a memory shows, without the dots and times that an import gives anew."""
    reading: dict[Any, Any] = {}
    for name in await memory.spaces():
        space = memory.space(name)
        reading[name] = await space.policy()
        for datatype in DATATYPES:
            for key in await space.keys(datatype):
                value = (await space.handle(datatype, key).read()).value
                if datatype == "stream":
                    value = await _stream_reading(space.stream(key)), value.get("attributes")
                elif datatype == "bounded_counter":
                    value = value["available"], value["consumed"]
                elif datatype == "fact":
                    value = value["object"]
                reading[name, datatype, key] = value
    return reading


@pytest.mark.slow
@pytest.mark.parametrize("is_client", [False, True])
def test_import_reads_as_the_source_did_when_the_export_began(is_client: bool) -> None:
    async def scene(source: Any) -> None:
        for number in range(3):
            await _write_round(source, number)
        # More than a node sends ahead of its reader.
        for key in range(40 * is_client):
            await source.space("bulk").put(str(key), "x" * 500_000)
        before, records = await _reading(source), list[dict[str, Any]]()
        async for record in source.export():
            if len(records) < 4 or (record["space"] == ["shop"] and len(records) % 5 == 0):
                await _write_round(source, 3 + len(records))
            records.append(record)
        assert {record["type"] for record in records} == set(DATATYPES)
        assert await _reading(source) != before
        exports.append((before, records))

    async def import_into(target: Any) -> None:
        ((before, records),) = exports
        await _import(target, records)
        assert await _reading(target) == before
        assert await target.space("shop").files.read("notes.md") == "round 2\n"
        assert (await _import(target, records)).operations == 0

    exports: list[tuple[Any, Records]] = []
    for seed, body in enumerate([scene, import_into]):
        if is_client:
            _with_client(body, seed)
        else:
            with_memory(fresh_url(), body)


@pytest.mark.parametrize("about", ["", "ann"])
def test_export_has_no_part_of_a_later_transaction(about: str) -> None:
    async def scene(memory: Memory) -> None:
        session = memory.session(about="ann")
        await session.space("a").stream("payments").publish(0)
        for name in "ab":
            await session.space(name).put_many({"balance": 100, "old": 1})
        records = memory.export(about=about)
        first = await anext(records)
        for _ in range(2):
            async with session.transaction() as payment:
                payment.space("a").put("balance", 0)
                payment.space("b").put_many({"balance": 200, "new": 2})
                payment.space("b").delete("old")
                payment.space("b").stream("payments").publish(100)
        exported = [record["arguments"] for record in [first, *await _listed(records)]]
        assert exported == [[0], [100], [1], [100], [1]]

    with_memory(fresh_url(), scene)


def test_person_has_what_is_overwritten_while_it_is_searched(monkeypatch) -> None:
    async def scene(memory: Memory) -> None:
        async def after_writes(*arguments: Any) -> Any:
            await memory.space("s").put_many({"marked": "gone", "named": "gone"})
            await memory.session(about="ann").space("s").put("new", "Miller")
            await memory.session(about="ann").space("s").stream("new").publish("Miller")
            return await find_events(*arguments)

        await memory.session(about="ann").space("s").put("marked", "Oslo")
        await memory.space("s").put_many({"named": "Miller called", "other": "soup"})
        monkeypatch.setattr(person_export, "find_events", after_writes)
        records = await _listed(memory.export(about="ann", words="Miller"))
        assert [record["arguments"] for record in records] == [["Oslo"], ["Miller called"]]

    find_events = person_export.find_events
    with_memory(fresh_url(), scene)


def test_facts_that_move_to_their_users_meanwhile_are_exported_once() -> None:
    async def scene(memory: Memory) -> None:
        await memory.space("a").put("first", 1)
        for user in "ann", "bo":
            await memory.space("s").facts.of(user=user).add(f"{user} likes tea", tags=["drink"])
        before, records = await _listed(memory.export()), memory.export()
        first = await anext(records)
        assert (await memory.move_facts("s")).moved == 2
        assert [first, *await _listed(records)] == before

    with_memory(fresh_url(), scene)


def test_events_that_are_cut_meanwhile_are_exported_and_deleted_afterwards() -> None:
    async def scene(memory: Memory) -> None:
        streams = [memory.space("s").stream(name) for name in "ab"]
        for stream in streams:
            await stream.cut((await stream.publish("cut before")).context)
            await stream.publish("secret")
        records = memory.export("s")
        first = await anext(records)
        await streams[1].cut(await memory.joined())
        await after_retention(memory)
        exported = [record["arguments"] for record in [first, *await _listed(records)]]
        assert exported == [["secret"], ["secret"]]
        await after_retention(memory)
        assert [mention.key for mention in await memory.mentions("secret")] == ["a"]

    with_memory(fresh_url(), scene)


@pytest.mark.slow
def test_export_reads_the_archive_or_fails(tmp_path: Path) -> None:
    async def scene(memory: Memory) -> None:
        for number in range(4):
            await memory.session(about=f"user {number % 2}").space("s").stream("e").publish(number)
        await memory.space("s").set_policy(Policy(events_count=1))
        await after_retention(memory)
        for about, expected in ("", [0, 1, 2, 3]), ("user 1", [1, 3]):
            records = await _listed(memory.export("s", about=about))
            events = [record for record in records if record["type"] == "stream"]
            assert [event["arguments"][0] for event in events] == expected

    async def without_archive(memory: Memory) -> None:
        with pytest.raises(HistoryGap, match="archive"):
            await _listed(memory.export())

    with_memory(f"sqlite:///{tmp_path}/a.db", scene, archive=(tmp_path / "archive").as_uri())
    with_memory(f"sqlite:///{tmp_path}/a.db", without_archive)


def test_export_that_is_left_or_spoiled_keeps_nothing_more() -> None:
    async def scene(memory: Memory) -> None:
        await memory.space("s").put_many({"a": 1, "b": 2})
        left, spoiled = memory.export(), memory.export()
        await asyncio.gather(anext(left), anext(spoiled))
        for number in range(3):
            await memory.space("s").put_many({"a": number, "new": number})
        replica = memory.engine.replica
        assert [key for _, key, _, _ in replica.frozen[0].kept.entries()] == ["a"]
        await left.aclose()
        replica.replaced()
        with pytest.raises(ConditionFailed, match="snapshot"):
            await anext(spoiled)
        assert replica.frozen == []

    with_memory(fresh_url(), scene)


@pytest.mark.parametrize("redirect", [False, True])
def test_later_export_adds_its_new_events_and_moves_the_group(redirect: bool) -> None:
    async def scene(source: Memory) -> None:
        orders = source.space("shop").stream("orders")
        reader = await orders.subscribe("billing")
        async with await opened(fresh_url()) as target:
            answered = ""
            for number in range(3):
                answered = (await orders.publish(number, answers=answered)).dot
                if number:
                    await reader.take(1)
                await reader.commit()
                await _import(target, await _listed(source.export()), redirect=redirect)
                copy = target.space("copy" if redirect else "shop").stream("orders")
                assert await _stream_reading(copy) == await _stream_reading(orders)
            if not redirect:
                records = await _listed(target.export())
                events = [record for record in records if record["operation"] == "publish"]
                assert (await _import(source, events)).operations == 0

    with_memory(fresh_url(), scene)


def test_imported_position_skips_no_event_that_a_group_of_the_target_has_not_read() -> None:
    async def scene(source: Memory) -> None:
        async with await opened(fresh_url()) as target:
            for memory, values in (source, ["copied"]), (target, ["read", "unread"]):
                for value in values:
                    await memory.space("s").stream("e").publish(value)
                reader = await memory.space("s").stream("e").subscribe("billing")
                await reader.take(1)
                await reader.commit()
            await _import(target, await _listed(source.export()))
            unread = await (await target.space("s").stream("e").subscribe("billing")).take()
            assert [event.value for event in unread] == ["unread", "copied"]

    with_memory(fresh_url(), scene)


@pytest.mark.slow
def test_event_that_two_regions_have_stored_is_exported_once() -> None:
    with Regions("eu", "us") as regions:
        regions.cut("eu")
        for name in "eu", "us":
            with (
                regions.sync(name).session(about="ann").transaction(operation_id="order 1") as order
            ):
                order.space("s").stream("orders").publish("tea")
        regions.heal()
        regions.converge()
        for name, about in ("eu", ""), ("us", ""), ("eu", "ann"):
            records = regions.sync(name).export(about=about)
            assert [record["arguments"] for record in records] == [["tea"]]


def test_events_of_other_spaces_stay_out() -> None:
    async def scene(memory: Memory) -> None:
        for name in "shown", "hidden":
            await memory.space(name).stream("e").publish(name)
        for space, among in (("shown",), None), (None, ("shown",).__eq__):
            parts = memory.local_reads.export_among(space, among=among)
            records = [record async for part in parts for record in filter(None, part)]
            assert [record["arguments"] for record in records] == [["shown"]]

    with_memory(fresh_url(), scene)
