"""A finding that an undo has restored still belongs to the agent that made it."""

from __future__ import annotations

from crdtmem import AgentMemory, Team
from crdtmem.testing import Regions


def test_findings_keep_their_agents_after_a_settlement_is_undone():
    with Regions("eu", "us") as regions:
        team = Team("scouts", settlers=["planner"])
        eu, us = (AgentMemory(regions.shared(name), team=team) for name in ("eu", "us"))
        eu.of(author="ada").share("on strike", topic="port")
        us.of(author="bo").share("runs normally", topic="port")
        regions.converge()
        reader = eu.of(conversation="route", author="reader")
        contested = reader.before("The port?").text
        regions.advance(ms=61_000)
        eu.of(author="planner").settle("closed", topic="port")
        eu.undo_agent("planner", since=0)
        regions.converge()

        memories = reader.before("The port?")
        assert memories.text == contested
        reader.after("Wait.", memories)
        assert [one.key for one in eu.undo_agent("ada", since=0).answers] == ["route"]
        us.of(author="bo").share("flooded", topic="port")
        regions.converge()
        (fact,) = reader.before("The port?").findings.facts
        assert (fact.text, fact.contested) == ("flooded", False)
