"""A client gets the same answers from a node that lacks the newer verbs."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Client, Forbidden, UnknownName, connect
from crdtmem.replica.facts import index
from tests.support.serving import Served, run

NEWER = {
    "member", "updates", "log", "bucket_events", "streams_with_key", "count_facts",
    "erasures_digest", "task_counts", "member_ids",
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


@pytest.mark.parametrize(
    ("error", "words"), [(UnknownName, "is no verb"), (Forbidden, "is not open to API keys")]
)
def test_reads_fall_back_at_a_node_without_their_verbs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Any, words: str
) -> None:
    refused: set[str] = set()

    def refuse(verb: str, *_: Any) -> None:
        refused.add(verb)
        raise error(f"{verb} {words}")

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
            for verb in NEWER:
                monkeypatch.setitem(served.node.state_gate.handlers, verb, partial(refuse, verb))
            monkeypatch.setattr(index, "FOUND_AT_MOST", 100)
            assert await _answers(client) == told
            assert await client.erasures_digest() == 0
            assert await client._member_ids(("a",)) is None
        assert refused == NEWER

    run(tmp_path, scene)
