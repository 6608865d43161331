"""Tests which past versions of a person's entries an export reads from the log."""

from __future__ import annotations

from functools import partial
from itertools import count, takewhile

import pytest

from crdtmem import ConditionFailed, InvalidValue
from crdtmem.api.subject_entries import entries_about
from crdtmem.crdt.datatypes.codes import REGISTER, SET
from crdtmem.runtime.subjects import export, logged_entries
from tests.support.erasure_sketches import (
    ANN,
    FORMS,
    marker,
    records_of,
    store_with,
)
from tests.support.kernel_node import SPACE, KernelNode, operation
from tests.support.memories import fresh_url, with_memory

_OF_ANN = partial(export._versions_in, "ann", frozenset())


@pytest.mark.parametrize("form", FORMS)
def test_marked_values_are_read_from_each_form_of_record(form):
    node = KernelNode()
    node.put("k", "value", metadata=ANN)
    node.commit(
        operation("set", "s", "add", "x"), operation("stream", "e", "publish", 1), metadata=ANN
    )
    for key in "unmarked", "deleted":
        node.put(key, "ann")
    node.commit(operation("register", "deleted", "delete"), metadata=ANN)
    found, position = logged_entries._read_slice(
        store_with(marker("install", "ann"), *records_of(node, form)), _OF_ANN, 0
    )
    assert [(*one[:4], one.entry[0]) for one in found] == [
        (SPACE, REGISTER, "k", None, node.dot(1)),
        (SPACE, SET, "s", "x", node.dot(2)),
    ]
    assert (found[0].entry[1], position) == ("value", None)


@pytest.mark.parametrize(("most", "spare_bytes", "last"), [(2, 999, 3), (9, 0, 3), (9, 1, 4)])
def test_read_of_the_log_ends_at_its_limit_of_records_or_bytes(
    monkeypatch, most, spare_bytes, last
):
    node = KernelNode()
    for key in "abcde":
        node.put(key, 1, metadata=ANN)
    monkeypatch.setattr(logged_entries, "_RECORDS_AT_ONCE", most)
    monkeypatch.setattr(
        logged_entries, "_BYTES_AT_ONCE", sum(len(one.data) for one in node.log[1:3]) + spare_bytes
    )
    found, position = logged_entries._read_slice(store_with(*records_of(node)), _OF_ANN, 1)
    assert ("".join(one.key for one in found), position) == ("abcde"[1:last], last)


@pytest.mark.sampled
@pytest.mark.parametrize("options", [{}, {"about": "ann"}, {"about": "ann", "history": True}])
def test_open_export_fails_if_a_person_is_erased_between_two_records(options):
    async def erases_after(taken, memory):
        space = memory.session(about="ann").space("s")
        for number in range(3):
            await space.put("k", f"secret {number}")
            await space.log("l").append(f"secret {number}")
            await space.stream("e").publish(f"secret {number}")
            await memory.space("s").log("l").append(f"public {number}")
        records = memory.export("s", **options)
        if None in [await anext(records, None) for _ in range(taken)]:
            ends.append(taken)
            return
        await memory.erase("ann", reason="asked")
        with pytest.raises(ConditionFailed, match="erasure"):
            await anext(records)
        again = repr([record async for record in memory.export("s")])
        assert ("secret" in again, again.count("public")) == (False, 3)
        assert not memory.engine.replica.frozen

    ends = []
    for taken in takewhile(lambda _: not ends, count(1)):
        with_memory(fresh_url(), partial(erases_after, taken))
    assert ends[0] > 7


def test_history_obeys_the_places_and_pseudonyms_of_another_erasure():
    async def body(memory):
        space = memory.session(about="ann", author="bo").space("s")
        for key in "named", "kept", "named", "kept":
            await space.put(key, 1)
        fact = await space.facts.add("tea")
        await memory.erase(
            "bo", reason="asked", places=await memory.mentions("named"), replace=["bo"]
        )
        found = [one async for one in memory.export(about="ann", history=True)]
        live = [one async for one in memory.export(about="ann")]
        assert (found[0]["key"], found[1:]) == ("kept", live)
        assert {one["key"] for one in live} == {"kept", fact.id}
        assert {one["author"] for one in found} == {memory.engine.replica.erased.pseudonym("bo")}

    with_memory(fresh_url(), body)


def test_export_takes_exactly_one_person():
    async def body(memory):
        for subject in "", ["ann"]:
            with pytest.raises(InvalidValue, match="one person"):
                await anext(memory.export(about=subject, history=True))

    with_memory(fresh_url(), body)


def test_export_with_words_holds_all_that_the_search_lists_and_no_more():
    async def body(memory):
        marked, space = memory.session(about="ann").space("s"), memory.space("s")
        await marked.put("marked", "Miller lives in Oslo")
        await marked.map("m").set("own", "Bergen")
        await space.put_many({"ticket": "Miller called", "menu": "soup"})
        await space.map("m").set("caller", "Miller")
        await space.map("m").set("meal", "soup")
        await space.set("names").add("Ann Miller")
        await space.set("names").add("soup")
        await space.facts.add("Miller likes trains.", tags=["travel"])
        await space.files.write("note.md", "Ask Miller.")
        for text in "Miller wrote", "soup":
            await space.stream("mail").publish({"text": text})
        records = [one async for one in memory.export(about="ann", words="miller")]
        dots = [one["dot"] for one in records]
        listed = await entries_about(memory, "ann", ["miller"])
        assert len(listed) == 8
        assert {one.dot for one in listed} <= set(dots)
        assert len({str(one) for one in records}) == len(records)
        assert ("travel" in str(records), "soup" in str(records)) == (True, False)

    with_memory(fresh_url(), body)
