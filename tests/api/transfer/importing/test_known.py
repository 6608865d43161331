"""Exports and files that are imported again, elsewhere, or by two regions at once."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest
from pycrdt import Text

from crdtmem import Memory, Policy
from crdtmem.api.transfer import export
from crdtmem.api.transfer.export import from_json, to_json
from crdtmem.api.transfer.importing import known
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import ImportTotals, import_events, require_one_space
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.limits import DEFAULT_LIMITS, Limits
from crdtmem.crdt.policy import IMPORTS_SPACE
from crdtmem.errors import InvalidValue, QuotaExceeded
from crdtmem.replica.transaction import Operation, Transaction
from crdtmem.store.restore import restore
from tests.support.exported_records import record_transaction
from tests.support.regions import Regions, in_regions
from tests.support.waiting import eventually_answered

NOTES = ("team", "notes")


def with_memories(
    count: int, scenario: Callable[..., Coroutine[Any, Any, None]], limits: Limits = DEFAULT_LIMITS
) -> None:
    """Run a scenario over memories that know nothing of each other."""

    async def run() -> None:
        opened = [
            await Memory.open("memory:", region=f"r{number}", tune_gc=False, limits=limits)
            for number in range(count)
        ]
        try:
            await scenario(*opened)
        finally:
            for memory in opened:
                await memory.close()

    asyncio.run(run())


async def fill(memory: Memory) -> None:
    """Write something of every datatype that an export holds."""
    space = memory.session(author="ada").space(*NOTES)
    await space.put("city", "Rome")
    await space.counter("visits").increment(3)
    await space.counter("debt").decrement(2)
    await space.log("diary").append("the same")
    await space.log("diary").append("the same")
    await space.set("seen").add("Colosseum")
    await space.flag("open").enable()
    await space.map("trip").set(["days", "first"], "museum")
    await space.map("trip").apply(["tickets"], "counter", "increment", 4)
    await space.bounded_counter("seats").mint(10)
    await space.bounded_counter("seats").consume(4)
    await space.facts.add("Ada likes tea", user="ada", tags=["taste"], metadata={"sure": 1})


async def held(memory: Memory, *labels: str) -> dict[str, Any]:
    """Return what a space reads as."""
    space = memory.space(*(labels or NOTES))
    seats = await space.bounded_counter("seats").get()
    facts = [fact async for fact in space.facts.every(everybody=True)]
    return {
        "city": await space.get("city"),
        "visits": await space.counter("visits").get(),
        "debt": await space.counter("debt").get(),
        "diary": await space.log("diary").get(),
        "seen": await space.set("seen").get(),
        "open": await space.flag("open").get(),
        "trip": await space.map("trip").get(),
        "seats": (seats["available"], seats["consumed"]),
        "facts": [(fact.text, fact.user, fact.tags, fact.metadata) for fact in facts],
    }


def write_lines(path: Path, *lines: Any) -> Path:
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(f"{json.dumps(line)}\n" for line in lines), encoding="utf-8")
    return path


async def exported(memory: Memory, path: Path) -> Path:
    return write_lines(path, *[to_json(record) async for record in memory.export()])


async def imported(memory: Memory, path: Path, *space: str, **options: Any) -> ImportTotals:
    return await import_events(memory, read_events(path), space or ("imported",), **options)


# ------------------------------------------------------------------ exports


def without_digests(path: Path) -> None:
    """Remove the digests from the records of an export."""
    records = [json.loads(line) for line in path.read_text().splitlines()]
    for record in records:
        record.get("metadata", {}).pop("i", None)
    write_lines(path, *records)


@pytest.mark.parametrize("lacks_digests", [False, True])
def test_import_of_own_export_changes_nothing(tmp_path: Path, lacks_digests: bool) -> None:
    async def scenario(memory: Memory, other: Memory) -> None:
        await fill(memory)
        path = await exported(memory, tmp_path / "notes.jsonl")
        if lacks_digests:
            without_digests(path)
        await memory.space(*NOTES).put("city", "Oslo")
        before = await held(memory)
        totals = await imported(memory, path)
        assert totals.repeated == totals.events == len(path.read_text().splitlines())
        assert await held(memory) == before

        await imported(other, path)
        assert await held(other) == {**before, "city": "Rome"}
        for number in range(5):
            await other.space("else").put(f"key {number}", number)
        assert (await imported(other, path)).operations == 0
        assert await held(other) == {**before, "city": "Rome"}
        assert await other.spaces() == [("else",), NOTES]

    # More is written meanwhile than operation ids are remembered.
    with_memories(2, scenario, Limits(operation_ids=2))


@pytest.mark.slow
def test_imported_values_are_noted_together_and_name_their_origin(tmp_path: Path) -> None:
    async def scenario(memory: Memory, other: Memory, third: Memory) -> None:
        async with memory.transaction() as transaction:
            transaction.put_many(NOTES, {f"key {number}": number for number in range(150)})
        path = await exported(memory, tmp_path / "there.jsonl")
        write_lines(tmp_path / "part.jsonl", *map(json.loads, path.read_text().split("\n")[:9]))
        # Restored records get a marker each.
        await imported(other, tmp_path / "part.jsonl", restore=True)
        assert len(await other.keys(IMPORTS_SPACE, "register")) == 9
        assert (await imported(other, path)).repeated == 9
        assert len(await other.keys(IMPORTS_SPACE, "register")) < 15

        await other.space(*NOTES).put("key 20", "changed")
        await other.space(*NOTES).delete("key 21")
        assert (await imported(other, path)).operations == 0
        back = await exported(other, tmp_path / "back.jsonl")
        await memory.space(*NOTES).put("key 22", "newer")
        assert (await imported(memory, back)).operations == 1
        assert await memory.get_many(NOTES, ["key 20", "key 21", "key 22"]) == [
            "changed",
            21,
            "newer",
        ]

        await imported(third, back)
        await third.space(*NOTES).put("key 23", "newest")
        totals = await imported(third, path)
        # The record of key 21, which was deleted before the export, and the replaced key 20.
        assert totals.operations == 2
        assert await third.space(*NOTES).get("key 23") == "newest"

    with_memories(3, scenario)


def test_import_of_extended_export_adds_only_new_records(tmp_path: Path) -> None:
    async def scenario(memory: Memory, other: Memory) -> None:
        await fill(memory)
        early = await exported(memory, tmp_path / "early.jsonl")
        await imported(other, early)
        space = memory.space(*NOTES)
        await space.counter("visits").increment(2)
        await space.counter("debt").increment(7)
        await space.log("diary").append("later")
        await space.map("trip").apply(["tickets"], "counter", "increment", 1)
        await space.bounded_counter("seats").consume(1)
        late = await exported(memory, tmp_path / "late.jsonl")
        await imported(other, late)
        assert await held(other) == await held(memory)
        assert (await imported(other, early)).operations == 0
        assert await held(other) == await held(memory)

    with_memories(2, scenario)


def test_counter_exported_to_other_cluster_and_back_counts_once(tmp_path: Path) -> None:
    async def scenario(memory: Memory, other: Memory) -> None:
        await memory.space(*NOTES).counter("visits").increment(3)
        await imported(other, await exported(memory, tmp_path / "there.jsonl"))
        await other.space(*NOTES).counter("visits").increment(10)
        back = await exported(other, tmp_path / "back.jsonl")
        await imported(memory, back)
        await imported(memory, back)
        assert await memory.space(*NOTES).counter("visits").get() == 13

    with_memories(2, scenario)


def test_records_written_without_markers_are_recognised(tmp_path: Path) -> None:
    async def scenario(memory: Memory, other: Memory) -> None:
        await fill(memory)
        path = await exported(memory, tmp_path / "notes.jsonl")
        for line in path.read_text().splitlines():
            # This writes no register, and names the origin in each entry.
            record = from_json(json.loads(line))
            await other.commit(record_transaction([record], other.limits))
        await other.space(*NOTES).put("city", "Oslo")
        before = await held(other)
        await imported(other, path)
        assert await held(other) == before

        await memory.space(*NOTES).counter("visits").increment(2)
        await imported(other, await exported(memory, tmp_path / "grown.jsonl"))
        assert await held(other) == {**before, "visits": 5}

    with_memories(2, scenario)


def test_concurrent_imports_in_two_regions_count_once(tmp_path: Path) -> None:
    async def source(memory: Memory) -> None:
        await fill(memory)
        await exported(memory, tmp_path / "notes.jsonl")

    with_memories(1, source)

    async def body(regions: Regions) -> None:
        path = tmp_path / "notes.jsonl"
        await asyncio.gather(*(imported(memory, path) for memory in regions.memories[:2]))
        expected = await held(regions[0])

        async def settled() -> bool:
            await regions.exchange()
            return all([await held(memory) == expected for memory in regions.memories])

        await eventually_answered(settled, "equal reads in all regions")
        assert expected["visits"] == 3
        assert expected["diary"] == ["the same", "the same"]
        assert (await imported(regions[2], path)).operations == 0

    in_regions(body)


def test_export_is_imported_into_another_space(tmp_path: Path) -> None:
    async def scenario(memory: Memory) -> None:
        await fill(memory)
        await memory.space(*NOTES).set_policy(Policy(quota_keys=50))
        path = await exported(memory, tmp_path / "notes.jsonl")
        before = await held(memory)
        for _ in range(2):
            await imported(memory, path, "copy", redirect=True)
            assert await held(memory, "copy") == before
            assert await held(memory) == before
        assert memory.engine.replica.policy(("copy",)).quota_keys == 50

        await memory.space("other").put("key", 1)
        several = await exported(memory, tmp_path / "several.jsonl")
        with pytest.raises(InvalidValue, match="several spaces, such as copy and other"):
            require_one_space(read_events(several))

    with_memories(1, scenario)


def test_policy_is_exported_and_imported(tmp_path: Path) -> None:
    async def scenario(memory: Memory, other: Memory) -> None:
        space = memory.space("bids")
        await space.set_policy(Policy(resolver="maximum", quota_keys=1))
        await space.put("best", 1)
        seen = (await space.register("best").read()).observed
        await space.register("best").set(500, observed=seen)
        await space.register("best").set(20, observed=seen)
        await imported(other, await exported(memory, tmp_path / "bids.jsonl"))
        reading = await other.space("bids").register("best").read()
        assert (reading.value, reading.resolver) == (500, "maximum@1")
        assert other.engine.replica.policy(("bids",)).quota_keys == 1

    with_memories(2, scenario)


def test_deleted_record_stays_deleted_unless_it_is_restored(tmp_path: Path) -> None:
    async def scenario(memory: Memory) -> None:
        await fill(memory)
        path = await exported(memory, tmp_path / "notes.jsonl")
        await memory.space(*NOTES).register("city").delete()
        totals = await imported(memory, path)
        assert (totals.operations, totals.deleted) == (0, 1)
        assert await memory.space(*NOTES).get("city") is None
        await imported(memory, path, restore=True)
        assert await memory.space(*NOTES).get("city") == "Rome"

    with_memories(1, scenario)


@pytest.mark.parametrize("lacks_digests", [False, True])
def test_edited_record_is_written_once(tmp_path: Path, lacks_digests: bool) -> None:
    async def scenario(memory: Memory, other: Memory) -> None:
        await fill(memory)
        path = await exported(memory, tmp_path / "notes.jsonl")
        if lacks_digests:
            without_digests(path)
        before = await held(memory)
        await imported(other, path)
        original = tmp_path / "original.jsonl"
        original.write_text(path.read_text())
        text = path.read_text().replace("Rome", "Oslo").replace("likes tea", "likes milk")
        path.write_text(
            text.replace('"increment", "arguments": [3]', '"increment", "arguments": [5]')
        )
        facts = [("Ada likes milk", *before["facts"][0][1:])]
        for there in (memory, other):
            totals = await imported(there, path)
            assert totals.events - totals.repeated == 3
            edited = {**before, "city": "Oslo", "visits": 5, "facts": facts}
            assert await held(there) == edited
            await there.space(*NOTES).counter("visits").increment(1)
            assert (await imported(there, path)).operations == 0
            assert await held(there) == {**edited, "visits": 6}
            assert (await imported(there, original)).operations == 0

    with_memories(2, scenario)


def test_edited_sibling_replaces_itself(tmp_path: Path) -> None:
    async def scenario(memory: Memory) -> None:
        city = memory.space(*NOTES).register("city")
        nothing = (await city.read()).observed
        for name in ("Rome", "Bern"):
            await city.set(name, observed=nothing)
        path = await exported(memory, tmp_path / "notes.jsonl")
        path.write_text(path.read_text().replace("Rome", "Oslo"))
        await imported(memory, path)
        assert {view.value for view in (await city.read()).siblings} == {"Bern", "Oslo"}

    with_memories(1, scenario)


def test_export_with_renamed_space_is_written_there_once(tmp_path: Path) -> None:
    async def scenario(memory: Memory) -> None:
        await fill(memory)
        path = await exported(memory, tmp_path / "notes.jsonl")
        before = await held(memory)
        path.write_text(path.read_text().replace('"notes"', '"copy"'))
        for _ in range(2):
            await imported(memory, path)
            assert await held(memory, "team", "copy") == before
        assert await held(memory) == before
        await memory.space("team", "copy").register("city").delete()
        assert (await imported(memory, path)).deleted == 1

    with_memories(1, scenario)


@pytest.mark.slow
def test_compacted_document_is_exported_and_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A collection between the edits would leave too few updates for the compaction below.
    monkeypatch.setattr("crdtmem.engine.COLLECT_EVERY_US", 3_600_000_000)

    async def scenario(memory: Memory, other: Memory) -> None:
        plan = memory.space("team").document("plan")
        for number in range(80):
            async with plan.edit() as document:
                document.get("text", type=Text).insert(0, f"{number} ")

        # As garbage collection does once the updates are stable.
        compaction = Transaction()
        code = DATATYPES["document"].code
        compaction.add(Operation(("team",), code, "plan", "_collect", (lambda dot: True,)))
        ticket = memory.runtime.ticket()
        memory.runtime.queued(memory.engine.submit(ticket, compaction, memory.runtime.steady_us()))
        await ticket
        path = await exported(memory, tmp_path / "plan.jsonl")
        assert len(path.read_text().splitlines()) == 1
        await imported(other, path)
        assert await other.space("team").document("plan").get() == await plan.get()
        # A record that also has the extent of the compaction gives the same document.
        lines = [json.loads(line) for line in path.read_text().splitlines()]
        for line in lines:
            line["arguments"].append([1, 2])
        await imported(other, write_lines(path, *lines), "copy", redirect=True)
        assert await other.space("copy").document("plan").get() == await plan.get()

    with_memories(2, scenario)


def test_deleted_parts_of_a_key_are_restored(tmp_path: Path) -> None:
    async def scenario(memory: Memory, other: Memory) -> None:
        await fill(memory)
        path = await exported(memory, tmp_path / "notes.jsonl")
        before = await held(memory)
        for there in (memory, other):
            await imported(there, path)
            space = there.space(*NOTES)
            await space.set("seen").add("Forum")
            await space.set("seen").remove("Colosseum")
            await space.map("trip").set("by", "train")
            await space.map("trip").remove(["days", "first"])
            await space.map("trip").remove(["tickets"])
            await space.log("diary").pop()
            assert (await imported(there, path)).operations == 0
            for _ in range(2):
                await imported(there, path, restore=True)
                after = await held(there)
                assert sorted(after.pop("seen")) == ["Colosseum", "Forum"]
                assert after.pop("trip") == {**before["trip"], "by": "train"}
                assert after == {name: before[name] for name in after}

    with_memories(2, scenario)


def test_deleted_counters_are_restored(tmp_path: Path) -> None:
    async def scenario(memory: Memory, other: Memory) -> None:
        await fill(memory)
        path = await exported(memory, tmp_path / "notes.jsonl")
        before = await held(memory)
        for there in (memory, other):
            await imported(there, path)
            space = there.space(*NOTES)
            await space.counter("visits").delete()
            await space.bounded_counter("seats").delete()
            assert (await imported(there, path)).deleted == 3
            for _ in range(2):
                await imported(there, path, restore=True)
                assert await held(there) == before

    with_memories(2, scenario)


# ------------------------------------------------------------------ other files


def turn(identity: Any, text: str, **more: Any) -> dict[str, Any]:
    return {"id": identity, "speaker": "Ann", "text": text, **more}


def test_file_with_new_first_lines_adds_only_these(tmp_path: Path) -> None:
    async def scenario(memory: Memory) -> None:
        path = write_lines(tmp_path / "talk.jsonl", turn(1, "one"), turn(2, "two"))
        await imported(memory, path)
        write_lines(path, turn(0, "zero"), turn(1, "one"), turn(2, "two, edited"))
        await imported(memory, path)
        space = memory.space("imported")
        assert await space.counter("turns:talk:Ann").get() == 3
        assert sorted(await space.log("timeline:talk:0").get()) == ["0", "1", "2"]
        assert (await space.map("fact:talk:2").get())["text"] == "two, edited"

    with_memories(1, scenario)


def test_facts_share_transactions_without_the_one_that_is_too_long(tmp_path: Path) -> None:
    async def scenario(memory: Memory) -> None:
        texts = [f"Visit {number} was to Oslo." for number in range(9)]
        texts[4] = "x" * (memory.limits.value_bytes + 1)
        lines = [
            {"id": f"{number}", "memory": text, "user_id": "ada"}
            for number, text in enumerate(texts)
        ]
        path = write_lines(tmp_path / "memories.jsonl", *lines)
        for operations in (8, 0):
            totals = await imported(memory, path)
            assert (totals.operations, len(totals.refused)) == (operations, 1)
            assert totals.refused[0].details["line"] == 5
        lines[4]["memory"] = "short"
        lines += [{**lines[0], "id": "9"}, lines[4]]
        totals = await imported(memory, write_lines(path, *lines))
        assert (totals.operations, totals.transactions, totals.refused) == (2, 2, [])

        lines[0]["memory"] = "changed"
        assert (await imported(memory, write_lines(path, *lines))).operations == 1
        assert (await imported(memory, path)).operations == 0
        keys = await memory.keys(IMPORTS_SPACE, "register")
        facts = [fact.text async for fact in memory.space("imported").facts.every(everybody=True)]
        assert sorted(facts) == sorted(["changed", "short", *texts[:4], *texts[5:]])
        assert len(keys) == 10

    with_memories(1, scenario)


def test_objects_of_one_transaction_are_recognised_and_edited(tmp_path: Path) -> None:
    async def scenario(memory: Memory) -> None:
        lines = [{"id": number, "any": "thing"} for number in range(200)]
        path = write_lines(tmp_path / "things.jsonl", *lines)
        totals = await imported(memory, path)
        assert (totals.operations, totals.transactions) == (200, 2)
        await memory.space("imported").delete("object:things:7")
        lines[8]["any"] = "other"
        lines.insert(3, {"id": "new", "any": "thing"})
        totals = await imported(memory, write_lines(path, *lines))
        assert (totals.operations, totals.repeated) == (2, 199)
        assert await memory.space("imported").get("object:things:8") == {"id": 8, "any": "other"}
        assert (await imported(memory, path)).operations == 0
        lines[9]["any"] = "thing"
        assert (await imported(memory, write_lines(path, *lines))).operations == 1
        assert len(await memory.keys(IMPORTS_SPACE, "register")) == 4

    with_memories(1, scenario)


def test_import_beyond_a_quota_writes_what_fits_and_names_the_next_line(tmp_path: Path) -> None:
    async def scenario(memory: Memory) -> None:
        await memory.space("imported").set_policy(Policy(quota_keys=4))
        lines = [{"id": number, "any": "thing"} for number in range(8)]
        with pytest.raises(QuotaExceeded) as refused:
            await imported(memory, write_lines(tmp_path / "things.jsonl", *lines))
        assert refused.value.details["line"] == 5
        assert len(await memory.space("imported").keys()) == 4

    with_memories(1, scenario)


def test_equal_ids_of_different_sessions_are_distinguished(tmp_path: Path) -> None:
    async def scenario(memory: Memory) -> None:
        turns = [turn(i, f"{s} {i}", session=s) for s in (1, 2) for i in (1, 2)]
        await imported(memory, write_lines(tmp_path / "talk.jsonl", *turns))
        space = memory.space("imported")
        keys = await space.keys("map")
        assert keys == [f"fact:talk:{s}:{i}" for s in (1, 2) for i in (1, 2)]
        assert [(await space.map(key).get())["text"] for key in keys] == [t["text"] for t in turns]

    with_memories(1, scenario)


def test_files_with_equal_names_are_distinguished(tmp_path: Path) -> None:
    async def scenario(memory: Memory) -> None:
        one = write_lines(tmp_path / "one" / "data.jsonl", turn(1, "from one"), {"note": "a"})
        two = write_lines(tmp_path / "two" / "data.jsonl", turn(1, "from two"), {"note": "b"})
        for path in (one, two, one, two):
            await imported(memory, path)
        space = memory.space("imported")
        assert (await space.map("fact:data:1").get())["text"] == "from one"
        assert (await space.map("fact:data-2:1").get())["text"] == "from two"
        assert await space.counter("turns:data:Ann").get() == 1
        notes = [await space.get(key) for key in await space.keys()]
        assert sorted(note["note"] for note in notes) == ["a", "b"]

    with_memories(1, scenario)


def test_conversation_with_id_is_recognised_in_renamed_file(tmp_path: Path) -> None:
    async def scenario(memory: Memory) -> None:
        said = turn(1, "hello", conversation="c7")
        await imported(memory, write_lines(tmp_path / "monday.jsonl", said))
        totals = await imported(memory, write_lines(tmp_path / "tuesday.jsonl", said))
        assert totals.repeated == 1
        assert await memory.space("imported").counter("turns:c7:Ann").get() == 1

    with_memories(1, scenario)


def test_events_before_malformed_line_are_written_and_counted(tmp_path: Path) -> None:
    async def scenario(memory: Memory) -> None:
        path = write_lines(tmp_path / "talk.jsonl", *[turn(n, f"line {n}") for n in range(10)])
        good = path.read_text()
        for bad, reason in (
            (b"{bad", "is not JSON"),
            (b'{"id": [], "speaker": 1, "text": ""}', "the id"),
        ):
            path.write_bytes(good.encode() + bad)
            with pytest.raises(InvalidValue, match=f":11 .*{reason}.* events are written"):
                await imported(memory, path)
            assert len(await memory.space("imported").log("timeline:talk:0").get()) == 10

    with_memories(1, scenario)


def test_restored_backup_imports_counters_that_it_lacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They were reported as known, and stayed at 0."""
    # The writes of the former cluster never arrive.
    monkeypatch.setattr(known, "_CATCH_UP_MS", 1)

    async def run() -> None:
        first, copy = (f"sqlite:///{tmp_path / name}.db" for name in ("first", "copy"))
        async with await Memory.open(first, tune_gc=False) as memory:
            await memory.space("s").counter("old").increment(7)
            memory.runtime.store.backup(str(tmp_path / "backup"))
            restore(tmp_path / "backup", tmp_path / "copy.db")
            await memory.space("s").counter("old").increment(5)
            await memory.space("s").counter("new").increment(3)
            path = await exported(memory, tmp_path / "later.jsonl")
        async with await Memory.open(copy, found=True, tune_gc=False) as memory:
            totals = await imported(memory, path)
            assert sum(totals.skipped.values()) == 1
            counters = [memory.space("s").counter(name) for name in ("old", "new")]
            assert [await counter.get() for counter in counters] == [7, 3]
            await imported(memory, path)
            assert [await counter.get() for counter in counters] == [7, 3]

    asyncio.run(run())


def test_export_of_region_that_is_cut_off_counts_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(known, "_CATCH_UP_MS", 1)

    async def body(regions: Regions) -> None:
        founder = f"{regions[0].replica_id:016x}"

        async def one_cluster(_: object) -> str:
            return founder

        # Each memory of ``Regions`` had founded a cluster of its own before they met.
        monkeypatch.setattr(known.ImportPlanner, "_cluster_id", one_cluster)
        monkeypatch.setattr(export, "_cluster_of", lambda _: founder)
        await regions[1].space("s").counter("visits").increment(3)
        path = await exported(regions[1], tmp_path / "ahead.jsonl")
        await imported(regions[0], path)

        async def settled() -> bool:
            await regions.exchange()
            return len({memory.engine.state.digest() for memory in regions.memories}) == 1

        await eventually_answered(settled, "equal states in all regions")
        counts = [await memory.space("s").counter("visits").get() for memory in regions.memories]
        assert set(counts) == {3}

    in_regions(body)


def test_exported_stream_is_imported_with_its_latest_event_and_rules(tmp_path: Path) -> None:
    async def scenario(here: Memory, there: Memory) -> None:
        runs = here.session(author="ada").space(*NOTES).stream("runs")
        await runs.publish({"tool": "book"}, kind="call", key="7")
        await runs.rule("call", version=2, authors=["bob"])
        lines = tmp_path / "export.jsonl"
        records = [json.dumps(to_json(record)) async for record in here.export()]
        lines.write_text("\n".join(records))
        await import_events(there, read_events(lines), ("imported",))
        copied = there.space(*NOTES).stream("runs")
        (event,) = (await copied.read()).events
        assert (event.value, event.kind, event.key, event.author) == (
            {"tool": "book"}, "call", "7", "ada",
        )  # fmt: skip
        place = "stream", "runs"
        assert (await there.read(NOTES, *place)).value == (await here.read(NOTES, *place)).value
        assert (await import_events(there, read_events(lines), ("imported",))).operations == 0

    with_memories(2, scenario)


def test_import_keeps_every_form_of_a_member(tmp_path: Path) -> None:
    async def scenario(memory: Memory, other: Memory, third: Memory) -> None:
        await memory.space(*NOTES).map("trip").set("hotel", {"name": "Ritz"})
        await memory.space(*NOTES).map("trip").set("visits", "many")
        await other.space(*NOTES).map("trip").set(["hotel", "stars"], 5)
        await other.space(*NOTES).map("trip").apply("visits", "counter", "increment", 2)
        await imported(other, await exported(memory, tmp_path / "one.jsonl"))
        await imported(third, await exported(other, tmp_path / "both.jsonl"))
        assert await third.space(*NOTES).map("trip").get() == {
            "hotel": {"name": "Ritz", "stars": 5},
            "visits": "many",
        }
        (conflict,) = await third.space(*NOTES).conflicts()
        sides = {side["datatype"]: side["value"] for side in conflict.siblings}
        assert (conflict.path, sides) == (("visits",), {"register": "many", "counter": 2})

    with_memories(3, scenario)
