"""A team in three simulated regions, whose agents have their own authors or share one."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from crdtmem import AgentMemory, Team
from crdtmem.testing import Regions


class Scouts:
    """``author`` is that of the sessions, as an API key would set it."""

    def __init__(self, stack, author):
        self.regions = stack.enter_context(Regions("eu", "us", "ap"))
        self.author, self.options = author, {}
        self.space = self.regions.sync("eu").space("teams", "scouts")
        self.facts = self.space.facts.of(agent="scouts")
        self._stack, self._memories = stack, {}

    def memory(self, region="eu", **session):
        name = repr((region, session, self.options))
        if name not in self._memories:
            team = Team("scouts", settlers=["planner"], learn_from=["look"], **self.options)
            writer = self.regions.sync(region).session(**{"author": self.author, **session})
            self._memories[name] = self._stack.enter_context(AgentMemory(writer, team=team))
        return self._memories[name]

    def agent(self, name, region="eu", run="", **session):
        return self.memory(region, **session).of(conversation=run, author=name)

    def share(self, name, text, region="eu", topic="port", **session):
        self.agent(name, region, **session).share(text, topic=topic)
        self.regions.advance(ms=1)

    def told(self, question="The port?"):
        """Return the findings of a prompt, which all regions have to agree on."""
        self.regions.converge()
        found = [self.agent("planner", one).before(question).findings for one in ("eu", "us", "ap")]
        assert len({one.text for one in found}) == 1
        return found[0]

    def stored(self):
        self.regions.converge()
        fact = self.facts.get(key="port")
        return sorted(map(str, fact.claims or [fact])) if fact else []


@pytest.fixture
def scouts():
    with ExitStack() as stack:
        yield Scouts(stack, "app")


@pytest.fixture(params=["", "app"], ids=["own authors", "one author"])
def any_scouts(request):
    with ExitStack() as stack:
        yield Scouts(stack, request.param)
