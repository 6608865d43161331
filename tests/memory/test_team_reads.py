"""The index of a team equals a rebuilt one after any writes, and a prompt scans no team."""

from __future__ import annotations

import asyncio
import random

import pytest

from crdtmem import Memory, Team
from crdtmem.memory.team_reads import TeamReads
from crdtmem.replica.facts.topics import TopicIndex
from crdtmem.teams.findings import Findings
from crdtmem.testing import Regions
from tests.support.depth import deep

TEAM = Team("scouts", by_record=True)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(deep(20, usually=2)))
def test_followed_index_equals_a_rebuilt_index(seed):
    draw = random.Random(seed)

    async def step(memory):
        findings, topic = Findings(memory, TEAM, draw.choice("abcd")), draw.choice("xyz")
        name = await findings.share(
            draw.choice("123"), topic=topic, ttl_ms=draw.choice([None, 900])
        )
        match draw.randrange(12):
            case 0:
                await findings.facts.delete(name)
            case 1:
                await findings.facts.update(name, kind=draw.choice(["always", ""]))
            case 2:
                await memory.undo(author="a", since=0, space=TEAM.space)

    async def compare(memory):
        rebuilt = TeamReads(memory)
        assert await memory._team_records(TEAM.space, ()) == await rebuilt.records(TEAM.space, ())
        assert await memory._team_survey(TEAM.space, "") == await rebuilt.survey(TEAM.space, "")

    with Regions("eu", "us") as regions:
        for _ in range(40):
            regions.shared(draw.choice(["eu", "us"])).run(step)
            regions.advance(ms=400)
            regions.run(compare(regions["eu"]))


@pytest.mark.slow
def test_prompt_by_record_indexes_only_the_changed_topic(monkeypatch):
    async def scene():
        async with Memory.open("memory:") as memory:
            for number in range(80):
                await Findings(memory, TEAM, "ab"[number % 2]).share(
                    str(number), topic=str(number // 2)
                )
            findings, indexed, add = Findings(memory, TEAM, "c"), [], TopicIndex._add
            await findings.prompt("", 100)
            monkeypatch.setattr(
                TopicIndex, "_add", lambda *all_: indexed.append(all_[1]) or add(*all_)
            )
            name = await findings.share("new", topic="3")
            await findings.prompt("", 100)
            assert indexed == [name]

    asyncio.run(scene())
