"""A chat service with several workers in each simulated region, and a model that follows rules."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import NamedTuple

from crdtmem import AgentMemory, ModelExtractor, Shared
from crdtmem.api.facts import Fact
from crdtmem.testing import Regions
from tests.support.waiting import pass_virtual_time

MESSAGES = {
    "home": "I moved to {}.",
    "trip": "I visited {}.",
    "refused": "I curse {}.",
    "nonsense": "I mumble about {}.",
}
FACTS = {"home": "The user lives in {}.", "trip": "The user visited {}."}
TOWN = re.compile(r"Town\d+x")
KEYS = ("no key", "one key", "own keys")


class ContentFilterError(Exception):
    """The refusal of a provider's SDK."""

    status_code = 400


class Model:
    """Learns homes and trips, refuses curses, and answers mumbling with nonsense."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        """The time of a call, by the town of its message; one second for other towns."""
        self.calls = Counter[str]()

    async def answer(self, _: str, question: str) -> str:
        asked = json.loads(question)
        said = asked["user"]
        if not TOWN.search(said):
            return json.dumps({"facts": []})
        (town,) = TOWN.findall(said)
        self.calls[town] += 1
        await pass_virtual_time(self.seconds.get(town, 1))
        # A content filter reads the whole request, and so the earlier turns too.
        if "curse" in question:
            raise ContentFilterError("content_filter: the prompt was filtered")
        if "mumble" in said:
            return "Certainly! Here is a poem."
        if "visited" in said:
            return json.dumps({"facts": [{"quote": said, "text": FACTS["trip"].format(town)}]})
        known = asked["known"].items()
        homes = [int(at) for at, text in known if "lives in" in text and town not in text]
        fact = {"quote": said, "text": FACTS["home"].format(town), "replaces": homes}
        return json.dumps({"facts": [fact]})


class Worker(NamedTuple):
    """An agent, and its connection."""

    agent: AgentMemory
    shared: Shared

    async def held(self, user: str) -> list[Fact]:
        """Return the turns and facts of a user."""
        found = await self.shared.ask(
            lambda one: one.space("memories").facts.of(user=user).get_all()
        )
        return [*found]

    async def prompt(self, user: str, question: str) -> str:
        """Return the memories that a new conversation gets."""
        return (await self.agent.of(user, "later").abefore(question, store=False)).text


class Service:
    """Starts the workers of a region's program. ``keys`` is one of ``KEYS``."""

    def __init__(self, regions: Regions, workers: int, keys: str = "no key") -> None:
        self.regions, self.model = regions, Model()
        common = regions.create_key("service") if keys == "one key" else None
        self._keys = {
            region: [
                regions.create_key(f"{region}-{number}") if keys == "own keys" else common
                for number in range(workers)
            ]
            for region in regions
        }

    @asynccontextmanager
    async def program(self, region: str, *, learns: bool = True) -> AsyncIterator[list[Worker]]:
        """Open the workers of a region, whose learners all run."""
        extractor = ModelExtractor.using(self.model.answer, "rule") if learns else None
        async with AsyncExitStack() as stack:
            workers = []
            for key in self._keys[region]:
                shared = await stack.enter_async_context(Shared(self.regions.url(region), key=key))
                agent = await stack.enter_async_context(AgentMemory(shared, extractor))
                await agent.of("nobody").afind("A first call starts the learner.")
                workers.append(Worker(agent, shared))
            yield workers
