"""The agent of a user gets that user's tasks, and those of the space that are about nobody."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crdtmem import attach
from tests.integrations.mcp.serving import connected, result_of, run


def _server(store: str, user: str, *options: str) -> Any:
    return connected("--node", store, "--space", "team", "--user", user, *options)


@pytest.mark.slow
@pytest.mark.smoke
def test_agent_gets_its_own_tasks_first_and_never_those_about_another_user(tmp_path: Path) -> None:
    store = f"sqlite:///{tmp_path}/agents.db"

    async def body() -> None:
        async with attach(store) as memory, _server(store, "alice") as alice:
            tasks = memory.space("team").tasks
            # The common queue may hold tasks about users.
            of_bob = await memory.session(about="bob").space("team").tasks.add("bob's", priority=9)
            await memory.session(about="alice").space("team").tasks.add("alice's earlier")
            common = await tasks.add("anybody's", key="report")
            await result_of(alice, "add_task", task="alice's own", key="report")
            claims = [await result_of(alice, "claim_task") for _ in range(4)]
            assert [one["task"] for one in claims] == [
                "alice's own", "alice's earlier", "anybody's", None,
            ]  # fmt: skip
            for one in claims[:3]:
                await result_of(alice, "finish_task", claim=one["claim"], result=one["task"])
            assert (await tasks.get(common.id)).result == "anybody's"
            earlier = claims[1]["claim"].partition(":")[0]
            assert (await result_of(alice, "task_status", id=earlier))["state"] == "done"
            for tool, name in (("task_status", "id"), ("finish_task", "claim")):
                assert (await alice.call_tool(tool, {name: of_bob.id})).is_error
            assert await tasks.get(of_bob.id) == of_bob
            await memory.erase("alice", reason="asked")
            assert await tasks.list() == [of_bob]

    run(body)


@pytest.mark.slow
def test_common_task_goes_to_another_user_unless_it_holds_the_error_of_one(tmp_path: Path) -> None:
    store = f"sqlite:///{tmp_path}/agents.db"

    async def body() -> None:
        async with (
            attach(store) as memory,
            _server(store, "alice") as alice,
            _server(store, "bob") as bob,
        ):
            tasks = memory.space("team").tasks
            await tasks.add("report")
            await tasks.release((await result_of(alice, "claim_task"))["claim"])
            claim = (await result_of(bob, "claim_task"))["claim"]
            await result_of(bob, "finish_task", claim=claim, error="Bob is ill.")
            assert await result_of(alice, "claim_task") == {"task": None}
            assert (await result_of(bob, "claim_task"))["failed_before"] == "Bob is ill."

    run(body)


@pytest.mark.slow
def test_option_keeps_an_agent_to_its_own_queue_or_shares_all(tmp_path: Path) -> None:
    store = f"sqlite:///{tmp_path}/agents.db"

    async def body() -> None:
        async with attach(store) as memory:
            tasks = memory.space("team").tasks
            await tasks.add("anybody's")
            await memory.session(about="bob").space("team").tasks.add("bob's", priority=1)
            async with _server(store, "alice", "--tasks", "own") as alice:
                assert await result_of(alice, "claim_task") == {"task": None}
            async with _server(store, "alice", "--tasks", "all") as alice:
                assert (await result_of(alice, "claim_task"))["task"] == "bob's"
                await result_of(alice, "add_task", task="for a program", kind="mail")
            assert (await tasks.claim(kinds=["mail"])).value == "for a program"

    run(body)
