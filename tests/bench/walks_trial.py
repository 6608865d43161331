"""One side of ``tenants_walks``: ``walks_trial.py fill|walk FOLDER ALLOWANCE``.

It uses the ``crdtmem`` on the path, which may be a release. With an allowance of 0 bytes it packs
nothing. The file ``texts.json`` beside the folder has the texts of each user. ``walk`` prints the
names of the walks, and then answers each line ``[name, round]`` with the costs of that walk, all as
JSON.
"""

from __future__ import annotations

import asyncio
import json
import re
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import crdtmem
from crdtmem import Memory, Policy
from tests.support.waiting import every

Walk = Callable[[int], Awaitable[Any]]
"""Takes the number of a round, and returns an answer that packing must not change."""

_HAS_PAGES = (Path(crdtmem.__file__).parent / "integrations/bridge/memory_pages.py").exists()
_POLL_S = 0.05
_ERASURE_S = 1_000


async def fill(memory: Memory, texts: dict[str, list[str]]) -> None:
    """Write each text as a fact, and as a register in a space for each user."""
    for user, some in texts.items():
        facts, items = memory.space("app").facts.of(user=user), memory.space("items", user)
        await asyncio.gather(*map(facts.add, some))
        await asyncio.gather(
            *[items.put(f"note-{at}", {"text": text, "rank": at}) for at, text in enumerate(some)]
        )


async def first_copy(memory: Memory, _: int) -> int:
    """Read every key as a bridge does for its initial copy, and return their number."""
    from crdtmem.integrations.bridge.memory_pages import key_pages
    from crdtmem.integrations.bridge.target import Selection

    count = 0
    async for page in key_pages(memory, Selection()):
        count += len(page)
    return count


def walks(memory: Memory, texts: dict[str, list[str]]) -> dict[str, Walk]:
    """Return the walks by name. Erasures change the answers, and recall's index slows erasures."""
    users, facts = list(texts), memory.space("app").facts

    async def listed(turn: int) -> int:
        where = {"text": texts[users[turn]][0]}
        return len(await facts.get_all(where=where, everybody=True, limit=1_000))

    async def selected(prefix: str, datatype: str, where: Any = None) -> int:
        count, after = 0, None
        while True:
            page = await memory.select(
                prefix, datatype=datatype, where=where, after=after, limit=1_000
            )
            count, after = count + len(page), page.after
            if after is None:
                return count

    async def recall(turn: int) -> int:
        return len(await facts.recall(texts[users[-1 - turn]][0], count=1, everybody=True))

    async def newest(_: int) -> list[str]:
        return [item.key for item in await memory.select("items", newest=True, limit=100)]

    async def mentions(turn: int) -> int:
        return len(await memory.mentions(texts[users[turn]][0]))

    async def export(_: int) -> int:
        return sum([record["space"][0] in ("app", "items") async for record in memory.export()])

    async def erase(turn: int) -> int:
        await memory.erase(users[turn], reason="asked")
        async for elapsed_s in every(_POLL_S):
            assert elapsed_s < _ERASURE_S, "the erasure has not ended"
            if all(row["erased_us"] for row in (await memory.erasures())[0]["members"]):
                break
        return await facts.of(user=users[turn]).count()

    def of(what: str, prefix: str, datatype: str, ranged: dict[str, Any]) -> dict[str, Walk]:
        def text(turn: int) -> dict[str, str]:
            return {"text": texts[users[turn]][0]}

        return {
            f"select all {what}": lambda _: selected(prefix, datatype),
            f"select {what} by a text": lambda turn: selected(prefix, datatype, text(turn)),
            f"select {what} by a range": lambda _: selected(prefix, datatype, ranged),
            f"count all {what}": lambda _: memory.count(prefix, datatype=datatype),
            f"count {what} by a range": lambda _: memory.count(
                prefix, datatype=datatype, where=ranged
            ),
        }

    return {
        **of("facts", "app", "fact", {"text": {"$gte": "Wants an e"}}),
        **of("registers", "items", "register", {"rank": {"$gte": 99}}),
        "select the newest registers": newest,
        "count the facts of everybody": lambda _: facts.count(everybody=True),
        "list the facts of everybody by a text": listed,
        "mentions of words": mentions,
        "export": export,
        **({"read the first copy of a bridge": partial(first_copy, memory)} if _HAS_PAGES else {}),
        "erase a user, bytes included": erase,
        "recall among everybody": recall,
    }


def peak_bytes() -> int:
    """Return the peak of this process's resident set."""
    (kib,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    return int(kib) << 10


def reset_peak() -> int:
    """Lower the peak of the resident set to its present size, and return that."""
    Path("/proc/self/clear_refs").write_text("5")
    return peak_bytes()


async def measure(walk: Walk, turn: int) -> dict[str, Any]:
    """Return a walk's answer, its CPU time, and by how much the resident set has grown at most."""
    began_bytes, began_s = reset_peak(), time.process_time()
    answer = await walk(turn)
    cpu_ms = 1e3 * (time.process_time() - began_s)
    grown_bytes = max(0, peak_bytes() - began_bytes)
    return {"answer": answer, "cpu_ms": cpu_ms, "grown_bytes": grown_bytes}


async def main(job: str, folder: str, allowance: int) -> None:
    """Fill the memory in a folder, or run the walks that standard input names."""
    texts = json.loads(Path(folder).with_name("texts.json").read_text())
    options = {"unpacked_bytes": allowance or sys.maxsize}
    async with await Memory.open(f"sqlite:///{folder}/store.db", **options) as memory:
        if job == "fill":
            if allowance:
                await memory.space("app").set_policy(Policy(facts_per_user=True))
            await fill(memory, texts)
            return
        by_name = walks(memory, texts)
        print(json.dumps(list(by_name)), flush=True)
        # Waiting blocks the event loop, so what a walk leaves to do counts for the next one.
        for line in sys.stdin:
            name, turn = json.loads(line)
            print(json.dumps(await measure(by_name[name], turn)), flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2], int(sys.argv[3])))
