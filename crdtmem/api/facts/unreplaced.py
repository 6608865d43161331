"""Lists and searches only the facts that no other fact has replaced.

No filter tells them from the others, since a verdict holds only while two facts agree with it. So
these functions read further until their answer is full.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.facts import Facts
from crdtmem.api.facts.hits import Recalled, Recollection
from crdtmem.api.facts.search_query import HITS_AT_MOST
from crdtmem.api.facts.spread import SpreadFacts
from crdtmem.replica.facts.index import FOUND_AT_MOST

_WIDER: Final = 4


class CountedPage(NamedTuple):
    """Some facts of a list, and the length of the whole list."""

    facts: list[Fact]
    total: int


async def unreplaced_page(
    facts: Facts | SpreadFacts, where: Mapping[str, Any], first: int, end: int
) -> CountedPage:
    """Return the facts with the numbers from ``first`` to ``end``; the total reads all matches."""
    found, total, after = list[Fact](), 0, None
    while True:
        part = await facts.get_all(where=where, after=after, limit=FOUND_AT_MOST)
        holding = [one for one in part.facts if not one.replaced_by]
        found += holding[max(first - total, 0) : max(end - total, 0)]
        total += len(holding)
        if (after := part.after) is None:
            return CountedPage(found, total)


async def unreplaced_hits(
    facts: Facts | SpreadFacts, question: str, count: int, where: Mapping[str, Any], **options: Any
) -> Recalled:
    """Return the best ``count`` answers. ``options`` are further arguments of ``recall``.

    A replaced hit brings its successor, but no longer once a filter excludes it. So the search
    first grows, and excludes what it has seen only when it cannot grow any more.
    """
    kept, seen = list[Recollection](), list[str]()
    asked = min(count, HITS_AT_MOST)
    while True:
        unseen = {"AND": [where], "id": {"nin": seen}} if seen else where
        recalled = await facts.recall(question, count=asked, where=unseen, **options)
        hits = kept + [hit for hit in recalled.hits if not hit.fact.replaced_by]
        if len(hits) >= count or len(recalled.hits) < asked:
            return replace(recalled, hits=hits[:count])
        if asked == HITS_AT_MOST:
            kept, seen = hits, seen + [hit.fact.id for hit in recalled.hits]
        asked = min(_WIDER * asked, HITS_AT_MOST)
