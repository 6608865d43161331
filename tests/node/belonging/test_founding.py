"""A node that has lost its store founds no second cluster, and a member keeps to its key ring."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from crdtmem.errors import ConfigError
from crdtmem.node.belonging import founding, keeper
from crdtmem.node.health.findings import find_problems, not_ready
from crdtmem.node.peers.keyring import create_ring, load_ring, save_ring
from crdtmem.store.restore import restore
from tests.node.belonging.production import production
from tests.support.inside import run
from tests.support.waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.slow


def test_founder_without_its_store_waits_for_a_member(tmp_path: Path) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            await cluster.stop("us")
            await cluster.lose_store("eu")
            eu = await cluster.start("eu")
            assert not_ready(eu) == ["no member has admitted the node yet"]
            assert eu.memory.engine.membership.state_wait.is_waiting
            await cluster.start("us", join=eu.peers.address)
            await cluster.joined(eu)

    run(play)


def test_found_joins_while_a_member_answers(tmp_path: Path) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            await cluster.lose_store("eu")
            await cluster.joined(
                await cluster.start("eu", found=True, join=cluster.addresses["us"])
            )

    run(play)


def test_found_waits_while_a_node_with_another_ring_answers(tmp_path: Path) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            await cluster.lose_store("eu")
            cluster.ring("eu").unlink()
            create_ring(cluster.ring("eu"))
            eu = await cluster.start("eu", found=True, join=cluster.addresses["us"])
            assert not_ready(eu) == ["no member has admitted the node yet"]

    run(play)


def test_found_begins_anew_with_a_used_ring_if_no_member_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeper, "RETURN_S", 0.1)

    async def play() -> None:
        async with production(tmp_path) as cluster:
            await cluster.lose_store("us")
            await cluster.lose_store("eu")
            for found in (True, False):
                eu = await cluster.start("eu", found=found, join=cluster.addresses["us"])
                assert eu.memory.engine.cluster_id == eu.memory.replica_id
                await cluster.stop("eu")

    run(play)


def test_cluster_of_another_name_may_share_a_ring(tmp_path: Path) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            await cluster.stop("eu")
            cluster.settings("other")
            shutil.copy(cluster.ring("eu"), cluster.ring("other"))
            assert (await cluster.start("other", cluster="other")).memory.engine.epoch.is_member

    run(play)


def test_member_refuses_the_ring_of_another_cluster_unless_it_takes_it_over(tmp_path: Path) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            await cluster.start("lone")
            await cluster.stop("lone")
            await cluster.stop("eu")
            shutil.copy(cluster.ring("eu"), cluster.ring("lone"))
            for found in (False, True):
                with pytest.raises(ConfigError, match="belongs to the cluster"):
                    await cluster.start("lone", found=found, join=cluster.addresses["us"])
            await cluster.stop("us")
            for found in (True, False):
                assert (await cluster.start("lone", found=found)).memory.engine.epoch.is_member
                await cluster.stop("lone")

    run(play)


def test_second_founder_with_an_unrecorded_ring_is_not_ready(tmp_path: Path) -> None:
    async def play() -> None:
        async with production(tmp_path) as cluster:
            await cluster.stop("us")
            await cluster.lose_store("eu")
            ring = load_ring(cluster.ring("eu"))
            ring.owner = b""
            save_ring(cluster.ring("eu"), ring.dump())
            eu = await cluster.start("eu")
            us = await cluster.start("us", join=eu.peers.address)
            await eventually(lambda: eu.earlier_cluster_at, "the call of a member")
            assert not_ready(eu) == ["the node has founded a second cluster"]
            assert any(us.peers.address in one.message for one in find_problems(eu))
            assert not us.earlier_cluster_at

    run(play)


@pytest.mark.parametrize("returns", ["in time", "late"])
def test_founder_from_a_backup_notices_a_member_that_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, returns: str
) -> None:
    async def return_after_first_probe(*arguments: Any) -> Any:
        answers = await probe(*arguments)
        if returns == "in time" and "us" not in cluster.nodes:
            await cluster.start("us")
        return answers

    async def play() -> None:
        nonlocal cluster
        async with production(tmp_path) as cluster:
            runtime, backup = cluster.nodes["eu"].runtime, tmp_path / "backup"
            await runtime.in_store(lambda: runtime.store.backup(str(backup)))
            earlier = cluster.nodes["us"].memory.engine.cluster_id
            await cluster.stop("us")
            await cluster.lose_store("eu")
            restore(backup, tmp_path / "eu" / "n.db")
            monkeypatch.setattr(founding, "probe", return_after_first_probe)
            eu = await cluster.start("eu", found=True, join=cluster.addresses["us"])
            if returns == "in time":
                await cluster.joined(eu)
                assert eu.memory.engine.cluster_id == earlier
                return
            await cluster.start("us", join=eu.peers.address)
            await eventually(lambda: eu.earlier_cluster_at, "the call of a member")
            assert "the node has founded a second cluster" in not_ready(eu)

    cluster, probe = None, founding.probe
    monkeypatch.setattr(keeper, "RETURN_S", 0.1 if returns == "late" else PATIENCE_S)
    run(play)
