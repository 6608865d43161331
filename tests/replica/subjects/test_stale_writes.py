"""Work that read data before an erasure does not store it afterwards."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import permutations

import pycrdt
import pytest

from crdtmem import ConditionFailed, InvalidToken, SyncMemory
from crdtmem.crdt.subjects import MADE_FROM
from crdtmem.replica.transaction import Transaction
from tests.support.memories import REGISTER, fresh_url, with_memory
from tests.support.regions import in_regions
from tests.support.waiting import eventually

SECRET = "has epilepsy"
WRITES = {
    "register": lambda space: space.put("k", SECRET),
    "many": lambda space: space.put_many({"k": SECRET, "l": 1}),
    "set": lambda space: space.set("k").add(SECRET),
    "map": lambda space: space.map("k").update({"f": SECRET}),
    "log": lambda space: space.log("k").append(SECRET),
    "fact": lambda space: space.facts.add(SECRET, user="alice"),
    "event": lambda space: space.stream("k").publish(SECRET),
    "task": lambda space: space.tasks.add(SECRET),
    "file": lambda space: space.files.write("k.md", SECRET),
    "blob": lambda space: space.blob("k").write(SECRET.encode()),
}


@pytest.fixture
def memory():
    with SyncMemory.open("memory:", tune_gc=False) as opened:
        opened.session(about="alice").space("s").put("first", SECRET)
        yield opened


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_write_is_refused_only_if_its_context_lacks_the_erasure(memory, write) -> None:
    alice, before = memory.session(about="alice"), memory.joined()
    memory.erase("alice", reason="asked")
    with pytest.raises(ConditionFailed) as refused:
        write(alice.made_from(before).space("s"))
    assert refused.value.details["is_erased"]
    assert memory.mentions(SECRET) == []
    write(alice.made_from(memory.joined()).space("s"))
    assert memory.mentions(SECRET)
    assert MADE_FROM not in str(list(memory.export()))


def test_write_about_another_person_passes_an_erasure(memory) -> None:
    before = memory.joined()
    memory.erase("alice", reason="asked")
    memory.session(about="bob").made_from(before).space("s").put("first", "likes tea")
    assert memory.space("s").get("first") == "likes tea"


def test_session_keeps_the_older_of_two_contexts(memory) -> None:
    stale = memory.made_from(memory.joined())
    memory.erase("alice", reason="asked")
    with pytest.raises(ConditionFailed):
        stale.session(about="alice").made_from(memory.joined()).space("s").put("k", SECRET)


def test_unmarked_write_to_a_key_that_words_found_is_refused(memory) -> None:
    memory.space("s").put("note", "Bob Jones called")
    read = memory.space("s").register("note").read()
    memory.erase("bob", reason="asked", places=memory.mentions("bob jones"))
    with pytest.raises(ConditionFailed):
        memory.made_from(read.context).space("s").put("note", f"{read.value} twice")


def test_write_of_an_erased_author_gets_the_pseudonym(memory) -> None:
    stale = memory.session(author="alice").made_from(memory.joined())
    memory.erase("alice", reason="asked", replace=["alice"])
    stale.space("s").put("k", "the printer works")
    assert memory.space("s").register("k").read().siblings[0].author.startswith("erased-")


def test_refused_transaction_is_refused_again(memory) -> None:
    transaction = memory.session(about="alice").made_from(memory.joined()).options.transaction()
    transaction.put(("s",), REGISTER, "k", SECRET)
    memory.erase("alice", reason="asked")
    for _ in range(2):
        with pytest.raises(ConditionFailed):
            memory.commit(transaction)


def test_transaction_with_a_malformed_context_is_refused(memory) -> None:
    transaction = Transaction(metadata={MADE_FROM: 7})
    transaction.put(("s",), REGISTER, "k", 1)
    with pytest.raises(InvalidToken):
        memory.commit(transaction)


def test_result_of_an_erased_task_is_not_stored_when_its_key_is_reused(memory) -> None:
    tasks = memory.session(about="alice").space("s").tasks
    tasks.add("summarise", key="profile")
    task = tasks.claim()
    memory.erase("alice", reason="asked")
    tasks.add("summarise", key="profile")
    with pytest.raises(ConditionFailed):
        tasks.done(task, SECRET)
    assert SECRET not in str(list(memory.export(about="alice", history=True)))
    tasks.done(tasks.claim(), "is new here")


def test_edit_of_a_document_that_spans_an_erasure_is_refused(memory) -> None:
    def edit() -> None:
        with memory.session(about="alice").space("s").document("k").edit() as document:
            memory.erase("alice", reason="asked")
            document.get("notes", type=pycrdt.Array).append(SECRET)

    with pytest.raises(ConditionFailed):
        edit()
    assert memory.mentions(SECRET) == []


def test_facts_that_were_extracted_during_an_erasure_are_refused(memory) -> None:
    def extract(messages):
        memory.erase("alice", reason="asked")
        return messages

    with pytest.raises(ConditionFailed):
        memory.space("s").facts.of(user="alice").add([SECRET], extract=extract)
    assert memory.mentions(SECRET) == []


@pytest.mark.parametrize("order", [*permutations(("erase", "meet", "write"))], ids="-".join)
def test_stale_write_is_gone_wherever_it_meets_the_erasure(order) -> None:
    async def body(regions) -> None:
        eu, us = regions.memories
        stale = us.session(about="alice").made_from(await us.joined()).space("s")
        steps = {
            "erase": lambda: eu.erase("alice", reason="asked"),
            "meet": regions.exchange,
            "write": lambda: stale.put("k", SECRET),
        }
        for name in (*order, "meet", "meet"):
            with suppress(*[ConditionFailed] * (name == "write")):
                await steps[name]()
        assert await eu.mentions(SECRET) == await us.mentions(SECRET) == []

    in_regions(body, "eu", "us")


@pytest.mark.slow
def test_read_between_the_record_and_the_removals_counts_as_earlier() -> None:
    async def body(regions) -> None:
        eu, us = regions.memories
        alice = us.session(about="alice")
        await alice.space("s").put("k", SECRET)
        await eu.erase("alice", reason="asked")
        meeting, last = asyncio.create_task(regions.exchange()), None
        while (read := await us.space("s").register("k").read()).exists:
            last = read
            await asyncio.sleep(0)
        await meeting
        (erasure,) = us.engine.replica.erased.erasures.values()
        assert last.context.vector.covers(erasure.dot)
        with pytest.raises(ConditionFailed):
            await alice.made_from(last.context).space("s").put("k", last.value)
        await alice.made_from(read.context).space("s").put("k", "is back")

    in_regions(body, "eu", "us")


@pytest.mark.parametrize("turns", range(0, 24, 3))
def test_stale_write_that_races_with_the_erasure_is_gone(turns) -> None:
    async def body(memory) -> None:
        stale = memory.session(about="alice").made_from(await memory.joined())
        erasing = asyncio.create_task(memory.erase("alice", reason="asked"))
        for _ in range(turns):
            await asyncio.sleep(0)
        with suppress(ConditionFailed):
            await stale.space("s").put("k", SECRET)
        await erasing
        await eventually(lambda: memory.reader("s")("k", None) is None, "removal")

    with_memory(fresh_url(), body)
