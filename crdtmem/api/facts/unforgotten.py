"""Decides what a model may read of the past: the rule for every tool that reads the history.

The history keeps deleted texts for operators and for an undo. A model must not get them back:

- A deletion hides every text that its fact had until then, unless the fact states it afterwards.
  So an id that is used again shows only the new texts.
- An assistant's turn has only its latest text, since forgetting cuts sentences from it.
- A deletion also hides what it would have taken, had that still existed: an expired turn of the
  fact, an expired answer, and the fact that it corrected under another id.
- A hidden text is also hidden where another fact's verdict quotes it.

An update, a replacement or an expiry alone hides nothing. A claim that went during a gap in the
history counts as deleted, since the reason is unknown.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from crdtmem.api.facts.fact import Claim, Fact, Verdict, claims_of
from crdtmem.api.facts.hits import Recalled, Recollection
from crdtmem.api.facts.reader import FactsRead
from crdtmem.api.facts.search_query import HITS_AT_MOST
from crdtmem.api.versions import Version
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import CLAIM, DECISION
from crdtmem.crdt.facts.turns import (
    ASKED_FIELD,
    ASSISTANT_TURN,
    LEARNED_FIELD,
    ORIGINS,
    ORIGINS_FIELD,
    listed_in,
    origins_in,
)
from crdtmem.crdt.facts.verdicts import REPLACED_BY
from crdtmem.crdt.version_vector import AnyContext

CONTINUED: Final = "continued"
"""The name, in the record of a deletion that only corrects a fact, of the fact's new id."""

_PAGE: Final = 1_000
_WIDER: Final = 4


@dataclass(slots=True)
class _Life:
    """The versions of one fact's claims, and what its deletions have left of them."""

    versions: list[Version]
    links: list[str]
    """The facts that tell the same matter, and whose deletion would take this one if it existed."""
    claims: dict[str, Version] = field(default_factory=dict)
    """All claims so far, by their dots."""
    standing: dict[str, Version] = field(default_factory=dict)
    """The claims that no version has superseded."""
    texts: set[str] = field(default_factory=set)
    """The texts that the fact has stated since its last deletion."""
    was_deleted: bool = False

    def follow(self, version: Version, *, is_correction: bool) -> None:
        """Apply the next version."""
        dots = version.superseded or ()
        for dot in dots:
            self.standing.pop(dot, None)
        if not version.removed:
            self.standing[version.dot] = self.claims[version.dot] = version
            self.texts.add(_text_of(version))
            return
        ended, at_us = [self.claims[dot] for dot in dots if dot in self.claims], version.physical_us
        is_expiry = not version.author and all(_has_expired(one, at_us) for one in ended)
        is_repeated = {*map(_text_of, ended)} <= self.stated(at_us)
        if not (is_correction or (ended and (is_expiry or is_repeated))):
            self.texts, self.was_deleted = self.stated(at_us), True

    def stated(self, at_us: int) -> set[str]:
        """Return the texts of the standing claims that have not expired at a time."""
        return {_text_of(one) for one in self.standing.values() if not _has_expired(one, at_us)}

    def latest_text(self) -> str | None:
        """Return the text of the last claim that was written."""
        return next((_text_of(one) for one in self.versions[::-1] if not one.removed), None)


def _text_of(version: Version) -> str:
    return str(Claim.of(version.value))


def _has_expired(claim: Claim | Version, at_us: int) -> bool:
    return claim.expires_at_us is not None and claim.expires_at_us <= at_us


class UnforgottenPast:
    """The past of some facts without the forgotten texts. It caches, so it serves one request."""

    def __init__(self, facts: FactsRead) -> None:
        self._facts = facts
        self._present: dict[str, Fact | None] = {}
        self._lives: dict[str, _Life] = {}

    async def as_of(self, moment: AnyContext, count: int) -> list[Fact]:
        """Return the newest ``count`` facts of a moment."""
        found: list[Fact] = []
        for past in await self._facts.as_of(moment):
            if len(found) == count:
                break
            found += filter(None, [await self.shown(past)])
        return found

    async def recall(self, question: str, moment: AnyContext, count: int) -> Recalled:
        """Return the best ``count`` answers of a moment; no forgotten one takes a place."""
        asked = count
        while True:
            recalled = await self._facts.recall(question, as_of=moment, count=asked)
            hits: list[Recollection] = []
            for hit in recalled.hits:
                if len(hits) < count and (fact := await self.shown(hit.fact)):
                    hits.append(replace(hit, fact=fact, turns=()))
            if len(hits) == count or len(recalled.hits) < asked or asked == HITS_AT_MOST:
                return replace(recalled, hits=hits)
            asked = min(_WIDER * asked, HITS_AT_MOST)

    async def versions(self, fact_id: str) -> list[Version]:
        """Return the removals of a fact's claims and the claims that may be shown, oldest first."""
        kept = []
        for one in (await self._life(fact_id)).versions:
            if not one.removed:
                claim = Claim.of({**one.value, "dot": one.dot, "expires_at_us": one.expires_at_us})
                if await self._claim(fact_id, claim) != claim:
                    continue
            kept.append(one)
        return kept

    async def shown(self, past: Fact) -> Fact | None:
        """Return a fact of the past as a model may read it, or ``None`` if it is forgotten."""
        stated = claims_of(past)
        claims = [kept for one in stated if (kept := await self._claim(past.id, one))]
        if not claims:
            return None
        verdicts = tuple(filter(None, [await self._verdict(one) for one in past.verdicts]))
        if claims == [*stated]:
            return replace(past, verdicts=verdicts)
        first = next((one for one in claims if one.dot == past.dot), claims[-1])
        return replace(
            Fact.of({**first.as_value(), "id": past.id}),
            authors=tuple(sorted({o.author for o in claims if o.author and str(o) == str(first)})),
            contested=len({*map(str, claims)}) > 1,
            claims=tuple(claims) if len(claims) > 1 else (),
            tags=past.tags,
            metadata=past.metadata,
            verdicts=verdicts,
        )

    async def _verdict(self, verdict: Verdict) -> Verdict | None:
        """Return a verdict without a forgotten text. A replaced fact stays outdated."""
        if verdict.gone:
            return verdict
        if claim := await self._claim(verdict.fact_id, verdict.claim):
            return replace(verdict, claim=claim)
        return (
            replace(verdict, claim=Claim(), gone=True) if verdict.relation == REPLACED_BY else None
        )

    async def _claim(self, fact_id: str, claim: Claim) -> Claim | None:
        """Return a past claim as it may be shown; an assistant's turn gets its latest text."""
        present = await self._now(fact_id)
        if str(claim) in map(str, _present_claims(present)):
            return claim
        life = await self._life(fact_id)
        if life.was_deleted and str(claim) not in life.texts:
            return None
        if present is None:
            is_explained = life.versions or _has_expired(claim, self._facts._backend.now_us())
            if not is_explained or await self._has_deleted_link(life):
                return None
        if claim.source == ASSISTANT_TURN:
            return replace(claim, text=str(present or life.latest_text() or claim))
        return claim

    async def _has_deleted_link(self, life: _Life) -> bool:
        """Return whether the links of a fact lead to a deleted one, in any number of steps."""
        reached = [*dict.fromkeys(life.links)]
        for name in reached:
            if (linked := await self._life(name)).was_deleted:
                return True
            reached += [one for one in dict.fromkeys(linked.links) if one not in reached]
        return False

    async def _now(self, fact_id: str) -> Fact | None:
        if fact_id not in self._present:
            self._present[fact_id] = await self._facts._without_verdicts(fact_id)
        return self._present[fact_id]

    async def _life(self, fact_id: str) -> _Life:
        if fact_id in self._lives:
            return self._lives[fact_id]
        present = await self._now(fact_id)
        versions, has_gaps = await self._history(fact_id)
        own = [one for one in versions if one.field == CLAIM]
        own = [one for one in own if one.removed or self._facts._covers(one.value)]
        life = self._lives[fact_id] = _Life(own, [n for one in versions for n in _links_in(one)])
        records = [one for one in versions if one.field == DECISION and _links_in(one)]
        corrections = {(one.order, one.region) for one in records}
        for version in own:
            life.follow(version, is_correction=(version.order, version.region) in corrections)
        live, now_us = _present_claims(present), self._facts._backend.now_us()
        unexplained = life.stated(now_us) - {*map(str, live)}
        if has_gaps and unexplained:
            life.texts, life.was_deleted = {*map(str, live)}, True
        return life

    async def _history(self, fact_id: str) -> tuple[list[Version], bool]:
        """Return all versions of a fact, and whether some may be missing."""
        versions, has_gaps, history = list[Version](), False, self._facts._backend.history
        for space in self._facts._spaces:
            page = await history(space, FACT, fact_id, limit=_PAGE)
            versions += page.versions
            while page.cursor is not None:
                page = await history(space, FACT, fact_id, after=page.cursor, limit=_PAGE)
                versions += page.versions
            has_gaps |= bool(page.missing)
        return versions, has_gaps


def _present_claims(fact: Fact | None) -> Sequence[Claim]:
    return () if fact is None else fact._all_claims


def _links_in(version: Version) -> list[str]:
    """Return the ids that a version names: of a correction, of learned facts, or of origins."""
    value = version.value
    if version.field == LEARNED_FIELD:
        return listed_in(value, "facts")
    if version.field == ORIGINS_FIELD:
        return [*origins_in({ORIGINS: value})]
    if version.field == DECISION and type(value) is dict:
        value = value.get(CONTINUED)
    elif version.field != ASKED_FIELD:
        return []
    return [value] if type(value) is str else []
