"""The tools ``conflicts`` and ``settle`` on values: their parts, their persons and their size."""

from __future__ import annotations

import asyncio
from typing import Any

from mcp import Client

from crdtmem import Memory, Observed
from crdtmem.integrations.mcp.server import MemoryServer, ServedSpace
from tests.integrations.mcp.serving import result_of, text_of
from tests.support.overfilled import overfill

_KEPT = {"name": "Ada", "born": 1990, "plan": "free", "language": "en"}


async def _clash(memory: Memory, key: str, kept: dict[str, Any], **options: Any) -> None:
    space = memory.session(**options).space("memory")
    await space.put(key, kept | {"city": "Rome"})
    observed = (await space.register(key).read()).observed
    for author, city in (("eu", "Oslo"), ("us", "Bern")):
        register = memory.session(author=author, **options).space("memory").register(key)
        await register.set(kept | {"city": city, author: True}, observed=observed)


def _client(memory: Memory, **served: Any) -> Client:
    async def opened() -> Memory:
        return memory

    return Client(MemoryServer(opened, ServedSpace(space=("memory",), **served)).sdk)


def _named(conflict: dict[str, Any]) -> dict[str, Any]:
    return {"key": conflict["key"], "dots": [sibling["dot"] for sibling in conflict["siblings"]]}


def test_agent_settles_only_the_values_of_its_user_and_keeps_merged_edits() -> None:
    async def body() -> None:
        async with await Memory.open("memory:") as memory:
            await _clash(memory, "common", _KEPT)
            await _clash(memory, "hers", _KEPT, about="ada")
            async with (
                _client(memory) as nobody,
                _client(memory, scopes={"user": "ada"}) as ada,
                _client(memory, everybody=True) as everybody,
            ):
                (common,) = (await result_of(nobody, "conflicts"))["values"]
                (hers,) = (await result_of(ada, "conflicts"))["values"]
                assert (await result_of(everybody, "conflicts"))["values"] == [common, hers]
                assert hers["siblings"][0]["parts"] == [{"path": ["city"], "value": "Oslo"}]
                for client, foreign in ((nobody, hers), (ada, common)):
                    refused = await client.call_tool("settle", _named(foreign) | {"side": "eu"})
                    assert "has no conflict" in text_of(refused)
                await result_of(ada, "settle", **_named(hers), side="eu")
                await result_of(nobody, "settle", **_named(common), parts=[{"path": ["city"]}])
            merged = _KEPT | {"eu": True, "us": True}
            values = await memory.space("memory").get_many(["common", "hers"])
            assert (values, await memory.conflicts()) == ([merged, merged | {"city": "Oslo"}], [])

    asyncio.run(body())


def test_long_conflict_is_cut_to_its_parts_or_left_out() -> None:
    async def body() -> None:
        async with await Memory.open("memory:") as memory:
            for letter in "ab":
                register = memory.space("memory").register("a whole text")
                await register.set(letter * 30_000, observed=Observed())
            await _clash(memory, "long", _KEPT | {"story": "x" * 30_000})
            async with _client(memory) as client:
                listed = await result_of(client, "conflicts")
        (conflict,) = listed["values"]
        assert (conflict["key"], "cut" in conflict, listed["more"]) == ("long", True, True)
        assert "Oslo" in str(conflict)
        assert len(str(listed)) < 1_000

    asyncio.run(body())


def test_agent_is_told_the_complaint_of_the_schema() -> None:
    async def body() -> None:
        async with await Memory.open("memory:") as memory, _client(memory) as client:
            await overfill(memory, "memory")
            (conflict,) = (await result_of(client, "conflicts"))["values"]
            assert "more than 2 items" in conflict["complaint"]

    asyncio.run(body())
