"""A node's incarnation follows that of a copy that has ended, and is durable before its use."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import crdtmem.node.peers.gossip_mesh
import crdtmem.node.peers.incarnation
from crdtmem.node.node import Node
from crdtmem.node.peers.topology import MESH_OFFSET
from gossip.driver import steady_us
from gossip.effects import Outlived
from gossip.messages import State
from gossip.pool.incarnation import SETTLING_US
from tests.support.inside import alarms, cluster, run, settings_of, started
from tests.support.waiting import eventually


def current_generation(node: Node) -> int:
    assert node.meshing.mesh is not None
    return node.meshing.mesh.me.generation


def test_node_starts_later_incarnation_after_its_copy_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All members refused the node for ever after its copy had left in a later generation."""
    clock_us = 0
    monkeypatch.setattr(crdtmem.node.peers.incarnation, "steady_us", lambda: steady_us() + clock_us)
    monkeypatch.setattr(crdtmem.node.peers.gossip_mesh, "steady_us", lambda: steady_us() + clock_us)

    async def play() -> None:
        nonlocal clock_us
        async with cluster(tmp_path, 2) as (one, two):
            member, before = two.memory.replica_id, current_generation(two)
            two.meshing.command(lambda _mesh, _now, _wall: [Outlived(before + 4)])
            await eventually(lambda: two.meshing._incarnation._schedule.due_us, "a claim")
            assert current_generation(two) == before, "it settles first"
            clock_us += 2 * SETTLING_US
            await eventually(lambda: current_generation(two) == before + 5, "the later generation")
            assert len(alarms(two, "mesh: outlived")) == 1

            def is_seen() -> bool:
                views = {view.record.member: view for view in one.meshing.views()}
                view = views[member]
                assert view.state is not State.LEFT
                return (view.record.generation, view.state) == (before + 5, State.ALIVE)

            await eventually(is_seen, "sight of the later life")
            assert two.memory.replica_id == member
            settings = two.settings
        async with started(settings) as again:
            assert again.memory.replica_id == member
            assert current_generation(again) == before + 6

    run(play)


def test_incarnation_starts_only_after_it_is_stored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock_us = 0
    monkeypatch.setattr(crdtmem.node.peers.incarnation, "steady_us", lambda: steady_us() + clock_us)
    monkeypatch.setattr(crdtmem.node.peers.gossip_mesh, "steady_us", lambda: steady_us() + clock_us)

    async def play() -> None:
        nonlocal clock_us
        async with started(settings_of(tmp_path, "n0")) as node:
            before, store = current_generation(node), node.runtime.store
            put = store.put_metadata
            refused: list[int] = []

            def refuse(items: Any) -> None:
                if MESH_OFFSET in items and not refused:
                    refused.append(1)
                    raise OSError("a planted fault")
                put(items)

            monkeypatch.setattr(store, "put_metadata", refuse)
            node.meshing.command(lambda _mesh, _now, _wall: [Outlived(before)])
            succession = node.meshing._incarnation._schedule
            await eventually(lambda: succession.due_us, "a claim")
            clock_us += 2 * SETTLING_US
            await eventually(lambda: refused and succession.due_us, "another claim")
            assert current_generation(node) == before
            clock_us += 3 * SETTLING_US
            await eventually(lambda: current_generation(node) == before + 1, "the later generation")

    run(play)
