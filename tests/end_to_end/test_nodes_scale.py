"""Real processes scale from 3 to 12 and back, under writes, without a command of an operator."""

from __future__ import annotations

import asyncio
import json
import signal
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from crdtmem import connect
from crdtmem.errors import Closed, Unreachable
from tests.end_to_end.mesh_nodes import ended, joining, node_in, said
from tests.support.depth import deep
from tests.support.processes import NodeProcess, crdtmem, start_all
from tests.support.waiting import PATIENCE_S, eventually, every, wait_until

PATIENCE_MS = int(PATIENCE_S * 1_000)
_REGIONS = ("eu", "us", "ap")
_FLAGS = (
    "--set=short_lived=true", "--set=retire_on_stop=true", f"--set=retire_timeout_ms={PATIENCE_MS}",
)  # fmt: skip


async def _write(node: NodeProcess, written: Counter[str], *, is_pod: bool) -> None:
    """Write until the node refuses, and count the acknowledged writes by the node's name."""
    name = node.folder.name
    async with await connect(node.url, timeout_ms=PATIENCE_MS, retry=False) as client:
        space = client.space("team")
        async for _ in every(0.2):
            if (await client.call("health", ()))["ready"]:
                break
        if is_pod:
            await space.bounded_counter("tokens").mint(10)
            await space.tasks.add(name)
        with suppress(*([Closed, Unreachable] if is_pod else [])):
            async for _ in every(0.2):
                await space.put(f"{name}/{written[name]}", True)
                written[name] += 1


async def _come_and_go(
    lasting: Sequence[NodeProcess], pods: Sequence[NodeProcess], written: Counter[str]
) -> None:
    async with asyncio.TaskGroup() as group:
        steady = [group.create_task(_write(node, written, is_pod=False)) for node in lasting]
        await asyncio.to_thread(start_all, pods)
        for pod in pods:
            group.create_task(_write(pod, written, is_pod=True))
        await eventually(lambda: all(written[pod.folder.name] >= 3 for pod in pods), "writes")
        for pod in pods:
            pod.signal(signal.SIGTERM)
        for pod in pods:
            await eventually(lambda: "stopped after" in pod.log(), "stop")  # noqa: B023
            assert await asyncio.to_thread(pod.wait) == 0
            assert "holds all writes" in pod.log(), pod.log()
        for writer in steady:
            writer.cancel()


async def _check_data(nodes: Sequence[NodeProcess], written: Counter[str], pods: int) -> None:
    async with await connect(nodes[-1].url, timeout_ms=PATIENCE_MS) as client:
        for node in nodes:
            async with await connect(node.url, timeout_ms=PATIENCE_MS) as other:
                await client.wait_for(await other.joined(), timeout_ms=PATIENCE_MS)
        space = client.space("team")
        keys = [f"{name}/{number}" for name, count in written.items() for number in range(count)]
        assert [key for key in keys if not await space.get(key)] == []
        assert (await space.bounded_counter("tokens").get())["available"] == 10 * pods
        for _ in range(pods):
            task = await space.tasks.claim(timeout_ms=PATIENCE_MS)
            assert task is not None
            await space.tasks.done(task)


@pytest.mark.deep
@pytest.mark.timeout(900)
def test_cluster_scales_from_three_nodes_to_twelve_and_back(tmp_path: Path) -> None:
    waves, written = deep(5, usually=2), Counter[str]()
    with joining(tmp_path, _REGIONS) as lasting:

        def are_three() -> bool:
            return all(len(said(node, "status")["members"]) == 3 for node in lasting)

        wait_until(are_three, "three members")
        for wave in range(waves):
            pods = [
                node_in(tmp_path, region, f"{region}-{wave}-{number}", tmp_path / "ring", seed)
                for region, seed in [(one.ready["region"], one.ready["listen"]) for one in lasting]
                for number in range(3)
            ]
            for pod in pods:
                pod.arguments += _FLAGS
            with ended(pods):
                asyncio.run(_come_and_go(lasting, pods, written))
            wait_until(are_three, f"evictions of wave {wave}")
        asyncio.run(_check_data(lasting, written, 9 * waves))
        for node in lasting:
            done = crdtmem("doctor", "--json", "--node", node.url)
            assert [one for one in json.loads(done.stdout)["checks"] if not one["ok"]] == []
            assert done.returncode == 0
