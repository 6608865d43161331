"""Copies a thread with all its checkpoints, pending writes and branches, for the same persons."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any, Final

from crdtmem.api.blob import blob_descriptor, write_expiring
from crdtmem.api.langgraph import old_forms
from crdtmem.api.langgraph.leaves import RANK
from crdtmem.api.langgraph.pruning import sweep
from crdtmem.api.langgraph.threads import PAGE, Namespace, Threads, namespace_of
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.own_records import CHANNELS, GENERATION, LEAVES, THREADS
from crdtmem.crdt.subjects import persons_of
from crdtmem.crdt.version_vector import Observed

_AT_ONCE: Final = 16


async def copy(threads: Threads, thread: str, target: str) -> None:
    """Copy a thread into the present generation of another one."""
    writer = await threads.rewriter(Namespace(thread, ""))
    if (await threads.leaves(Namespace(thread, ""))).dead:
        await sweep(threads, thread)
    named = {*writer.options.about}
    after: str | None = ""
    while after is not None:
        prefix = (threads.root, THREADS, thread)
        page = await threads.memory.select(prefix, after=after or None, limit=PAGE)
        named.update(*[persons_of(item.reading.entries) for item in page])
        after = page.after
    writer, generation = writer.session(about=sorted(named)), await threads.generation(target)
    # Read first, so that the copy has the checkpoints that they name.
    leaves = {one: await threads.leaves(one) for one in await threads.namespaces(thread)}
    for kind in (CHANNELS, THREADS):
        for space in await threads.memory.spaces(prefix=(threads.root, kind, thread)):
            copied = threads.space(kind, namespace_of(space)._replace(thread=target)).name
            last = ""
            while keys := await threads.writer.space(space).all_keys(after=last, limit=_AT_ONCE):
                last = max(keys)
                await _copy_keys(threads, writer, (space, copied), keys, generation)
    for namespace, held in leaves.items():
        copied = threads.space(CHANNELS, namespace._replace(thread=target)).name
        for leaf in (held.living | held.clashes).values():
            value = leaf._replace(generation=generation).value()
            register = writer.space(copied).register(LEAVES)
            await register.set(value, observed=Observed(), ttl_ms=threads.ttl_ms)


async def _copy_keys(
    threads: Threads,
    writer: Any,
    spaces: tuple[SpaceName, SpaceName],
    keys: Mapping[str, Iterable[str]],
    generation: int,
) -> None:
    source, copied = (writer.space(name) for name in spaces)
    registers = [
        key
        for key in keys
        if "register" in keys[key] and key != LEAVES and not key.startswith(old_forms.ALL_HEADS)
    ]
    read = zip(registers, await source.get_many(registers), strict=True)
    # A pruning may have deleted a key since it was listed.
    values = {key: value for key, value in read if value is not None}
    maps = [key for key, datatypes in keys.items() if "map" in datatypes]
    if source.name[1] == CHANNELS:
        for key in [key for key, value in values.items() if blob_descriptor(value)]:
            del values[key]
            if (data := await source.blob(key).read()) is not None:
                await write_expiring(copied.blob(key), data, threads.ttl_ms)
        maps = []
    else:
        for record in values.values():
            record.pop(GENERATION, None)
            if generation and RANK in record:
                record[GENERATION] = generation
    pending = await asyncio.gather(*[source.map(key).get() for key in maps])
    if not values and not any(pending):
        return
    async with writer.transaction() as transaction:
        writing = transaction.space(copied.name)
        threads.set_all(transaction, copied.name, values)
        for key, tasks in zip(maps, pending, strict=True):
            for task, members in (tasks or {}).items():
                for index, member in members.items():
                    writing.map(key).set([task, index], member, ttl_ms=threads.ttl_ms)
