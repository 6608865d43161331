"""Learns from the turns that ``relearning`` has queued, without undoing what has happened since.

The extractor also gets the facts that have ended since the turn. A new fact that repeats or names
one of those is dropped, because it tells of a matter that is over.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.facts.briefing import Known, Review
from crdtmem.api.facts.fact import began_us, distinct
from crdtmem.api.facts.linked import of_user
from crdtmem.api.facts.nearest import BY_LIKENESS
from crdtmem.api.facts.orphans import versions_of
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.facts.fact_ids import normalised
from crdtmem.crdt.facts.turns import LEARNED, NO_TURNS, text_digest
from crdtmem.crdt.facts.verdicts import REPLACED_BY, REPLACES
from crdtmem.errors import UnknownName
from crdtmem.learning.briefings import erasures_in, turns_before, without_holds
from crdtmem.learning.corrections import OwnFacts, has_end, intact_facts, is_corrected, turn_of
from crdtmem.learning.extractor import NEAREST_FIRST, Answers, NewFact
from crdtmem.learning.known_facts import FactSearch
from crdtmem.learning.marks import Mark
from crdtmem.learning.old_forms import with_all_digests
from crdtmem.learning.read_fence import ReadFence
from crdtmem.learning.turn_facts import Extracted, TurnFacts
from crdtmem.learning.turn_writes import verdicts_of

_NEAR_FACTS: Final = 20
"""So many facts near a text are checked for an end or a correction."""


class ShareUsedUp(Exception):
    """Postpones an old turn, because other slots have used the calls for old turns meanwhile."""


class OldTurnFacts(TurnFacts):
    """Learns from old turns that have no mark.

    With ``may_conflict``, a fact that disagrees with a newer fact is stored as that fact's rival.
    """

    def __init__(self, *parts: Any, lacks_calls: Callable[[], bool], may_conflict: bool) -> None:
        super().__init__(*parts)
        self._lacks_calls = lacks_calls
        self._may_conflict = may_conflict

    async def _extract(
        self, facts: Facts, said: Sequence[Fact], before: Sequence[Fact], known: Known
    ) -> Extracted:
        ended: list[Fact] = []
        for turn in of_user(said):
            near = await _near(facts, turn, str(turn))
            ended += [one for one in near if _has_ended_since(one, turn)]
        shown = *known.facts[:NEAREST_FIRST], *ended[:_NEAR_FACTS], *known.facts[NEAREST_FIRST:]
        if self._lacks_calls():
            raise ShareUsedUp
        known = known._replace(facts=distinct(shown))
        return await super()._extract(facts, said, before, known)

    async def _store(
        self,
        facts: Facts,
        turns: Sequence[Fact],
        answers: Answers,
        known: Sequence[Fact],
        _outdated_by_these_reads: Review | None = None,
    ) -> dict[str, list[str]]:
        current = []
        for turn, found in zip(turns, answers, strict=False):
            kept = [new for new in found if not await self._is_outdated(facts, turn, new, known)]
            # The turn or one of its facts may have been corrected during the call.
            current.append(kept if kept and await self._intact(facts, turn.id) else [])
        if LEARNED in turns[0].metadata and not any(current):
            return {turns[0].id: await self._finish(facts, turns[0].id)}
        return await super()._store(facts, turns, current, known)

    async def _intact(self, facts: Facts, turn_id: str) -> tuple[Fact, OwnFacts] | None:
        """Read a turn with its facts, unless it has to be left alone."""
        if (turn := await facts.get(turn_id)) is None:
            return None
        own = await intact_facts(facts, turn)
        return None if own is None else (turn, own)

    async def _is_outdated(
        self, facts: Facts, turn: Fact, new: NewFact, known: Sequence[Fact]
    ) -> bool:
        """Return whether the matter of a new fact has ended or changed since its turn."""
        opposed = {*new.replaces, *new.contradicts}
        for name in [one.id for one in known if one.id in opposed or _restates(new, one)]:
            if (other := await facts.get(name)) is None or _has_ended_since(other, turn):
                return True
            if name in opposed and not self._may_conflict and await _is_newer(facts, other, turn):
                return True
        for other in await _near(facts, turn, new.text):
            if _restates(new, other):
                if _has_ended_since(other, turn):
                    return True
            elif other.recorded_at_us > began_us(turn) and await _once_said(facts, other, new.text):
                return True
        return False


class FurtherFacts(OldTurnFacts):
    """Asks about a learned turn again, and adds the facts that the earlier answer lacked."""

    async def _learn(
        self, facts: Facts, turn_id: str, _later_ids: Sequence[str], /
    ) -> dict[str, list[str]]:
        """Store the further facts of a turn and their verdicts; return the ids of all its facts."""
        self._fence = ReadFence(facts, await erasures_in(facts))
        if (intact := await self._intact(facts, turn_id)) is None:
            return {turn_id: []}
        turn, own = intact
        near = await FactSearch(facts, turn.user, turn.context).known(turn)
        near = near._replace(facts=[*own.facts, *near.facts])
        shown = await without_holds(facts, [turn], await turns_before(facts, turn), near)
        (found,), known, _ = await self._extract(facts, *shown)
        await self._end_added(facts, turn, found, known)
        further = [new for new in found if _is_further(new, own.facts, known)]
        # A model that finds a doubtful fact in the turn shows that it is not a correction.
        if further and all(any(_restates(new, one) for new in found) for one in own.doubtful):
            with suppress(UnknownName):  # The turn has just been deleted or erased.
                turn = await self._with_digests(facts, turn, own.facts)
                return await self._store(facts, [turn], [further], known)
        return {turn_id: await self._finish(facts, turn_id)}

    async def _end_added(
        self, facts: Facts, turn: Fact, found: Sequence[NewFact], known: Sequence[Fact]
    ) -> None:
        """Let a turn's facts replace those that were added to earlier turns after them."""
        if not any(new.replaces for new in found) or not (
            now := await self._intact(facts, turn.id)
        ):
            return
        for fact, new in [(one, new) for one in now[1].facts for new in found]:
            if new.replaces and _restates(new, fact):
                added = {
                    one.id: one
                    for one in known
                    if (one.created_at_us or 0) > (fact.created_at_us or 0)
                    and began_us(one) < began_us(turn)
                }
                for verdict in verdicts_of(fact.id, new, turn, [*added.values()]):
                    _, relation, name, _ = verdict
                    if relation == REPLACES and not await _is_newer(facts, added[name], turn):
                        await self._relate(facts, turn, verdict)

    async def _with_digests(self, facts: Facts, turn: Fact, own: Sequence[Fact]) -> Fact:
        """Complete a turn's mark, so that each further digest stands at the place of its fact."""
        mark = turn.metadata.get(LEARNED, {})
        if (complete := with_all_digests(mark, own)) == mark:
            return turn
        if (await facts._require(turn.id)).metadata.get(LEARNED) != mark:
            return turn  # ``TurnWrites`` stores nothing for a turn whose mark has changed.
        metadata = {LEARNED: complete}
        await self._change(facts, turn, lambda own: own.update(turn.id, metadata=metadata))
        return replace(turn, metadata=turn.metadata | metadata)


async def _near(facts: Facts, turn: Fact, text: str) -> list[Fact]:
    """Return the facts of a turn's user that are nearest to a text, also those that have ended."""
    hits = await facts.recall(
        text,
        count=_NEAR_FACTS,
        where=NO_TURNS,
        at_least=turn.context,
        weights=BY_LIKENESS,
        fold_turns=False,
    )
    return [hit.fact for hit in hits if hit.fact.user == turn.user]


def _has_ended_since(fact: Fact, turn: Fact) -> bool:
    """Return whether a fact has ended, unless the turn is a new statement after that end."""
    ends_us = [
        began_us(one.claim) if began_us(one.claim) > began_us(fact) else one.recorded_at_us
        for one in fact.verdicts
        if one.relation == REPLACED_BY
    ]
    return has_end(fact) and not 0 < max([*ends_us, fact.invalid_at_us or 0]) < began_us(turn)


async def _is_newer(facts: Facts, fact: Fact, turn: Fact) -> bool:
    """Return whether a fact was stated after a turn, or may have been corrected after it."""
    if began_us(fact) > began_us(turn):
        return True
    if fact.recorded_at_us <= began_us(turn):
        return False
    source = await turn_of(facts, fact)
    return source is None or await is_corrected(facts, fact, source) is not False


async def _once_said(facts: Facts, fact: Fact, text: str) -> bool:
    """Return whether a fact had a text before a correction, by its digest or else its history."""
    source = await turn_of(facts, fact)
    if source and (digest := Mark.of(source.metadata[LEARNED]).digests.get(fact.id)):
        return digest == text_digest(text)
    claims = [one for one in await versions_of(facts, fact.id) if one.field == CLAIM]
    return any(not one.removed and one.value.get("text") == text for one in claims)


def _restates(new: NewFact, fact: Fact) -> bool:
    return fact.id in new.repeats or normalised(new.text) == normalised(str(fact))


def _is_further(new: NewFact, own: Sequence[Fact], known: Sequence[Fact]) -> bool:
    """Return whether a fact neither repeats a known fact nor rewords a fact of its own turn."""
    if new.repeats or any(one.id in (*new.replaces, *new.contradicts) for one in own):
        return False
    return not any(_restates(new, one) for one in known)
