"""A node's start and stop, full disks, ports in use and other failures around it."""

from __future__ import annotations

import asyncio
import json
import os
import resource
import signal
import time
from pathlib import Path
from typing import Any

import psutil
import pytest

from crdtmem.api.session import Session
from crdtmem.api.wire.framing import ERROR, RESULT, encode_body
from crdtmem.client.client import Client, connect
from crdtmem.crdt.features import FEATURES
from crdtmem.crdt.limits import DEFAULT_LIMITS, Limits
from crdtmem.errors import Closed, CrdtmemError, MalformedFrame, StoreError, Unreachable
from crdtmem.synchronous import SyncMemory
from tests.support.capabilities import needs
from tests.support.client_frames import frame_of_messages
from tests.support.processes import NodeFailed, NodeProcess
from tests.support.relays import hurried
from tests.support.waiting import eventually, eventually_answered


async def put_until_refused(session: Session, acknowledged: list[int]) -> CrdtmemError:
    """Write numbers until the node refuses one; return its refusal."""
    number = 0
    while True:
        try:
            await session.space("load").put(f"key-{number:06}", number)
        except CrdtmemError as error:
            return error
        acknowledged.append(number)
        number += 1


# ------------------------------------------------------------------ starting and stopping


def test_node_reports_ready_when_clients_can_connect(shared_node: NodeProcess) -> None:
    node = shared_node
    assert node.ready["region"] == "here"
    assert node.ready["control"] == node.url
    assert int(node.ready["replica"], 16) > 0
    assert node.ready["pid"] == node.pid
    with SyncMemory.connect(node.ready["control"]) as memory:
        assert f"{memory.replica_id:016x}" == node.ready["replica"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.slow)]
)
def test_stop_under_load_answers_all_clients_and_keeps_acknowledged_writes(
    node: NodeProcess, number: signal.Signals
) -> None:
    acknowledged: list[list[int]] = [[] for _ in range(8)]

    async def load() -> None:
        async with await connect(node.url, retry=False) as client:
            writers = [
                asyncio.create_task(put_until_refused(client.session(author=str(n)), mine))
                for n, mine in enumerate(acknowledged)
            ]
            await eventually(lambda: min(map(len, acknowledged)) > 20, "load")
            node.signal(number)
            refusals = await asyncio.gather(*writers)
            assert {type(refusal) for refusal in refusals} <= {Closed, Unreachable}

    asyncio.run(load())
    assert node.wait() == 0
    node.start()

    async def check() -> None:
        async with await connect(node.url) as client:
            keys = set(await client.space("load").keys())
            assert {f"key-{n:06}" for mine in acknowledged for n in mine} <= keys

    asyncio.run(check())


@pytest.mark.slow
def test_client_continues_after_node_restarts(node: NodeProcess) -> None:
    async def scenario() -> None:
        async with await connect(node.url, timeout_ms=20_000) as client:
            space = client.space("a")
            await space.put("key", 1)
            assert node.stop() == 0
            writing = asyncio.ensure_future(space.put("key", 2))
            reading = asyncio.create_task(client.joined())
            await asyncio.to_thread(node.start)
            await writing
            await reading
            assert await space.get("key") == 2

    asyncio.run(scenario())


@pytest.mark.slow
def test_restarted_node_removes_entries_that_expired_while_it_was_down(node: NodeProcess) -> None:
    async def scenario() -> None:
        async with await connect(node.url, timeout_ms=20_000) as client:
            code = client.space("a").register("code")
            await code.set("17", ttl_ms=300)
            expires_s = time.time() + 0.3
            node.kill()
            await eventually(lambda: time.time() > expires_s, "the expiry")
            await asyncio.to_thread(node.start)

            async def is_removed() -> bool:
                return (await code.history()).versions[-1].removed

            await eventually_answered(is_removed, "the removal of the expired entry")
            assert [one.removed for one in (await code.history()).versions] == [False, True]

    asyncio.run(scenario())


def test_stopped_node_is_reported_unreachable_by_deadline(node: NodeProcess) -> None:
    async def scenario() -> None:
        client = await connect(node.url)
        node.kill()
        calls = (client.space("a").put("key", 1), client.space("a").get("key"))
        with hurried(client, 1_000):
            errors = await asyncio.gather(*calls, return_exceptions=True)
        for error in errors:
            assert isinstance(error, Unreachable)
            assert error.hint
        await client.close()
        with pytest.raises(Closed):
            await client.joined()
        with pytest.raises(Unreachable):
            await connect(node.url, timeout_ms=1_000)

    asyncio.run(scenario())


def test_stop_verb_stops_node(node: NodeProcess) -> None:
    async def stop() -> None:
        async with await connect(node.url) as client:
            assert await client.call("stop", ()) is True

    asyncio.run(stop())
    assert node.wait() == 0


def test_second_node_on_same_store_is_refused(shared_node: NodeProcess, tmp_path: Path) -> None:
    node, other = shared_node, tmp_path / "other"
    other.mkdir()
    with pytest.raises(NodeFailed, match=str(node.pid)) as caught:
        NodeProcess(other, f"--store={node.store}").start()
    assert caught.value.code == 5
    with SyncMemory.connect(node.url) as memory:
        memory.space("a").put("key", 1)


@pytest.mark.slow
def test_error_names_port_in_use(shared_node: NodeProcess, tmp_path: Path) -> None:
    with pytest.raises(NodeFailed, match="cannot listen") as caught:
        NodeProcess(tmp_path, listen=shared_node.ready["listen"]).start()
    assert caught.value.code == 2
    assert not (tmp_path / "node.sock").exists()


@pytest.mark.slow
def test_plain_text_at_public_address_needs_permission(tmp_path: Path) -> None:
    with pytest.raises(NodeFailed, match="allow_public_listen") as caught:
        NodeProcess(tmp_path, "--advertise=127.0.0.1:7420", listen="0.0.0.0:0").start()
    assert caught.value.code == 2
    public = ["--set=allow_public_listen=true", "--advertise=127.0.0.1:7420"]
    with NodeProcess(tmp_path, *public, listen="0.0.0.0:0"):
        pass


@pytest.mark.slow
def test_error_names_folder_that_is_not_writable(tmp_path: Path) -> None:
    # Root may write into any folder but one that the kernel makes up.
    closed = Path("/sys/kernel") if os.geteuid() == 0 else tmp_path / "closed"
    if closed.parent == tmp_path:
        closed.mkdir(mode=0o500)
    with pytest.raises(NodeFailed, match=str(closed)) as caught:
        NodeProcess(tmp_path, f"--store=sqlite:///{closed}/store.db").start()
    assert caught.value.code == 5
    with pytest.raises(NodeFailed, match="control socket") as caught:
        NodeProcess(tmp_path, f"--control-socket={closed}/node.sock").start()
    assert caught.value.code == 5


# ------------------------------------------------------------------ a disk that fails


def test_node_with_full_disk_acknowledges_nothing_and_continues_after_space_is_freed(
    node: NodeProcess,
) -> None:
    needs("linux")
    process = psutil.Process(node.pid)
    used = sum(path.stat().st_size for path in node.folder.glob("store.db*"))

    async def status(client: Client) -> dict[str, Any]:
        found: dict[str, Any] = await client.call("status", ())
        return found

    async def scenario() -> None:
        acknowledged: list[int] = []
        async with await connect(node.url, retry=False) as client:
            process.rlimit(resource.RLIMIT_FSIZE, (used + 100_000, resource.RLIM_INFINITY))
            refusal = await put_until_refused(client.session(), acknowledged)
            assert isinstance(refusal, StoreError)
            assert refusal.hint
            # While it is broken: reads are served, the reason is shown, writes are refused.
            space = client.space("load")
            assert await space.get("key-000000") == 0
            broken = (await status(client))["broken"]
            assert broken is None or broken["code"].startswith("store")
            limit = (resource.RLIM_INFINITY, resource.RLIM_INFINITY)
            process.rlimit(resource.RLIMIT_FSIZE, limit)

            async def mended() -> bool:
                return (await status(client))["broken"] is None

            await eventually_answered(mended, "recovery")
            await client.session().space("load").put("after", True)
            keys = set(await space.keys())
            assert {f"key-{number:06}" for number in acknowledged} <= keys
            assert (await client.call("verify", (True,)))["problems"] == ()

    asyncio.run(scenario())
    assert node.stop() == 0


# ------------------------------------------------------------------ clients


def test_synchronous_client_works_on_event_loop(shared_node: NodeProcess) -> None:
    node = shared_node

    async def scenario() -> None:
        with SyncMemory.connect(node.url) as own:
            own.space("on-a-loop").put("k", 1)
        assert memory.space("on-a-loop").get("k") == 1

    memory = SyncMemory.connect(node.url)
    asyncio.run(scenario())
    memory.close()
    memory.close()
    with pytest.raises(Closed):
        memory.space("a")


def test_status_shows_replica_store_and_load(node: NodeProcess) -> None:
    with SyncMemory.connect(node.url) as memory:
        memory.space("a", "b").put("key", 1)
        status = memory.call("status", ())
    assert status.keys() >= {
        "alarms", "broken", "clients", "conflicts", "context", "digest", "digests", "spaces",
        "halted", "keys", "lag", "listen", "members", "node", "peers", "queues", "region",
        "replica", "store", "uptime_s", "vector", "version",
    }  # fmt: skip
    assert status["members"] == {node.ready["replica"]: "here"}
    assert status["vector"][node.ready["replica"]] >= 1
    assert set(status["digests"]) == {"a/b", "crdtmem"}
    assert status["store"]["size_bytes"] > 0
    json.dumps(status)


# ------------------------------------------------------------------ nodes that answer oddly


@pytest.mark.parametrize(
    "answer",
    [
        (1, 9, None),
        (1, ERROR, "no error"),
        (1, "result", None),
        ("1", RESULT, None),
        (0, ERROR, ("malformed_frame", "what", "do", {})),
    ],
)
def test_malformed_answer_fails_every_pending_call(tmp_path: Path, answer: Any) -> None:
    """Whatever comes instead of an answer, no call is left waiting."""
    path = tmp_path / "odd.sock"
    limits = {name: getattr(DEFAULT_LIMITS, name) for name in Limits.__slots__}
    greeting = {"limits": limits, "region": "odd", "replica": 1, "folds": [0], "time": [1, 1]}
    greeting |= {"features": sorted(FEATURES), "credits": {"requests": 100, "bytes": 1 << 20}}

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1 << 16)
        writer.write(frame_of_messages([encode_body((1, RESULT, greeting))]))
        await reader.readuntil(b"spaces")
        number = 2 if answer[0] == 1 else answer[0]
        writer.write(frame_of_messages([encode_body((number, *answer[1:]))]))
        await reader.read(1 << 16)
        writer.close()

    async def scenario() -> None:
        server = await asyncio.start_unix_server(serve, path)
        client = await connect(f"unix://{path}", timeout_ms=5_000, retry=False)
        calls = [client.joined(), client.spaces()]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert all(isinstance(outcome, MalformedFrame) for outcome in outcomes), outcomes
        await client.close()
        server.close()

    asyncio.run(scenario())


@pytest.mark.slow
def test_plain_call_ignores_progress_messages(shared_node: NodeProcess) -> None:
    async def scenario() -> None:
        async with await connect(shared_node.url) as client:
            for part in range(40):
                async with client.transaction() as opened:
                    keys = [f"{part}-{number}" for number in range(2_000)]
                    opened.put_many(("many",), dict.fromkeys(keys, part))
            assert (await client.call("verify", (True,)))["problems"] == ()

    asyncio.run(scenario())
