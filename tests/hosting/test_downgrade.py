"""A downgrade rewrites what calls of 0.4.0 have stored, and refuses what programs asked for."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem import ConditionFailed, Policy, SyncMemory
from crdtmem.hosting.downgrade import downgrade
from tests.compatibility.feature_uses import DAY_MS, expected, read, write

REQUESTS = {
    "task-handover": lambda space: space.set_policy(Policy(task_handover=True)),
    "task-retention": lambda space: space.set_policy(Policy(tasks_hours=1)),
    "lenient-rules": lambda space: space.stream("calls").rule("*", version=1, limits=False),
}


@pytest.mark.parametrize("feature", REQUESTS)
def test_requested_feature_refuses_until_it_is_removed(feature: str, tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    with SyncMemory.open(path) as memory:
        write(memory, ["lenient-rules"])
        REQUESTS[feature](memory.space("team"))
    with pytest.raises(ConditionFailed) as refusal:
        asyncio.run(downgrade(path))
    assert refusal.value.details["features"] == [feature]
    with SyncMemory.open(path) as memory:
        assert read(memory, ["lenient-rules"]) == expected(["lenient-rules"])
        memory.space("team").set_policy(Policy())
        memory.space("team").stream("calls").rule("*", version=2)
    assert asyncio.run(downgrade(path))["rules"] == 1


def test_rewritten_task_keeps_its_person_and_its_expiry(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    with SyncMemory.open(path) as memory:
        key = f"task/{memory.space('team').tasks.add('call').id}"
        task = memory.session(about="mira").space("team", "tasks").register(key)
        task.set({**task.get(), "worker": "pod-1", "key_author": "pool"}, ttl_ms=DAY_MS)
        (before,) = task.read().siblings
    assert asyncio.run(downgrade(path))["tasks"] == 1
    with SyncMemory.open(path) as memory:
        (after,) = memory.space("team", "tasks").register(key).read().siblings
        assert (after.value["worker"], after.expires_at_us) == ("pool", before.expires_at_us)
        memory.erase("mira", reason="asked")
        assert memory.space("team").tasks.list() == []
