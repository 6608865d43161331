"""A client gets the same answers from a node that lacks the newer verbs, with and without a key."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crdtmem import Client, connect
from crdtmem.node.access import rules
from crdtmem.replica.facts import index
from tests.access.keyed import make_key
from tests.server.serving import Served, run

NEWER = {
    "member", "updates", "log", "bucket_events", "streams_with_key", "count_facts",
    "erasures_digest", "task_counts", "tasks",
}  # fmt: skip


async def _answers(client: Client) -> list[Any]:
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


def test_reads_fall_back_at_a_node_without_their_verbs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(served: Served) -> None:
        space = served.node.memory.space("a")
        await space.map("plan").set(["city"], "Rome")
        await space.log("journal").extend(["a", "b"])
        await space.document("draft").update(b"\x00\x00")
        await space.tasks.add("mow", 1)
        for number in (7, 8, 17):
            await space.stream(f"s{number}").publish(number, key=f"run {number % 10}")
        for number in range(5):
            await space.facts.add(f"Eve has {number} cats.", user="eve")
        control = served.node.readiness()["control"]
        async with await connect(control) as client:
            told, made = await _answers(client), await make_key(client, "write", "a")
        assert [event["value"] for event in told[4]] == [7, 17]
        assert told[5:] == [5, 1, 1]

        gate = served.node.gate
        older = {verb: one for verb, one in gate.handlers.items() if verb not in NEWER}
        for verb in NEWER:
            monkeypatch.delitem(rules.RULES, verb)
        gate.serve(older, {verb: one for verb, one in gate.quick.items() if verb not in NEWER})
        served.face.handlers = older
        monkeypatch.setattr(index, "FOUND_AT_MOST", 2)
        for opening in (connect(control), connect(served.base, key=made["key"])):
            async with await opening as client:
                assert await _answers(client) == told
                assert await client.erasures_digest() == 0

    run(tmp_path, scene)
