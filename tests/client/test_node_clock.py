"""A client whose clock is wrong gets the lifetimes and the times of its node."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from typing import Any

import pytest

from crdtmem.api.backend import NodeTime
from crdtmem.api.langgraph.threads import Threads
from crdtmem.cli import main
from crdtmem.client.client import Client, connect
from crdtmem.client.node_clock import NodeClock
from crdtmem.synchronous import connect_sync
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually, set_clock_ahead

HOUR_MS, DAY_MS, TTL_MS = 3_600_000, 86_400_000, 600_000
_true_ns = time.time_ns


class Machine:
    """A wall clock and a monotonic one, in seconds."""

    def __init__(self, wall_s: int) -> None:
        self.wall_s, self.monotonic_s = wall_s, 0
        self.clock = NodeClock(lambda: self.monotonic_s, lambda: self.wall_s * 1_000_000)
        self.clock.note(NodeTime(5_000_000_000, 4_000_000_000), 0)

    def shows_after(self, wall_s: int, monotonic_s: int) -> float:
        self.wall_s += wall_s
        self.monotonic_s += monotonic_s
        return self.clock.now_us() / 1e6


@pytest.mark.parametrize("wall_s", [1_400, 5_000, 8_600])
def test_clock_carries_the_nodes_time_on_and_asks_again_after_a_minute(monkeypatch, wall_s):
    machine = Machine(wall_s)
    assert machine.clock.recent() == (5_000_000_000, 4_000_000_000)
    assert (machine.shows_after(30, 30), machine.clock.is_outdated) == (5_030, False)
    assert machine.clock.recent() is None
    assert (machine.shows_after(31, 31), machine.clock.is_outdated) == (5_061, True)


@pytest.mark.parametrize(
    ("wall_s", "jump_s", "shown_s"),
    [(5_000, 900, 5_900), (5_000, -900, 5_000), (1_400, 3_600, 5_000)],
    ids=["suspended", "set back", "corrected"],
)
def test_clock_asks_again_after_a_jump(monkeypatch, wall_s, jump_s, shown_s):
    machine = Machine(wall_s)
    assert (machine.shows_after(jump_s, 0), machine.clock.is_outdated) == (shown_s, True)
    assert machine.clock.recent() is None


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with NodeProcess(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture(params=[-HOUR_MS, HOUR_MS], ids=["slow", "fast"])
def space(request: Any, node: NodeProcess, monkeypatch: pytest.MonkeyPatch) -> str:
    """Set this process's clock wrong; return the name of a new space."""
    set_clock_ahead(monkeypatch, request.param)
    return f"s{_true_ns()}"


def is_in(time_us: int | None, ms: int) -> bool:
    """Return whether a time is so far from now by the true clock."""
    return time_us is not None and abs(time_us / 1e3 - _true_ns() / 1e6 - ms) < 60_000


def lifetimes_ms(reading: Any) -> set[float]:
    return {(one.expires_at_us - one.physical_us) / 1_000 for one in reading.siblings}


def with_client(node: NodeProcess, body: Any) -> None:
    async def scenario() -> None:
        async with connect(node.url) as client:
            await body(client)

    asyncio.run(scenario())


@pytest.mark.slow
def test_each_datatype_lives_exactly_as_long_as_asked(node: NodeProcess, space: str) -> None:
    with connect_sync(node.url) as memory:
        held = memory.space(space)
        held.put("register", 1, ttl_ms=TTL_MS)
        held.update("updated", lambda _: 1, ttl_ms=TTL_MS)
        held.flag("flag").enable(ttl_ms=TTL_MS)
        held.set("set").update(["a", "b"], ttl_ms=TTL_MS)
        held.map("map").set("a", 1, ttl_ms=TTL_MS)
        with memory.transaction() as many:
            for number in range(50):
                many.space(space).log("log").append(number, ttl_ms=TTL_MS)
        assert lifetimes_ms(held.register("updated").read()) == {TTL_MS}
        for datatype in "register", "flag", "set", "map", "log":
            handle: Any = held.handle(datatype, datatype)
            assert lifetimes_ms(handle.read()) == {TTL_MS}
            handle.prolong(ttl_ms=2 * TTL_MS)
            assert all(is_in(one.expires_at_us, 2 * TTL_MS) for one in handle.read().siblings)


@pytest.mark.slow
def test_facts_tasks_and_threads_follow_the_node(node: NodeProcess, space: str) -> None:
    async def body(client: Client) -> None:
        held = client.space(space)
        added = await held.facts.add("The door code is 7", ttl_ms=TTL_MS)
        fact = await held.facts.get(added.id)
        assert fact.expires_at_us - fact.recorded_at_us == TTL_MS * 1_000
        assert is_in(fact.created_at_us, 0)
        await held.facts.update(added.id, text="The door code is 8", ttl_ms=2 * TTL_MS)
        assert is_in((await held.facts.get(added.id)).expires_at_us, 2 * TTL_MS)
        assert is_in((await held.tasks.add("later", delay_ms=TTL_MS)).due_us, TTL_MS)
        await held.tasks.add("soon", delay_ms=1)
        assert (await held.tasks.claim(worker="w")).value == "soon"
        until_ms = Threads(client, space, client, TTL_MS).until_ms
        assert 0.9 * TTL_MS < until_ms - _true_ns() / 1e6 < 1.3 * TTL_MS

    with_client(node, body)


@pytest.mark.slow
def test_commands_count_from_the_nodes_time(node: NodeProcess, space: str) -> None:
    def run(*arguments: str) -> None:
        with pytest.raises(SystemExit) as ended:
            main([*arguments, f"--node={node.url}"])
        assert ended.value.code == 0

    run("set", space, "code", "7", "--ttl=10m", f"--author={space}")
    run("keys", "create", space, "--expires-in=10m")
    with connect_sync(node.url) as memory:
        assert lifetimes_ms(memory.space(space).register("code").read()) == {TTL_MS}
        run("undo", f"--author={space}", "--since=5m")
        assert memory.space(space).get("code") is None

    async def body(client: Client) -> None:
        (key,) = [one for one in await client.call("api_keys", ()) if one["name"] == space]
        assert is_in(key["expires_us"], TTL_MS)

    with_client(node, body)


@pytest.mark.slow
def test_clock_that_jumps_ahead_abandons_no_blob_and_is_then_corrected(node, monkeypatch) -> None:
    async def body(client: Client) -> None:
        held = client.space("blobs")
        await held.map("film").set(["writes", "other"], client.now_us())
        await held.map("film").set(["writes", "old"], client.now_us() - 2_000 * DAY_MS)
        set_clock_ahead(monkeypatch, 3 * DAY_MS)
        await held.blob("film").write(b"short")
        assert list(await held.map("film").get("writes")) == ["other"]
        assert is_in(client.now_us(), 0)

    with_client(node, body)


@pytest.mark.slow
def test_client_asks_for_the_time_beside_its_next_call(node, monkeypatch) -> None:
    async def body(client: Client) -> None:
        set_clock_ahead(monkeypatch, DAY_MS)
        client.now_us()
        await client.joined()
        await eventually(lambda: is_in(client.now_us(), 0), "the node's time")

    with_client(node, body)
