"""Undoing agents and settlers in any order leaves exactly the findings of the other agents."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest

from crdtmem import AgentMemory, ConditionFailed, Team, UnknownName
from crdtmem.testing import Regions
from tests.support.depth import deep

TEAM = Team("scouts", settlers=["boss", "chief"])


def stored(regions):
    regions.converge()
    fact = regions.sync("eu").space(*TEAM.space).facts.of(agent="scouts").get(key="gate")
    return sorted(map(str, fact.claims or [fact])) if fact else []


def memory_of(regions, region, author, team=TEAM):
    return AgentMemory(regions.sync(region).session(author=author), team=team)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(deep(300, usually=10)))
def test_undoing_all_settlers_and_a_scout_leaves_each_other_scouts_last_finding(seed):
    draw, last = random.Random(seed), {}
    with Regions("eu", "us") as regions:
        author = draw.choice(["", "app"])
        memories = [memory_of(regions, name, author) for name in ("eu", "us")]
        for number in range(14):
            agent, text = draw.choice(["a", "b", "c", "bad", *TEAM.settlers]), draw.choice("XYZ")
            if agent in TEAM.settlers:
                with suppress(ConditionFailed, UnknownName):
                    draw.choice(memories).of(author=agent).settle(text, topic="gate")
            else:
                last[agent] = draw.choice([text, str(number)])
                memories[agent in "ab"].of(author=agent).share(last[agent], topic="gate")
            draw.choice([regions.heal, regions.heal, lambda: regions.cut("eu")])()
            regions.advance(ms=500)
        regions.heal()
        expected = sorted(text for agent, text in last.items() if agent != "bad")
        for _ in range(2):
            for agent in draw.sample(["bad", *TEAM.settlers], 3):
                regions.converge()
                draw.choice(memories).undo_agent(agent)
            assert stored(regions) == expected


def test_undo_of_a_key_keeps_the_findings_that_it_has_restored():
    with Regions("eu") as regions:
        first, second, operator = (memory_of(regions, "eu", one) for one in ("k1", "k2", "ops"))
        for text in "WXYZ":
            second.of(author=text).share(text, topic="gate")
        first.of(author="boss").settle("C", topic="gate")
        operator.undo_agent("boss")
        second.undo_agent("ops")
        assert stored(regions) == ["C"]
        for agent in ("boss", "k1", "k1"):
            first.undo_agent(agent)
            assert stored(regions) == [*"WXYZ"]


@pytest.mark.slow
def test_rule_decides_anew_without_an_undone_agent():
    team = Team("scouts", rule=lambda fact: {"text": max(map(str, fact.claims))})
    with Regions("eu", "us") as regions:
        memories = [memory_of(regions, name, "app", team) for name in ("eu", "us")]
        for at, (agent, text) in enumerate([("a", "1"), ("b", "2"), ("bad", "9"), ("c", "3")]):
            memories[at % 2].of(author=agent).share(text, topic="gate")
            regions.advance(ms=5_000)
        assert set(stored(regions)) == {"9"}
        memories[0].undo_agent("bad")
        regions.advance(ms=5_000)
        assert set(stored(regions)) == {"3"}
