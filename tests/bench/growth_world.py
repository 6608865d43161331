"""Fills a memory for ``growth`` with as many keys, spaces, members, entries, versions and facts.

It also has as many tasks and events, and a tenth as many streams and consumer groups.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from itertools import count
from typing import Any, Final

import pycrdt

from crdtmem.api.facts.reader import place_of
from crdtmem.api.session import MemoryBase, OpenTransaction
from crdtmem.crdt.datatypes.document import COMPACT_AT_COUNT, COMPACT_AT_PARTS
from crdtmem.crdt.version_vector import Context, Observed
from tests.support.waiting import every

PAGE: Final = 10
PERSON: Final = "alice"
"""The subject and author of three entries, whatever the size."""

FAR_MS: Final = 86_400_000
"""A delay or a lease that outlasts a run."""

_TOGETHER: Final = 500
_USERS: Final = 3
_COMPACTION_S: Final = 120
_UNSEEN: Final = Observed(())


class World:
    """A filled memory, with the names of items from its middle."""

    def __init__(self, memory: MemoryBase, size: int) -> None:
        self.memory: Any = memory
        self.size = size
        self.space = memory.space("all")
        self.ids: list[str] = []
        self.middle = f"k{size // 2:07}"
        self.begun = Context()
        self.position: Any = None
        self.numbers = count()
        self.queues: Any = memory.space("queues")
        self.tasks, self.stream = self.queues.tasks, self.queues.stream("events")
        self.task_id, self.group, self.cursor = "", f"g{size // 20 * 10:07}", Context()

    @property
    def facts(self) -> Any:
        """The facts of one user, who has a third of them."""
        return self.space.facts.of(user="u0")

    def new(self) -> str:
        """Return a name that is not in use."""
        return f"new {next(self.numbers)}"

    async def touch(self) -> None:
        """Write one item of each kind that can be listed."""
        name = self.new()
        async with self.memory.transaction() as transaction:
            space = transaction.space("all")
            space.put(name, 1)
            space.log("log").append(name)
            space.set("set").add(name)
            space.map("map").set(name, 1)
            await space.facts.of(user="u0").add(name)
            transaction.space("many", name).put("k", 1)
            space.register("versions").set(name)
            space.register(f"contested {name}").set(1, observed=_UNSEEN)
            space.register(f"contested {name}").set(2, observed=_UNSEEN)


@dataclass(frozen=True)
class Case:
    """One call of a method. ``whole``: it returns or changes as much as the memory holds.

    ``once``: it cannot be repeated, because it deletes its own input, or leaves more behind.
    """

    verb: str
    call: Callable[[World], Awaitable[Any]]
    how: str = ""
    whole: bool = False
    once: bool = False

    def __str__(self) -> str:
        return f"{self.verb}, {self.how}" if self.how else self.verb


def _slices(size: int) -> Iterator[range]:
    for first in range(0, size, _TOGETHER):
        yield range(first, min(first + _TOGETHER, size))


async def filled(memory: MemoryBase, size: int) -> World:
    """Return a memory with ``size`` items of each kind."""
    world = World(memory, size)
    await world.touch()
    world.begun = memory.context
    await _write_about(memory, PERSON)
    for numbers in _slices(size):
        await asyncio.gather(*[_write_about(memory, f"p{number}") for number in numbers[::10]])
        async with memory.transaction() as transaction:
            await _add(transaction, numbers, world)
        await asyncio.gather(*[world.space.put("versions", number) for number in numbers])
    for name in ("set", "map", "log"):
        # The second of each is there to be deleted.
        await _fill_collection(memory, name, size)
        await _fill_collection(memory, f"doomed {name}", size)
    await _write_document(world, size)
    await _fill_queues(world)
    world.position = place_of(await world.facts.get(world.ids[len(world.ids) // 2]))
    return world


async def _write_about(memory: MemoryBase, person: str) -> None:
    async with memory.session(author=person, about=person).transaction() as transaction:
        space = transaction.space("persons")
        space.put(person, 1)
        space.set(person).add(1)
        # An undo reads the history of each key, so nobody else writes to this stream.
        space.stream(person).publish(1)


async def _add(transaction: OpenTransaction, numbers: range, world: World) -> None:
    space = transaction.space("all")
    transaction.put_many(("all",), {f"k{number:07}": number for number in numbers})
    transaction.count_many(("all",), {f"k{number:07}": 1 for number in numbers})
    for number in numbers:
        transaction.put(("many", f"s{number:07}"), "k", number)
        space.stream("events").publish(number)
        facts = space.facts.of(user=f"u{number % _USERS}", session=f"s{number % 97}")
        added = await facts.add(f"Visit {number} was to Oslo, and it rained.")
        if number % _USERS:
            continue
        world.ids.append(added.id)
        for value in (1, 2):
            space.register(f"contested {number:07}").set(value, observed=_UNSEEN)
        claim = {"text": f"No rain in Oslo on visit {number}.", "user": "u0"}
        space.handle("fact", added.id)._do("write", ({"claim": claim},), observed=_UNSEEN)


async def _fill_collection(memory: MemoryBase, key: str, size: int) -> None:
    for numbers in _slices(size):
        # With an operation id, as clients of nodes write.
        identity = f"{key} {numbers.start}".encode()
        async with memory.transaction(operation_id=identity) as transaction:
            space = transaction.space("all")
            for name in [f"m{number:07}" for number in numbers]:
                if key.endswith("set"):
                    space.set(key).add(name)
                elif key.endswith("map"):
                    space.map(key).set(name, 1)
                else:
                    space.log(key).append(name)


async def _fill_queues(world: World) -> None:
    """Add tasks, of which a third is delayed, and events; every tenth gets a stream and a group."""
    for numbers in _slices(world.size):
        async with world.memory.transaction() as transaction:
            space = transaction.space(*world.queues.name)
            for number in numbers:
                later = {} if number % 3 else {"delay_ms": FAR_MS}
                task = await space.tasks.add(number, kind=f"kind {number % 7}", **later)
                space.stream("events").publish(number * 3_600, key=f"run {number}")
                if number % 10 == 0:
                    space.stream(f"s{number:07}").publish(number, key=f"run {number}")
                if number == world.size // 2:
                    world.task_id = task.id
        end = await world.stream.end()
        if numbers.start <= world.size // 2:
            world.cursor = end if numbers.start else world.begun
        groups = [await world.stream.subscribe(f"g{n:07}", after=end) for n in numbers[::10]]
        await asyncio.gather(*[group.commit() for group in groups])


async def _write_document(world: World, size: int) -> None:
    """Write a text in ``size / 10`` updates by one editor, and wait until they are compacted."""
    document: Any = pycrdt.Doc()
    updates: list[bytes] = []
    subscription = document.observe(lambda event: updates.append(event.update))
    text = document.get("text", type=pycrdt.Text)
    for _ in range(size // 10):
        text += "It rained. "
    document.unobserve(subscription)
    for numbers in _slices(len(updates)):
        async with world.memory.transaction() as transaction:
            for number in numbers:
                transaction.space("all").document("document").update(updates[number])
    async for elapsed_s in every(0.5):
        reading = await world.memory.read_updates(("all",), "document")
        if reading.value < COMPACT_AT_COUNT + COMPACT_AT_PARTS or elapsed_s > _COMPACTION_S:
            return
