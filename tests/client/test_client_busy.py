"""A client's retries at nodes that are overloaded or refuse writes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from crdtmem.client.client import connect
from crdtmem.errors import CrdtmemError, Defect, Overloaded, ReplicaHalted
from crdtmem.memory.memory import Memory
from crdtmem.node.handlers.memory import memory_verbs
from crdtmem.node.handlers.request import Handler, VerbRequest
from tests.support.relays import hurried
from tests.support.served_memory import play, served
from tests.support.waiting import eventually

SPACE = ("busy",)


class Busy:
    """A verb that is too busy for the first calls, and says for how long."""

    def __init__(self, times: int, **details: Any) -> None:
        self.asked = 0
        self._times = times
        self._details = details

    def __call__(self, handler: Handler) -> Handler:
        def answer(request: VerbRequest, body: Any) -> None:
            self.asked += 1
            if self.asked <= self._times:
                raise Overloaded("too busy", hint="come back later", **self._details)
            handler(request, body)

        return answer


def test_client_retries_at_time_named_by_busy_node(carrier: str, tmp_path: Path) -> None:
    busy = Busy(3, retry_after_ms=20)

    def verbs(memory: Memory) -> dict[str, Handler]:
        usual = memory_verbs(memory)
        others = {
            verb: Busy(2, retry_after_ms=1)(usual[verb]) for verb in ("subscribe", "export", "keys")
        }
        return {"commit": busy(usual["commit"]), **others}

    async def scenario() -> None:
        async with served(carrier, tmp_path, verbs) as place, await connect(place.url) as client:
            loop = asyncio.get_running_loop()
            began_s = loop.time()
            await client.space(*SPACE).counter("n").increment()
            # Never before the time that the node named.
            assert loop.time() - began_s >= 0.06
            assert busy.asked == 4
            assert await client.space(*SPACE).counter("n").get() == 1
            feed = await client.changes(SPACE)
            await client.space(*SPACE).put("key", 1)
            assert (await anext(feed)).key == "key"
            assert await client.space(*SPACE).keys() == ["key"]
            assert len([record async for record in client.export(SPACE)]) == 2

    play(scenario)


def test_client_repeats_delete_while_entries_are_left(tmp_path: Path) -> None:
    unfinished = Busy(3, left=1_000)

    async def scenario() -> None:
        async with (
            served(
                "unix", tmp_path, lambda m: {"commit": unfinished(memory_verbs(m)["commit"])}
            ) as place,
            await connect(place.url) as client,
            await connect(place.url, retry=False) as impatient,
        ):
            with pytest.raises(Overloaded):
                await impatient.space(*SPACE).set("n").delete()
            await client.space(*SPACE).set("n").delete()
            assert unfinished.asked == 4

    play(scenario)


def test_feed_reconnects_at_time_named_by_busy_node(carrier: str, tmp_path: Path) -> None:
    begun = 0

    def verbs(memory: Memory) -> dict[str, Handler]:
        usual = memory_verbs(memory)["subscribe"]

        async def break_off(request: VerbRequest) -> None:
            await request.emit([memory.engine.replica.context.vector.flat(), []])
            raise Overloaded("too many streams", hint="come back later", retry_after_ms=1)

        def subscribe(request: VerbRequest, body: Any) -> None:
            nonlocal begun
            begun += 1
            if begun <= 3:
                request.run(break_off(request))
            else:
                usual(request, body)

        return {"subscribe": subscribe}

    async def scenario() -> None:
        async with served(carrier, tmp_path, verbs) as place, await connect(place.url) as client:
            feed = await client.changes(SPACE)
            await client.space(*SPACE).put("key", 1)
            assert (await anext(feed)).key == "key"
            assert begun == 4

    play(scenario)


@pytest.mark.parametrize(
    ("busy", "options"),
    [
        (Busy(1_000, retry_after_ms=60_000), {}),
        (Busy(1_000), {}),
        (Busy(1_000, retry_after_ms=1), {"retry": False}),
    ],
    ids=["beyond the deadline", "without a hint", "without retries"],
)
def test_client_without_retry_raises_overloaded_at_once(
    carrier: str, tmp_path: Path, busy: Busy, options: dict[str, Any]
) -> None:
    before = busy.asked

    async def scenario() -> None:
        async with (
            served(carrier, tmp_path, lambda m: {"read": busy(memory_verbs(m)["read"])}) as place,
            await connect(place.url, **options) as client,
        ):
            with pytest.raises(Overloaded):
                await client.space(*SPACE).get("key")
            assert busy.asked == before + 1

    play(scenario)


@pytest.mark.slow
def test_client_waits_while_node_prepares_long_answer(
    carrier: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("crdtmem.node.rpc.connection.BEAT_S", 0.05)
    timeout_s = 1.5

    def verbs(memory: Memory) -> dict[str, Handler]:
        usual = memory_verbs(memory)["member"]

        def member(request: VerbRequest, body: Any) -> None:
            usual(request, body)
            pack, due_s = request.pack, asyncio.get_running_loop().time() + 2 * timeout_s
            assert pack is not None

            async def pack_late(reading: Any) -> bytes:
                loop = asyncio.get_running_loop()
                await eventually(lambda: loop.time() > due_s, "the client's time-out")
                return await pack(reading)

            request.pack = pack_late

        return {"member": member}

    async def scenario() -> None:
        async with served(carrier, tmp_path, verbs) as place, await connect(place.url) as client:
            await client.space(*SPACE).map("plan").set("city", "Rome")
            with hurried(client, int(timeout_s * 1_000)):
                assert await client.space(*SPACE).map("plan").get("city") == "Rome"

    play(scenario)


def test_call_to_busy_node_raises_overloaded_by_deadline(carrier: str, tmp_path: Path) -> None:
    busy = Busy(1_000_000, retry_after_ms=50)

    async def scenario() -> None:
        async with (
            served(carrier, tmp_path, lambda m: {"read": busy(memory_verbs(m)["read"])}) as place,
            await connect(place.url) as client,
        ):
            with hurried(client, 1_000), pytest.raises(Overloaded):
                await client.space(*SPACE).get("key")
            assert 2 <= busy.asked <= 20

    play(scenario)


@pytest.mark.parametrize(
    "refusal",
    [ReplicaHalted("evicted"), pytest.param(Defect("stopped"), marks=pytest.mark.slow)],
    ids=["halted", "broken"],
)
def test_client_leaves_a_node_that_refuses_all_writes(
    carrier: str, tmp_path: Path, refusal: CrdtmemError
) -> None:
    """The data of the refusing node only gets older. Without another node, the call fails."""

    def refuse(request: VerbRequest, _: Any) -> None:
        request.set_exception(refusal)

    (tmp_path / "other").mkdir()

    async def scenario() -> None:
        async with (
            served(carrier, tmp_path, lambda _: {"commit": refuse}) as halted,
            served(carrier, tmp_path / "other") as other,
        ):
            async with await connect(halted.url) as client:
                with pytest.raises(type(refusal)):
                    await client.space(*SPACE).put("key", 1)
            async with await connect(halted.url, other.url) as client:
                assert client.replica_id == halted.memory.replica_id
                await client.space(*SPACE).put("key", 1)
                assert client.replica_id == other.memory.replica_id
            async with await connect(halted.url, f"unix://{tmp_path}/nobody.sock") as client:
                with hurried(client, 2_000), pytest.raises(type(refusal)):
                    await client.session(timeout_ms=100).space(*SPACE).put("key", 1)
                assert await client.space(*SPACE).get("key") is None

    play(scenario)
