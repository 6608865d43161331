"""Tests what a search or an erasure reaches beyond the entries that it is given."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from crdtmem import InvalidValue, NotCaughtUp
from crdtmem.crdt.pack_tables import pack_table
from crdtmem.crdt.slices import finish
from crdtmem.crdt.subjects import ERASURE, MANY_SUBJECTS, erasure_of, record_value
from crdtmem.replica.subjects.mentions import MentionQuery
from crdtmem.runtime.slices import Slicer
from crdtmem.runtime.subjects import export, requests
from crdtmem.runtime.subjects.copied_erasures import copy_erasures
from crdtmem.runtime.subjects.requests import erase_subject, erasure_sources, find_events
from tests.api.erasures import is_erasure_complete
from tests.membership.text_updates import UPDATES
from tests.support.away import send_snapshot, two_memories
from tests.support.erasure_sketches import ANN, executor_of
from tests.support.inside import run
from tests.support.kernel_node import KernelNode
from tests.support.memories import fresh_url, store_of, with_memory
from tests.support.waiting import eventually, eventually_answered


def test_missing_events_hold_back_only_searches_and_exports_of_their_space():
    async def body():
        async with two_memories() as (source, memory):
            for value in 1, 2:
                await source.space("s").stream("e").publish(value)
            await send_snapshot(source, memory)
            await eventually(lambda: len(memory.engine.sync.events), "the gap")
            asked = memory.runtime, Slicer(), MentionQuery(words="ann")
            with pytest.raises(NotCaughtUp):
                await find_events(*asked, None, None)
            with pytest.raises(NotCaughtUp):
                await anext(memory.export(about="ann"))
            assert await find_events(*asked, ("t",), None) == []
            assert await find_events(*asked, None, ("t",).__eq__) == []
            assert [one async for one in memory.export("t", about="ann")] == []

    run(body)


def test_sources_name_marked_found_and_derived_facts():
    async def body(memory):
        facts = memory.space("s").facts
        marked = await memory.session(about="ann").space("s").facts.add("marked")
        gone = [marked, await facts.add("found")]
        gone += [await facts.add(one, evidence=[one]) for one in (f"fact:{marked.id}", "abroad")]
        await facts.add("other")
        given = "ann", await memory.mentions("found"), frozenset({"abroad"})
        names = await erasure_sources(memory.runtime, memory.slicer, *given)
        assert {one for one in names if "fact:" in one} == {f"fact:{one.id}" for one in gone}

    with_memory(fresh_url(), body)


def test_repeated_request_spares_a_person_who_has_returned():
    async def body(memory):
        space, identity = memory.session(about="ann").space("s"), "1-0123abcd"
        for left in None, 1:
            await space.put("k", 1)
            asked = {"reason": "", "requested_by": "", "identity": identity, "derived": True}
            assert await erase_subject(memory.runtime, memory.slicer, "ann", **asked) == identity
            assert await space.get("k") == left

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("is_packed", [False, True])
def test_name_is_replaced_behind_other_keys_and_as_the_author_of_events(is_packed):
    async def body(memory):
        space = memory.session(author="ann").space("s")
        for key in "aaron", "ann":
            await space.put(key, 1, ttl_ms=3_600_000)
            await space.log(key).append(2)
            await space.set("set").add(key)
        await space.stream("e").publish(3)
        for table in memory.engine.state.tables.values() if is_packed else ():
            pack_table(table)
        await memory.erase("ann", reason="asked", replace=["ann"])
        name = memory.engine.replica.erased.pseudonym("ann")
        assert (await space.get(name), await space.log(name).get()) == (1, [2])
        assert set(await space.set("set").get()) == {"aaron", name}
        assert {one.key for one in await memory.mentions(author=name)} == {
            "aaron",
            name,
            "set",
            "e",
        }
        assert await memory.mentions("ann") == []

    with_memory(fresh_url(), body)


def test_found_task_and_event_take_their_result_and_summary_along(prompt_passes):
    async def body(memory):
        space = memory.space("s")
        for name in "ann", "bo":
            await space.tasks.add(name)
            await space.tasks.done(await space.tasks.claim(timeout_ms=50_000), f"copy{name}")
            await space.stream(f"of{name}").publish(name)
            summary = {"summary": f"copy{name}", "covers": "", "events": 1, "marked": True}
            await space.put(f"summary/of{name}/1", summary)
        spared = await memory.mentions("copybo")
        await memory.erase("ann", reason="asked", places=await memory.mentions("ann"))
        assert (await memory.mentions("copyann"), await memory.mentions("copybo")) == ([], spared)
        await eventually_answered(lambda: is_erasure_complete(memory), "the erasure")
        log = await memory.runtime.in_store(lambda: list(store_of(memory).replay(after_ordinal=0)))
        assert not any(b"copyann" in record.data for record in log)

    with_memory(fresh_url(), body)


def test_found_part_takes_its_whole_file_or_blob_along():
    async def body(memory):
        space = memory.space("s")
        await space.blob("scan").write(b"of ann")
        await space.files.write("text", "of ann")
        await space.files.write("binary", b"\xff of ann")
        await space.put("other", 1)
        await memory.erase("ann", reason="asked", places=await memory.mentions("ann"))
        assert list(await space.all_keys()) == ["other"]

    with_memory(fresh_url(), body)


def test_wider_request_after_a_copy_gets_an_erasure_of_its_own(monkeypatch):
    async def body(memory):
        copied = erasure_of(ERASURE + identity, 1, record_value(b"s", "ann", (), "", "dpo", 1))
        await copy_erasures(memory.runtime, memory.slicer, [copied])
        await memory.space("s").put("k", "ann")
        asked = {"reason": "", "requested_by": "dpo", "places": await memory.mentions("ann")}
        assert (
            await erase_subject(memory.runtime, memory.slicer, "ann", identity=identity, **asked)
            == identity
        )
        rest = memory.engine.replica.erased.erasures[f"shard-rest-of-{identity}"]
        assert (rest.by, rest.is_wider, rest.repeats) == ("crdtmem", True, (identity,))
        assert await memory.mentions("ann") == []

    def as_shard(engine, *given, **options):
        replica = SimpleNamespace(shard=0, erased=engine.replica.erased)
        return fields(SimpleNamespace(replica=replica), *given, **options)

    identity, fields = "1-0123abcd", requests._fields_for_receipts
    monkeypatch.setattr(requests, "_fields_for_receipts", as_shard)
    with_memory(fresh_url(), body)


def test_export_has_each_version_and_event_of_the_person_in_the_chosen_spaces_once(monkeypatch):
    async def body(memory):
        await memory.session(about="ann").space("s").put("erased", 0)
        await memory.erase("ann", reason="asked")
        for name, label in ("ann", "s"), ("ann", "t"), ("bo", "s"):
            space = memory.session(about=name).space(label)
            for key, value in ("a", 1), ("a", 2), ("b", 3):
                await space.put(name + key, value)
            await space.stream("e").publish(4)
        for space, among in (("s",), None), (None, ("s",).__eq__):
            parts = memory.local_reads.export_among(space, "ann", (), among, history=True)
            keys = [record["key"] async for part in parts for record in filter(None, part)]
            assert keys == ["anna", "e", "anna", "annb"]

    monkeypatch.setattr(export, "_PLACES_AT_ONCE", 1)
    with_memory(fresh_url(), body)


def test_malformed_request_records_no_erasure():
    async def body(memory):
        for wrong in {"reason": 1}, {"requested_by": 1}, {"identity": "1-0123abcd0"}:
            with pytest.raises(InvalidValue):
                await erase_subject(
                    memory.runtime,
                    memory.slicer,
                    "ann",
                    **{"reason": "", "requested_by": ""} | wrong,
                )
        assert await memory.erasures() == []

    with_memory(fresh_url(), body)


def test_erasures_share_a_secret_and_name_documents_and_entries_of_many_as_places():
    async def body(memory):
        await memory.session(about="ann").space("s").document("draft").update(UPDATES[0])
        await memory.session(about="ann").space("s").set("marked").add(1)
        await memory.session(about=MANY_SUBJECTS).space("s").set("many").add(1)
        before, erased = memory.engine.state, memory.engine.replica.erased
        places = [(one.space, one.datatype, key) for one, key, *_ in before.entries()]
        for name in "ann", "bo":
            await memory.erase(name, reason="asked")
        assert {place[2] for place in places if erased.names_key(*place)} == {"draft", "many"}
        assert (len(erased.secrets), list(await memory.space("s").all_keys())) == (1, [])

    with_memory(fresh_url(), body)


def test_results_are_ordered_by_space_datatype_and_key_and_filtered_by_space():
    async def body(memory):
        for label in "ts":
            space = memory.session(about="ann").space(label)
            await space.set("a").add(1)
            await space.put_many({"c": 1, "b": 1})
        given = memory.runtime, memory.slicer
        assert [one[0][0] + one[2] for one in await requests.places_about(*given, "ann")] == [
            "sb",
            "sc",
            "sa",
            "tb",
            "tc",
            "ta",
        ]
        for chosen in {"space": ("t",)}, {"among": ("t",).__eq__}:
            found = await requests.find_mentions(*given, MentionQuery(about="ann"), **chosen)
            assert [one.space[0] + one.key for one in found] == ["tb", "tc", "ta"]

    with_memory(fresh_url(), body)


def test_sibling_with_other_metadata_is_not_about_the_person():
    async def body():
        (found,) = await requests.places_about(
            executor_of(node, 1), SimpleNamespace(run=AsyncMock(side_effect=finish)), "ann"
        )
        assert found[3] == {None: [node.dot(1)]}

    node, other = KernelNode(1), KernelNode(2)
    node.put("k", 1, metadata=ANN)
    other.put("k", 2, metadata={"m": 1})
    node.join(other)
    run(body)
