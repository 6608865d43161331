"""Orders the hits of recall again by a reranker, in the caller's process.

A reranker reads the question together with each text, which an index cannot do. Its scores are
floats that differ between processors, so no node runs it: the candidates are equal in all regions,
and their order may not be.

A function's scores decide the order alone. A cross-encoder's count as much as those of the search,
which knows what a text does not show: its neighbours, its speaker, its date, and what updates it.

Invariants:

- The hits are among the candidates, and a weak one passes no other.
- A hit takes along its replacements and its rivals, in the order of the search. It passes no hit
  that it replaces, and no answer of higher trust.
- Each place keeps its score, so scores descend and ``min_score`` holds. The part ``rerank`` is
  what a hit has gained or lost by moving.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import os
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any, Final

from crdtmem.api.facts.cross_encoder import EXAMPLE, cross_encoder_logits
from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.hits import Recalled, Recollection, unfolded
from crdtmem.api.facts.prompt import trusted_equals
from crdtmem.api.facts.search_query import WEAK
from crdtmem.api.facts.trusted_answers import kept_hits
from crdtmem.common.callbacks import run_callback
from crdtmem.crdt.facts.verdicts import REPLACES
from crdtmem.crdt.slices import sliced
from crdtmem.errors import InvalidValue

type Reranker = (
    Callable[[str, list[str]], Iterable[float] | Awaitable[Iterable[float]]]
    | str
    | os.PathLike[str]
)
"""A function from a question and texts to a score for each, or a cross-encoder's name or folder."""

type Preceding = Callable[[Fact], Awaitable[Fact | None]]
"""Reads the turn before a fact in its conversation."""

CANDIDATES: Final = 30
"""The fewest hits of a search that a reranker is given."""

RERANK: Final = "rerank"
RERANK_EXPLAINED: Final = {RERANK: "the reranker has moved it to a place with another score"}
"""The part that reranking adds to those of ``PARTS_EXPLAINED``."""

_LOWEST_SCORE: Final = 0.001
_READS_AT_ONCE: Final = 16
_ASKED_LETTERS: Final = 300
"""The end of the turn before, in which its questions are looked for."""

_QUESTION: Final = re.compile(r"[^.!?\n。！？]*[?？]")  # noqa: RUF001
_HINT: Final = "return a list with one finite number for each text, higher for a better answer"


def check_reranker(rerank: object) -> None:
    """Raise ``InvalidValue`` unless the argument is a function, a name or a path."""
    is_named = isinstance(rerank, os.PathLike) or (isinstance(rerank, str) and rerank.strip())
    if not (is_named or callable(rerank)):
        raise InvalidValue(
            f"rerank must be a function, or a cross-encoder's name or folder, not {rerank!r:.60}",
            hint=f'pass "{EXAMPLE}", or a function (question, texts) that returns scores',
        )


async def reranked(
    found: Recalled, question: str, rerank: Reranker, count: int, before: Preceding
) -> Recalled:
    """Return the ``count`` best hits by a reranker; one with turns counts as its best text.

    Raises ``InvalidValue`` if the reranker fails or returns no scores, and ``UnknownName`` if a
    cross-encoder cannot be loaded.
    """
    if not found.hits:
        return found
    single = unfolded(found.hits)
    if callable(rerank):
        answer = await _called(rerank, question, [*map(_text_of, single)])
    else:
        passages = await _passages(single, before)
        answer = await cross_encoder_logits(os.fspath(rerank), question, passages)
    scores = iter(_checked(answer, len(single)))
    merits = [max(islice(scores, 1 + len(hit.turns))) for hit in found.hits]
    links = _links(found)
    if not callable(rerank):
        # Logarithms, because the search multiplies a score for its speaker and its date.
        floored = [max(hit.score - hit.parts.get(WEAK, 0), _LOWEST_SCORE) for hit in found.hits]
        searched = _standardised([*map(math.log, floored)])
        merits = [one + other for one, other in zip(searched, _standardised(merits), strict=True)]
        # The part ``update`` has lifted a text to just before the one that it seems to update.
        for at, hit in enumerate(found.hits[:-1]):
            links[at + 1] |= {at} if "update" in hit.parts else set()
    return _first(replace(found, hits=_in_order(found.hits, merits, links)), count)


def _text_of(hit: Recollection) -> str:
    """Return the claim that matched, after its author if the question names that."""
    claim = next((one for one in hit.fact.claims if one.dot == hit.dot), hit.fact)
    is_named = "speaker" in hit.parts and claim.author and claim.author not in str(claim)
    return f"{claim.author}: {claim}" if is_named else str(claim)


async def _passages(hits: Sequence[Recollection], before: Preceding) -> list[str]:
    """Return each text after the questions of the turn before: "Oslo" answers "Where from?"."""
    passages = []
    for some in sliced(hits, _READS_AT_ONCE):
        turns = await asyncio.gather(*[before(hit.fact) for hit in some])
        for hit, turn in zip(some, turns, strict=True):
            asked = _QUESTION.findall(str(turn or "")[-_ASKED_LETTERS:])
            passages.append(" ".join([*map(str.strip, asked), _text_of(hit)]))
    return passages


async def _called(rerank: Callable[..., Any], question: str, texts: list[str]) -> Any:
    """Return the answer of a function, which blocks no event loop; raises ``InvalidValue``."""
    count = len(texts)
    try:
        answer = await run_callback(rerank, question, texts)
        if inspect.isgenerator(answer) or isinstance(answer, map):
            # It does its work only now.
            answer = await asyncio.to_thread(partial(list, islice(answer, count + 1)))
    except Exception as error:
        raise InvalidValue(
            f"the reranker has failed: {error!r:.300}",
            hint="it is called as rerank(question, texts); leave it out for the search's order",
        ) from error
    return answer


def _checked(answer: Any, count: int) -> list[float]:
    """Return a reranker's answer as ``count`` numbers; raises ``InvalidValue``."""
    scores = answer.tolist() if hasattr(answer, "tolist") else answer
    if not isinstance(scores, Sequence) or isinstance(scores, str | bytes):
        raise InvalidValue(f"the reranker has returned {answer!r:.60}, not scores", hint=_HINT)
    if len(scores) != count:
        raise InvalidValue(
            f"the reranker has returned {len(scores)} scores for {count} texts", hint=_HINT
        )
    for score in scores:
        try:
            is_number = math.isfinite(score)
        except TypeError, ValueError, OverflowError:
            is_number = False
        if not is_number:
            raise InvalidValue(f"the reranker has returned the score {score!r:.60}", hint=_HINT)
    return [*map(float, scores)]


def _standardised(values: Sequence[float]) -> list[float]:
    """Return how many standard deviations each value lies above the mean."""
    from statistics import fmean, pstdev

    mean, deviation = fmean(values), pstdev(values) or 1
    return [(value - mean) / deviation for value in values]


def _in_order(
    hits: Sequence[Recollection], merits: Sequence[float], links: Sequence[set[int]]
) -> list[Recollection]:
    """Return the hits by their merits, each with those that it takes along."""
    order: dict[int, None] = {}
    for best in sorted(range(len(hits)), key=lambda at: (hits[at].weak, -merits[at])):
        group, unread = {best}, [best]
        while unread:
            new = links[unread.pop()].difference(group, order)
            group |= new
            unread += new
        order |= dict.fromkeys(sorted(group))
    moved = sorted([hits[at] for at in order], key=lambda hit: hit.weak)
    return [_with_score(hit, place.score) for hit, place in zip(moved, hits, strict=True)]


def _links(found: Recalled) -> list[set[int]]:
    """Return for each hit the indexes of the hits that it takes along."""
    hits = found.hits
    facts = {fact.id: fact for hit in hits for fact in (hit.fact, *hit.turns)}
    places = {fact.id: at for at, hit in enumerate(hits) for fact in (hit.fact, *hit.turns)}
    links: list[set[int]] = [set() for _ in hits]
    trusted = [(places[name], facts[name].trust) for name in found.trusted if name in places]
    for at, hit in enumerate(hits):
        links[at] |= {places[name] for name in _opponents(hit.fact, facts) if name in places}
        links[at] |= {one for one, trust in trusted if one < at and trust > hit.fact.trust}
        replaced = hit.fact._related(REPLACES)
        for earlier in [places[name] for name in (*replaced, hit.instead_of) if name in places]:
            links[earlier].add(at)
            # The search has put the replaced fact first, so the question asks for the past.
            if earlier < at:
                links[at].add(earlier)
    return links


def _opponents(fact: Fact, facts: Mapping[str, Fact]) -> list[str]:
    """Return the ids of a fact's rivals, and of those that replace it or an equal one."""
    equals = trusted_equals(fact, facts.get)
    return [*fact.rivals, *[name for each in (fact, *equals) for name in each.replaced_by]]


def _with_score(hit: Recollection, score: float) -> Recollection:
    gain = round(score - hit.score, 6)
    return replace(hit, score=score, parts={**hit.parts, RERANK: gain}) if gain else hit


def _first(found: Recalled, count: int) -> Recalled:
    """Return the first hits and the trusted answers, without references to the other hits."""
    trusts = [hit.fact.trust for hit in found.hits]
    kept = kept_hits(trusts, [hit.fact.id in found.trusted for hit in found.hits], count)
    hits = [found.hits[at] for at in kept]
    facts = {hit.fact.id: hit.fact for hit in unfolded(hits)}
    judged = {one.fact_id for fact in facts.values() for one in fact.verdicts}
    return replace(
        found,
        hits=[hit if hit.instead_of in facts else replace(hit, instead_of="") for hit in hits],
        filtered=tuple([name for name in found.filtered if name in judged]),
        trusted=tuple([name for name in found.trusted if name in facts]),
    )
