"""A client gets the same answers by a node's verbs as the node's own memory."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Client, InvalidValue, Memory, connect
from tests.support.serving import Served, run


async def _answers(client: Client | Memory) -> list[Any]:
    space = client.space("a")
    events = await client.read_events("a", "s7", buckets=range(32))
    return [
        await space.map("plan").get(["city"]),
        (await space.log("journal").read(last=1)).value,
        (await client.read_updates("a", "draft")).value,
        [event.value for event in events.events],
        await space.audit("run 7"),
        await space.facts.of(user="eve").count(),
        await space.facts.count(everybody=True, where={"text": "Eve has 2 cats."}),
        (await space.tasks.counts()).waiting,
    ]


def test_reads_by_verbs_equal_embedded_reads(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        space = served.node.memory.space("a")
        await space.map("plan").set(["city"], "Rome")
        await space.log("journal").extend(["a", "b"])
        await space.document("draft").update(b"\x00\x00")
        await space.tasks.add("mow")
        for number in (7, 8, 17):
            await space.stream(f"s{number}").publish(number, key=f"run {number % 10}")
        for number in range(101):
            await space.facts.add(f"Eve has {number} cats.", user="eve")
        async with await connect(served.node.readiness()["control"]) as client:
            told = await _answers(client)
            assert [event["value"] for event in told[4]] == [7, 17]
            assert told[5:] == [101, 1, 1]
            memory = served.node.memory
            assert await _answers(memory) == told
            assert await client.erasures_digest() == await memory.erasures_digest()
            assert await client._member_ids(("a",)) == {memory.replica_id}
            assert await client._catch_up(("a",), 60_000) == []
            assert await client.call("is_upgraded", (("a",),)) is True

    run(tmp_path, scene)


@pytest.mark.slow
def test_refusal_of_an_argument_names_it_and_writes_nothing(tmp_path: Path) -> None:
    too_long_ms = 25 * 3_600_000

    async def scene(served: Served) -> None:
        async with connect(tmp_path / "node.sock") as client:

            async def put(memory: Client | Memory = client, **options: Any) -> None:
                await memory.session(**options).space("a").put("k", 1)

            calls: list[tuple[str, Callable[[], Awaitable[Any]]]] = [
                ("timeout_ms.* 0 to 86,400,000", lambda: put(timeout_ms=too_long_ms)),
                ("timeout_ms.* cannot be 1.5", lambda: put(timeout_ms=1.5)),
                ("timeout_ms.* cannot be -1", lambda: client.wait_for(client.seen, timeout_ms=-1)),
                ("wait_ms", lambda: client.space("a").stream("e").read(wait_ms=too_long_ms)),
                ("limit of keys", lambda: client.keys("a", "register", limit=-1)),
                ("limit of the audit log", lambda: client.call("audit", (0,))),
                ("no durability 'most'", lambda: put(durability="most")),
                ("no durability 'most'", lambda: put(served.node.memory, durability="most")),
            ]
            for cause, call in calls:
                with pytest.raises(InvalidValue, match=cause):
                    await call()
            assert await client.space("a").get("k") is None
            await put(timeout_ms=24 * 3_600_000)

    run(tmp_path, scene)
