"""Released nodes and those of this version hand each other tasks, and share rules."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem import ConditionFailed, Forbidden, InvalidValue, Policy, connect, connect_sync
from crdtmem.api.tasks.tasks import claim_for_person
from tests.compatibility.released_node import ReleasedNode, folder
from tests.support.capabilities import needs
from tests.support.keyed import make_key
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.slow]


def test_tasks_and_rules_work_beside_a_released_node(tmp_path: Path) -> None:
    needs("releases")
    with (
        ReleasedNode(folder(tmp_path, "old"), "--region=old", version="0.3.0") as old,
        NodeProcess(
            folder(tmp_path, "new"), f"--join={old.ready['listen']}", listen="127.0.0.1:0"
        ) as new,
        connect_sync(old.url, timeout_ms=60_000) as there,
        connect_sync(new.url, timeout_ms=60_000) as here,
    ):
        for home, worker in ((here, there), (there, here)):
            added = home.session(about="mira").space("team").tasks.add("call")
            tasks = worker.session(author="ada").space("team").tasks
            task = tasks.claim(timeout_ms=60_000)
            assert task is not None
            assert tasks.done_and_claim(task, "reached", timeout_ms=60_000) is None
            assert tasks.wait(task, timeout_ms=60_000).result == "reached"
            assert tasks.counts().done == len(tasks.list("done")) > 0
            with pytest.raises(ConditionFailed, match=r"before 0\.4\.0|not every member"):
                tasks.add("call later", delay_ms=60_000)
            with pytest.raises(ConditionFailed, match=r"before 0\.4\.0|not every member"):
                tasks.remove(task)
            home.wait_for(worker.joined())
            assert home.space("team").tasks.list("done")[-1].result == "reached"
            if home is here:
                assert f"task/{added.id}" in [one.key for one in there.mentions(about="mira")]
        # A program sets its rules at each start, at whichever node it reaches.
        for memory, other in ((here, there), (there, here)):
            calls = memory.space("team").stream("calls")
            other.wait_for(calls.rule("*", version=1, schema={"format": "date"}).context)
        with pytest.raises(InvalidValue, match="other terms"):
            calls.rule("*", version=1, schema={"format": "time"})


def test_claims_and_rules_are_those_of_0_4_0_while_a_member_runs_it(tmp_path: Path) -> None:
    async def scene(urls: list[str]) -> None:
        there, here = [await connect(url, timeout_ms=60_000) for url in urls]
        async with there, here:
            ada, eve = [await make_key(here, "write", "team", author=one) for one in ("ada", "eve")]
            await there.wait_for(await here.joined())
            for memory in (here, there):
                team = memory.space("team")
                for policy in (Policy(task_handover=True), Policy(tasks_hours=1)):
                    with pytest.raises(ConditionFailed, match=r"before 0\.5\.0|not every member"):
                        await team.set_policy(policy)
                with pytest.raises(ConditionFailed, match=r"before 0\.5\.0|not every member"):
                    await claim_for_person(team.tasks, "mira", kinds=(), for_ms=9, timeout_ms=9)
                calls = team.stream("calls")
                await calls.rule("*", version=1, schema={"format": "date-time"})
                with pytest.raises(InvalidValue):
                    await calls.publish("2026-01-02T03:04:05")
                await team.tasks.add("call")
                async with await connect(urls[1], key=ada["key"], timeout_ms=60_000) as pool:
                    task = await pool.space("team").tasks.claim(worker="eve", timeout_ms=60_000)
                assert (task.worker, task.holder) == ("ada", "ada")
                async with await connect(urls[0], key=eve["key"], timeout_ms=60_000) as other:
                    with pytest.raises(Forbidden):
                        await other.space("team").tasks.done(task, timeout_ms=60_000)

    needs("releases")
    with (
        ReleasedNode(folder(tmp_path, "old"), "--region=old", version="0.4.0") as old,
        NodeProcess(
            folder(tmp_path, "new"), f"--join={old.ready['listen']}", listen="127.0.0.1:0"
        ) as new,
    ):
        asyncio.run(scene([old.url, new.url]))


def test_task_is_refused_if_its_home_runs_a_release_without_tasks(tmp_path: Path) -> None:
    needs("releases")
    with (
        ReleasedNode(folder(tmp_path, "old"), "--region=old", version="0.2.0") as old,
        NodeProcess(
            folder(tmp_path, "new"), f"--join={old.ready['listen']}", listen="127.0.0.1:0"
        ) as new,
        connect_sync(old.url, timeout_ms=60_000) as there,
        connect_sync(new.url, timeout_ms=60_000) as here,
    ):
        here.session(timeout_ms=60_000).space("team").tasks.add("kept by the new node")
        for memory in (here, there):
            with pytest.raises(ConditionFailed, match=r"before 0\.3\.0"):
                memory.space("team").tasks.add("call", home=there.replica_id)
