"""Finds the spaces that ``facts_per_user`` or ``store_once`` would make cheaper, for ``doctor``.

The node counts the keys of a bounded sample of spaces, which unpacks no table. Beyond that, only
the policies of large spaces and the newest records of a few long threads are read.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from heapq import nsmallest
from typing import TYPE_CHECKING, Final

from crdtmem.api.checkpoints.threads import ONCE
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.own_records import CHANNELS, THREADS
from crdtmem.crdt.space_names import space_text

if TYPE_CHECKING:
    from crdtmem.client.client import Client

_MANY_FACTS: Final = 20_000
_MANY_CHECKPOINTS: Final = 100

_COUNTED_SPACES: Final = 200
_COUNTED_THREADS: Final = 50
_READ_THREADS: Final = 5


async def storage_notes(client: Client, spaces: Sequence[SpaceName]) -> AsyncIterator[str]:
    """Yield a note for each sampled space that lacks ``facts_per_user`` or ``store_once``."""
    others = [one for one in spaces if not _is_of_saver(one, THREADS, CHANNELS)]
    for space, count in (await _facts_without_policy(client, others)).items():
        name = space_text(space)
        yield (
            f"{name} has {count:,} facts without facts_per_user: if most belong to users, "
            f"`crdtmem facts move {shlex.quote(name)}` keeps those of idle users out of RAM"
        )
    threads = [one for one in spaces if _is_of_saver(one, THREADS)]
    for root, count in (await _repeating_threads(client, threads)).items():
        yield (
            f"{space_text((root,))} has a thread of {count:,} checkpoints that store whole values: "
            "if they repeat a chat, CrdtSaver(store_once=True) stores each message once"
        )


def _is_of_saver(space: SpaceName, *kinds: str) -> bool:
    return len(space) == 4 and space[1] in kinds


async def _count(client: Client, space: SpaceName, datatype: str) -> int:
    return int((await client.call("contents", (space,))).get(datatype, 0))


async def _facts_without_policy(client: Client, spaces: list[SpaceName]) -> dict[SpaceName, int]:
    """Return the numbers of facts of the large spaces that lack ``facts_per_user``."""
    found = {}
    for space in nsmallest(_COUNTED_SPACES, spaces, key=len):
        count = await _count(client, space, "fact")
        if count > _MANY_FACTS and not (await client.space(*space).policy()).facts_per_user:
            found[space] = count
    return found


async def _repeating_threads(client: Client, threads: list[SpaceName]) -> dict[str, int]:
    """Return, by a saver's root, the length of its longest sampled thread with whole values."""
    sample = threads[:: len(threads) // _COUNTED_THREADS + 1]
    lengths = Counter({one: await _count(client, one, "register") for one in sample})
    found: dict[str, int] = {}
    for name, length in lengths.most_common(_READ_THREADS):
        if length < _MANY_CHECKPOINTS:
            break
        space = client.space(*name)
        for key in await space.keys(reverse=True, limit=1):
            record = await space.get(key)
            if isinstance(record, dict) and "metadata" in record and ONCE not in record:
                found.setdefault(name[0], length)
    return found
