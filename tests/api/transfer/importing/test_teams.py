"""Findings that are imported into another team's space are that team's."""

from __future__ import annotations

import asyncio
import json

from crdtmem import Memory
from crdtmem.api.transfer.export import to_json
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.teams.findings import Findings


def test_imported_topic_keeps_its_settlement_and_meets_new_findings(tmp_path):
    async def scene():
        async with Memory.open("memory:") as memory:
            for agent, text in enumerate("yyn"):
                name = await Findings(memory, "scouts", str(agent)).share(text, topic="port")
            await Findings(memory, "scouts").facts.update(name, tags=["sea"])
            await Findings(memory, "scouts", "planner").settle("port", "n")
            path = tmp_path / "team.jsonl"
            path.write_text(
                "".join([f"{json.dumps(to_json(one))}\n" async for one in memory.export()])
            )
            for _ in range(2):
                await import_events(memory, read_events(path), ("teams", "rangers"), redirect=True)
            rangers = Findings(memory, "rangers", "ada")
            await rangers.share("m", topic="port")
            (fact,) = await rangers.facts.get_all()
            assert (sorted(map(str, fact.claims)), fact.tags) == (["m", "n", "n"], ("sea",))
            assert len((await rangers.topic("port")).claimed[0].overruled) == 2

    asyncio.run(scene())
