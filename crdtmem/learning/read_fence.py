"""``ReadFence``: notices an erasure of anything that an extractor was shown.

``made_from`` refuses a write about an erased person or to an erased key. An extractor also reads
earlier turns and known facts, and may copy a third person's name from there into a new fact.
"""

from __future__ import annotations

from collections.abc import Iterable

from crdtmem.api.facts import Fact, Facts
from crdtmem.learning.briefings import as_they_are


class ErasedSinceRead(Exception):
    """The extractor's answer may repeat erased text, so the turn has to be read again."""


class ReadFence:
    """The turns and facts of one attempt at learning, and the erasures before they were read."""

    def __init__(self, facts: Facts, erasures: int) -> None:
        self._facts = facts
        self._erasures = erasures
        self._shown: dict[str, Fact] = {}

    def note_shown(self, shown: Iterable[Fact]) -> None:
        """Note turns and facts that the extractor gets."""
        self._shown |= {one.id: one for one in shown}

    async def check(self, erasures: int) -> None:
        """Raise ``ErasedSinceRead`` if the erasures' digest differs, and a shown text has gone."""
        if erasures == self._erasures:
            return
        present = await as_they_are(self._facts, [*self._shown])
        for old, now in zip(self._shown.values(), present, strict=True):
            if now is None or not _texts(old) <= _texts(now):
                raise ErasedSinceRead


def _texts(fact: Fact) -> set[str]:
    return {*map(str, (fact, *fact.claims))}
