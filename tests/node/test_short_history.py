"""A node erases history that is older than its space's policy allows."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem import Context, HistoryGap, Memory, Policy
from crdtmem.client.client import connect
from crdtmem.common.wall_clock import now_us
from crdtmem.runtime import asyncio_runtime
from tests.support.processes import NodeProcess

_DAY_US = 24 * 3_600 * 1_000_000


async def _written_ten_days_ago(url: str) -> Context:
    async with Memory.open(url, region="here") as memory:
        notes = memory.space("team", "notes")
        await notes.set_policy(Policy(history_days=7))
        await notes.put("city", "ancient Rome")
        then = await memory.joined()
        await notes.put("city", "Oslo")
        return then


def test_node_erases_history_that_expired_while_it_was_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = NodeProcess(tmp_path)
    with monkeypatch.context() as patched:
        then_us = staticmethod(lambda: now_us() - 10 * _DAY_US)
        patched.setattr(asyncio_runtime.Runtime, "wall_us", then_us)
        then = asyncio.run(_written_ten_days_ago(node.store))
    assert b"ancient Rome" in (tmp_path / "store.db").read_bytes()

    async def ask() -> None:
        async with await connect(node.url) as client:
            city = client.space("team", "notes").register("city")
            assert await city.get(as_of=then) == "ancient Rome"
            await client.call("checkpoint", ())
            with pytest.raises(HistoryGap):
                await city.get(as_of=then)
            assert await city.get() == "Oslo"
            assert not (await client.call("verify", (True,)))["problems"]

    with node:
        asyncio.run(ask())
        for path in tmp_path.glob("store.db*"):
            assert path.is_dir() or b"ancient Rome" not in path.read_bytes()
