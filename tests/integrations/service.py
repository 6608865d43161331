"""A chat service with several workers in each simulated region, and a model that follows rules."""

from __future__ import annotations

import json
import re
from collections import Counter

from crdtmem import AgentMemory, ModelExtractor
from crdtmem.testing import Regions

MESSAGES = {
    "home": "I moved to {}.",
    "trip": "I visited {}.",
    "refused": "I curse {}.",
    "nonsense": "I mumble about {}.",
}
FACTS = {"home": "The user lives in {}.", "trip": "The user visited {}."}
TOWN = re.compile(r"Town\d+x")


class ContentFilterError(Exception):
    """The refusal of a provider's SDK."""

    status_code = 400


class Model:
    """Learns homes and trips, refuses curses, and answers mumbling with nonsense."""

    def __init__(self, regions: Regions) -> None:
        self._regions = regions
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
        await self._regions.advance(ms=round(1_000 * self.seconds.get(town, 1)))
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


class Service:
    """Runs the workers of each region, and starts new ones when their region has restarted."""

    def __init__(self, regions: Regions, workers: int) -> None:
        self.regions, self.model, self._count = regions, Model(regions), workers
        self._running: dict[str, tuple[object, list[AgentMemory]]] = {}

    async def workers(self, region: str) -> list[AgentMemory]:
        """Return the workers of a running region, whose learners all run."""
        memory = self.regions[region]
        used, workers = self._running.get(region, (None, []))
        if used is not memory:
            for worker in workers:
                worker.close()
            extractor = ModelExtractor.using(self.model.answer, "rule")
            workers = [AgentMemory(memory, extractor) for _ in range(self._count)]
            self._running[region] = memory, workers
            for worker in workers:
                await worker.of("nobody").afind("A first call starts the learner.")
        return workers

    async def close(self) -> None:
        for _, workers in self._running.values():
            for worker in workers:
                await worker.__aexit__()
