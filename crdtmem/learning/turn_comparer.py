"""Compares the facts of concurrent turns, by the one method that every ``Extractor`` has.

The extractor reads a turn again, with the facts that it could not see as the known ones. Only the
relations of its answer are stored. A fact replaces another only if one replica has stored both
turns, and so knows their order; else they conflict, since two clocks do not decide what is true.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from difflib import SequenceMatcher
from functools import partial
from typing import Final

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.facts.linked import held
from crdtmem.api.facts.nearest import BY_LIKENESS, are_of_one_replica
from crdtmem.api.shards.tenants import backend_of
from crdtmem.common.callbacks import await_callback
from crdtmem.crdt.facts.fact_ids import cited_facts, normalised
from crdtmem.crdt.facts.turns import USER_TURN, text_digest
from crdtmem.crdt.facts.verdicts import CONFLICTS, REPLACES, SAME
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import HistoryGap, NotCovered, UnknownName
from crdtmem.learning.briefings import turns_before
from crdtmem.learning.extractor import NewFact
from crdtmem.learning.marks import Mark, keep_one_answer
from crdtmem.learning.turn_facts import MARK, TurnFacts
from crdtmem.learning.turn_writes import linked_repetitions, verdicts_of

_SHOWN_FACTS: Final = 60
_QUESTION_CHARACTERS: Final = 2_000


@dataclass(frozen=True, slots=True)
class Lesson:
    """The facts that were learned from one source, and still have their learned text."""

    source: Fact
    facts: Sequence[Fact]
    read: Context | None
    """The writes that the model could be shown; ``None`` if that is no longer known."""
    related: Sequence[tuple[str, str]] = ()
    """The ids of a new and of a known fact, for each pair that the model has related."""
    call: str = ""
    """A name for the lessons of one call and commit, which the model has seen together."""

    def has_seen(self, fact: Fact) -> bool:
        """Return whether a fact is known to have been there when this lesson was learned."""
        return self.read is not None and any(map(self.read.vector.covers, fact.observed.dots))


class TurnComparer(TurnFacts):
    """Tells from which turns facts were learned, and asks a model how concurrent ones relate."""

    def owner(self, fact: Fact) -> Mapping[str, str]:
        """Return a fact's user, else its agent, else all its scopes."""
        scopes = fact.scopes
        return next(({name: scopes[name]} for name in ("user", "agent") if name in scopes), scopes)

    async def lesson_of(self, fact: Fact) -> Lesson | None:
        """Return the lesson of a fact's turn. If that was learned twice, keep one answer first.

        The given fact and those of the lesson may lack their verdicts.
        """
        turn = await self._turn_of(fact)
        lesson = None if turn is None else await self._lesson(turn, fact)
        if lesson is None:
            return None
        if not _has(lesson, fact) or any(one.contested for one in lesson.facts):
            lesson = await self._merged(lesson.source)
        return lesson if lesson is not None and _has(lesson, fact) else None

    async def _merged(self, turn: Fact) -> Lesson | None:
        with suppress(UnknownName):  # The turn was deleted meanwhile.
            await self._change(
                self._all.of(**turn.scopes), turn, partial(keep_one_answer, turn=turn)
            )
        now = await self._all.get(turn.id)
        return None if now is None else await self._lesson(now)

    async def _turn_of(self, fact: Fact) -> Fact | None:
        """Return the learned turn that a fact cites."""
        cited = cited_facts(fact.evidence)
        turn = await self._all._without_verdicts(cited[0]) if cited and fact.scopes else None
        if turn is None or turn.source != USER_TURN or turn.scopes != fact.scopes:
            return None
        return turn if MARK in turn.metadata else None

    async def _lesson(self, turn: Fact, read: Fact | None = None) -> Lesson:
        """Return a turn's lesson, without verdicts. The fact ``read`` is not read again."""
        mark = Mark.of(turn.metadata.get(MARK))
        listed = [
            read if read and read.id == name else await self._all._without_verdicts(name)
            for name in filter(None, mark.digests)
        ]
        facts = [one for one in listed if one and one.scopes == turn.scopes]
        facts = [one for one in facts if mark.lists(one.id, one)]
        lesson = Lesson(turn, facts, mark.read, mark.related, mark.first)
        if not facts or lesson.has_seen(turn):
            return lesson
        # The mark names no context, or an import has given all facts new dots.
        backend = await backend_of(self._session._backend, self._space)
        try:
            return Lesson(turn, facts, await backend.moment(dot=facts[0].dot))
        except HistoryGap, NotCovered:
            return Lesson(turn, facts, None)

    def questions(
        self, lesson: Lesson, others: Sequence[Lesson]
    ) -> Iterator[tuple[Lesson, Sequence[Fact]]]:
        """Yield the lessons to ask about: of two turns in a known order the later one."""
        shown: list[Fact] = []
        for other in others:
            if len({lesson.source.agent, other.source.agent} - {None}) > 1:
                continue  # Two agents do not see each other's facts.
            if _follows(other.source, lesson.source):
                yield other, lesson.facts
            else:
                shown += other.facts
        yield lesson, shown

    async def compare(self, source_id: str, fact_ids: Sequence[str], attempt: int) -> None:
        """Store the missing verdicts between a turn's facts and others, by one call at most.

        Attempts count from 1.
        """
        while True:
            # All is read after the wait, so that no deleted or erased text reaches the model.
            await asyncio.sleep(self._budget.wait_s())
            if (turn := await self._all.get(source_id)) is None:
                return
            facts, lesson = self._all.of(**self.owner(turn)), await self._lesson(turn)
            if not (known := await self._unjudged(facts, lesson, fact_ids)):
                return
            # A filter that refuses an earlier turn also refuses the questions that quote it.
            before = await turns_before(self._all, turn) if attempt % 2 else []
            if not self._budget.wait_s():
                break
        self._count_call()
        found = await await_callback(self._extractor.extract, turn, before, known)
        for fact in lesson.facts:
            equal = [one for one in known if normalised(str(fact)) == normalised(str(one))]
            for other in linked_repetitions(equal):
                await self._relate(facts, turn, (fact.id, SAME, other.id, other.dot))
        # A person may have corrected a fact during the call.
        lesson = await self._lesson(turn)
        for new in found:
            await self._store_relations(facts, lesson, new, known, is_alone=len(found) == 1)

    async def _unjudged(self, facts: Facts, lesson: Lesson, fact_ids: Sequence[str]) -> list[Fact]:
        """Return the nearest of some facts that hold, and lack a verdict with a lesson's fact."""
        judged = await held(self._all, [fact.id for fact in lesson.facts])
        turn, own = lesson.source, [fact for fact in judged if not fact.replaced_by]
        if not own:
            return []
        nearest = []
        if len(fact_ids) > _SHOWN_FACTS:
            hits = await facts.recall(
                " ".join(map(str, own))[:_QUESTION_CHARACTERS],
                count=_SHOWN_FACTS,
                where={"id": {"in": [*fact_ids]}},
                at_least=turn.context,
                weights=BY_LIKENESS,
            )
            nearest = [hit.fact.id for hit in hits]
        chosen = [*dict.fromkeys([*nearest, *reversed(fact_ids)])][:_SHOWN_FACTS]
        return [
            other
            for other in await held(facts, chosen)
            if other.user == turn.user
            and not other.replaced_by
            and not {fact.id for fact in own} <= {one.fact_id for one in other.verdicts}
        ]

    async def _store_relations(
        self, facts: Facts, lesson: Lesson, new: NewFact, known: Sequence[Fact], *, is_alone: bool
    ) -> None:
        """Store the relations of an answer's fact on the stored fact that is most like it.

        The model may have reworded the fact. If the match is a guess, no verdict hides a fact.
        """
        turn = lesson.source
        digests = Mark.of(turn.metadata.get(MARK)).digests.values()
        fact = max(lesson.facts, key=lambda one: _likeness(str(one), new.text), default=None)
        if fact is None or (text_digest(new.text) in digests and str(fact) != new.text):
            return  # The fact has been deleted or corrected.
        is_sure = _likeness(str(fact), new.text) == 1 or (is_alone and len(digests) == 1)
        by_id = {other.id: other for other in known}
        for _, named, other_id, dot in verdicts_of(fact.id, new, turn, known):
            relation = named
            if named == REPLACES:
                earlier = await self._turn_of(by_id[other_id])
                if not (is_sure and earlier and _follows(turn, earlier)):
                    relation = CONFLICTS
            if is_sure or relation == CONFLICTS:
                await self._relate(facts, turn, (fact.id, relation, other_id, dot))


def _has(lesson: Lesson, fact: Fact) -> bool:
    return any(one.id == fact.id for one in lesson.facts)


def _follows(turn: Fact, other: Fact) -> bool:
    """Return whether one replica has stored a turn after another."""
    return are_of_one_replica(turn, other) and turn.order[1] > other.order[1]


def _likeness(text: str, other: str) -> float:
    return SequenceMatcher(None, normalised(text), normalised(other)).ratio()
