"""Chooses the facts that a fact is compared with, among the hits of recall for its own text."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.hits import Recollection
from crdtmem.errors import InvalidValue

MOST_NEAREST: Final = 20

BY_LIKENESS: Final = {"speaker": 0, "manner": 0, "update": 0}
"""The weights that switch off the parts of a score which read a text as a question."""

_OF_PARTNER: Final = 1 / 3
"""The weight of a text whose author talks with the fact's author in a session. Replies repeat the
words of a question, so they would take the places of what the author has said before."""

_QUESTION_LETTERS: Final = 1_000
_SPARE_HITS: Final = 40
"""Hits beyond those wanted, since some are later, replaced, or only neighbours of a match."""


def question_for(fact: Fact) -> str:
    """Return the text by which recall finds the facts that are like a fact."""
    return str(fact).replace("_", " ").strip()[:_QUESTION_LETTERS] or fact.id


def hits_for(count: int) -> int:
    """Return the number of hits among which to choose; raises ``InvalidValue`` for a bad count."""
    if type(count) is not int or not 0 < count <= MOST_NEAREST:
        raise InvalidValue(
            f"the {count!r:.20} nearest facts "
            f"cannot be listed: their number must be from 1 to {MOST_NEAREST}",
            hint=f"ask for 1 to {MOST_NEAREST}",
        )
    return count + _SPARE_HITS


def nearest_among(hits: Sequence[Recollection], fact: Fact, count: int) -> list[Fact]:
    """Return the facts to compare a fact with: see ``Facts.nearest``."""
    sessions = {hit.fact.session for hit in hits if hit.fact.author == fact.author} - {None}
    partners = {hit.fact.author for hit in hits if hit.fact.session in sessions} - {fact.author}

    def likeness(hit: Recollection) -> float:
        own = hit.score - hit.parts.get("neighbours", 0) - hit.parts.get("date", 0)
        return own * _OF_PARTNER if hit.fact.author in partners else own

    alike = [
        hit.fact
        for hit in sorted(hits, key=likeness, reverse=True)
        if hit.fact.id != fact.id and hit.fact.user == fact.user and not hit.fact.replaced_by
    ]
    earlier = [other for other in alike if other.order < fact.order]
    # Their own search may have run before this fact arrived.
    apart = [
        one for one in alike[:count] if one.order > fact.order and not are_of_one_replica(one, fact)
    ]
    return earlier[:count] + apart


def are_of_one_replica(one: Fact, other: Fact) -> bool:
    """Return whether one replica has written the shown claims of two facts."""
    return one.dot.partition(":")[0] == other.dot.partition(":")[0]
