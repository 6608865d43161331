"""A server without a user has no user's memories or tasks, unless it has ``--everybody``."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem import attach
from tests.integrations.mcp.serving import connected, result_of, run


@pytest.mark.slow
def test_server_without_a_user_reaches_users_only_with_everybody(tmp_path: Path) -> None:
    store = f"sqlite:///{tmp_path}/agents.db"
    entity = {"name": "Alice", "entityType": "person", "observations": ["earns 91,000"]}

    async def body() -> None:
        async with (
            attach(store) as memory,
            connected("--node", store, "--user", "alice") as alice,
            connected("--node", store) as nobody,
            connected("--node", store, "--everybody") as everybody,
        ):
            hers = (await result_of(alice, "remember", text="My salary is 91,000."))["id"]
            await result_of(alice, "create_entities", entities=[entity])
            await result_of(nobody, "remember", text="The salary comes on Fridays.")
            for tool, arguments in [
                ("recall", {}), ("recall", {"question": "salary"}), ("history", {"id": hers}),
                ("as_of", {"moment": str(await memory.joined())}), ("read_graph", {}),
                ("search_nodes", {"query": "earns"}), ("open_nodes", {"names": ["Alice"]}),
            ]:  # fmt: skip
                assert "91,000" not in str(await nobody.call_tool(tool, arguments)), tool
                assert "91,000" in str(await everybody.call_tool(tool, arguments)), tool
            assert "Fridays" in str(await result_of(nobody, "recall"))
            tasks = memory.space("memory").tasks
            task = await memory.session(about="alice").space("memory").tasks.add("hers", priority=9)
            await tasks.add("anybody's")
            for tool, arguments in [
                ("forget", {"id": hers}), ("remember", {"text": "No.", "replaces": hers}),
                ("task_status", {"id": task.id}), ("cancel_task", {"id": task.id}),
                ("delete_entities", {"entityNames": ["Alice"], "user": "bob"}),
            ]:  # fmt: skip
                assert (await nobody.call_tool(tool, arguments)).is_error, tool
            await result_of(nobody, "delete_entities", entityNames=["Alice"])
            assert await memory.space("memory").facts.of(user="alice").count() == 3
            assert (await result_of(nobody, "claim_task"))["task"] == "anybody's"
            assert (await result_of(everybody, "claim_task"))["task"] == "hers"

    run(body)
