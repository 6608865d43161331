"""A copied store stays out of its original's cluster; a moved or restored one joins it."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Memory, attach
from crdtmem.errors import ConfigError
from crdtmem.node.peers.keyring import load_ring
from crdtmem.store import identity_check
from crdtmem.store.restore import restore
from tests.node.belonging.production import production
from tests.support.homes import Home, homes, member
from tests.support.inside import run
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("region", "join", "cause"),
    [
        ("trial", "", "a copy of us/node-1"),
        ("trial", "join_in_file", "a copy of us/node-1"),
        ("us", "", "us/node-1 is running at"),
        ("us", "join", "us/node-1 is running at"),
    ],
)
def test_copy_is_refused_while_its_original_runs(
    tmp_path: Path, region: str, join: str, cause: str
) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            await cluster.copy_of_us()
            given: dict[str, Any] = {join: cluster.addresses["eu"]} if join else {}
            # The first start has given the copy an id of its own; `--found` may be copied too.
            for found in (False, False, True):
                with pytest.raises(ConfigError, match=cause) as refused:
                    await cluster.start("trial", region=region, found=found, **given)
            assert all(way in refused.value.hint for way in ("--separate", "--join"))
            assert cluster.member_count() == 2
            assert len(cluster.nodes["eu"].meshing.views()) == 1

    run(play)


def test_copy_joins_with_join_and_a_name_of_its_own(tmp_path: Path) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            await cluster.copy_of_us()
            await cluster.joined(await cluster.start("trial", join=cluster.addresses["eu"]))

    run(play)


def test_copy_counts_as_moved_once_its_original_is_gone(tmp_path: Path) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            await cluster.copy_of_us()
            await cluster.stop("us")
            with pytest.raises(ConfigError, match=r"a copy of .*us/n\.db"):
                await cluster.start("trial", region="us")
            shutil.rmtree(tmp_path / "us")
            await cluster.joined(await cluster.start("trial", region="us"))

    run(play)


def test_volume_on_another_machine_joins_with_its_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            await cluster.stop("us")
            monkeypatch.setattr(identity_check, "read_machine_id", lambda: "another")
            us = await cluster.start("us", join_in_file=cluster.addresses["eu"], found=True)
            await cluster.joined(us)
            assert us.memory.engine.node.predecessor is not None
            assert not us.memory.engine.membership.founding

    run(play)


def test_backup_of_a_running_node_joins_in_the_place_of_another(tmp_path: Path) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            runtime, backup = cluster.nodes["eu"].runtime, tmp_path / "backup"
            await runtime.in_store(lambda: runtime.store.backup(str(backup)))
            await cluster.lose_store("us")
            restore(backup, tmp_path / "us" / "n.db")
            with pytest.raises(ConfigError, match="a copy of eu/node-1"):
                await cluster.start("us")
            await cluster.joined(await cluster.start("us", join_in_file=cluster.addresses["eu"]))

    run(play)


def test_copy_that_starts_first_stops_when_the_cluster_returns(tmp_path: Path) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            await cluster.copy_of_us()
            await cluster.stop("us")
            await cluster.stop("eu")
            trial = await cluster.start("trial")
            assert await trial.memory.space("shop").get("price") == 10
            await cluster.start("eu")
            await trial.stopping.wait()
            assert "a copy of us/node-1" in str(trial.belonging.refusal)
            assert cluster.member_count() == 2

    run(play)


def test_moved_store_that_starts_first_joins_when_the_cluster_returns(tmp_path: Path) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            await cluster.copy_of_us()
            await cluster.stop("us")
            await cluster.stop("eu")
            shutil.rmtree(tmp_path / "us")
            moved = await cluster.start("trial", region="us")
            await cluster.start("eu")
            await cluster.joined(moved)

    run(play)


@pytest.mark.parametrize("is_moved", [True, False])
def test_copy_that_can_only_be_called_is_judged_when_a_member_calls(
    tmp_path: Path, is_moved: bool
) -> None:
    async def play() -> None:
        async with homes(tmp_path, "ab") as (called, caller):
            await called.start()
            await caller.start()
            await member(caller)
            await called.stop()
            (tmp_path / "elsewhere").mkdir()
            copy = Home(tmp_path / "elsewhere", "a", called.settings.listen, ())
            shutil.copytree(called.folder, copy.folder, dirs_exist_ok=True)
            if is_moved:
                shutil.rmtree(called.folder)
            await copy.start()
            try:
                if is_moved:
                    await member(copy)
                else:
                    await copy.node.stopping.wait()
                    assert "whose cluster is running" in str(copy.node.belonging.refusal)
                    assert len(caller.memory.engine.epoch.records) == 2
            finally:
                await copy.stop()

    run(play)


def test_copy_is_refused_after_a_program_has_opened_it(tmp_path: Path) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            async with attach(await cluster.copy_of_us()) as memory:
                assert await memory.space("shop").get("price") == 10
            with pytest.raises(ConfigError, match="a copy of us/node-1"):
                await cluster.start("trial")

    run(play)


def test_copy_that_a_program_has_founded_forgets_the_addresses(tmp_path: Path) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            async with Memory.open(await cluster.copy_of_us(), found=True) as memory:
                await memory.space("shop").put("price", 0)
            eu = cluster.nodes["eu"].memory.replica_id
            assert cluster.nodes["us"].meshing.saved_address(eu)
            assert not (await cluster.start("trial")).meshing.saved_address(eu)

    run(play)


def test_clone_with_the_same_machine_and_inodes_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            await cluster.copy_of_us()
            monkeypatch.setattr(identity_check.Fingerprint, "difference", lambda *_: "")
            with pytest.raises(ConfigError, match="us/node-1 is running at"):
                await cluster.start("trial", region="us")
            clone = await cluster.start("trial", separate=True)
            assert clone.memory.replica_id != cluster.nodes["us"].memory.replica_id

    run(play)


def test_separate_copy_shares_nothing_with_its_original(tmp_path: Path) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            await cluster.copy_of_us()
            with pytest.raises(ConfigError, match="cannot begin with the original's join"):
                await cluster.start("trial", separate=True, join_in_file=cluster.addresses["eu"])
            trial = await cluster.start("trial", separate=True)
            engine, us = trial.memory.engine, cluster.nodes["us"]
            await eventually(lambda: engine.epoch.members == {engine.replica_id}, "the evictions")
            assert await trial.memory.space("shop").get("price") == 10
            await trial.memory.space("shop").put("price", 0)
            ring = cluster.ring("trial").read_bytes()
            assert not load_ring(cluster.ring("trial")).is_related(load_ring(cluster.ring("us")))
            assert engine.node.identity != us.memory.engine.node.identity
            for separate in (True, False):
                await cluster.stop("trial")
                trial = await cluster.start("trial", separate=separate)
                assert trial.memory.replica_id == engine.replica_id
                assert cluster.ring("trial").read_bytes() == ring
            await cluster.stop("trial")
            with pytest.raises(ConfigError, match="belongs to the cluster"):
                await cluster.start("trial", **{"mesh.keyring": str(cluster.ring("us"))})  # type: ignore[arg-type]
            assert await us.memory.space("shop").get("price") == 10
            assert cluster.member_count() == 2

    run(play)


def test_member_cannot_be_separated(tmp_path: Path) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            await cluster.stop("us")
            ring = cluster.ring("us").read_bytes()
            with pytest.raises(ConfigError, match="--separate is for a copy"):
                await cluster.start("us", separate=True)
            assert cluster.ring("us").read_bytes() == ring

    run(play)
