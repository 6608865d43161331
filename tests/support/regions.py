"""Runs memories in several regions, which exchange their batches when a test says so.

``in_regions`` builds on ``crdtmem.testing``. ``Regions.met`` hands batches over directly, for
memories that a test has opened itself: on real files, with settings, or beside real threads.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from crdtmem import testing
from crdtmem.crdt.batch import decode_batch
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.version_vector import Context
from crdtmem.memory.memory import Memory
from tests.support.batches import BatchQueue, listen
from tests.support.kernel_node import snapshot_of


class Regions:
    """Open memories, one per region, and the batches that each has not yet sent."""

    def __init__(self, memories: list[Memory]) -> None:
        self.memories = memories
        self._feeds: list[BatchQueue] = [listen(memory, 100_000) for memory in memories]

    def __getitem__(self, index: int) -> Memory:
        return self.memories[index]

    @classmethod
    async def met(cls, memories: list[Memory]) -> Regions:
        """Install the initial state of each memory in all others, so that they form one cluster."""
        states = [snapshot_of(memory.engine.replica) for memory in memories]
        for memory in memories:
            for state in states:
                memory.runtime.apply(memory.engine.replica.install(state))
                await memory.wait_for(Context(state.header.vector))
        return cls(memories)

    async def exchange(self) -> None:
        """Deliver all new batches to every region, and wait until they are joined."""
        reached = Context()
        for memory in self.memories:
            reached = reached.merge(await memory.joined())
        # Taken after the context, so that they include what a memory has written by itself.
        batches_by_region = [[batch.data for batch in feed.pending()] for feed in self._feeds]
        for index, memory in enumerate(self.memories):
            for other, batches in enumerate(batches_by_region):
                for data in batches if other != index else ():
                    batch = decode_batch(data, known_fields=NESTED)
                    _, effects = memory.engine.replica.offer(batch)
                    memory.runtime.apply(effects)
        for memory in self.memories:
            await memory.wait_for(reached)


class _Partitioned(Regions):
    """Simulated regions whose links work only during an exchange."""

    def __init__(self, simulated: testing.Regions) -> None:
        self.memories = [simulated[name] for name in simulated]
        self._simulated = simulated
        self._cut()

    def _cut(self) -> None:
        for name in self._simulated:
            self._simulated.cut(name)

    async def exchange(self) -> None:
        """Heal all links until the regions have converged."""
        self._simulated.heal()
        try:
            await self._simulated.converge()
        finally:
            self._cut()


def in_regions(body: Callable[[Regions], Awaitable[None]], *names: str) -> None:
    """Run a test's body in virtual time over some regions, three unless named."""
    with testing.Regions(*names) as simulated:
        simulated.run(body(_Partitioned(simulated)))
