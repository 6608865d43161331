"""Finds *orphans*: learned facts and replies that the removal of their turn has missed.

A region that deletes a turn cannot delete the facts that another region is learning from it. Once
both writes have arrived, the turn's history shows them. A missing turn alone proves nothing, since
its deletion may have spared the fact (see ``linked``), or an import may have left the turn out.
The expiry of a turn takes no fact.

A deletion also misses the reply that a model is still writing. That reply names its question, and
is an orphan if the record of the deletion has ``SPARED_REPLIES``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from crdtmem.api.facts.fact import Claim, Fact, Verdict
from crdtmem.api.facts.linked import (
    SPARED,
    SPARED_REPLIES,
    WITHDRAWN,
    cited_ids,
    highest_trust,
    learned_facts,
)
from crdtmem.api.facts.reader import FactsRead
from crdtmem.api.facts.replies import asked_id, replies_naming
from crdtmem.api.versions import Version
from crdtmem.crdt.datatypes.fact import CLAIM, DECISION, MESSAGE_FIELD, SCOPES, FactType
from crdtmem.crdt.entries import UNDOES
from crdtmem.crdt.turns import LEARNED_FIELD, listed_in
from crdtmem.crdt.verdicts import REPLACED_BY
from crdtmem.errors import HistoryGap, UnknownName

_MOST_VERSIONS: Final = 1_000


class Orphan(NamedTuple):
    """A learned fact or a reply whose turn is gone."""

    fact: Fact
    is_withdrawn: bool
    """Whether the turn was undone or edited, so that the facts which it replaced hold again."""


async def versions_of(facts: FactsRead, fact_id: str) -> list[Version]:
    """Return the versions of a memory; none if the scope never had it, or they exceed a page."""
    try:
        page = await facts.history(fact_id, limit=_MOST_VERSIONS)
    except (UnknownName, HistoryGap):
        return []
    return [] if page.cursor else page.versions


def marked_ids(versions: Sequence[Version]) -> list[str]:
    """Return the ids in the latest marks among a turn's versions; each region may have one."""
    marks = [one for one in versions if one.field == LEARNED_FIELD and not one.removed]
    older = {dot for one in marks for dot in one.superseded or ()}
    return [name for one in marks if one.dot not in older for name in listed_in(one.value, "facts")]


def _from_last_claim(versions: Sequence[Version]) -> Sequence[Version]:
    claims = [at for at, one in enumerate(versions) if one.field == CLAIM and not one.removed]
    return versions[claims[-1] :] if claims else ()


def _records(version: Version, name: str) -> bool:
    return version.field == DECISION and isinstance(version.value, dict) and name in version.value


async def was_deleted_as(name: str, facts: FactsRead, fact_id: str) -> bool:
    """Return whether the record of a memory's last deletion has a name such as ``WITHDRAWN``."""
    return any(_records(one, name) for one in _from_last_claim(await versions_of(facts, fact_id)))


def _takes(version: Version, fact: Fact) -> bool:
    """Return whether a version has ended a turn in a way that also ends a fact of that turn."""
    if highest_trust(fact) > version.trust:
        return False
    if version.field != CLAIM:
        return _records(version, SPARED) and fact.id not in listed_in(version.value, SPARED)
    return version.removed and UNDOES in version.metadata


def takes_replies(versions: Sequence[Version]) -> list[Version]:
    """Return the records of those last deletions of a turn that take its replies."""
    return [one for one in _from_last_claim(versions) if _records(one, SPARED_REPLIES)]


async def _missed_replies(
    facts: FactsRead, turn_id: str, versions: Sequence[Version]
) -> list[Fact]:
    if not (records := takes_replies(versions)):
        return []
    claim = _from_last_claim(versions)[0].value
    scopes = {name: claim[name] for name in SCOPES if claim.get(name)}
    marks = [one.value for one in versions if one.field == MESSAGE_FIELD and not one.removed]
    return [
        reply
        for reply in await replies_naming(facts, scopes, turn_id, marks[-1] if marks else None)
        if any(
            highest_trust(reply) <= one.trust
            and reply.id not in listed_in(one.value, SPARED_REPLIES)
            for one in records
        )
    ]


async def orphans_of(facts: FactsRead, turn_id: str) -> list[Orphan]:
    """Return the orphans of a turn. While the turn exists, that takes one read."""
    if (await facts._backend.read(facts._space, FactType.code, turn_id)).exists:
        return []
    return await orphans_by(facts, turn_id, await versions_of(facts, turn_id))


async def orphans_by(facts: FactsRead, turn_id: str, versions: Sequence[Version]) -> list[Orphan]:
    """Return the orphans of a turn that is gone, and has had some versions."""
    last = _from_last_claim(versions)
    orphans = [Orphan(one, False) for one in await _missed_replies(facts, turn_id, versions)]
    for fact in await learned_facts(facts, turn_id, marked_ids(versions)):
        if causes := [one for one in last if _takes(one, fact)]:
            is_withdrawn = any(one.field == CLAIM or _records(one, WITHDRAWN) for one in causes)
            orphans.append(Orphan(fact, is_withdrawn))
    return orphans


async def orphans_among(
    facts: FactsRead, shown: Iterable[Fact], checked: set[str]
) -> dict[str, Orphan]:
    """Return by id the orphans of the turns that some facts or their verdicts cite or answer.

    The turns in ``checked`` are skipped, and the others are added to it.
    """
    shown, local = [*shown], facts._backend._local_prompts if "user" in facts.scopes else None
    claims = [one for fact in shown for one in (fact, *[said.claim for said in fact.verdicts])]
    turns = {name for claim in claims for name in cited_ids(claim)}
    turns = (turns | {*filter(None, map(asked_id, shown))}) - checked
    checked.update(turns)
    if turns and local is not None:
        turns -= local.existing(facts._space, facts.scopes, sorted(turns))
    if not turns:
        return {}
    found = await asyncio.gather(*[orphans_of(facts, name) for name in sorted(turns)])
    orphans = {one.fact.id: one for orphans in found for one in orphans}
    if local is not None:
        # An orphan that a sweeper has deleted since it was read is no longer found as one.
        citing = {
            one.id: one for one in shown if not turns.isdisjoint([*cited_ids(one), asked_id(one)])
        }
        swept = citing.keys() - orphans.keys() - local.existing(facts._space, facts.scopes, citing)
        orphans |= {name: Orphan(citing[name], False) for name in sorted(swept)}
    return orphans


def without_orphans(facts: Iterable[Fact], orphans: Mapping[str, Orphan]) -> list[Fact]:
    """Return some facts as they will be once the orphans are deleted."""

    def lasting(verdict: Verdict) -> Verdict | None:
        if (orphan := orphans.get(verdict.fact_id)) is None:
            return verdict
        if orphan.is_withdrawn or verdict.relation != REPLACED_BY:
            return None
        origin = Claim(recorded_at_us=verdict.recorded_at_us, dot=verdict.claim.dot)
        return replace(verdict, claim=origin, gone=True)

    return [
        replace(fact, verdicts=tuple(filter(None, map(lasting, fact.verdicts))))
        for fact in facts
        if fact.id not in orphans
    ]
