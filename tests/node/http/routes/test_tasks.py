"""Tasks over HTTP."""

from __future__ import annotations

import asyncio
import dataclasses
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Overloaded, Task, connect
from crdtmem.api.tasks.tasks import TaskCounts
from crdtmem.node.http.routes.tasks import AddedTask, TaskAnswer, TaskCountsAnswer
from crdtmem.node.http.task_outcomes import TaskRequest
from tests.node.http.description import fits_description
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run

_TASKS = "/v1/spaces/team/tasks"


def test_task_model_has_every_field_of_tasks() -> None:
    fields = {field.name for field in dataclasses.fields(Task)}
    assert set(TaskAnswer.model_fields) == {"claim", *fields} - {"is_new"}
    assert set(AddedTask.model_fields) == {"added", *TaskAnswer.model_fields}
    assert list(TaskCountsAnswer.model_fields) == [
        one.name for one in dataclasses.fields(TaskCounts)
    ]


def test_task_is_added_claimed_and_finished_over_http(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        added = await served.good("POST", _TASKS, {"value": {"do": "mow"}, "kind": "outside"})
        inside = {"kinds": ["inside"]}
        none = await served.good("POST", f"{_TASKS}/claim", inside, X_Timeout_Ms="20")
        assert none == {"task": None}
        claimed = await served.good("POST", f"{_TASKS}/claim", {}, X_Author="ada")
        task = claimed["task"]
        assert (task["id"], task["worker"], task["value"]) == (added["id"], "ada", {"do": "mow"})
        path = f"{_TASKS}/{task['claim']}"
        longer = await served.good("POST", path, {"do": "extend", "for_ms": 900_000})
        assert longer["until_us"] > task["until_us"]
        await served.good("POST", path, {"do": "done", "result": "short"})
        (held,) = (await served.good("GET", f"{_TASKS}?state=done"))["tasks"]
        assert held["result"] == "short"
        refused = await served.ask("POST", path, {"do": "release"})
        assert (refused.status, refused.code) == (409, "condition_failed")

    run(tmp_path, scene)


def test_task_is_scheduled_cancelled_retried_and_removed_over_http(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        options = {"priority": 5, "retry_ms": 10, "longest_retry_ms": 20, "key": "k"}
        added = await served.good("POST", _TASKS, {"due_us": "2034-01-01T00:00Z", **options})
        assert added.items() >= {"due_us": 2_019_686_400_000_000, **options}.items()
        assert added.pop("added") is True
        assert await served.good("POST", _TASKS, {"key": "k"}) == {**added, "added": False}
        await served.good("POST", _TASKS, {"delay_ms": 3_600_000})
        counts = await served.good("GET", f"{_TASKS}/counts")
        assert (counts["waiting"], counts["delayed"], counts["oldest_ms"]) == (2, 2, 0)
        path = f"{_TASKS}/{added['id']}"
        assert await served.good("GET", f"{path}?wait=true", X_Timeout_Ms="1") == added
        waiting = asyncio.create_task(served.good("GET", f"{path}?wait=true", X_Timeout_Ms="50000"))
        await served.good("POST", path, {"do": "cancel"}, X_Timeout_Ms="50000")
        assert (await waiting)["state"] == "cancelled"
        await served.good("POST", path, {"do": "retry"}, X_Timeout_Ms="50000")
        assert (await served.good("GET", path))["state"] == "waiting"
        await served.good("POST", path, {"do": "remove"}, X_Timeout_Ms="50000")
        assert (await served.ask("GET", path)).status == 404

    run(tmp_path, scene)


def test_repeated_task_requests_count_once_with_an_idempotency_key(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        tasks = served.node.memory.space("team").tasks

        async def send(path: str, body: object, key: str) -> Any:
            return await served.good("POST", path, body, Idempotency_Key=key, X_Timeout_Ms="50000")

        first, *again = await asyncio.gather(*(send(_TASKS, {"value": 1}, "a") for _ in range(3)))
        assert again == [first, first]
        reused = await served.ask("POST", _TASKS, {"value": 2}, {"Idempotency-Key": "a"})
        assert reused.code == "idempotency_key_reused"
        refused = await served.ask("POST", _TASKS, {"max_claims": 9_999}, {"Idempotency-Key": "b"})
        assert refused.code == "invalid_value"
        await send(_TASKS, {"value": 2}, "b")
        claims = [await send(f"{_TASKS}/claim", {"for_ms": 3_600_000}, "c") for _ in range(2)]
        assert claims[0] == claims[1]
        assert [task.state for task in await tasks.list()] == ["claimed", "waiting"]
        path = f"{_TASKS}/{claims[0]['task']['claim']}"
        await send(path, {"do": "release"}, "d")
        assert await send(f"{_TASKS}/claim", {"for_ms": 3_600_000}, "c") == {"task": None}
        for _ in range(2):
            await send(path, {"do": "remove"}, "e")
        removed = await served.ask("POST", _TASKS, {"value": 1}, {"Idempotency-Key": "a"})
        assert removed.code == "condition_failed"
        assert [task.value for task in await tasks.list()] == [2]

    run(tmp_path, scene)


def test_claim_is_answered_although_its_idempotency_key_cannot_be_stored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def refuse(*_: Any) -> None:
        raise Overloaded("the API key has used up its rate")

    async def scene(served: Served) -> None:
        added = await served.good("POST", _TASKS, {"value": 1})
        monkeypatch.setattr(TaskRequest, "remember", refuse)
        headers = {"Idempotency_Key": "a", "X_Timeout_Ms": "50000"}
        task = (await served.good("POST", f"{_TASKS}/claim", {}, **headers))["task"]
        assert (task["id"], task["state"]) == (added["id"], "claimed")
        assert f"a retry of the claim {task['claim']} would not be recognised" in caplog.text

    run(tmp_path, scene)


@pytest.mark.slow
def test_add_under_the_key_of_a_finished_task_says_so_also_in_its_retries(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async def add(idempotency_key: str) -> tuple[int, bool, str]:
            headers = {"Idempotency-Key": idempotency_key}
            answer = await served.ask("POST", _TASKS, {"key": "report"}, headers)
            fits_description("add", answer, "POST", "/v1/spaces/{space}/tasks")
            return answer.status, answer.value["added"], answer.value["state"]

        assert await add("a") == (201, True, "waiting")
        task = (await served.good("POST", f"{_TASKS}/claim", {"worker": "box-1"}))["task"]
        assert task["worker"] == "box-1"
        await served.good("POST", f"{_TASKS}/{task['claim']}", {"do": "done"})
        assert [await add("b"), await add("b")] == [(201, False, "done")] * 2
        assert await add("a") == (201, True, "done")

    run(tmp_path, scene)


def test_authors_share_no_idempotency_keys_and_see_only_their_queues(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.node.memory.space("secret").tasks.add("mow")
        async with connect(served.node.readiness()["control"]) as owner:
            keys = [await make_key(owner, "admin", "team", author=name) for name in ("ada", "bob")]
        for key in keys * 2:
            headers = {**bearer(key), "Idempotency-Key": "same"}
            assert (await served.ask("POST", _TASKS, {"value": 1}, headers)).status == 201
        queues = (await served.ask("GET", "/v1/status", None, bearer(keys[0]))).value["tasks"]
        assert {space: counts["waiting"] for space, counts in queues.items()} == {"team": 2}

    run(tmp_path, scene)


def test_erasure_takes_the_record_of_an_idempotency_key_with_its_task(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        await served.good("POST", _TASKS, {"value": "call"}, Idempotency_Key="a", X_About="alice")
        assert len(await memory.space("team", "tasks").keys()) == 2
        await memory.erase("alice", reason="asked")
        assert await memory.space("team", "tasks").keys() == []

    run(tmp_path, scene)


def test_attempts_at_two_nodes_give_a_task_one_name(tmp_path: Path) -> None:
    names = []

    async def scene(served: Served) -> None:
        added = [await served.good("POST", _TASKS, {"value": 1}, Idempotency_Key=k) for k in "ab"]
        names.append([task["id"] for task in added])

    for _ in range(2):
        run(tmp_path, scene)
    assert names[0] == names[1]
    assert len(set(names[0])) == 2
