"""An agent can work tasks off and delete memories while its node is at the limit of its RAM."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integrations.mcp.serving import connected, result_of, run
from tests.support.full_node import fill
from tests.support.inside import settings_of, started


@pytest.mark.slow
def test_tools_that_free_memory_work_at_a_full_node(tmp_path: Path) -> None:
    async def body() -> None:
        async with (
            started(settings_of(tmp_path, "n0", recall__model="")) as node,
            connected("--node", node.readiness()["control"], "--space", "team") as agent,
        ):
            added = [await result_of(agent, "add_task", task=name) for name in "ab"]
            fact = await result_of(agent, "remember", text="Ada likes tea")
            entities = [{"name": one, "entityType": "t", "observations": ["o"]} for one in "AB"]
            relations = [{"from": "A", "to": "B", "relationType": "knows"}]
            await result_of(agent, "create_entities", entities=entities)
            await result_of(agent, "create_relations", relations=relations)
            fill(node)
            await result_of(agent, "cancel_task", id=added[1]["id"])
            claim = (await result_of(agent, "claim_task"))["claim"]
            await result_of(agent, "finish_task", claim=claim, result="done")
            await result_of(agent, "forget", id=fact["id"])
            deletions = [{"entityName": "A", "observations": ["o"]}]
            await result_of(agent, "delete_observations", deletions=deletions)
            await result_of(agent, "delete_relations", relations=relations)
            await result_of(agent, "delete_entities", entityNames=["A", "B"])
            assert (node.admission.full, node.admission.refused) == (True, 0)

    run(body)
