"""Folds the turns among some hits into the facts that were learned from them.

Folding leaves fewer hits, so the process that searches adds further ones if they will be needed
(``with_room_to_fold``). The caller folds them, and cuts them to its count (``folded``). Both work
on the plain values of the hits, so a fact is still made only when it is used.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.hits import Recalled, recalled_from
from crdtmem.api.facts.search_query import HITS_AT_MOST, RecallHit, RecallPage, RecallQuery
from crdtmem.api.facts.shared_fact import own_fact
from crdtmem.api.facts.trusted_answers import kept_hits
from crdtmem.crdt.facts.fact_ids import citation
from crdtmem.crdt.facts.turns import SPEAKERS
from crdtmem.crdt.facts.verdicts import REPLACED_BY, VERDICTS

_Part = tuple[str, Sequence[str] | None]
"""The id of a fact and the turns that may join it; ``None`` if it is a turn."""


def turn_groups(facts: Sequence[Fact]) -> dict[int, list[int]]:
    """Return the indexes of each fact and of the turns that it was learned from, in order.

    A turn goes with the first such fact. The key of a group is its lowest index. A replaced fact
    takes no turn: it must not gain the rank of its turn, and pass its replacement.
    """
    return _groups([*map(_part_of_fact, facts)])


def _part_of_fact(fact: Fact) -> _Part:
    if fact.source in SPEAKERS:
        return fact.id, None
    return fact.id, () if fact.verdicts and fact.replaced_by else fact.evidence


def _part_of_hit(hit: RecallHit) -> _Part:
    fact = hit.fact
    if fact.get("source") in SPEAKERS:
        return hit.id, None
    is_replaced = REPLACED_BY in [one["relation"] for one in fact.get(VERDICTS, ())]
    return hit.id, () if is_replaced else fact.get("evidence", ())


def _groups(parts: Sequence[_Part]) -> dict[int, list[int]]:
    turns = {citation(name): at for at, (name, cited) in enumerate(parts) if cited is None}
    groups: dict[int, list[int]] = {}
    for at, (_, cited) in enumerate(parts):
        if cited is not None:
            group = [at, *[turns.pop(name) for name in cited if name in turns]]
            groups[min(group)] = group
    return dict(sorted([*groups.items(), *[(at, [at]) for at in turns.values()]]))


def _groups_of(page: RecallPage) -> dict[int, list[int]] | None:
    """Return the ``turn_groups`` of some hits; ``None`` if they have no turn."""
    if SPEAKERS.keys().isdisjoint([hit.fact.get("source") for hit in page.hits]):
        return None
    return _groups([*map(_part_of_hit, page.hits)])


async def with_room_to_fold(
    search: Callable[[RecallQuery], Awaitable[RecallPage]], query: RecallQuery
) -> RecallPage:
    """Return the hits of a search; twice as many if they are to be folded and would be too few."""
    page, count = await search(query), query.count
    if query.to_fold and len(page.hits) == count < HITS_AT_MOST:
        if (groups := _groups_of(page)) is not None and len(groups) < count:
            return await search(replace(query, count=min(2 * count, HITS_AT_MOST)))
    return page


def folded(page: RecallPage, count: int) -> Recalled:
    """Return up to ``count`` hits, with each turn within the best fact that was learned from it.

    The two stand in the place of the better one, and have its score.
    """
    hits, by_first = page.hits, _groups_of(page)
    if by_first is None and len(hits) <= count:
        return recalled_from(page)
    groups = [*(by_first or {at: [at] for at in range(len(hits))}).values()]
    if len(groups) > count:
        heads = [hits[group[0]] for group in groups]
        trusts = [hit.fact.get("trust", 0) for hit in heads]
        kept = kept_hits(trusts, [hit.is_trusted_answer for hit in heads], count)
        groups = [groups[at] for at in kept]
    merged, turns = [], []
    for group in groups:
        hit, best = hits[group[0]], hits[min(group)]
        merged.append(hit if hit is best else replace(hit, score=best.score, parts=best.parts))
        turns.append(
            tuple([own_fact(hits[at].id, hits[at].fact, page.context) for at in group[1:]])
        )
    shown = sorted([at for group in groups for at in group])
    trusted = tuple([hits[at].id for at in shown if hits[at].is_trusted_answer])
    return replace(recalled_from(replace(page, hits=merged), turns), trusted=trusted)
