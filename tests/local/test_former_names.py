"""A memory leads programs away from its internal methods, and keeps those that releases had."""

from __future__ import annotations

import asyncio
import inspect
from pathlib import Path

import pytest

from crdtmem import InvalidValue, Memory, SyncMemory, connect
from crdtmem.replica.facts.index import FactQuery
from crdtmem.replica.subjects.mentions import MentionQuery
from tests.support.memories import REGISTER, fresh_url, with_memory
from tests.support.served_memory import play, served


@pytest.mark.parametrize("method", ["recall", "find_facts", "count_facts"])
@pytest.mark.parametrize("query", ["Any allergies?", {"user": "alice"}, None])
def test_internal_read_of_facts_names_space_facts_for_a_wrong_query(
    method: str, query: object
) -> None:
    with SyncMemory.open("memory:") as memory, pytest.raises(InvalidValue, match=r"space\.facts"):
        getattr(memory, method)("team", query)


@pytest.mark.parametrize("method", ["recall", "find_facts"])
def test_client_names_space_facts_for_a_wrong_query(method: str, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with served("socket", tmp_path) as node, connect(node.url) as client:
            with pytest.raises(InvalidValue, match=r"space\.facts"):
                await getattr(client, method)("team", "Any allergies?")

    play(scenario)


def test_internal_read_of_facts_takes_a_text_as_the_only_label() -> None:
    with SyncMemory.open("memory:") as memory:
        memory.space("team").facts.of(user="alice").add("Alice cannot eat nuts.")
        query = FactQuery({"user": "alice"})
        assert memory.count_facts("team", query) == len(memory.find_facts("team", query).facts) == 1


def test_former_methods_of_a_memory_write_and_search() -> None:
    async def body(memory: Memory) -> None:
        transaction = memory.session(about="alice").options.transaction(None)
        transaction.put(("team",), REGISTER, "city", "Rome")
        memory.seal(transaction)
        ticket = asyncio.get_running_loop().create_future()
        memory.submit(ticket, transaction, memory.options, sealed=True)
        context = (await ticket).context
        assert memory.of_this_shard(context) == context
        assert [one.key for one in await memory.mentions_among(MentionQuery("alice"))] == ["city"]
        parts = [part async for part in memory.export_about("alice", history=False)]
        assert [record["key"] for part in parts for record in part] == ["city"]
        assert inspect.iscoroutinefunction(memory.move_reporting)

    with_memory(fresh_url(), body)
