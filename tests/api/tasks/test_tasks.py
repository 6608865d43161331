"""Tasks: one worker at a time has each, in whatever region it is."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from crdtmem import (
    ConditionFailed,
    InvalidValue,
    LimitExceeded,
    Memory,
    SyncMemory,
    Unreachable,
)  # fmt: skip
from crdtmem.coordination.tasks import TaskHome
from crdtmem.crdt.batch import SpaceKey
from crdtmem.crdt.table import State
from crdtmem.replica.tasks import CANCELLED, new_request
from tests.support.memories import fresh_url, with_memory
from tests.support.regions import Regions, in_regions
from tests.support.task_claims import claimed, claims_wait, connected
from tests.support.waiting import eventually_answered


def test_task_is_claimed_extended_and_done(memory: SyncMemory) -> None:
    tasks = memory.session(author="ada").space("garden").tasks
    added = tasks.add({"do": "mow"}, kind="outside")
    assert tasks.claim(kinds=["inside"], timeout_ms=50) is None
    task = tasks.claim(kinds=["inside", "outside"])
    assert task is not None
    assert (task.id, task.value, task.state) == (added.id, {"do": "mow"}, "claimed")
    assert (task.worker, task.number, task.claims) == ("ada", 1, 1)
    assert tasks.claim(timeout_ms=50) is None
    assert tasks.extend(task, for_ms=900_000) > task.until_us
    tasks.done(str(task), ["short"])
    (held,) = tasks.list("done")
    assert (held.result, held.id) == (["short"], task.id)
    assert tasks.list("waiting") == []
    # A repeated call changes nothing, and another one is refused.
    tasks.done(task, ["long"])
    with pytest.raises(ConditionFailed, match="the task is done"):
        tasks.release(task)


def test_workers_of_one_node_share_tasks_in_order() -> None:
    async def scene(memory: Memory) -> None:
        tasks = memory.space("team").tasks
        for number in range(10):
            await tasks.add(number)
        seen: list[int] = []

        async def work() -> None:
            while task := await tasks.claim(timeout_ms=30):
                seen.append(task.value)
                await tasks.done(task)

        await work()
        assert seen == list(range(10))
        for number in range(10):
            await tasks.add(number)
        await asyncio.gather(*[work() for _ in range(5)])
        assert Counter(seen) == dict.fromkeys(range(10), 2)

    with_memory(fresh_url(), scene)


def test_lease_that_ends_gives_task_to_next_worker_until_it_has_failed() -> None:
    async def scene(memory: Memory) -> None:
        tasks = memory.space("team").tasks
        await tasks.add("mow", max_claims=2)
        first = await claimed(memory, for_ms=1)
        second = await claimed(memory)
        assert second.number > first.number
        for change in (tasks.done(first), tasks.extend(first), tasks.release(first)):
            with pytest.raises(ConditionFailed, match="claimed again since"):
                await change
        await tasks.release(second, "the mower is broken")
        (failed,) = await tasks.list("failed")
        assert (failed.error, failed.claims) == ("the mower is broken", 2)
        await tasks.release(failed.id)
        assert (await claimed(memory)).claims == 1

    with_memory(fresh_url(), scene)


def test_guard_refuses_writes_of_worker_that_lost_its_task() -> None:
    async def scene(memory: Memory) -> None:
        await memory.space("team").tasks.add("mow")
        first = await claimed(memory)
        async with memory.transaction() as draft:
            await draft.space("team").tasks.guard(first)
            draft.space("team").put("lawn", "short")
        assert await memory.space("team").get("lawn") == "short"

        async def write_late() -> None:
            async with memory.transaction() as draft:
                await draft.space("team").tasks.guard(first)
                await memory.space("team").tasks.release(first)
                draft.space("team").put("lawn", "gone")

        with pytest.raises(ConditionFailed):
            await write_late()
        with pytest.raises(ConditionFailed, match="no longer has"):
            async with memory.transaction() as draft:
                await draft.space("team").tasks.guard(first)
        assert await memory.space("team").get("lawn") == "short"

    with_memory(fresh_url(), scene)


def test_worker_claims_and_finishes_task_of_another_region() -> None:
    async def body(regions: Regions) -> None:
        eu, us, ap = regions.memories
        added = await eu.space("team").tasks.add("mow")
        async with connected(regions):
            got = []
            async with asyncio.timeout(60):
                # On a busy machine all three claims may time out before the task has arrived.
                while not any(got):
                    got = await asyncio.gather(
                        *[one.space("team").tasks.claim(timeout_ms=300) for one in (us, ap, us)]
                    )
            (task,) = filter(None, got)
            assert task.id == added.id
            assert task.home == f"{eu.replica_id:016x}"
            await us.space("team").tasks.done(task)
        assert (await us.space("team").tasks.list("done"))[0].id == task.id

    in_regions(body)


@pytest.mark.parametrize("turns", [1, 2, 3, 5, 8, 13, 100])
@pytest.mark.parametrize("task_waits", [False, True])
def test_cancelled_claim_takes_no_task(turns: int, task_waits: bool) -> None:
    async def scene(memory: Memory) -> None:
        tasks = memory.space("team").tasks
        if task_waits:
            await tasks.add("mow", max_claims=1)
        stopped = asyncio.create_task(tasks.claim(worker="stopped", timeout_ms=60_000))
        for _ in range(turns):
            await asyncio.sleep(0)
        if not stopped.cancel():
            await tasks.release(str(stopped.result()))
        await asyncio.wait([stopped])
        if not task_waits:
            await tasks.add("mow", max_claims=1)
        assert (await claimed(memory)).claims == 1

    with_memory(fresh_url(), scene)


def test_claim_of_ended_process_takes_no_task_after_restart(tmp_path: Path) -> None:
    async def leave_claim(memory: Memory) -> None:
        request = new_request("claim", memory.replica_id, for_ms=60_000, tied=True)
        await memory.space("team", "tasks").register("request/1").set(request, ttl_ms=60_000)

    async def work(memory: Memory) -> None:
        await memory.space("team").tasks.add("mow")
        assert (await claimed(memory)).number == 1

    for scene in (leave_claim, work):
        with_memory(f"sqlite:///{tmp_path}/a.db", scene)


def test_living_worker_claims_again_after_its_claim_was_withdrawn() -> None:
    async def scene(memory: Memory) -> None:
        waiting = asyncio.create_task(claimed(memory))
        await claims_wait(memory)
        (key,) = await memory.space("team", "tasks").keys()
        home = memory.engine.deciders["tasks"]
        assert isinstance(home, TaskHome)
        home.watch_client((("team", "tasks"), key), lambda: True)
        await memory.space("team").tasks.add("mow")
        assert (await waiting).number == 1
        assert (await memory.space("team", "tasks").get(key))["round"] == CANCELLED

    with_memory(fresh_url(), scene)


def test_request_to_unreachable_home_counts_later() -> None:
    async def body(regions: Regions) -> None:
        eu, us, _ = regions.memories
        await eu.space("team").tasks.add("mow")
        async with connected(regions):
            task = await claimed(us)
        with pytest.raises(Unreachable, match="has not answered yet"):
            await us.space("team").tasks.done(task, timeout_ms=20)
        assert await us.space("team").tasks.claim(timeout_ms=20) is None
        assert await eu.space("team").tasks.list("done") == []

        async def is_done() -> bool:
            return [one.id for one in await us.space("team").tasks.list("done")] == [task.id]

        async with connected(regions):
            await eventually_answered(is_done, "end of the task")

    in_regions(body)


def test_refusals_name_what_is_wrong() -> None:
    async def scene(memory: Memory) -> None:
        tasks = memory.space("team").tasks
        with pytest.raises(LimitExceeded, match="the limit is"):
            await tasks.add("x" * 600_000)
        with pytest.raises(InvalidValue, match="for_ms is 0"):
            await tasks.claim(for_ms=0)
        with pytest.raises(InvalidValue, match="kinds"):
            await tasks.claim(kinds="build")
        with pytest.raises(InvalidValue, match="the states are"):
            await tasks.list("open")
        with pytest.raises(ConditionFailed, match="there is no task"):
            await tasks.done("17")
        with pytest.raises(InvalidValue, match="names no claim"):
            await tasks.done("17:" + "9" * 5_000)
        with pytest.raises(InvalidValue, match="for_ms is huge"):
            await tasks.claim(for_ms=10**5_000)
        with pytest.raises(InvalidValue, match="can only add"):
            async with memory.transaction() as draft:
                await draft.space("team").tasks.claim()

    with_memory(fresh_url(), scene)


def test_malformed_requests_of_clients_stop_no_home() -> None:
    async def body(memory: Memory) -> None:
        home, tasks = f"{memory.replica_id:016x}", memory.space("team").tasks
        added = await tasks.add("mow")
        done = new_request("done", memory.replica_id, home=home, task=f"task/{added.id}")
        del done["number"]
        odd = [
            new_request("claim", memory.replica_id, for_ms=1_000, kinds=[{"a": 1}]),
            new_request("claim", memory.replica_id, for_ms=1 << 51),
            done,
        ]
        for number, request in enumerate(odd):
            await memory.space("team", "tasks").register(f"request/{number}").set(request)
        assert (await claimed(memory)).id == added.id

    with_memory(fresh_url(), body)


@pytest.mark.slow
def test_home_looks_at_many_tasks_in_parts_and_grants_then() -> None:
    async def body(memory: Memory) -> None:
        async with memory.transaction() as transaction:
            for number in range(2_500):
                await transaction.space("team").tasks.add(number)
        engine = memory.engine
        home = engine.deciders["tasks"]
        home.recover(engine.state)
        parts = 0
        while home.next_us() is not None:
            assert home.due(engine.state, memory.runtime.steady_us()) == []
            parts += 1
        assert parts == 3
        home.recover(engine.state)
        assert (await claimed(memory)).value == 0

    with_memory(fresh_url(), body)


def test_claims_without_a_task_are_judged_again_once_a_task_waits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    judged: list[str] = []
    judge = TaskHome._decide_request

    def noting(self: TaskHome, state: State, place: SpaceKey, request: dict[str, Any]) -> Any:
        judged.append(place[1])
        return judge(self, state, place, request)

    monkeypatch.setattr(TaskHome, "_decide_request", noting)

    async def body(memory: Memory) -> None:
        tasks = memory.space("team").tasks
        waiting = [asyncio.create_task(tasks.claim(timeout_ms=20_000)) for _ in range(20)]
        await eventually_answered(lambda: _has(judged, 20), "requests")
        assert len(judged) == 20
        for number in range(20):
            await tasks.add(number)
        found = await asyncio.gather(*waiting)
        assert sorted(task.value for task in found if task is not None) == list(range(20))

    with_memory(fresh_url(), body)


async def _has(judged: list[str], count: int) -> bool:
    return len(set(judged)) == count


def test_extension_expires_while_the_home_is_away_and_a_result_is_kept() -> None:
    async def body(regions: Regions) -> None:
        eu, us, _ = regions.memories
        added = await eu.space("team").tasks.add("mow")
        await regions.exchange()
        tasks = us.space("team").tasks
        with pytest.raises(Unreachable):
            await tasks.extend(f"{added.id}:1", timeout_ms=20)
        with pytest.raises(Unreachable):
            await tasks.done(f"{added.id}:1", timeout_ms=20)
        table = us.engine.state.tables[("team", "tasks"), 1]
        requests = [slot for key, slot in table.slots.items() if key.startswith("request/")]
        expires = {value["do"]: stamp.expires_at_us is not None for _, value, stamp in requests}
        assert expires == {"extend": True, "done": False}

    in_regions(body)
