"""A client gets the same answers by a node's verbs as the node's own memory."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from crdtmem import Client, Memory, connect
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
