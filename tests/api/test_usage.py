"""``usage``: how much a space holds, beside its quotas."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem.client.client import connect
from crdtmem.crdt.policy import Policy
from crdtmem.errors import Forbidden
from crdtmem.memory.memory import Memory
from tests.support.keyed import make_key
from tests.support.serving import Served, run


def test_usage_counts_keys_and_entries_beside_the_quotas_of_the_space() -> None:
    async def scene() -> None:
        async with Memory.open("memory:", tune_gc=False) as memory:
            notes = memory.space("team", "notes")
            empty = {"keys": 0, "quota_keys": None, "entries": 0, "quota_entries": None}
            assert await memory.usage(notes.name) == empty
            await memory.space("team").set_policy(Policy(quota_keys=9, quota_entries=20))
            await notes.put("city", "Rome")
            await notes.set("tags").update(["old", "large"])
            held = {"keys": 2, "quota_keys": 9, "entries": 3, "quota_entries": 20}
            assert await memory.usage(notes.name) == held
            await notes.delete("city")
            assert (await memory.usage(notes.name))["keys"] == 1

    asyncio.run(scene())


def test_usage_is_refused_to_keys_of_other_spaces(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            made = await make_key(owner, "read", "sales")
            async with await connect(served.base, key=made["key"]) as client:
                assert (await client.usage("sales"))["keys"] == 0
                with pytest.raises(Forbidden):
                    await client.usage("team")

    run(tmp_path, scene)
