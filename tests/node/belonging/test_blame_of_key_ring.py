"""A node that waits for its admission blames its key ring only if a seed refuses that ring."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from crdtmem.node.node import Node
from crdtmem.node.peers import gossip_mesh
from crdtmem.node.peers.keyring import create_ring
from gossip.mesh import Mesh
from tests.support.cluster import free_ports
from tests.support.inside import alarms, alive, run, settings_of, started
from tests.support.waiting import eventually

BLAME = "has another key ring or cluster name"


@asynccontextmanager
async def waiting(
    folder: Path, port: int, seeds: list[int], ring: str = "ring", **given: Any
) -> AsyncIterator[Node]:
    """Run a node of a region of its own, which no member admits."""
    if not (folder / ring).exists():
        create_ring(folder / ring)
    given |= {"listen": f"127.0.0.1:{port}", "join": [f"127.0.0.1:{seed}" for seed in seeds]}
    given |= {"region": f"r{port}", "mesh__keyring": str(folder / ring)}
    async with started(settings_of(folder, f"n{port}", **given)) as node:
        yield node


def cause(node: Node) -> str:
    return node.meshing.admission_diagnosis()[0]


async def unanswered_exchange(node: Node) -> None:
    counters = node.meshing._sockets.counters
    await eventually(lambda: counters["exchanges unanswered"], "exchange without an answer")


def test_nodes_that_start_before_their_founder_do_not_blame_the_ring(
    short_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        ports = free_ports(3)
        async with waiting(short_folder, ports[0], ports) as first:
            with monkeypatch.context() as patch:
                # A node that has just started refuses frames for pools of which it knows no member.
                patch.setattr(Mesh, "receive_stream", lambda *_: [])
                async with waiting(short_folder, ports[1], ports) as second:
                    await unanswered_exchange(second)
                    patch.undo()
                    await eventually(lambda: alive(first) and alive(second), "sight of each other")
                    answers = f"a node answers at 127.0.0.1:{ports[0]}, with the right key ring"
                    assert answers in cause(second)
                    assert BLAME not in cause(first)

    run(scenario)


@pytest.mark.slow
def test_seed_that_is_too_busy_to_answer_does_not_blame_the_ring(short_folder: Path) -> None:
    async def scenario() -> None:
        own, seed = free_ports(2)
        with socket.create_server(("127.0.0.1", seed)):
            async with waiting(short_folder, own, [seed]) as node:
                await unanswered_exchange(node)
                assert cause(node) == f"no node answers at 127.0.0.1:{seed}"

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("difference", [{"ring": "other"}, {"cluster": "other"}])
def test_only_the_seed_that_refuses_the_seal_is_blamed_and_only_while_it_runs(
    short_folder: Path, difference: dict[str, str]
) -> None:
    async def scenario() -> None:
        own, seed, absent = free_ports(3)
        async with AsyncExitStack() as stack:
            async with waiting(short_folder, seed, [absent], **difference) as other:
                node = await stack.enter_async_context(waiting(short_folder, own, [seed, absent]))
                await eventually(lambda: BLAME in cause(node), "blame")
                assert cause(node) == f"a node listens at 127.0.0.1:{seed} and {BLAME}"
                # A stranger that dials a node says nothing about that node's seeds.
                assert cause(other) == f"no node answers at 127.0.0.1:{absent}"
            await eventually(lambda: BLAME not in cause(node), "end of the blame")

    run(scenario)


@pytest.mark.slow
def test_lone_node_names_neither_the_ring_nor_its_own_address(
    short_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        own, absent, single = free_ports(3)
        monkeypatch.setattr(gossip_mesh, "_NO_ANSWER_US", 0)
        async with waiting(short_folder, own, [own, absent]) as node:
            (said,) = await eventually(lambda: alarms(node, "mesh: alone"), "alarm")
            assert said.startswith(f"no node answers at 127.0.0.1:{absent}:")
            assert "key ring" not in said
        monkeypatch.setattr(gossip_mesh, "_NO_ANSWER_US", 3_600_000_000)
        async with waiting(short_folder, single, [single], advertise=f"localhost:{single}") as node:
            await eventually(lambda: node.meshing.mesh.is_own(f"127.0.0.1:{single}"), "own answer")
            monkeypatch.setattr(gossip_mesh, "_NO_ANSWER_US", 0)
            await eventually(lambda: not node.meshing._awaits_answer, "end of the wait")
            assert alarms(node, "mesh: alone") == []

    run(scenario)
