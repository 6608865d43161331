"""The methods that schedule, cancel, await and count tasks, embedded and through clients."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from crdtmem import (
    Closed,
    ConditionFailed,
    Forbidden,
    InvalidValue,
    Memory,
    SyncMemory,
    Task,
    Tasks,
    connect,
)
from crdtmem.api.tasks import requests
from crdtmem.api.transfer.export import to_json
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.client.client import Client
from crdtmem.coordination import task_index
from crdtmem.replica.tasks import new_task
from crdtmem.replica.wait_queue import not_caught_up
from crdtmem.runtime import task_reads
from tests.support.keyed import make_key
from tests.support.memories import fresh_url, with_memory
from tests.support.serving import Served, run
from tests.support.waiting import eventually

_HOUR_MS = 3_600_000
_LONG: dict[str, Any] = {"timeout_ms": _HOUR_MS}


async def _claimed(tasks: Tasks[Any]) -> Task:
    task = await tasks.claim(for_ms=_HOUR_MS, **_LONG)
    assert task is not None
    return task


async def _life_of_tasks(tasks: Tasks[Any]) -> None:
    late = await tasks.add("late", due_us=datetime.now(UTC) + timedelta(days=1), priority=5)
    plain = await tasks.add(["plain"], max_claims=1)
    keyed = await asyncio.gather(*(tasks.add(n, key="café", priority=1) for n in range(3)))
    assert len({(task.id, task.value) for task in keyed}) == 1
    assert (await tasks.add("again", key="cafe\u0301")).id == keyed[0].id
    counts = await tasks.counts()
    assert (counts.waiting, counts.delayed, counts.claimed) == (3, 1, 0)

    waiting = asyncio.create_task(tasks.wait(keyed[0], **_LONG))
    first = await _claimed(tasks)
    assert (first.key, first.priority) == ("café", 1)
    second = await tasks.done_and_claim(first, {"sent": [1]}, for_ms=_HOUR_MS, **_LONG)
    assert second is not None
    assert (second.id, second.value, second.state) == (plain.id, ["plain"], "claimed")
    assert (await waiting).result == {"sent": [1]}
    assert (await tasks.add("again", key="café")).state == "done"

    await tasks.release(second, TimeoutError(), **_LONG)
    await tasks.release(second, **_LONG)
    failed = await tasks.wait(plain.id, **_LONG)
    assert (failed.state, failed.error) == ("failed", "TimeoutError")
    await tasks.retry(failed, **_LONG)
    assert await tasks.done_and_claim(await _claimed(tasks), **_LONG) is None

    assert (await tasks.wait(late, timeout_ms=1)) == late
    await tasks.cancel(late, **_LONG)
    assert [task.id for task in await tasks.list("cancelled")] == [late.id]
    with pytest.raises(ConditionFailed, match="the task is done"):
        await tasks.cancel(first, **_LONG)
    await tasks.remove(first.id, **_LONG)
    with pytest.raises(ConditionFailed, match="there is no task"):
        await tasks.wait(first, **_LONG)
    assert (await tasks.add("anew", key="café")).value == "anew"


def test_tasks_are_scheduled_cancelled_and_awaited_in_every_way(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await _life_of_tasks(served.node.memory.space("embedded").tasks)
        async with await connect(served.node.readiness()["control"], **_LONG) as client:
            await _life_of_tasks(client.space("client").tasks)
        counts = await served.node.memory.task_reads.all_counts()
        assert {space: one["done"] for space, one in counts.items()} == {
            ("embedded",): 1,
            ("client",): 1,
        }

    run(tmp_path, scene)


def test_key_cancels_only_tasks_that_its_author_added_or_holds(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"], **_LONG) as owner:
            roles = {"ada": "write", "eve": "write", "ops": "admin"}
            keys = [await make_key(owner, role, "team", author=who) for who, role in roles.items()]
        clients = [await connect(served.base, key=key["key"], **_LONG) for key in keys]
        ada, eve, ops = (client.space("team").tasks for client in clients)
        task = await ada.add("mow")
        for change in (eve.cancel, eve.remove):
            with pytest.raises(Forbidden, match="added by another author"):
                await change(task, **_LONG)
        cancelled = new_task("mow", 1) | {"state": "cancelled"}
        with pytest.raises(Forbidden, match="only the home"):
            await clients[1].space("team", "tasks").put(f"task/{task.id}", cancelled)
        for canceller in (eve, ada, ops):
            await _claimed(eve)
            await canceller.cancel(task, **_LONG)
            with pytest.raises(Forbidden):
                await eve.retry(task, **_LONG)
            await ada.retry(task, **_LONG)
        with pytest.raises(Forbidden):
            await eve.cancel(task, **_LONG)
        with pytest.raises(Forbidden):
            await clients[0].space("other").tasks.counts()
        await ada.remove(task, **_LONG)
        keyed = await ada.add("old", key="k")
        await ada.cancel(keyed, **_LONG)
        in_eight_days_us = served.node.memory.now_us() + 8 * 24 * _HOUR_MS * 1_000
        with mock.patch.object(type(served.node.memory), "now_us", return_value=in_eight_days_us):
            await clients[1].space("team", "tasks").put(f"task/{keyed.id}", new_task("new", 1))
        for client in clients:
            await client.close()

    run(tmp_path, scene)


def test_waits_of_a_client_leave_room_for_its_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("crdtmem.api.wire.verb_reads._MOST_WAITS", 4)

    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"], **_LONG) as client:
            tasks, reads = client.space("team").tasks, served.node.memory.task_reads
            task = await tasks.add("mow")
            waits = [asyncio.create_task(tasks.wait(task, **_LONG)) for _ in range(12)]
            await eventually(lambda: reads._waits >= 4, "waits at the node")
            await tasks.counts()
            assert reads._waits == 4
            await tasks.done(task.id, "short", **_LONG)
            assert {one.result for one in await asyncio.gather(*waits)} == {"short"}

    run(tmp_path, scene)


def _embedded(scene: Callable[[Memory, Tasks[Any]], Awaitable[None]]) -> None:
    async def body(memory: Memory) -> None:
        await scene(memory, memory.session(author="bob").space("team").tasks)

    with_memory(fresh_url(), body)


def test_release_counts_every_error_but_an_empty_text() -> None:
    async def scene(_: Memory, tasks: Tasks[Any]) -> None:
        added, stored = await tasks.add("mow", max_claims=9, retry_ms=0), []
        for error in (None, "", TimeoutError(), KeyError("k"), "\udc80"):
            await tasks.release(await _claimed(tasks), error, **_LONG)
            stored += [(task.claims, task.error) for task in await tasks.list()]
        assert stored == [
            (0, ""), (0, ""), (1, "TimeoutError"), (2, "KeyError: 'k'"), (3, "\\udc80"),
        ]  # fmt: skip
        with pytest.raises(InvalidValue, match="an error is 7"):
            await tasks.release(added, 7)  # type: ignore[arg-type]

    _embedded(scene)


_HANDLED = [
    # The exception that the worker handles, the error that it passes, and the attempts used up.
    (TimeoutError(), [""], 1),
    (TimeoutError(), [], 0),
    (TimeoutError(), [None], 0),
    (KeyError("k"), [""], 0),
    (KeyboardInterrupt(), [""], 0),
]


@pytest.mark.parametrize(("handled", "passed", "attempts"), _HANDLED)
def test_empty_text_counts_only_as_that_of_the_handled_exception(
    handled: BaseException, passed: list[Any], attempts: int
) -> None:
    async def scene(_: Memory, tasks: Tasks[Any]) -> None:
        await tasks.add("mow")
        task = await _claimed(tasks)
        try:
            raise handled
        except type(handled):
            await tasks.release(task, *passed, **_LONG)
        assert [one.claims for one in await tasks.list()] == [attempts]

    _embedded(scene)
    with SyncMemory.open("memory:", tune_gc=False) as memory:
        tasks = memory.space("team").tasks
        for args, named in ((passed, {}), ((), dict(zip(["error"], passed, strict=False)))):
            added = tasks.add("mow", priority=len(tasks.list()))
            task = tasks.claim(**_LONG)
            try:
                raise handled
            except type(handled):
                tasks.release(task, *args, **named, **_LONG)
            assert tasks.get(added.id).claims == attempts


def test_first_call_on_a_new_store_adds_a_task_with_a_key() -> None:
    async def scene() -> None:
        async with Memory.open("memory:", tune_gc=False) as memory:
            task = await memory.space("team").tasks.add("mow", key="k")
            assert task.home == f"{memory.replica_id:016x}"

    asyncio.run(scene())


def test_add_says_that_the_key_of_a_finished_task_adds_nothing(caplog: Any) -> None:
    async def scene() -> None:
        async with Memory.open("memory:", tune_gc=False) as memory:
            tasks = memory.space("lawn of the finished task").tasks
            assert (await tasks.add("rake", delay_ms=3_600_000)).is_new
            assert [(await tasks.add("mow", key="k")).is_new for _ in range(2)] == [True, False]
            assert "nothing was added" not in caplog.text
            await tasks.done(await _claimed(tasks), **_LONG)
            for _ in range(2):
                again = await tasks.add("mow", key="k")
                assert (again.is_new, again.state) == (False, "done")
            assert caplog.text.count("nothing was added") == 1

    asyncio.run(scene())


def test_task_is_added_through_a_node_that_refuses_reads_while_it_joins(tmp_path: Path) -> None:
    async def joining(*_: Any, **__: Any) -> None:
        raise not_caught_up()

    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"], **_LONG) as client:
            with mock.patch.object(Client, "keys", joining):
                added = await client.space("team").tasks.add("mow")
            assert await client.space("team").tasks.list() == [added]

    run(tmp_path, scene)


def test_claimed_task_does_not_hold_the_name_of_its_adder() -> None:
    async def scene(memory: Memory, tasks: Tasks[Any]) -> None:
        await memory.session(author="carol").space("team").tasks.add("mow")
        task = await _claimed(tasks)
        assert "carol" not in repr(await memory.space("team", "tasks").get(f"task/{task.id}"))

    _embedded(scene)


def test_add_refuses_bad_schedules() -> None:
    async def scene(_: Memory, tasks: Tasks[Any]) -> None:
        wrong: list[dict[str, Any]] = [
            {"delay_ms": -1}, {"delay_ms": 1.5}, {"delay_ms": 1, "due_us": "2030-01-01"},
            {"due_us": 1_900_000_000}, {"due_us": "2999-01-01"}, {"priority": 10**7},
            {"priority": True}, {"retry_ms": 0, "longest_retry_ms": 5},
            {"retry_ms": 9, "longest_retry_ms": 5},
            {"key": 7}, {"key": "k" * 257}, {"key": "\udc80"},
        ]  # fmt: skip
        for given in wrong:
            with pytest.raises(InvalidValue):
                await tasks.add("mow", **given)
        assert await tasks.list() == []

    _embedded(scene)


def test_key_in_a_transaction_is_added_once_with_its_other_writes() -> None:
    async def scene(memory: Memory, tasks: Tasks[Any]) -> None:
        for number in range(2):
            async with memory.transaction() as draft:
                draft.space("team").put("order", number)
                added = [await draft.space("team").tasks.add(number, key="k") for _ in range(2)]
            assert [(task.value, task.id) for task in await tasks.list()] == [(0, added[1].id)]
        assert await memory.space("team").get("order") == 1

    _embedded(scene)


@pytest.mark.parametrize("turns", [1, 2, 4, 8, 16])
def test_cancelled_done_and_claim_finishes_its_task_and_takes_none(turns: int) -> None:
    async def scene(_: Memory, tasks: Tasks[Any]) -> None:
        first, second = await tasks.add(1), await tasks.add(2, max_claims=1)
        stopped = asyncio.create_task(tasks.done_and_claim(await _claimed(tasks), "r", **_LONG))
        for _turn in range(turns):
            await asyncio.sleep(0)
        if not stopped.cancel():
            await tasks.release(second.id, **_LONG)
        await asyncio.wait([stopped])
        assert (await tasks.wait(first, **_LONG)).result == "r"
        assert (await _claimed(tasks)).claims == 1

    _embedded(scene)


def test_export_and_import_keep_schedules_keys_and_cancellations(tmp_path: Path) -> None:
    path = tmp_path / "export.jsonl"
    listed: list[Task] = []

    async def export(memory: Memory, tasks: Tasks[Any]) -> None:
        await tasks.cancel(await tasks.add("cancelled", priority=9), **_LONG)
        await tasks.add("late", delay_ms=_HOUR_MS, priority=9)
        await tasks.add("keyed", key="k", retry_ms=5)
        listed.extend(await tasks.list())
        path.write_text(
            "\n".join([json.dumps(to_json(record)) async for record in memory.export()])
        )

    async def load(memory: Memory, tasks: Tasks[Any]) -> None:
        await import_events(memory, read_events(path), ("imported",))
        assert await tasks.list() == listed
        assert (await tasks.add("again", key="k")).value == "keyed"
        assert (await _claimed(tasks)).value == "keyed"

    _embedded(export)
    _embedded(load)


def test_undo_removes_only_tasks_that_no_worker_has_had() -> None:
    async def scene(memory: Memory, tasks: Tasks[Any]) -> None:
        await memory.session(author="ada").space("team").tasks.add("mow")
        since = datetime.now(UTC) - timedelta(hours=1)
        held = await _claimed(tasks)
        await tasks.add("gone")
        await tasks.remove(await memory.space("team").tasks.add("removed"), **_LONG)
        await memory.undo(author="bob", since=since)
        assert await tasks.list() == [held]

    _embedded(scene)


def test_list_and_counts_look_only_at_changed_and_returned_tasks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    looked: list[str] = []
    read = task_index.live_entries

    def noting(state: Any, place: Any, *given: Any) -> Any:
        looked.append(place[1])
        return read(state, place, *given)

    async def scene(memory: Memory, tasks: Tasks[Any]) -> None:
        async with memory.transaction() as draft:
            for number in range(300):
                await draft.space("team").tasks.add(number)
        assert (await tasks.counts()).waiting == 300
        task = await _claimed(tasks)
        for module in (task_index, task_reads):
            monkeypatch.setattr(module, "live_entries", noting)
        assert (await tasks.list("claimed"), (await tasks.counts()).waiting) == ([task], 299)
        assert looked == [f"task/{task.id}"] * 2
        # Pages that end at their size in bytes give the same list.
        listed = await tasks.list("waiting", after=task.id, limit=200)
        monkeypatch.setattr(task_reads, "_PAGE_BYTES", 1_000)
        assert await tasks.list("waiting", after=task.id, limit=200) == listed
        assert (len(listed), (await tasks.counts()).waiting) == (200, 299)

    _embedded(scene)


def test_wait_ends_when_its_task_is_erased_or_its_memory_is_closed() -> None:
    async def scene(memory: Memory, tasks: Tasks[Any]) -> None:
        marked = memory.session(about="mira").space("team").tasks
        added = [await marked.add("call", key="mira", delay_ms=_HOUR_MS), await tasks.add("mow")]
        erased, other = (asyncio.create_task(tasks.wait(one, **_LONG)) for one in added)
        await eventually(lambda: memory.task_reads._waits == 2, "both waits")
        assert (await tasks.counts()).waiting == 2
        await memory.erase("mira", reason="asked")
        assert (await tasks.counts()).waiting == 1
        with pytest.raises(ConditionFailed):
            await erased
        await memory.close()
        with pytest.raises(Closed):
            await other

    _embedded(scene)


@pytest.mark.parametrize("change", ["remove", "done_and_claim"])
def test_change_whose_answer_is_erased_says_that_the_task_is_gone(
    monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    await_settled = requests.await_settled

    async def run() -> None:
        async with await Memory.open("memory:") as memory:
            tasks = memory.space("jobs").tasks
            task = await memory.session(about="kezia").space("jobs").tasks.add(1)
            task = task if change == "remove" else await tasks.claim()

            async def erase_first(reads: Any, space: Any, key: str, timeout_ms: int) -> Any:
                await await_settled(reads, space, key, timeout_ms)
                await memory.erase("kezia", reason="asked")
                return await await_settled(reads, space, key, 0)

            monkeypatch.setattr(requests, "await_settled", erase_first)
            with pytest.raises(ConditionFailed, match="no task"):
                await getattr(tasks, change)(task)

    asyncio.run(run())
