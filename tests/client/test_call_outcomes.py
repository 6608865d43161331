"""A client's call ends with the outcome of its operation when nodes fail or it is closed."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Context
from crdtmem.api.session import MemoryProtocol
from crdtmem.client.client import connect
from crdtmem.errors import Closed, DurabilityTimeout, NotCovered, ReplicaHalted, Unreachable
from crdtmem.membership.durability import DurabilityWaits
from crdtmem.memory.memory import Memory
from crdtmem.node.handlers.request import VerbRequest
from crdtmem.synchronous import SyncMemory
from tests.support.homes import TwoRegions
from tests.support.relays import Gate, hurried, serve, service_of
from tests.support.served_memory import play, served
from tests.support.serving import Served, run, serving
from tests.support.waiting import eventually, eventually_answered, wait_until

# --------------------------------------------------------------------------------------- closing


def test_closed_feed_raises_closed_in_its_reader(tmp_path: Path) -> None:
    """Closing a feed cancelled the task that was reading it."""

    async def run() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            service = service_of(memory)
            async with serve(service, "unix", tmp_path) as url, await connect(url) as client:
                events = await client.events("subscribe", (None, 10, None))
                await anext(events)
                reading = asyncio.ensure_future(anext(events))
                await asyncio.wait({reading}, timeout=0)
                await events.close()
                with pytest.raises(Closed):
                    await reading

    asyncio.run(run())


def test_subscription_closed_before_it_was_sent_ends_at_node(tmp_path: Path) -> None:
    """The cancellation overtook its request, and the node kept the subscription forever."""

    async def run() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            service = service_of(memory)
            async with serve(service, "unix", tmp_path) as url, await connect(url) as client:
                events = await client.events("subscribe", (None, 10, None))
                await events.close()
                await client.joined()
                (connection,) = service.connections
                await eventually(lambda: not connection._tasks, "an end of what was closed")

    asyncio.run(run())


def test_pending_synchronous_call_ends_when_memory_closes() -> None:
    """The event loop stopped under the call, and its thread waited forever."""
    memory = SyncMemory.open("memory:", tune_gc=False)
    raised: list[BaseException] = []

    def call() -> None:
        try:
            memory._loop.run(asyncio.Event().wait)
        except Closed as error:
            raised.append(error)

    thread = threading.Thread(target=call, daemon=True)
    thread.start()
    wait_until(lambda: asyncio.all_tasks(memory._loop.thread._loop), "the call")
    memory.close()
    thread.join(20)
    assert not thread.is_alive()
    assert raised


# -------------------------------------------------------------------------------------- failover


def test_refusal_is_reported_after_its_node_disconnected(tmp_path: Path) -> None:
    """The client reported ``Unreachable``, as if the write might have been committed."""
    socket = tmp_path / "served.sock"

    def refuse(request: VerbRequest, _: Any) -> None:
        socket.unlink()
        request.set_exception(ReplicaHalted("evicted", hint="ask another node"))

    async def scenario() -> None:
        nobody = f"unix://{tmp_path}/nobody.sock"
        async with (
            served("unix", tmp_path, lambda _: {"commit": refuse}) as halted,
            await connect(halted.url, nobody) as client,
        ):
            with hurried(client, 2_000), pytest.raises(ReplicaHalted, match="evicted"):
                await client.session(timeout_ms=100).space("s").put("key", 1)

    play(scenario)


@pytest.mark.deep
def test_refused_retry_after_lost_answer_is_reported_as_unreachable(tmp_path: Path) -> None:
    """The client reported ``NotCovered`` for a write that the lost node had committed."""

    def refuse(request: VerbRequest, _: Any) -> None:
        request.set_exception(NotCovered("this node is behind"))

    async def scenario() -> None:
        for name in ("first", "second"):
            (tmp_path / name).mkdir()
        gate = Gate(tmp_path / "gate.sock", tmp_path / "first" / "served.sock")
        async with (
            served("unix", tmp_path / "first") as first,
            served("unix", tmp_path / "second", lambda _: {"commit": refuse}) as second,
        ):
            await gate.open()
            async with await connect(gate.url, second.url) as client:
                counter = client.space("s").counter("n")
                await counter.increment()
                gate.swallowing = True
                counting = asyncio.ensure_future(counter.increment())

                async def count() -> int:
                    return int(await first.memory.space("s").counter("n").get())

                async def counted() -> bool:
                    return await count() == 2

                await eventually_answered(counted, "second increment")
                await gate.shut()
                with pytest.raises(Unreachable) as caught:
                    await counting
                assert caught.value.details["operation_id"]
                assert caught.value.details["refusal"] == NotCovered.code
                # A write that was sent to no other node is refused for certain.
                with pytest.raises(NotCovered):
                    await counter.increment()
                assert await count() == 2

    play(scenario)


def _cut_off(served: Served) -> str:
    """Let a node reach no other region; return its control socket's URL."""
    served.node.memory.engine.durability = DurabilityWaits(TwoRegions(), "eu")  # type: ignore[arg-type]
    return f"unix://{served.node.settings.control_socket}"


@pytest.mark.parametrize("remote", [False, True])
def test_write_with_durability_timeout_is_in_session_context(
    tmp_path: Path, *, remote: bool
) -> None:
    """A session forgot its own write, and could read a state without it after a failover."""

    async def write(memory: MemoryProtocol) -> None:
        session = memory.session(durability="all", timeout_ms=20)
        with pytest.raises(DurabilityTimeout) as late:
            await session.space("team").put("city", "Rome")
        wrote = Context.parse(late.value.details["context"])
        assert {memory.replica_id} <= set(wrote.vector)
        assert wrote <= session.context

    async def scene(served: Served) -> None:
        url = _cut_off(served)
        if not remote:
            await write(served.node.memory)
            return
        async with await connect(url) as client:
            await write(client)
            assert await served.node.memory.joined() <= client.seen

    run(tmp_path, scene)


def test_retried_write_with_durability_timeout_is_not_refused(tmp_path: Path) -> None:
    """A retried write that was durable too late was reported as refused."""

    async def scene(first: Served) -> None:
        (tmp_path / "second").mkdir()
        async with serving(tmp_path / "second") as second:
            path = Path(_cut_off(first).removeprefix("unix://"))
            gate = Gate(tmp_path / "gate", path)
            await gate.open()
            async with await connect(gate.url, _cut_off(second)) as client:
                gate.swallowing = True
                session = client.session(durability="all", timeout_ms=20)
                put = asyncio.ensure_future(session.space("team").put("city", "Rome"))
                await eventually(lambda: "commit" in gate.verbs, "a commit on its way")
                await gate.shut()
                with pytest.raises(DurabilityTimeout):
                    await put
                assert await second.node.memory.joined() <= client.seen

    run(tmp_path, scene)
