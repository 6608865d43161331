"""Facts named by their keys, counted, sorted, and extracted from conversations."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

from crdtmem import InvalidValue, Memory, SyncMemory, UnknownName, connect_sync
from tests.support.memories import fresh_url, with_memory
from tests.support.processes import NodeProcess


def test_fact_is_read_and_deleted_by_the_key_of_its_scope() -> None:
    with SyncMemory.open(fresh_url()) as memory:
        space = memory.space("team")
        alice, bruno = (space.facts.of(user=name) for name in ("alice", "bruno"))
        known = alice.add("Alice lives in Rome.", key="café")
        fact = alice.get(key="cafe\u0301")  # The same name in another Unicode form.
        assert fact is not None
        assert fact.id == known.id
        assert bruno.get(key="café") is None
        with pytest.raises(UnknownName):
            bruno.delete(key="café")
        assert alice.delete(key="café").action == "delete"
        assert alice.get(key="café") is None
        with pytest.raises(InvalidValue, match="by its id and by a key"):
            alice.get(known.id, key="café")
        with pytest.raises(InvalidValue):
            alice.get()


@pytest.mark.slow
def test_count_covers_all_pages_of_the_facts_that_match() -> None:
    async def body(memory: Memory) -> None:
        alice = memory.space("team").facts.of(user="alice")
        async with memory.transaction() as transaction:
            written = transaction.space("team").facts.of(user="alice")
            for number in range(1_001):
                await written.add(f"Book {number}", tags=["even"] if number % 2 == 0 else [])
        assert await alice.count() == 1_001
        assert await alice.count(where={"tags": "even"}) == 501
        assert await memory.space("team").facts.count(everybody=True) == 1_001
        with pytest.raises(InvalidValue):
            await memory.space("team").facts.count()

    with_memory(fresh_url(), body)


def test_filter_selects_facts_by_their_ids() -> None:
    async def body(memory: Memory) -> None:
        alice = memory.space("team").facts.of(user="alice")
        ids = [(await alice.add(f"Alice likes {name}")).id for name in ("tea", "rain", "chess")]
        where = {"id": {"in": ids[:2]}}
        now = await memory.joined()
        assert {fact.id for fact in await alice.get_all(where=where)} == {*ids[:2]}
        assert {fact.id for fact in await alice.as_of(now, where=where)} == {*ids[:2]}
        found = await alice.recall("What does Alice like?", where=where, at_least=now)
        assert {hit.fact.id for hit in found.hits} == {*ids[:2]}
        await alice.delete_all(where=where)
        assert [fact.id for fact in await alice.get_all()] == ids[2:]

    with_memory(fresh_url(), body)


def test_facts_of_one_transaction_sort_in_the_order_of_writing() -> None:
    async def body(memory: Memory) -> None:
        names = [f"{number}" for number in (3, 1, 2, 11, 10, 5, 4, 12)]
        async with memory.transaction() as transaction:
            for name in names:
                await transaction.space("team").facts.add(name, tags=["digit"])
        page = await memory.space("team").facts.get_all(everybody=True)
        assert [fact.text for fact in sorted(page.facts, key=lambda fact: fact.order)] == names

    with_memory(fresh_url(), body)


def test_facts_extracted_from_messages_name_them_as_evidence() -> None:
    async def body(memory: Memory) -> None:
        alice = memory.space("team").facts.of(user="alice")
        turn = await alice.add("I moved to Oslo.", key="1")
        messages = [await alice.get(turn.id), {"role": "user", "id": "msg_2", "content": "Hi"}, {}]
        asked: list[Any] = []

        async def extract(given: list[Any]) -> list[Any]:
            asked.append(given)
            return ["Alice lives in Oslo.", {"text": "Alice is polite.", "key": "manner"}]

        added = await alice.add(messages, extract=extract, source="chat")
        assert asked == [messages]
        facts = [await alice.get(one.id) for one in added]
        assert [(fact.text, fact.source, fact.evidence) for fact in facts if fact] == [
            ("Alice lives in Oslo.", "chat", (f"fact:{turn.id}", "msg_2")),
            ("Alice is polite.", "chat", (f"fact:{turn.id}", "msg_2")),
        ]
        assert await alice.get(key="manner") == facts[1]

    with_memory(fresh_url(), body)


def test_slow_extract_without_async_does_not_hold_up_other_calls() -> None:
    async def body(memory: Memory) -> None:
        alice = memory.space("team").facts.of(user="alice")
        gate = threading.Event()

        def extract(_: list[Any]) -> list[str]:
            assert gate.wait(60)
            return ["Alice likes tea."]

        adding = asyncio.create_task(alice.add([{"content": "Tea!"}], extract=extract))
        await alice.add("It rains.")
        gate.set()
        (added,) = await adding
        assert added.action == "add"

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("found", ["Alice likes tea.", 7, [7], [{"colour": "red"}, "fine"]])
def test_extract_that_returns_no_facts_writes_nothing(found: Any) -> None:
    with SyncMemory.open(fresh_url()) as memory:
        alice = memory.space("team").facts.of(user="alice")
        with pytest.raises(InvalidValue):
            alice.add([{}], extract=lambda _: found)
        with pytest.raises(InvalidValue):
            alice.add("Alice likes tea.", extract=lambda _: ["fine"])
        assert alice.add([{}], extract=lambda _: None) == []
        assert alice.count() == 0


def test_client_counts_in_the_node(tmp_path: Path) -> None:
    with NodeProcess(tmp_path) as node, connect_sync(node.url) as memory:
        alice = memory.space("team").facts.of(user="alice")
        for name in ("tea", "music", "books"):
            alice.add(f"Alice likes {name}.", tags=["taste"])
        alice.add("Alice is here.", ttl_ms=1)
        memory.space("team").facts.of(user="bob").add("Bob likes tea.", tags=["taste"])
        assert alice.count(where={"tags": "taste"}) == 3
        assert memory.space("team").facts.count(everybody=True) == 4
        assert alice.count(ended=True) == len(alice.get_all(ended=True).facts)
        with pytest.raises(InvalidValue):
            memory.space("team").facts.count()
        with pytest.raises(InvalidValue):
            alice.count(where={"colour": "red"})
