"""A node with a Kafka listener beside a member of a released version."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem import connect
from crdtmem.version import PREVIOUS_RELEASE
from tests.compatibility.released_node import ReleasedNode, folder
from tests.node.kafka.broker import KafkaClient
from tests.support.capabilities import needs
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually_answered


@pytest.mark.slow
def test_released_member_reads_records_and_commits_and_is_a_writer(tmp_path: Path) -> None:
    needs("releases")

    async def scene(url: str, address: str) -> None:
        async with await connect(url) as old, await KafkaClient.connect(address) as client:
            stream = old.space("team").stream("calls")
            await stream.publish("native")

            async def has_both_writers() -> bool:
                return len((await client.topic())["partitions"]) == 8

            await eventually_answered(has_both_writers, "partitions of the released member")
            await client.put(b'{"b": 1, "a": 2}')
            offsets = dict.fromkeys(range(8), 0)
            assert sorted(await client.values(offsets=offsets)) == [b"native", b'{"b": 1, "a": 2}']
            await client.commit(offsets)
            cursor = (await eventually_answered(stream.groups, "commit"))["g"]
            assert [one.value for one in (await stream.read()).events] == [
                "native",
                {"a": 2, "b": 1},
            ]
            assert (await stream.read(after=cursor)).events == []
            member = await client.join("h")
            generation = {"generation_id_or_member_epoch": member["generation_id"]}
            assert await client.commit(
                offsets, "h", member_id=member["member_id"], **generation
            ) == {0}

            async def has_group() -> bool:
                return "h" in await stream.groups()

            await eventually_answered(has_group, "commit of a member")
            stored = (await old.read("team", "stream", "calls")).value["attributes"]["offsets h"]
            assert "owner" in [part[0] for part in stored[-2:]]

    with (
        ReleasedNode(folder(tmp_path, "old"), "--region=old", version=PREVIOUS_RELEASE) as old,
        NodeProcess(
            folder(tmp_path, "new"), f"--join={old.ready['listen']}", "--kafka=127.0.0.1:0"
        ) as new,
    ):
        asyncio.run(scene(old.url, new.ready["kafka"]))
