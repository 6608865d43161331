"""In a copy of a store, an erasure waits for the members, but not for those that were evicted."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.node.handlers.cluster import members_of
from crdtmem.node.health import subjects
from crdtmem.node.health.subjects import erasure_findings
from crdtmem.runtime.subjects.receipts import faults_of
from tests.support.inside import cluster, run, settings_of, started
from tests.support.waiting import eventually, eventually_answered

pytestmark = pytest.mark.usefixtures("prompt_passes")


@pytest.fixture(autouse=True)
def _impatient_alarms(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subjects, "_ANSWER_US", -1)


async def owing(memory: Memory) -> list[str]:
    (erasure,) = await memory.erasures()
    return [one["replica"] for one in erasure["members"] if one["erased_us"] is None]


async def wait_until_owing(memory: Memory, *replicas: str) -> None:
    async def is_reached() -> bool:
        return await owing(memory) == list(replicas)

    await eventually_answered(is_reached, "reports of the erasure")


async def evict(memory: Memory, replica: int) -> None:
    await memory.evict(replica, forced=True)
    await eventually(lambda: replica not in memory.engine.epoch.members, "final eviction")


def copy_of(folder: Path, name: str) -> str:
    shutil.copytree(folder, folder.with_name(name), ignore=shutil.ignore_patterns("sock*"))
    return f"sqlite:///{folder.with_name(name)}/store.db"


async def assert_not_covered(memory: Memory, identity: str, evicted: int) -> dict[str, Any]:
    """Check that an erasure is complete without a member, and claims nothing about its disk."""
    (erasure,), receipt = await memory.erasures(), await memory.receipt(identity)
    assert (await owing(memory), erasure["complete"]) == ([], True)
    assert (receipt["pending"], receipt["waits"]) == ([], {})
    assert [one["replica"] for one in receipt["not_covered"]["former_members"]] == [
        f"{evicted:016x}"
    ]
    named = [one["replica"] for one in (*receipt["acknowledgements"], *erasure["members"])]
    assert f"{evicted:016x}" not in named
    assert not list(erasure_findings(memory.runtime))
    return receipt


def test_copy_of_a_member_does_not_wait_for_an_evicted_one(tmp_path: Path) -> None:
    async def scene() -> None:
        async with cluster(tmp_path, 2) as (first, second):
            gone = second.memory.replica_id
            await second.stop()
            await evict(first.memory, gone)
            identity = await first.memory.erase("alice", reason="asked")
            await wait_until_owing(first.memory)
            assert faults_of(await assert_not_covered(first.memory, identity, gone)) == []
        copy_of(tmp_path / "n0", "copy")
        # The copy waits for a member to admit it.
        settings = settings_of(tmp_path, "copy", isolated=True, join="127.0.0.1:1")
        async with started(settings) as node:
            assert not node.memory.engine.epoch.is_member
            (fault,) = faults_of(await assert_not_covered(node.memory, identity, gone))
            assert "may be a copy of a store" in fault
            names = [row["node"] for row in members_of(node)[1:]]
            assert names == ["here/n0"]

    run(scene)


def test_receipt_is_valid_after_the_eviction_of_a_member_that_never_signed(tmp_path: Path) -> None:
    async def scene() -> None:
        async with cluster(tmp_path, 2) as (first, second):
            gone = second.memory.replica_id
            await second.stop()
            identity = await first.memory.erase("alice", reason="asked")
            await wait_until_owing(first.memory, f"{gone:016x}")
            assert faults_of(await first.memory.receipt(identity))
            await evict(first.memory, gone)
            assert faults_of(await assert_not_covered(first.memory, identity, gone)) == []

    run(scene)


@pytest.mark.slow
def test_copy_still_waits_for_a_member_that_is_only_down(tmp_path: Path) -> None:
    async def scene() -> None:
        async with cluster(tmp_path, 3) as (first, down, evicted):
            gone, owes = evicted.memory.replica_id, f"{down.memory.replica_id:016x}"
            await evicted.stop()
            await evict(first.memory, gone)
            await down.stop()
            identity = await first.memory.erase("alice", reason="asked")
            await wait_until_owing(first.memory, owes)
        async with Memory.open(copy_of(tmp_path / "n0", "copy")) as copy:
            assert await owing(copy) == (await copy.receipt(identity))["pending"] == [owes]
            assert not (await copy.erasures())[0]["complete"]
            assert [one.subject for one in erasure_findings(copy.runtime)] == ["here/n1"]

    run(scene)


def test_copy_still_waits_for_a_member_whose_eviction_is_only_proposed(tmp_path: Path) -> None:
    async def scene() -> None:
        async with cluster(tmp_path, 3) as (first, *others):
            down = sorted(one.memory.replica_id for one in others)
            for node in others:
                await node.stop()
            await first.memory.evict(down[0], forced=True)
            await first.memory.erase("alice", reason="asked")
            await wait_until_owing(first.memory, *[f"{one:016x}" for one in down])
        async with Memory.open(copy_of(tmp_path / "n0", "copy")) as copy:
            assert await owing(copy) == [f"{one:016x}" for one in down]

    run(scene)


@pytest.mark.sampled
@pytest.mark.parametrize("is_erased_before", [False, True])
def test_copy_of_a_single_store_does_not_wait_for_its_former_id(
    tmp_path: Path, is_erased_before: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene() -> None:
        (tmp_path / "first").mkdir()
        async with Memory.open(f"sqlite:///{tmp_path}/first/store.db") as first:
            former = first.replica_id
            await first.session(about="alice").space("a").put("k", 1)
            if is_erased_before:
                monkeypatch.setattr("crdtmem.runtime.subjects.scrub._SOON_US", 1 << 40)
                identity = await first.erase("alice", reason="asked")
                await first.runtime.close()  # As a node stops: without finishing the erasure.
        monkeypatch.setattr("crdtmem.runtime.subjects.scrub._SOON_US", 0)
        async with Memory.open(copy_of(tmp_path / "first", "second")) as second:
            if not is_erased_before:
                identity = await second.erase("alice", reason="asked")
            await wait_until_owing(second)
            await assert_not_covered(second, identity, former)
        copy_of(tmp_path / "second", "third")
        async with started(settings_of(tmp_path, "third", isolated=True, join="127.0.0.1:1")) as n:
            await assert_not_covered(n.memory, identity, former)

    run(scene)
