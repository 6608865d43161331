"""``ReadFence``: notices an erasure of anything that an extractor was shown.

``made_from`` refuses a write about an erased person or to an erased key. An extractor also reads
earlier turns and known facts, and may copy a third person's name from there into a new fact.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from crdtmem.api.backend import InternalBackend
from crdtmem.api.facts import Fact, Facts
from crdtmem.api.shards.tenants import backend_of


class ErasedSinceRead(Exception):
    """The extractor's answer may repeat erased text, so the turn has to be read again."""


class ReadFence:
    """The turns and facts of one attempt at learning, and the erasures before they were read."""

    def __init__(self, facts: Facts, shard: InternalBackend, digest: int) -> None:
        self._facts = facts
        self._shard = shard
        self._digest = digest
        self._shown: dict[str, Fact] = {}

    @classmethod
    async def before_reading(cls, facts: Facts) -> ReadFence:
        """Return the fence for all that is read of some facts from now on."""
        shard = await backend_of(facts._backend, facts._space)
        return cls(facts, shard, await shard.erasures_digest())

    def note_shown(self, shown: Iterable[Fact]) -> None:
        """Note turns and facts that the extractor gets."""
        self._shown |= {one.id: one for one in shown}

    async def check(self) -> None:
        """Raise ``ErasedSinceRead`` if an erasure has arrived, and a shown text has gone."""
        if await self._shard.erasures_digest() == self._digest:
            return
        present = await asyncio.gather(*map(self._facts._without_verdicts, self._shown))
        for old, now in zip(self._shown.values(), present, strict=True):
            if now is None or not _texts(old) <= _texts(now):
                raise ErasedSinceRead


def _texts(fact: Fact) -> set[str]:
    return {*map(str, (fact, *fact.claims))}
