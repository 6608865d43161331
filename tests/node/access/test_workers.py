"""A claim belongs to the author of its API key, and ends with its worker's connection."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Policy
from crdtmem.client.client import connect
from crdtmem.errors import Forbidden
from crdtmem.replica.tasks import CANCELLED, new_request, new_task
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run
from tests.support.task_claims import claimed, claims_wait
from tests.support.waiting import eventually, eventually_answered

_PATH = "/v1/spaces/team/tasks"


async def _keys(served: Served) -> list[Any]:
    """Return the keys of the workers ada and eve, and of an administrator."""
    wanted = ("ada", "write"), ("eve", "write"), ("ops", "admin")
    async with await connect(served.node.readiness()["control"]) as owner:
        return [await make_key(owner, role, "team", author=name) for name, role in wanted]


def test_claim_is_changed_by_its_worker_or_an_administrator_only(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        ada, eve, ops = await _keys(served)
        tasks = served.node.memory.space("team").tasks
        await tasks.add("mow", max_claims=1)
        async with await connect(served.base, key=ada["key"]) as client:
            task = await client.space("team").tasks.claim(worker="eve")
        assert task is not None
        assert (task.worker, task.holder) == ("eve", "ada")

        async def status(key: Any, claim: object, **body: Any) -> int:
            return (await served.ask("POST", f"{_PATH}/{claim}", body, bearer(key))).status

        for do in ("extend", "done", "release"):
            assert [await status(eve, claim, do=do) for claim in (task, task.id)] == [403, 403]
        assert await tasks.get(task.id) == task
        assert await status(ada, f"{task.id}:{'9' * 5_000}", do="done") in (400, 422)
        assert await status(ada, task, do="extend") == 200
        assert await status(ops, task, do="release", error="too slow") == 200
        # A failed task has no worker: every key may let it be tried again, or finish it.
        assert await status(eve, task.id, do="release") == 200
        assert await status(eve, task.id, do="done", result="by eve") == 200
        assert await status(ada, task, do="done", result="by ada") == 409
        assert [(one.holder, one.result) for one in await tasks.list()] == [("eve", "by eve")]

    run(tmp_path, scene)


def test_workers_of_one_key_keep_their_names_and_their_rights(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        ada, eve, _ = await _keys(served)
        owner = served.node.memory.space("team").tasks
        for value in ("mow", "rake", "sow"):
            await owner.add(value)
        async with (
            await connect(served.base, key=ada["key"]) as pool,
            await connect(served.base, key=eve["key"]) as other,
        ):
            tasks = pool.space("team").tasks
            first, second = [await tasks.claim(worker=name) for name in ("pod-1", "eve")]
            third = await tasks.done_and_claim(first)
            assert [(one.worker, one.holder) for one in await owner.list()] == [
                ("pod-1", "ada"), ("eve", "ada"), ("pod-1", "ada"),
            ]  # fmt: skip
            # The name gives its bearer's key no right to the claim.
            with pytest.raises(Forbidden):
                await other.space("team").tasks.cancel(second)
            with pytest.raises(Forbidden):
                await other.space("team", "tasks").delete(f"task/{second.id}")
            await tasks.cancel(second)
            await tasks.release(third)
            again = await other.space("team").tasks.claim()
            assert (again.id, again.worker, again.holder) == (third.id, "eve", "eve")
            with pytest.raises(Forbidden):
                await tasks.done(again)

    run(tmp_path, scene)


def test_claim_is_handed_to_another_key_where_the_policy_allows_it(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        ada, eve, _ = await _keys(served)
        team = served.node.memory.space("team")
        async with (
            await connect(served.base, key=ada["key"]) as dispatcher,
            await connect(served.base, key=eve["key"]) as runner,
        ):
            here, below = (runner.space(*name).tasks for name in (["team"], ["team", "eu"]))
            claims = []
            for name in (["team"], ["team", "eu"]):
                await dispatcher.space(*name).tasks.add("mow")
                claims.append(str(await dispatcher.space(*name).tasks.claim()))
            with pytest.raises(Forbidden, match="crdtmem policy SPACE --task-handover"):
                await here.done(claims[0])
            with pytest.raises(Forbidden):
                await runner.space("team").set_policy(Policy(task_handover=True))
            await team.set_policy(Policy(task_handover=True, below=False))
            await here.extend(claims[0])
            for refused in (lambda: below.done(claims[1]), lambda: here.cancel(claims[0])):
                with pytest.raises(Forbidden):
                    await refused()
            # A repeated report changes nothing, as for the worker itself.
            for result in ("mown", "again"):
                await here.done(claims[0], result)
            (task,) = await team.tasks.list()
            assert (task.state, task.worker, task.result) == ("done", "ada", "mown")
            await team.set_policy(Policy(below=True))
            await below.release(claims[1], "no mower")
            assert [one.error for one in await below.list("waiting")] == ["no mower"]

    run(tmp_path, scene)


def test_key_does_not_take_a_claim_by_writing_registers(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        _, eve, _ = await _keys(served)
        memory = served.node.memory
        tasks = memory.session(author="ada").space("team").tasks
        await tasks.add("mow")
        task = await tasks.claim()
        assert task is not None
        async with await connect(served.base, key=eve["key"]) as client:
            raw, key = client.space("team", "tasks"), f"task/{task.id}"
            read = await raw.register(key).read()
            own = {**read.value, "worker": "eve"}
            for write in (
                lambda: raw.put(key, own),
                lambda: raw.register(key).set(own, base=read),
                lambda: raw.delete(key),
                lambda: raw.put("task/new", {**read.value, "state": "done"}),
            ):
                with pytest.raises(Forbidden, match="'eve'"):
                    await write()
            done = new_request("done", memory.replica_id, home=task.home, task=key, worker="ada")
            await raw.put("request/put", done)
            await raw.put("request/parts", {"do": "done"})
            await raw.register("request/parts").set(
                done, base=await raw.register("request/parts").read()
            )
            for name in ("request/put", "request/parts"):

                async def answer(name: str = name) -> Any:
                    return (await raw.get(name)).get("answer")

                assert (await eventually_answered(answer, "answer"))["code"] == "forbidden"
            asked = read.value["claim"].partition(" ")[0]
            await raw.put(asked, {**await raw.get(asked), "round": CANCELLED})
            before = set(await raw.keys())
            waiting = asyncio.create_task(tasks.claim())
            await claims_wait(memory, 4)
            (key,) = set(await raw.keys()) - before
            with pytest.raises(Forbidden):
                await raw.delete(key)
            await client.space("team").tasks.add("rake")
            assert str(await waiting).endswith(":1")
            await raw.put("task/plain", {"worker": "ada"})
        assert await tasks.get(task.id) == task

    run(tmp_path, scene)


@pytest.mark.parametrize("door", ["socket", "websocket", "http"])
def test_claim_of_a_closed_connection_takes_no_task(tmp_path: Path, door: str) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        if door == "http":
            wire = await served.wire()
            head = f"POST {_PATH}/claim HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n"
            wire.send(f"{head}Content-Type: application/json\r\n\r\n{{}}".encode())
            await claims_wait(memory)
            await wire.close()
            raw = memory.space("team", "tasks")
            (key,) = await raw.keys()

            async def is_withdrawn() -> bool:
                return bool((await raw.get(key))["round"] == CANCELLED)

            await eventually_answered(is_withdrawn, "withdrawal")
        else:
            url = served.node.readiness()["control"] if door == "socket" else served.base
            # A killed worker withdraws nothing itself.
            async with await connect(url) as client:
                request = new_request("claim", memory.replica_id, for_ms=60_000, tied=True)
                await client.space("team", "tasks").register("request/1").set(request)
            await eventually(lambda: not served.node.service.connections, "closed connection")
        await memory.space("team").tasks.add("mow")
        assert (await claimed(memory)).number == 1

    run(tmp_path, scene)


def test_repeated_add_of_a_task_that_another_worker_has_claimed_is_no_error(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory, control = served.node.memory, served.node.readiness()["control"]
        async with await connect(control) as owner:
            made = await make_key(owner, "write", "team")
        async with await connect(control, key=made["key"]) as client:

            async def add(operation_id: str) -> Any:
                async with client.transaction(operation_id=operation_id) as draft:
                    draft.space("team", "tasks").put("task/1", new_task("mail", memory.replica_id))
                return draft.committed

            await add("first")
            task = await memory.space("team").tasks.claim(worker="bob")
            assert (await add("first")).repeated
            with pytest.raises(Forbidden):
                await add("second")
            assert await memory.space("team").tasks.get("1") == task

    run(tmp_path, scene)
