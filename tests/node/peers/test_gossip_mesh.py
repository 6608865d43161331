"""The mesh inside a node: ports, streams, clocks, keys, and defects."""

from __future__ import annotations

import asyncio
import socket
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from crdtmem.client.client import connect
from crdtmem.errors import ConditionFailed, ConfigError, StoreError, StoreFailed
from crdtmem.node.handlers.cluster import members_of, mesh_status, ring_of
from crdtmem.node.node import Node
from crdtmem.node.peers.gossip_mesh import MeshMember
from crdtmem.node.peers.keyring import load_ring, save_ring
from crdtmem.node.settings import parse_address
from crdtmem.store.sql.store import SqlStore
from gossip.effects import Remember, Warn
from gossip.errors import KeyringError, UnknownMember
from gossip.wire.keyring import Keyring, key_id
from gossip.wire.packet_codec import KEYS_MAXIMUM
from tests.support.cluster import free_ports
from tests.support.inside import alarms, alive, cluster, run, settings_of, started
from tests.support.waiting import eventually, eventually_answered


def install(node: Node, key: bytes) -> None:
    node.meshing.command(lambda mesh, now, wall: mesh.install_key(key, now, wall))


# ------------------------------------------------------------------ one port


def test_streams_and_datagrams_have_one_port(tmp_path: Path) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as node:
            driver = node.meshing.driver
            assert driver is not None
            assert driver.address == node.peers.address

    run(play)


def test_error_names_port_taken_for_datagrams(tmp_path: Path) -> None:
    async def play() -> None:
        (port,) = free_ports(1)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
            taken.bind(("127.0.0.1", port))
            with pytest.raises(ConfigError, match="no datagrams at"):
                await Node.start(settings_of(tmp_path, "n0", listen=f"127.0.0.1:{port}"))
        # Nothing of the failed start is left: neither lock nor port nor socket.
        async with started(settings_of(tmp_path, "n0", listen=f"127.0.0.1:{port}")) as node:
            assert parse_address(node.peers.address)[1] == port

    run(play)


def test_port_zero_selects_port_free_for_streams_and_datagrams(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first number that the kernel gives for streams is taken for datagrams."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        # A port that is free for datagrams may belong to a connection of another test.
        with socket.socket() as stream:
            stream.bind(("127.0.0.1", 0))
            number = stream.getsockname()[1]
            taken.bind(("127.0.0.1", number))

        async def play() -> None:
            loop = asyncio.get_running_loop()
            create = loop.create_server
            asked: list[int] = []

            async def first_there(make: Any, host: str, port: int, **more: Any) -> Any:
                asked.append(port)
                return await create(make, host, number if len(asked) == 1 else port, **more)

            monkeypatch.setattr(loop, "create_server", first_there)
            async with started(settings_of(tmp_path, "n0")) as node:
                assert len(asked) == 2
                assert parse_address(node.peers.address)[1] != number

        run(play)


def test_too_long_address_is_config_error(tmp_path: Path) -> None:
    """It used to be called a defect; and one that fitted only while the ring was small was one."""

    async def play() -> None:
        for length, fits in ((40, True), (60, False)):
            host = ".".join(["h" * length] * 4)
            settings = settings_of(tmp_path, "n0", advertise=f"{host}:7420")
            if fits:
                async with started(settings) as node:
                    for number in range(KEYS_MAXIMUM - 1):
                        install(node, bytes((number,)) * 32)
                    assert len(ring_of(node)["keys"]) == KEYS_MAXIMUM
                    assert mesh_status(node)["running"]
            else:
                with pytest.raises(ConfigError, match="cannot be told"):
                    await Node.start(settings, tune_gc=False)

    run(play)


# ------------------------------------------------------------------ what it tells the engine


@pytest.mark.slow
def test_status_shows_members_clocks_and_streams_of_mesh(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 3) as nodes:
            for node in nodes:
                others = {other.memory.replica_id for other in nodes} - {node.memory.replica_id}
                engine = node.memory.engine
                await eventually(lambda: set(engine.sync.by_replica) == others, "streams")  # noqa: B023
                await eventually(lambda: set(engine.skew.probed_us) == others, "clocks")  # noqa: B023
                # One machine has one clock; what is measured is how busy it is.
                assert all(abs(offset) < 1_000_000 for offset in engine.skew.probed_us.values())
                rows = members_of(node)
                assert [row["here"] for row in rows] == [True, False, False]
                assert {row["replica"] for row in rows[1:]} == {f"{one:016x}" for one in others}
                assert {row["node"] for row in rows} == {"here/n0", "here/n1", "here/n2"}
                assert all(row["member"] and row["state"] == "alive" for row in rows)
                gateways = sorted(row["gateway"] or "" for row in rows)
                assert gateways == ["", "active", "warm"]
                states = mesh_status(node)["states"]
                assert states == {"alive": 2, "suspect": 0, "dead": 0, "left": 0}

    run(play)


def test_peers_found_by_mesh_are_saved_in_store(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as nodes:
            for node in nodes:
                store = node.runtime.store
                await eventually(lambda: store.metadata().get("mesh"), "memory")  # noqa: B023

    run(play)


def test_peers_met_last_are_saved_at_stop(tmp_path: Path) -> None:
    """No member searches for a departed one, so it needs saved addresses to return."""

    async def play() -> None:
        settings = settings_of(tmp_path, "n0")
        async with started(settings) as node:
            mesh = node.meshing.mesh
            assert mesh is not None
            # Remembered at most every 30 s, so that this is not, by itself, while the node runs.
            mesh._local._pool.deadlines.set(("remember", 0), 1 << 60)
            mesh._local._rejoin.seek(77, "10.9.9.9:77")
        async with started(settings) as node:
            mesh = node.meshing.mesh
            assert mesh is not None
            assert mesh._local.knows(77)

    run(play)


def test_mesh_stops_searching_for_evicted_members(tmp_path: Path) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as node:
            mesh = node.meshing.mesh
            assert mesh is not None
            mesh._local._rejoin.seek(77, "10.9.9.9:77")
            node.memory.engine.epoch.settled[77] = 1
            await eventually(lambda: not mesh._local.knows(77), "an end of the search")

    run(play)


def test_every_start_is_new_incarnation_of_same_member(tmp_path: Path) -> None:
    async def play() -> None:
        lives = []
        for _ in range(3):
            async with started(settings_of(tmp_path, "n0")) as node:
                assert node.meshing.mesh is not None
                lives.append(node.meshing.mesh.me)
        assert len({life.member for life in lives}) == 1
        generations = [life.generation for life in lives]
        assert generations == sorted(set(generations))

    run(play)


def test_member_changes_are_streamed(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as nodes:
            one, two = nodes
            async with await connect(one.readiness()["control"]) as client:
                events = await client.events("member_changes", ())
                told = aiter(events)
                assert await anext(told) == ()
                await two.stop()
                (change,) = await anext(told)
                if change["state"] == "suspect":
                    # On a machine that is slow enough, one that leaves is late for a probe, too.
                    assert change["previous"] == "alive"
                    (change,) = await anext(told)
                assert change["node"] == "here/n1"
                assert change["replica"] == f"{two.memory.replica_id:016x}"
                assert change["state"] == "left"
                await events.close()
            await eventually(lambda: not one.meshing._watchers, "end of the watch")

    run(play)


def test_slow_watcher_of_members_loses_oldest_changes(tmp_path: Path) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as node:
            queue = node.meshing.watch()
            for number in range(1_500):
                node.meshing._tell_watchers({"number": number})
            assert queue.qsize() == 1_000
            assert queue.get_nowait() == {"number": 500}
            node.meshing.unwatch(queue)

    run(play)


def test_copy_with_own_replica_id_is_dialled(tmp_path: Path) -> None:
    async def play() -> None:
        knocked = asyncio.Event()

        async def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            knocked.set()
            writer.close()

        double = await asyncio.start_server(answer, "127.0.0.1", 0)
        host, port = double.sockets[0].getsockname()
        async with double, started(settings_of(tmp_path, "n0")) as node:
            mine = node.memory.replica_id
            places = {"address": node.peers.address, "other_address": f"{host}:{port}"}
            node.meshing._happened(Warn("doubled", "twice", {"member": mine + 1, **places}))
            assert not node.meshing._links.due_actions(0).dial, "others meet their own doubles"
            node.meshing._happened(Warn("doubled", "twice", {"member": mine, **places}))
            await eventually(knocked.is_set, "a knock")

    run(play)


def test_peers_are_saved_again_after_store_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as node:
            store = node.runtime.store
            put = store.put_metadata
            failed: list[int] = []

            def fail(values: Any) -> None:
                failed.append(1)
                raise OSError(28, "No space left on device")

            monkeypatch.setattr(store, "put_metadata", fail)
            node.meshing._happened(Remember(b"who"))
            await eventually(lambda: failed, "failure")
            monkeypatch.setattr(store, "put_metadata", put)
            node.meshing._keep_us = 0

            async def kept() -> bool:
                # On the store's thread, which may be opening it again.
                with suppress(StoreError):
                    return (await node.runtime.in_store(store.metadata)).get("mesh") == b"who"
                return False

            await eventually_answered(kept, "memory")

    run(play)


# ------------------------------------------------------------------ keys


def test_key_rotation_reaches_every_node_and_ring_file(tmp_path: Path) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as nodes:
            one, two = nodes
            fresh = b"n" * 32
            one.meshing.command(lambda mesh, now, wall: mesh.install_key(fresh, now, wall))
            await eventually(lambda: len(ring_of(two)["keys"]) == 2, "the key")
            number = int(next(k["key"] for k in ring_of(two)["keys"] if not k["primary"]), 16)
            await eventually(
                lambda: all(not key["missing"] for key in ring_of(one)["keys"]), "its spread"
            )
            one.meshing.command(lambda mesh, now, wall: mesh.use_key(number, now, wall))
            files = [tmp_path / "n0" / "store.db.keys", tmp_path / "ring1"]
            for file in files:
                await eventually(lambda: load_ring(file).primary.id == number, "the file")  # noqa: B023
            assert fresh.hex() not in str(ring_of(one)) + str(mesh_status(one))

    run(play)


@pytest.mark.sampled
@pytest.mark.parametrize("compromised", [False, True])
def test_streams_sealed_with_removed_key_are_reopened(tmp_path: Path, compromised: bool) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as nodes:
            one, two = nodes
            await eventually(lambda: all(node.peers._connections for node in nodes), "stream")
            (former,) = [key["key"] for key in ring_of(one)["keys"]]
            old, fresh = int(former, 16), key_id(b"n" * 32)
            sealed_by = [stream.key for stream in one.peers._connections.values()]
            assert sealed_by == [old]
            one.meshing.command(lambda mesh, now, wall: mesh.install_key(b"n" * 32, now, wall))
            await eventually(lambda: not any(k["missing"] for k in ring_of(one)["keys"]), "key")
            one.meshing.command(lambda mesh, now, wall: mesh.use_key(fresh, now, wall))
            await eventually(lambda: len(ring_of(one)["keys"][0]["sealing"]) == 2, "its use")
            assert [stream.key for stream in one.peers._connections.values()] == [old]
            one.meshing.command(
                lambda mesh, now, wall: mesh.remove_key(old, now, wall, compromised=compromised)
            )
            for node in nodes:
                await eventually(
                    lambda node=node: [s.key for s in node.peers._connections.values()] == [fresh],  # type: ignore[misc]
                    "stream under the new key",
                )
            await one.memory.space("team").put("city", "Rome")
            await two.memory.wait_for(await one.memory.joined(), timeout_ms=20_000)

    run(play)


def test_ring_that_cannot_be_saved_raises_alarm_and_stays_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as node:

            def full(path: Path, dumped: bytes) -> None:
                raise ConfigError(f"the key ring at {path} cannot be written", hint="make room")

            monkeypatch.setattr("crdtmem.node.peers.gossip_mesh.save_ring", full)
            node.meshing.command(lambda mesh, now, wall: mesh.install_key(b"n" * 32, now, wall))
            (said,) = alarms(node, "key ring")
            assert "cannot be written" in said
            assert len(ring_of(node)["keys"]) == 2

    run(play)


@pytest.mark.slow
def test_rotation_waits_for_a_node_that_cannot_save_the_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocked = [tmp_path / "ring1"]

    def save(path: Path, dumped: bytes) -> None:
        if path in blocked:
            raise ConfigError(f"the key ring at {path} cannot be written", hint="make room")
        save_ring(path, dumped)

    async def play() -> None:
        async with (
            cluster(tmp_path, 2) as (one, two),
            await connect(str(one.control.path)) as asked,
        ):
            (former,) = [key["key"] for key in ring_of(one)["keys"]]
            monkeypatch.setattr("crdtmem.node.peers.gossip_mesh.save_ring", save)
            fresh = int((await asked.call("rotate", ("install", None, 0)))["key"], 16)
            await eventually(lambda: two.meshing.ring_file_error, "failure")
            with pytest.raises(ConditionFailed, match="yet: here/n1"):
                await asked.call("rotate", ("use", fresh, 0))
            blocked.clear()
            await eventually(lambda: not two.meshing.ring_file_error, "second try")
            await eventually(lambda: not any(k["missing"] for k in ring_of(one)["keys"]), "key")
            await asked.call("rotate", ("use", fresh, 20_000))
            blocked.append(tmp_path / "n0" / "store.db.keys")
            with pytest.raises(ConditionFailed, match="cannot be written"):
                await asked.call("rotate", ("remove", int(former, 16), 20_000))

    run(play)


def test_ring_file_is_reloaded(tmp_path: Path) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as node:
            path, ring = tmp_path / "n0" / "store.db.keys", node.meshing.ring
            assert ring is not None
            assert not node.meshing.reload_ring()
            later = load_ring(path)
            later.install(b"n" * 32)
            later.use(key_id(b"n" * 32), [])
            path.write_bytes(later.dump())
            assert node.meshing.reload_ring()
            assert ring.primary.material == b"n" * 32
            # Of an unrelated ring a key is taken up, and does not seal: other nodes lack it.
            path.write_bytes(Keyring([b"o" * 32]).dump())
            assert node.meshing.reload_ring()
            assert ring.primary.material == b"n" * 32
            assert load_ring(path).ids == ring.ids
            assert len(ring.ids) == 3

    run(play)


def test_ring_on_read_only_mount_is_rotated_by_replacing_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: Path, dumped: bytes) -> None:
        raise ConfigError(f"the key ring at {path} cannot be written", hint="")

    async def play() -> None:
        async with (
            started(settings_of(tmp_path, "n0")) as node,
            connect(str(node.control.path)) as asked,
        ):
            monkeypatch.setattr("crdtmem.node.peers.gossip_mesh.save_ring", refuse)
            (former,) = [int(key["key"], 16) for key in ring_of(node)["keys"]]
            fresh = Keyring([b"n" * 32])
            (tmp_path / "n0" / "store.db.keys").write_bytes(fresh.dump())
            assert node.meshing.reload_ring()
            await asked.call("rotate", ("use", fresh.primary.id, 0))
            await asked.call("rotate", ("remove", former, 0))
            assert node.meshing.ring_file_error == ""
            with pytest.raises(ConditionFailed, match="cannot be written"):
                await asked.call("rotate", ("install", None, 0))

    run(play)


def test_key_rotation_is_refused_in_plain_text_mode(tmp_path: Path) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n0", mesh__plain_text=True)) as node:
            assert ring_of(node) == {"sealed": False, "members": 1, "keys": []}
            with pytest.raises(KeyringError):
                node.meshing.command(lambda mesh, now, wall: mesh.install_key(b"n" * 32, now, wall))

    run(play)


# ------------------------------------------------------------------ when it breaks


def test_node_serves_and_raises_alarm_after_mesh_defect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def play() -> None:
        async with cluster(tmp_path, 2) as nodes:
            one, two = nodes
            faults: list[Any] = []
            asyncio.get_running_loop().set_exception_handler(
                lambda _, context: faults.append(context)
            )

            def broken(now_us: int, wall_us: int) -> Any:
                raise RuntimeError("a planted defect")

            monkeypatch.setattr(one.meshing.mesh, "handle_timeout", broken)
            (said,) = await eventually(lambda: alarms(one, "mesh"), "alarm")
            assert "a planted defect" in said
            assert mesh_status(one)["running"] is False
            # What there is of streams stays, and so does what goes over them.
            await one.memory.space("team").put("city", "Rome")
            context = await one.memory.joined()
            await two.memory.wait_for(context, timeout_ms=20_000)
            assert await two.memory.space("team").get("city") == "Rome"
            assert len(alarms(one, "mesh")) == 1

    run(play)


def test_node_stops_although_mesh_cannot_announce_departure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def play() -> None:
        node = await Node.start(settings_of(tmp_path, "n0"), tune_gc=False)

        def broken(now_us: int, wall_us: int) -> Any:
            raise RuntimeError("a planted defect")

        monkeypatch.setattr(node.meshing.mesh, "leave", broken)
        await node.stop()
        assert node.runtime.closed
        (said,) = alarms(node, "mesh")
        assert "a planted defect" in said
        # Port, store and socket are free again.
        address = node.peers.address
        async with started(settings_of(tmp_path, "n0", listen=address)) as again:
            assert again.peers.address == address

    run(play)


def test_mesh_forgets_each_evicted_member_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as node:
            mesh = node.meshing.mesh
            assert mesh is not None
            forgotten: list[int] = []

            def forget(member: int, now_us: int, wall_us: int = 0) -> Any:
                forgotten.append(member)
                raise UnknownMember("nobody")

            monkeypatch.setattr(mesh, "forget", forget)
            node.memory.engine.epoch.settled[7] = 0
            await eventually(lambda: forgotten, "end of the search")
            node.memory.engine.epoch.settled[8] = 0
            await eventually(lambda: 8 in forgotten, "end of the next search")
            assert forgotten == [7, 8], "once each"

    run(play)


def test_stopped_mesh_refuses_commands(tmp_path: Path) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as node:
            assert node.meshing.driver is not None
            await node.meshing.driver.close()
            with pytest.raises(ConditionFailed, match="mesh"):
                node.meshing.command(lambda mesh, now, wall: mesh.install_key(b"n" * 32, now, wall))

    run(play)


# ------------------------------------------------------------------ the store


def test_mesh_reads_store_on_its_thread_at_start_and_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two threads in one session of PostgreSQL take each other's answers, and wait without end."""
    metadata, opens, threads = SqlStore.metadata, MeshMember.open, []

    def noting(store: SqlStore) -> Any:
        threads.append(threading.current_thread().name)
        return metadata(store)

    async def opened(meshing: MeshMember) -> None:
        await opens(meshing)
        monkeypatch.setattr(SqlStore, "metadata", noting)

    async def play() -> None:
        monkeypatch.setattr(MeshMember, "open", opened)
        async with started(settings_of(tmp_path, "n0")) as node:
            before = node.meshing.mesh
            node.meshing.restart()
            await eventually(lambda: node.meshing.mesh is not before, "the restart")
            assert set(threads) == {"crdtmem-store"}

    run(play)


@pytest.mark.slow
@pytest.mark.parametrize("is_repaired", [True, False])
def test_restart_of_mesh_waits_for_repair_of_store_or_end_of_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_repaired: bool
) -> None:
    refused = []

    def refuse() -> None:
        refused.append(1)
        raise StoreFailed("the server is away")

    async def play() -> None:
        async with cluster(tmp_path, 2) as (first, second):
            before = second.meshing.mesh
            monkeypatch.setattr(second.runtime.store, "metadata", refuse)
            second.meshing._restart(leave=False)
            await eventually(lambda: len(refused) > 3, "several attempts")
            assert second.meshing.mesh is before
            if is_repaired:
                monkeypatch.undo()
                await eventually(lambda: second.meshing.mesh is not before, "the restart")
                await eventually(lambda: alive(first) == alive(second) == 1, "sight of both")
            assert second.runtime.defect is None

    run(play)
