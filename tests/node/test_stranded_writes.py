"""A node that cannot retire ends with an error only if writes would be lost with its store."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Policy, connect_sync
from crdtmem.node.health.findings import not_ready
from crdtmem.node.node import Node
from crdtmem.node.settings import Settings
from crdtmem.node.stranded_writes import stranded_writes_error
from tests.support.inside import run, settings_of, started
from tests.support.processes import NodeProcess
from tests.support.shard_fleet import fleet_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

_RETIRING = {"retire_on_stop": True, "retire_timeout_ms": 100}


def pod_settings(folder: Path, first: Node, name: str = "pod", **given: Any) -> Settings:
    joins = {"mesh__keyring": str(folder / "n0" / "store.db.keys"), "join": first.peers.address}
    return settings_of(folder, name, **joins | {"short_lived": True} | _RETIRING | given)


@asynccontextmanager
async def lasting_and_pod(folder: Path, **given: Any) -> AsyncIterator[tuple[Node, Node]]:
    async with (
        started(settings_of(folder, "n0", **_RETIRING)) as lasting,
        started(pod_settings(folder, lasting, **given)) as pod,
    ):
        await eventually(lambda: not not_ready(pod), "readiness")
        yield lasting, pod


async def acknowledged(writer: Node, holder: Node) -> None:
    engine, vector = writer.memory.engine, dict(writer.memory.engine.state.vector)
    await eventually(
        lambda: holder.memory.replica_id in engine.epoch.acknowledged_by(vector), "acknowledgement"
    )


async def terminated(node: Node) -> str:
    """Stop a node as SIGTERM does; return the error that it ends with, or an empty text."""
    node.stop_for("SIGTERM")
    await node.stopping.wait()
    await node.stop()
    return str(node.stranded or "")


_WRITES: dict[str, Callable[[Node], Awaitable[Any]]] = {
    "put": lambda node: node.memory.space("s").put("result", 2),
    "delete": lambda node: node.memory.space("s").delete("first"),
    "task": lambda node: node.memory.space("s").tasks.add("report"),
    "policy": lambda node: node.memory.space("s").set_policy(Policy(quota_keys=9)),
    "erasure": lambda node: node.memory.erase("vera", reason="asked"),
}


@pytest.mark.parametrize("write", _WRITES)
def test_pod_fails_if_it_stops_with_an_unacknowledged_write(tmp_path: Path, write: str) -> None:
    async def play() -> None:
        async with lasting_and_pod(tmp_path) as (lasting, pod):
            await pod.memory.space("s").put("first", 1)
            await acknowledged(pod, lasting)
            await lasting.stop()
            await _WRITES[write](pod)
            error = await terminated(pod)
            assert "lost if the store is deleted" in error
            assert "start the node on it again" in error

    run(play)


@pytest.mark.parametrize("writes", [False, True])
def test_pod_succeeds_without_retiring_if_no_write_is_at_stake(
    tmp_path: Path, writes: bool
) -> None:
    async def play() -> None:
        async with lasting_and_pod(tmp_path) as (lasting, pod):
            if writes:
                await pod.memory.space("s").put("first", 1)
                await acknowledged(pod, lasting)
            await lasting.stop()
            assert await pod.memory.space("s").tasks.claim(timeout_ms=1) is None
            assert await terminated(pod) == ""
            assert not pod.memory.engine.departure.has_proposed

    run(play)


def test_pod_fails_if_only_another_pod_holds_its_write_and_that_one_succeeds(
    tmp_path: Path,
) -> None:
    async def play() -> None:
        async with (
            lasting_and_pod(tmp_path) as (lasting, pod),
            started(pod_settings(tmp_path, lasting, "other")) as other,
        ):
            await eventually(lambda: not not_ready(other), "readiness")
            await acknowledged(other, pod)
            await lasting.stop()
            await pod.memory.space("s").put("result", 2)
            await acknowledged(pod, other)
            assert await terminated(pod)
            assert await terminated(other) == ""

    run(play)


def test_pod_fails_for_a_write_before_its_restart_and_succeeds_once_it_is_sent(
    tmp_path: Path,
) -> None:
    async def play() -> None:
        async with lasting_and_pod(tmp_path) as (lasting, pod):
            address = lasting.peers.address
            await lasting.stop()
            await pod.memory.space("s").put("result", 2)
        async with started(pod.settings) as again:
            assert await terminated(again)
        async with started(settings_of(tmp_path, "n0", listen=address)) as back:
            async with started(pod.settings) as again:
                await acknowledged(again, back)
                assert await terminated(again) == ""
            assert await back.memory.space("s").get("result") == 2

    run(play)


def test_pod_succeeds_if_its_proposal_is_unconfirmed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def play() -> None:
        async with lasting_and_pod(tmp_path, retire_timeout_ms=1_000) as (lasting, pod):
            await pod.memory.space("s").put("result", 2)
            departure, heir = pod.memory.engine.departure, lasting.memory.engine.replica
            stage = heir.stage
            # The heir joins nothing from the proposal on.
            monkeypatch.setattr(
                heir, "stage", lambda at: [] if departure.has_proposed else stage(at)
            )
            assert await terminated(pod) == ""

    caplog.set_level("INFO")
    run(play)
    assert "the eviction is unconfirmed" in caplog.text


def test_last_lasting_node_fails_for_the_writes_that_it_has_inherited(tmp_path: Path) -> None:
    async def play() -> None:
        async with lasting_and_pod(tmp_path, retire_timeout_ms=60_000) as (lasting, pod):
            await pod.memory.space("s").put("result", 2)
            assert await terminated(pod) == ""
            assert await terminated(lasting)

    run(play)


def test_pod_fails_if_it_stops_with_quarantined_writes(tmp_path: Path) -> None:
    async def play() -> None:
        async with lasting_and_pod(tmp_path, short_lived=False) as (lasting, node):
            await node.stop()
            async with started(settings_of(tmp_path, "pod", isolated=True)) as alone:
                await alone.memory.space("s").put("k", "only here")
            await lasting.memory.evict(node.memory.replica_id, forced=True)
            await eventually(lambda: len(lasting.memory.engine.epoch.members) == 1, "eviction")
            async with started(node.settings) as back:
                await eventually(lambda: len(lasting.memory.engine.epoch.members) == 2, "admission")
                await eventually(lambda: not not_ready(back), "readiness")
                assert "crdtmem rescue" in await terminated(back)

    run(play)


@pytest.mark.deep
def test_node_of_a_shard_does_not_count_on_the_nodes_of_another() -> None:
    async def play() -> None:
        async with fleet_of({"": [0]}, ("us",)) as fleet:
            await (await fleet.client(0, "us")).space("europe", "a").put("city", "Bonn")
            await fleet.split(0, 1, ("europe",), whole=True, regions=("us", "eu"))
            node = fleet.nodes[1, "us"]
            await acknowledged(node, fleet.nodes[1, "eu"])
            await fleet.stop(1, "eu")
            assert await stranded_writes_error(node.runtime) is None
            await node.memory.space("europe", "a").put("city", "Rome")
            assert await stranded_writes_error(node.runtime) is not None

    run(play)


@pytest.mark.parametrize(("retires", "code"), [(True, 4), (False, 0)])
def test_process_exits_with_4_only_if_it_was_to_retire(
    tmp_path: Path, retires: bool, code: int
) -> None:
    with NodeProcess(tmp_path, "--region=eu", f"--set=retire_on_stop={retires}") as node:
        with connect_sync(node.url) as client:
            client.space("s").put("result", 2)
        assert node.stop() == code
        assert ("lost if the store is deleted" in node.log()) == retires
