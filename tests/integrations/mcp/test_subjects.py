"""What a server remembers for one user leaves the memory with that user."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem import MovedFacts, Shared, attach
from tests.integrations.erasure import SECRET, erase_alice
from tests.integrations.mcp.serving import connected, result_of, run


@pytest.mark.slow
@pytest.mark.smoke
def test_server_of_one_user_marks_all_that_it_writes(tmp_path: Path) -> None:
    store = tmp_path / "agents.db"

    async def write(user: str, text: str) -> None:
        async with connected("--node", f"sqlite:///{store}", "--user", user) as client:
            made = await result_of(client, "remember", text=f"{text} likes tea.")
            await result_of(client, "remember", text=f"{text} hates tea.", replaces=made["id"])
            await result_of(client, "log_event", text=f"{text} called.")
            await result_of(client, "add_task", task=f"Call {text}.")
            entity = {"name": text, "entityType": "person", "observations": [f"{text} is tall"]}
            await result_of(client, "create_entities", entities=[entity])

    async def after() -> None:
        async with connected("--node", f"sqlite:///{store}", "--user", "alice") as client:
            assert (await result_of(client, "recall", question="tea?"))["memories"] == []
            assert (await result_of(client, "events"))["events"] == []
            assert (await result_of(client, "read_graph"))["entities"] == []
            await result_of(client, "remember", text="Alice is back.")
            await result_of(client, "log_event", text="Alice is back.")
            assert len((await result_of(client, "events"))["events"]) == 1
        async with connected("--node", f"sqlite:///{store}", "--user", "bob") as client:
            assert (await result_of(client, "recall", question="tea?"))["memories"]
            assert len((await result_of(client, "events"))["events"]) == 1
            assert (await result_of(client, "claim_task"))["task"] == "Call Bob-words."

    async def both() -> None:
        await write("alice", SECRET)
        await write("bob", "Bob-words")

    async def stranger() -> None:
        async with connected("--node", f"sqlite:///{store}", "--user", "eve") as client:
            assert await result_of(client, "claim_task") == {"task": None}

    run(both)
    run(stranger)
    with Shared(store) as memory:
        erase_alice(memory, tmp_path)
        files = [path for path in tmp_path.rglob("*") if path.is_file()]
        assert not [path for path in files if b"alice" in path.read_bytes()]
    run(after)


@pytest.mark.slow
def test_tools_answer_alike_before_and_after_a_move_to_a_space_for_each_user(
    tmp_path: Path,
) -> None:
    url = f"sqlite:///{tmp_path / 'agents.db'}"

    async def scene() -> None:
        async with connected("--node", url, "--user", "alice") as client:
            made = await result_of(client, "remember", text="Alice likes tea.")
            await result_of(client, "remember", text="Alice hates tea.", replaces=made["id"])
            entity = {"name": "Alice", "entityType": "person", "observations": ["is tall"]}
            await result_of(client, "create_entities", entities=[entity])

            async def answers() -> list[object]:
                listed = [await result_of(client, tool) for tool in ("recall", "read_graph")]
                return [*listed, await result_of(client, "history", id=made["id"])]

            expected = await answers()
            async with await attach(url) as memory:
                assert await memory.move_facts("memory") == MovedFacts(3, 1, 0, 0)
                assert await answers() == expected
                await result_of(client, "forget", id=made["id"])
                await result_of(client, "remember", text="Alice likes rain.")
                found = await result_of(client, "recall", question="What about rain?")
                assert "rain" in str(found["memories"][0])
                assert "tea" not in str(found)
                # The new fact went to the user's space.
                assert await memory.move_facts("memory", dry_run=True) == MovedFacts(0, 0, 0, 0)

    run(scene)


@pytest.mark.slow
def test_spread_server_keeps_its_user_in_that_users_group(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/agents.db"

    async def body() -> None:
        async with connected("--node", url, "--user", "alice", "--spread") as client:
            await result_of(client, "remember", text="Alice likes tea.")
            await result_of(client, "log_event", text="Alice called.")
            assert len((await result_of(client, "as_of", moment="now"))["memories"]) == 1
        async with connected("--node", url, "--user", "alice") as client:
            assert "Alice likes tea." in str(await result_of(client, "recall", question="tea"))
            await result_of(client, "remember", text="Alice keeps bees.")
        async with await attach(url) as memory:
            spread = memory.space("memory").spread_facts
            assert await spread.of(user="alice").count() == 2
            assert await memory.spaces() == [spread.group_of("alice")]

    run(body)
