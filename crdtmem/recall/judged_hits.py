"""Applies verdicts to the hits of a search, after the index has ranked them.

A hit brings the facts with it that a reader must not miss: the fact that replaces it, the facts
that conflict with it, and for a question about the past those that it replaces. Each is raised to
the score of that hit by the part ``verdict``, also if it shares no word with the question. A
replacement comes before the hit for a question about the present, and a replaced fact for one about
the past; all others come just after it. If both the hit and its replacement match, they support
each other: the replacement gets the higher score and half of the lower one. But similar texts
repeat the same evidence: two capitals of Chile match a question about that of Peru twice. So
support lifts no fact above the best hit.

A turn whose fact has changed carries the claims that hold now: see ``outdated_turns``.

Invariant: the result is a pure function of the hits and of the facts that the ``Rulings`` read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING, Final, NamedTuple

from crdtmem.api.facts.outdated_turns import outdated_turns, replacements
from crdtmem.api.facts.search_query import WEAK, RecallHit, RecallQuery
from crdtmem.api.facts.trusted_answers import kept_hits
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.facts.turns import SPEAKERS
from crdtmem.crdt.facts.verdicts import (
    CONFLICTS,
    JUDGED,
    REPLACED_BY,
    REPLACES,
    VERDICTS,
    Rulings,
    Value,
    has_effects,
    remembered,
)
from crdtmem.recall.cues import Wanted, is_past_tense, wanted
from crdtmem.recall.fact_cache import ReadFacts
from crdtmem.recall.fact_documents import text_of
from crdtmem.replica.facts.index import FactQuery, look_up

if TYPE_CHECKING:
    from crdtmem.recall.space_index import Hit

_MOST_BROUGHT: Final = 3
"""The most facts that a hit brings for one relation, so that no hit crowds out all others."""

_INTERMEDIATE: Final = "intermediate"
"""The relation to a fact that replaced the hit and was replaced in turn."""


class JudgedHits(NamedTuple):
    """The hits of an answer, and the ids of the facts that they would bring but for the filter."""

    hits: list[RecallHit]
    filtered: tuple[str, ...] = ()
    lacks_some: bool = False
    """Whether memory no longer holds a hit of the index."""


def current_hits(query: RecallQuery, found: Iterable[Hit], read: ReadFacts) -> JudgedHits:
    """Return the first hits that memory still holds, each once, as it is now by verdicts."""
    hits, count, lacks_some = dict[str, RecallHit](), query.count, False
    for hit in found:
        key, is_trusted = hit.key, hit.is_trusted_answer
        if key in hits or not (len(hits) < count or is_trusted or hit.is_judged):
            continue
        if (fact := read.with_claim(key, hit.dot)) is None:
            lacks_some = True
        else:
            score = sum(hit.values)
            hits[key] = RecallHit(key, hit.dot, score, hit.parts, fact, hit.instead_of, is_trusted)
    judged = with_verdicts([*hits.values()], query, read.rulings)
    return judged._replace(lacks_some=True) if lacks_some else judged


@remembered
def shown(rulings: Rulings, key: str) -> Value:
    """Return the value of a fact with the verdicts that hold."""
    return rulings.shown(key, rulings.fact(key) or {})


def with_verdicts(hits: Sequence[RecallHit], query: RecallQuery, rulings: Rulings) -> JudgedHits:
    """Return the best hits once verdicts count. The facts of ``hits`` are those of ``rulings``.

    ``hits`` may be more than the query asks for, since a verdict or trust may keep another.
    """
    is_judged = has_turns = False
    for hit in hits:
        is_judged |= JUDGED in hit.fact
        has_turns |= hit.fact.get("source") in SPEAKERS
    outdated = outdated_turns([hit.id for hit in hits], rulings) if has_turns else {}
    if not (is_judged or outdated):
        return JudgedHits(_best(hits, query.count))
    matches = FactQuery(query.scopes, query.where).compiled()

    def is_admitted(key: str) -> bool:
        return matches(look_up({**shown(rulings, key), "id": key}))

    best, filtered, _ = (
        _ranked(hits, query, rulings, cache(is_admitted))
        if is_judged
        else JudgedHits(_best(hits, query.count))
    )
    for at, hit in enumerate(best):
        for verdict in outdated.get(hit.id, ()):
            key, claim = verdict.fact_id, verdict.claim
            if not (verdict.gone or is_admitted(key)):
                claim = replace(claim, text=None, subject=None, predicate=None, object=None)
                filtered += (key,)
            verdicts = [*best[at].fact.get(VERDICTS, ()), replace(verdict, claim=claim).as_value()]
            best[at] = replace(hit, fact={**hit.fact, VERDICTS: verdicts})
    return JudgedHits(best, tuple(dict.fromkeys(filtered)))


def _ranked(
    hits: Sequence[RecallHit],
    query: RecallQuery,
    rulings: Rulings,
    is_admitted: Callable[[str], bool],
) -> JudgedHits:
    """Return the best of the hits and of the facts that they bring."""
    sought = wanted(query.question)
    # The facts that the best hit brings stand one below it.
    most_supported = max(hit.score for hit in hits) - 2
    scores = {hit.id: max(hit.score, 0) for hit in hits}
    ranked = {hit.id: _without_overruled_guess(hit, rulings) for hit in hits}
    instead: dict[str, str] = {}
    for hit in [hit for hit in hits if JUDGED in hit.fact and has_effects(hit.fact)]:
        is_present = asks_for_present(sought, hit.fact)
        for key, relation in brought_by(rulings, hit.id, is_present):
            if key not in ranked and hit.score > hit.parts.get(WEAK, 0) and is_admitted(key):
                fact, below = rulings.fact(key) or {}, hit.score - 2 if hit.score < 0 else 0
                weak = {WEAK: below} if below else {}
                ranked[key] = RecallHit(key, parse_dot(fact["dot"]) or 0, below, weak, fact)
            if key not in ranked or key == hit.id:
                continue
            score = hit.score - 1
            if is_present and relation == REPLACED_BY:
                lower, higher = sorted((hit.score, scores.get(key, 0)))
                score = max(hit.score + 1, min(higher + max(lower, 0) // 2, most_supported))
            elif relation == REPLACES:
                score = hit.score + 1
            elif relation == _INTERMEDIATE:
                score = hit.score
            # A weak hit makes no fact strong: a search without weak hits would not have met it.
            ranked[key] = _raised(
                ranked[key], score if hit.score >= 0 else min(hit.score + 1, score, -1)
            )
            if relation == REPLACED_BY:
                instead.setdefault(key, hit.id)
    admitted = [hit for hit in ranked.values() if hit.score >= query.least]
    best = {hit.id: hit for hit in _best(sorted(admitted, key=lambda h: -h.score), query.count)}
    judged = [key for key, hit in best.items() if JUDGED in hit.fact]
    for key, hit in best.items():
        if JUDGED not in hit.fact and not hit.instead_of and key not in instead:
            continue
        named = instead.get(key), *rulings.others(key, REPLACES), hit.instead_of
        earlier = next((one for one in named if one and one in best), "")
        best[key] = replace(hit, fact=shown(rulings, key), instead_of=earlier)
    opposed = [
        one for key in judged for one in (*rulings.others(key, REPLACED_BY), *rulings.rivals(key))
    ]
    filtered = [key for key in dict.fromkeys(opposed) if key not in best and not is_admitted(key)]
    return JudgedHits([*best.values()], tuple(filtered))


def _best(hits: Sequence[RecallHit], count: int) -> list[RecallHit]:
    if len(hits) <= count:
        return [*hits]
    trusts = [hit.fact["trust"] for hit in hits]
    return [hits[at] for at in kept_hits(trusts, [hit.is_trusted_answer for hit in hits], count)]


def asks_for_present(sought: Wanted, fact: Value) -> bool:
    """Return whether a question asks for the last word on the matter of a hit.

    Work needs what holds now, too. And "Where was Ann born?" asks for no earlier state if the hit
    is in the past tense itself: its replacement corrects it.
    """
    return sought.present or sought.wishes or (sought.tense and is_past_tense(text_of(fact)))


def _without_overruled_guess(hit: RecallHit, rulings: Rulings) -> RecallHit:
    """Drop what the index guessed from words about a pair that has a verdict."""
    is_judged = hit.instead_of and rulings.between(hit.id, hit.instead_of)
    return replace(hit, instead_of="") if is_judged else hit


@remembered
def brought_by(rulings: Rulings, key: str, is_present: bool) -> list[tuple[str, str]]:
    """Return the ids of the facts that a hit brings, each with the hit's relation to it."""
    replacing, brought = replacements(rulings, key), []
    for holding in replacing[:_MOST_BROUGHT]:
        brought.append((holding, REPLACED_BY))
        brought += [(one, CONFLICTS) for one in rulings.rivals(holding)[:_MOST_BROUGHT]]
    brought += [(one, CONFLICTS) for one in rulings.contradicting(key)[:_MOST_BROUGHT]]
    if not is_present:
        brought += [(one, REPLACES) for one in rulings.chain(key, REPLACES)[:_MOST_BROUGHT]]
        between = [one for one in rulings.chain(key, REPLACED_BY) if one not in replacing]
        brought += [(one, _INTERMEDIATE) for one in between[:_MOST_BROUGHT]]
    return brought


def _raised(hit: RecallHit, score: int) -> RecallHit:
    if score <= hit.score:
        return hit
    parts = {**hit.parts, "verdict": hit.parts.get("verdict", 0) + score - hit.score}
    return replace(hit, score=score, parts=parts)
