"""A leaked key ring: what it opens, and how revocation and exchange end that."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from crdtmem.client.client import Client, connect
from crdtmem.errors import ConditionFailed, ReplicaHalted
from crdtmem.node.handlers.cluster import ring_of
from crdtmem.node.node import Node
from crdtmem.node.peers.gossip_mesh import MeshMember
from crdtmem.node.peers.keyring import load_ring, node_key_path, save_ring
from crdtmem.node.settings import Settings
from gossip.messages import State
from gossip.wire.keyring import Keyring
from tests.gossip.members import LiveMember
from tests.node.peers.stream_owner import Owner
from tests.support.inside import alive, cluster, run, settings_of, started
from tests.support.processes import crdtmem
from tests.support.waiting import eventually, eventually_answered

_WAIT_MS = 20_000


async def client_of(node: Node) -> Client:
    return await connect(f"unix://{node.control.path}", timeout_ms=_WAIT_MS)


async def rotated(client: Client, action: str, key: Any = None) -> dict[str, Any]:
    ring: dict[str, Any] = await client.call("rotate", (action, key, _WAIT_MS), wait_ms=_WAIT_MS)
    return ring


async def exchanged(client: Client, ending: str) -> None:
    """Exchange the primary for a fresh key, and end the former by ``ending``."""
    installed = await rotated(client, "install")
    former = next(key["key"] for key in installed["keys"] if key["primary"])
    await rotated(client, "use", int(installed["key"], 16))
    await rotated(client, ending, int(former, 16))


async def opens(node: Node, leaked: Keyring) -> Owner | None:
    """Dial a node with a ring; return the owner of the stream if the node let it in."""
    host, _, port = node.peers.address.rpartition(":")
    thief = Owner(leaked, label=node.settings.cluster)
    loop = asyncio.get_running_loop()
    await loop.create_connection(lambda: thief.new("there"), host, int(port))
    await eventually(lambda: thief.announced or thief.lost_ones, "an answer")
    return thief if thief.announced else None


def test_compromised_removal_ends_removed_keys_and_their_streams(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as nodes:
            leaked = load_ring(tmp_path / "ring1")
            client = await client_of(nodes[0])
            await exchanged(client, "remove")
            thieves = [await opens(node, leaked) for node in nodes]
            (removed,) = (await client.call("keyring", ()))["removed"]
            assert removed["key"] == f"{leaked.primary.id:08x}"

            await exchanged(client, "remove_compromised")
            for node, thief in zip(nodes, thieves, strict=True):
                assert thief is not None, "a removed key opens streams within its grace"
                await eventually(lambda thief=thief: thief.lost_ones, "end of its stream")  # type: ignore[misc]
                assert await opens(node, leaked) is None
            assert not (await client.call("keyring", ()))["removed"]
            await client.close()

    run(play)


def test_revoked_key_opens_nothing_on_any_node(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as nodes:
            leaked = load_ring(tmp_path / "ring1")
            client = await client_of(nodes[0])
            await exchanged(client, "remove")
            thief = await opens(nodes[1], leaked)
            assert thief is not None
            ring = await rotated(client, "revoke", leaked.primary.id)
            assert len(ring["keys"]) == 1
            assert not ring["removed"]
            await eventually(lambda: thief.lost_ones, "end of its stream")
            assert await opens(nodes[1], leaked) is None
            await client.close()

    run(play)


@pytest.mark.slow
def test_exchanged_ring_reaches_members_but_not_holder_of_leaked_ring(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 3) as nodes:
            leaked = load_ring(tmp_path / "ring1")
            client = await client_of(nodes[0])
            thief = await opens(nodes[1], leaked)
            assert thief is not None
            for node in nodes:
                await eventually(lambda node=node: knows_all(node, 3), "public keys")  # type: ignore[misc]
            ring = await rotated(client, "exchange")
            assert [key["key"] for key in ring["keys"]] == [ring["key"]]
            await eventually(lambda: thief.lost_ones, "end of its stream")
            for node in nodes:
                assert node.meshing.ring is not None
                assert node.meshing.ring.ids == (int(ring["key"], 16),)
                assert await opens(node, leaked) is None
            await client.close()

    run(play)


@pytest.mark.slow
def test_exchanging_node_announces_its_key_once_members_can_read_that(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as nodes:
            held: list[list[tuple[int, ...]]] = []
            announce = MeshMember.announce

            def noted(meshing: MeshMember) -> None:
                held.append([node.meshing.ring.ids for node in nodes if node.meshing.ring])
                announce(meshing)

            monkeypatch.setattr(MeshMember, "announce", noted)
            for node in nodes:
                await eventually(lambda node=node: knows_all(node, 2), "public keys")  # type: ignore[misc]
            client = await client_of(nodes[0])
            key = int((await rotated(client, "exchange"))["key"], 16)
            assert held == [[(key,), (key,)]]
            await eventually(lambda: not ring_of(nodes[1])["keys"][0]["missing"], "announcement")
            await client.close()

    run(play)


def knows_all(node: Node, count: int) -> bool:
    return len(node.memory.engine.epoch.identities()) == count


@pytest.mark.slow
def test_offline_member_gets_exchanged_ring_by_its_key_pair(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as nodes:
            shutil.copy(tmp_path / "ring1", tmp_path / "ring2")
            given = {"mesh__keyring": str(tmp_path / "ring2"), "join": nodes[0].peers.address}
            away = settings_of(tmp_path, "away", **given)
            async with started(away):
                for node in nodes:
                    await eventually(lambda node=node: knows_all(node, 3), "public keys")  # type: ignore[misc]
            await eventually(lambda: alive(nodes[0]) == 1, "farewell")
            client = await client_of(nodes[0])
            ring = await rotated(client, "exchange")
            async with started(away) as back:
                await eventually(lambda: back.meshing.ring.ids == nodes[0].meshing.ring.ids, "ring")  # type: ignore[union-attr]
                assert f"{load_ring(tmp_path / 'ring2').primary.id:08x}" == ring["key"]
                await eventually(lambda: back.memory.engine.sync.by_replica, "stream")
            await client.close()

    run(play)


def test_excluded_node_is_not_ready_and_names_the_cause(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 3) as nodes:
            for node in nodes:
                await eventually(lambda node=node: knows_all(node, 3), "public keys")  # type: ignore[misc]
            one, _, shut_out = nodes
            client, there = await client_of(one), await client_of(shut_out)
            await client.call("exclude", (shut_out.memory.replica_id, _WAIT_MS), wait_ms=_WAIT_MS)

            async def alarms() -> list[dict[str, Any]]:
                health = await there.call("health", ())
                is_named = "the node was excluded from the cluster" in health["reasons"]
                return [alarm for alarm in health["alarms"] if is_named]

            found = await eventually_answered(alarms, "alarm of the excluded node")
            (alarm,) = [alarm for alarm in found if alarm["name"] == "not_admitted"]
            assert str(node_key_path(shut_out.settings)) in alarm["remedy"]
            health = await client.call("health", ())
            assert "excluded" not in str(health)
            await client.close()
            await there.close()

    run(play)


async def member_away(folder: Path, nodes: list[Node]) -> tuple[Settings, int]:
    """Admit a third member and stop it; return its settings, with an own ring file, and id."""
    shutil.copy(folder / "ring1", folder / "ring2")
    given = {"mesh__keyring": str(folder / "ring2"), "join": nodes[0].peers.address}
    settings = settings_of(folder, "away", **given)
    async with started(settings) as member:
        for node in nodes:
            await eventually(lambda node=node: knows_all(node, 3), "public keys")  # type: ignore[misc]
        number = member.memory.replica_id
    await eventually(lambda: alive(nodes[0]) == 1, "farewell")
    return settings, number


def test_excluded_node_refuses_writes_and_serves_reads_also_after_a_restart(tmp_path: Path) -> None:
    async def refuses_writes(node: Node) -> None:
        space = node.memory.space("notes")
        with pytest.raises(ReplicaHalted, match="excluded this node"):
            await space.register("late").set(2)
        assert await space.register("early").get() == 1

    async def play() -> None:
        async with cluster(tmp_path, 2) as nodes:
            away, number = await member_away(tmp_path, nodes)
            client = await client_of(nodes[0])
            async with started(away) as shut_out:
                await eventually(lambda: alive(nodes[0]) == 2, "return")
                await shut_out.memory.space("notes").register("early").set(1)
                await client.call("exclude", (number, _WAIT_MS), wait_ms=_WAIT_MS)
                await eventually(lambda: shut_out.meshing.is_excluded, "notice of the exclusion")
                await refuses_writes(shut_out)
            await client.close()
        # No member runs that could tell it again.
        async with started(away) as again:
            await refuses_writes(again)

    run(play)


@pytest.mark.slow
def test_excluded_node_that_returns_with_its_former_ring_names_the_cause(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as nodes:
            away, number = await member_away(tmp_path, nodes)
            client = await client_of(nodes[0])
            await client.call("exclude", (number, _WAIT_MS), wait_ms=_WAIT_MS)
            await client.close()
            async with started(away) as back:
                await eventually(lambda: back.meshing.is_excluded, "notice of the exclusion")
                back.health.check()
                health = back.health.as_value()
                assert health["reasons"] == ["the node was excluded from the cluster"]
                (alarm,) = health["alarms"]
                assert alarm["name"] == "not_admitted"
                assert str(node_key_path(away)) in alarm["remedy"]

    run(play)


@pytest.mark.slow
def test_evicted_node_that_returns_after_an_exchange_names_cause_and_remedy(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as nodes:
            away, number = await member_away(tmp_path, nodes)
            client = await client_of(nodes[0])
            await client.call("evict", (number, False), wait_ms=_WAIT_MS)
            epoch = nodes[0].memory.engine.epoch
            await eventually(lambda: number in epoch.settled, "eviction")
            await exchanged(client, "revoke")
            async with started(away) as back:
                await eventually(lambda: back.meshing.is_evicted, "notice of the eviction")
                back.health.check()
                health = back.health.as_value()
                assert health["reasons"] == ["the node was evicted from the cluster"]
                (alarm,) = health["alarms"]
                assert "start it with a copy of the present key ring" in alarm["remedy"]
            shutil.copy(tmp_path / "ring1", tmp_path / "ring2")
            async with started(away) as back:

                def is_back() -> bool:
                    memory = back.memory
                    return memory.replica_id != number and memory.engine.epoch.is_member

                await eventually(is_back, "admission under a new replica id")
                assert not back.meshing.is_evicted
            await client.close()

    run(play)


@pytest.mark.slow
def test_excluded_member_gets_no_key_and_no_stream_even_with_a_valid_ring(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 3) as nodes:
            one, two, shut_out = nodes
            for node in nodes:
                await eventually(lambda node=node: knows_all(node, 3), "public keys")  # type: ignore[misc]
            client = await client_of(one)
            number = shut_out.memory.replica_id
            ring = await client.call("exclude", (number, _WAIT_MS), wait_ms=_WAIT_MS)
            key = int(ring["key"], 16)
            for node in (one, two):
                assert node.meshing.ring is not None
                assert node.meshing.ring.ids == (key,)
                await eventually(
                    lambda node=node: number not in node.memory.engine.sync.by_replica,  # type: ignore[misc]
                    "end of its streams",
                )
                assert node.memory.engine.epoch.excluded.keys() == {number}
            assert shut_out.meshing.ring is not None
            assert key not in shut_out.meshing.ring.ids

            # A copy of the new ring does not help the node, under whatever replica id.
            settings = shut_out.settings
            await shut_out.stop()
            save_ring(tmp_path / "ring2", load_ring(tmp_path / "ring1").dump())
            async with started(settings) as again:
                refused = lambda: any(  # noqa: E731
                    "was excluded" in str(row["error"]) for row in again.peers.status()
                )
                await eventually(refused, "refusal")
                assert not again.memory.engine.sync.by_replica

                # It takes part in the mesh with that copy, and still gets no later key.
                await eventually(lambda: alive(again) == 2, "the mesh of the excluded node")
                with pytest.raises(ConditionFailed, match="excluded"):
                    await rotated(client, "install")
                done = await asyncio.to_thread(
                    crdtmem, "keyring", "rotate", "--json", "--node", str(one.control.path)
                )
                assert done.returncode == 0, done.stdout
                later = int(json.loads(done.stdout)["key"], 16)
                assert all(node.meshing.ring.ids == (later,) for node in (one, two))  # type: ignore[union-attr]
                await eventually(lambda: alive(again) == 0, "end of its mesh")
                assert again.meshing.ring is not None
                assert later not in again.meshing.ring.ids

                # So does a new ring that an operator puts in place of the old one.
                mounted = Keyring([b"m" * 32])
                save_ring(tmp_path / "n0" / "store.db.keys", mounted.dump())
                assert one.meshing.reload_ring()
                await eventually(lambda: two.meshing.ring.ids == mounted.ids, "the mounted key")  # type: ignore[union-attr]
                assert mounted.primary.id not in again.meshing.ring.ids
            await client.close()

    run(play)


@pytest.mark.slow
def test_holder_of_the_leaked_ring_in_the_mesh_is_not_sent_the_new_key(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2, "test") as nodes:
            for node in nodes:
                await eventually(lambda node=node: knows_all(node, 2), "public keys")  # type: ignore[misc]
            leaked = load_ring(tmp_path / "ring1")
            thief = LiveMember(7, region="here", ring=load_ring(tmp_path / "ring1"))
            await thief.start([node.peers.address for node in nodes])
            client = await client_of(nodes[0])
            try:
                for node in nodes:
                    await eventually(lambda node=node: alive(node) == 2, "sight of the thief")  # type: ignore[misc]
                # An ordinary new key is told to everybody in the mesh.
                await rotated(client, "install")
                assert thief.ring is not None
                await eventually(lambda: len(thief.ring.ids) == 2, "the installed key")  # type: ignore[union-attr]

                fresh = int((await rotated(client, "exchange"))["key"], 16)
                views = thief.mesh.members
                await eventually(
                    lambda: all(view.state >= State.DEAD for view in views()), "end of its mesh"
                )
                assert fresh not in thief.ring.ids
                assert leaked.primary.id in thief.ring.ids
                assert all(node.meshing.ring.ids == (fresh,) for node in nodes)  # type: ignore[union-attr]
            finally:
                await thief.driver.close()
                await client.close()

    run(play)
