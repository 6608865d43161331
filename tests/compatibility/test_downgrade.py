"""A released node takes a store back after a downgrade, or refuses it and leaves it as it was."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem import connect, connect_sync
from tests.compatibility.released_node import ReleasedNode, folder
from tests.compatibility.snapshot_joins import wait_for_equal_digests
from tests.support.capabilities import needs
from tests.support.keyed import make_key
from tests.support.processes import NodeProcess, crdtmem

pytestmark = [pytest.mark.slow]


def test_released_node_refuses_a_newer_store_and_does_not_change_it(tmp_path: Path) -> None:
    needs("releases")
    with ReleasedNode(tmp_path):
        pass
    with NodeProcess(tmp_path) as node:
        assert crdtmem("set", "team", "city", "Rome", "--node", node.url).returncode == 0
        node.stop()
    before = (tmp_path / "store.db").read_bytes()
    with ReleasedNode(tmp_path) as refused:
        assert refused.ready["error"]["code"] == "store_version"
    assert (tmp_path / "store.db").read_bytes() == before
    with NodeProcess(tmp_path) as node:
        assert crdtmem("get", "team", "city", "--node", node.url).stdout == '"Rome"\n'


def test_named_worker_finishes_its_task_after_the_home_went_back_to_0_4_0(tmp_path: Path) -> None:
    async def new_key(url: str) -> str:
        async with await connect(url, timeout_ms=60_000) as client:
            return (await make_key(client, "write", "team", author="pool"))["key"]

    needs("releases")
    home = folder(tmp_path, "home")
    with NodeProcess(folder(tmp_path, "other"), listen="127.0.0.1:0") as other:
        joining = f"--join={other.ready['listen']}", "--region=eu"
        with NodeProcess(home, *joining, listen="127.0.0.1:0") as node:
            key = asyncio.run(new_key(node.url))
            with connect_sync(node.url, key=key, timeout_ms=60_000) as pool:
                pool.space("team").tasks.add("mow")
                task = pool.space("team").tasks.claim(worker="pod-1", for_ms=600_000)
            assert task.worker == "pod-1"
            node.stop()
        assert crdtmem("downgrade", str(home / "store.db")).returncode == 0
        with ReleasedNode(home, *joining, version="0.4.0") as old:
            assert old.ready["replica"] == node.ready["replica"]
            with connect_sync(old.url, key=key, timeout_ms=60_000) as pool:
                pool.space("team").tasks.done(task, "mown", timeout_ms=60_000)
                assert pool.space("team").tasks.get(task.id).result == "mown"
            wait_for_equal_digests(old, other)
