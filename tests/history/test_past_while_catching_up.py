"""Reads of the past gave wrong answers if a snapshot or fetched history arrived during the call.

Each read is repeated with the arrival before its first step, before its second, and so on. It must
answer as a memory that was always there, or refuse; once the history is whole, it must answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from crdtmem import ConditionFailed, Context, HistoryGap, Memory, NotCaughtUp, connect
from crdtmem.api.streams.audit import audit
from crdtmem.api.undo import undo
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.history import written_keys
from crdtmem.replica.changes import Part
from crdtmem.runtime.subjects import scrub
from tests.history.past_worlds import PastWorld
from tests.support.away import (
    Send,
    before_step,
    between,
    send_batches,
    send_history,
    send_snapshot,
    two_memories,
)
from tests.support.inside import settings_of, started
from tests.support.waiting import PATIENCE_S, eventually_answered


@dataclass
class Scene:
    """An agent wrote from ``since_us`` on, and ``away`` has its writes up to ``moment``."""

    present: Memory
    away: Memory
    since_us: int
    moment: Context
    dot: str


async def _write(memory: Memory, author: str, drink: str) -> str:
    space = memory.session(author=author, about="ann").space("s")
    await space.facts.of(user="ann").add(f"Ann drinks {drink}.", key="drink")
    await memory.session(author=author).space("s").counter("cups").increment(len(drink))
    return (await space.put("drink", drink)).dot


@asynccontextmanager
async def _scene() -> AsyncIterator[Scene]:
    async with two_memories() as (present, away):
        space = present.space("s")
        await _write(present, "ada", "tea")
        await space.put("deleted", "by the agent")
        await present.session(about="vera").space("s").put("ticket", "of vera")
        since_us = between(present)
        dot, moment = await _write(present, "agent", "ink"), await present.joined()
        (fact,) = await space.facts.of(user="ann").get_all()
        basis = {"facts": [fact.id], "context": str(moment)}
        await space.stream("orders").publish("ink", key="order", headers={"basis": basis})
        await send_batches(present, away)
        for drink in ("glue", "paint"):
            await _write(present, "agent", drink)
        await present.session(author="agent").space("s").delete("deleted")
        yield Scene(present, away, since_us, moment, dot)


# ------------------------------------------------------------------ reads


async def _undo(memory: Memory, scene: Scene, *, dry_run: bool = False) -> Any:
    cut: list[Any] = []
    asked: dict[str, Any] = {"author": "agent", "since": scene.since_us, "dry_run": dry_run}
    undone = await undo(memory, memory.session(author="ops"), on_cut=cut.append, **asked)
    return cut, [(one.key, one.undone, one.left) for one in undone]


async def _preview(memory: Memory, scene: Scene) -> Any:
    return await _undo(memory, scene, dry_run=True)


async def _versions(memory: Memory, _: Scene, keys: tuple[str, ...] = ("drink",)) -> Any:
    pages = await asyncio.gather(*[memory.history("s", "register", key) for key in keys])
    if any(page.missing for page in pages):
        raise HistoryGap("the page says that it is incomplete")
    return [[(one.value, one.superseded) for one in page.versions] for page in pages]


async def _versions_of_two_keys(memory: Memory, scene: Scene) -> Any:
    return await _versions(memory, scene, ("drink", "deleted"))


async def _key(memory: Memory, scene: Scene) -> Any:
    return await memory.space("s").counter("cups").get(as_of=await memory.moment(dot=scene.dot))


async def _facts(memory: Memory, scene: Scene) -> Any:
    return [str(one) for one in await memory.space("s").facts.of(user="ann").as_of(scene.moment)]


async def _recall(memory: Memory, scene: Scene) -> Any:
    facts = memory.space("s").facts.of(user="ann")
    return (await facts.assemble("Ann drinks?", budget_tokens=50, as_of=scene.moment)).text


async def _audit(memory: Memory, _: Scene) -> Any:
    return [one["known"] for one in await audit(memory, ("s",), "order")]


async def _export(memory: Memory, _: Scene) -> Any:
    return sorted([repr(one) async for one in memory.export(about="ann", history=True)])


async def _feed(memory: Memory, scene: Scene) -> Any:
    keys = list[str]()
    async with await memory.changes("s", after=scene.moment, redacted=True) as feed:
        # A part may end amid the batches that have just arrived, so the end is read anew.
        while not await memory.joined() <= feed.cursor:
            part = await feed.next()
            assert isinstance(part, Part)
            keys += [one.key for one in part.changes if one.author == "agent"]
    return keys


# ------------------------------------------------------------------ arrivals


@pytest.fixture(autouse=True)
def _hurried_erasure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub, "_SOON_US", 1_000)


async def _erase(_: Memory, memory: Memory) -> None:
    erasure = await memory.erase("vera", reason="asked")

    async def is_rewritten() -> Any:
        return (await memory.receipt(erasure))["acknowledgements"]

    await eventually_answered(is_rewritten, "rewritten log")


_ARRIVALS: dict[str, tuple[list[Send], list[Send]]] = {
    "batches": ([], [send_batches]),
    "snapshot": ([], [send_snapshot]),
    "history": ([send_snapshot], [send_history]),
    "snapshot_and_history": ([], [send_snapshot, send_history]),
    "erasure": ([send_batches], [_erase]),
}
"""What has arrived before the call, and what arrives during it."""


async def _answer(read: Any, memory: Memory, scene: Scene) -> Any:
    """Return the answer of a read, or ``None`` for a refusal."""
    try:
        return await read(memory, scene)
    except (HistoryGap, NotCaughtUp) as error:
        refusal = error
    assert refusal.details.get("cause", "snapshot") == "snapshot"
    return None


@pytest.mark.deep
@pytest.mark.parametrize("arrival", _ARRIVALS)
@pytest.mark.parametrize(
    "read",
    [_preview, _versions, _versions_of_two_keys, _key, _facts, _recall, _audit, _export, _feed],
)
def test_read_is_right_or_refused_at_every_step(read: Any, arrival: str) -> None:
    earlier, during = _ARRIVALS[arrival]

    async def run(step: int) -> bool:
        async with _scene() as scene:
            pair = scene.present, scene.away
            for send in earlier:
                await send(*pair)
            before, right = await _answer(read, scene.away, scene), await read(scene.present, scene)
            with before_step(step, *pair, during) as arrived:
                answer = await _answer(read, scene.away, scene)
            if not arrived:
                return False
            may_refuse = send_snapshot in (*earlier, *during)
            assert answer in (before, right) or (answer is None and may_refuse), step
            await send_history(*pair)
            assert await read(scene.away, scene) == right, step
            return True

    assert next(step for step in count() if not asyncio.run(run(step))) > 1


async def _values(memory: Memory) -> list[Any]:
    space = memory.space("s")
    facts = [str(one) for one in await space.facts.of(user="ann").get_all()]
    registers = await memory.get_many("s", ["drink", "deleted"])
    return [*facts, *registers, await space.counter("cups").get()]


_RESTORED = ["Ann drinks tea.", "tea", "by the agent", 3]


@pytest.mark.deep
@pytest.mark.parametrize("arrival", _ARRIVALS)
def test_undo_is_complete_or_refused_at_every_step(arrival: str) -> None:
    earlier, during = _ARRIVALS[arrival]

    async def run(step: int) -> bool:
        async with _scene() as scene:
            pair = scene.present, scene.away
            for send in earlier:
                await send(*pair)
            with before_step(step, *pair, during) as arrived:
                answer = await _answer(_undo, scene.away, scene)
            if not arrived:
                return False
            if answer is None:
                assert send_snapshot in (*earlier, *during), step
                await send_history(*pair)
                await _undo(scene.away, scene)
            else:
                assert answer == await _preview(scene.present, scene), step
            assert await _values(scene.away) == _RESTORED, step
            return True

    assert next(step for step in count() if not asyncio.run(run(step))) > 1


def test_refusal_counts_the_keys_undone_before_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        async with _scene() as scene:
            ops = scene.away.session(author="ops")
            commit = ops.commit

            async def then_snapshot(transaction: Any) -> Any:
                monkeypatch.undo()
                committed = await commit(transaction)
                await send_snapshot(scene.present, scene.away)
                return committed

            monkeypatch.setattr(ops, "commit", then_snapshot)
            with pytest.raises(HistoryGap, match=r"^the undo stopped after 3 keys: ") as refused:
                await ops.undo(author="agent", since=scene.since_us)
            assert refused.value.details["undone"] == 3

    asyncio.run(run())


def test_undo_waits_for_the_writes_that_a_peer_holds(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        async with _scene() as scene:
            away, is_asked = scene.away, asyncio.Event()

            def held() -> Any:
                is_asked.set()
                return scene.present.engine.state.vector

            away.engine.membership.held_by_peers = held
            before = await _values(away)
            monkeypatch.setattr(written_keys, "_CATCH_UP_US", 1_000)
            with pytest.raises(NotCaughtUp, match=r"^this node is catching up"):
                await _undo(away, scene)
            assert await _values(away) == before
            monkeypatch.setattr(written_keys, "_CATCH_UP_US", int(PATIENCE_S * 1e6))
            is_asked.clear()
            undoing = asyncio.create_task(_undo(away, scene))
            await is_asked.wait()
            await send_batches(scene.present, away)
            await undoing
            assert await _values(away) == _RESTORED

    asyncio.run(run())


@pytest.mark.slow
@pytest.mark.parametrize("read", [_facts, _recall])
def test_past_facts_wait_for_their_moment(read: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        async with _scene() as scene:
            scene.moment = await scene.present.joined()

            async def arrive(*_: Any, **__: Any) -> None:
                monkeypatch.undo()
                await send_batches(scene.present, scene.away)

            monkeypatch.setattr(scene.away, "wait_for", arrive)
            assert await read(scene.away, scene) == await read(scene.present, scene)

    asyncio.run(run())


@pytest.mark.slow
def test_page_of_versions_reports_a_cut_during_its_read() -> None:
    async def run(step: int) -> bool:
        world = await PastWorld.open()
        async with world.memory as memory:
            for value in range(3):
                await memory.space("s").put("k", value)
            with before_step(step, memory, memory, [lambda *_: world.cut()]) as arrived:
                page = await memory.history("s", "register", "k")
            assert page.missing or len(page.versions) == 3, step
            return bool(arrived)

    assert next(step for step in count() if not asyncio.run(run(step))) > 1


def test_export_fails_at_an_erasure_while_it_reads_the_log() -> None:
    async def run() -> None:
        async with _scene() as scene:
            records = scene.present.export(about="ann", history=True)
            assert (await anext(records))["operation"] == "overwritten"
            await scene.present.erase("ann", reason="asked")
            with pytest.raises(ConditionFailed, match="erasure"):
                await anext(records)

    asyncio.run(run())


@pytest.mark.slow
def test_client_gets_the_refusal_of_a_node_that_is_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> None:
        async with started(settings_of(tmp_path, "n0")) as node:
            node.memory.engine.membership.held_by_peers = lambda: VersionVector({7: 1})
            async with await connect(f"unix://{node.settings.control_socket}") as client:
                with pytest.raises(NotCaughtUp, match="is catching up"):
                    await client.undo(author="agent", since=0)

    monkeypatch.setattr(written_keys, "_CATCH_UP_US", 1_000)
    asyncio.run(run())
