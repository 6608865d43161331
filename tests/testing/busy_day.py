"""An application with many agents and three learners, under all faults. Prints its run's hashes."""

from __future__ import annotations

import asyncio
import json
import sys
from hashlib import blake2b

from crdtmem import AgentMemory, ModelExtractor
from crdtmem.testing import Regions
from crdtmem.testing.journal import CommitEntry

_FOUND = json.dumps({"facts": [{"quote": "moved to Oslo", "text": "The user lives in Oslo."}]})
EXTRACTOR = ModelExtractor.using(lambda instructions, question: _FOUND, "stand-in")


async def _agent(regions: Regions, name: str, memory: AgentMemory, user: str) -> None:
    chat = memory.of(user, "monday")
    await chat.aafter("Congratulations!", await chat.abefore("I moved to Oslo."))
    team = regions[name].session(author=f"agent-{name}").space("team")
    await team.put("last", user)
    await team.stream("calls").publish(user)
    await asyncio.to_thread(lambda: regions.sync(name).space("team").tasks.add(user))


async def _day(regions: Regions, agents: int) -> None:
    memories = {name: AgentMemory(regions.shared(name), EXTRACTOR) for name in regions}
    done = regions.sync("us")
    tasks = regions["us"].space("team").tasks
    work = tasks.work(lambda task: done.space("done").put(task.value, 1) and None, concurrency=3)
    worker = asyncio.create_task(work)
    regions.cut("eu", one_way=True)
    regions.delay("us", "ap", 300)
    regions.skew("ap", 200)
    async with asyncio.TaskGroup() as group:
        for number in range(agents):
            name = regions.names[number % 3]
            group.create_task(_agent(regions, name, memories[name], f"user-{number}"))
    regions.restart("ap")
    regions.heal()
    for memory in memories.values():
        assert await memory.await_learning(timeout_ms=300_000)
    await regions.converge()
    await regions["eu"].erase("user-0", reason="asked")
    await regions["eu"].undo(author="agent-us", since=1)
    await regions.advance(days=2)
    await regions.converge()
    assert not worker.done()
    assert await regions["ap"].space("done").get("user-2") == 1
    facts = await regions["us"].space("memories").facts.of(user="user-2").get_all()
    assert "The user lives in Oslo." in [fact.text for fact in facts]


def hashes(seed: int, agents: int) -> str:
    """Play the day; return the hashes of all messages and of all batches, with their times."""
    with Regions(seed=seed) as regions:
        regions.run(_day(regions, agents))
        commits = [
            (one.at_us, one.batch.data) for one in regions.journal if type(one) is CommitEntry
        ]
        return f"{regions.trace.digest()} {blake2b(repr(commits).encode()).hexdigest()[:32]}"


if __name__ == "__main__":
    sys.stdout.write(hashes(*map(int, sys.argv[1:])))
