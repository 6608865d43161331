"""Learns from turns: asks an extractor, and commits its answers (``turn_writes``).

The facts and verdicts of a call are one transaction with a mark on each turn. If a verdict is
refused, the facts and marks are committed alone, and the verdicts follow one by one. A task that
runs again finds the mark, asks no model, and stores the verdicts that are missing. Facts have keys
that follow from their turn, so two workers that cannot see each other's mark double none.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from itertools import chain, zip_longest
from typing import Final, NamedTuple

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.facts.briefing import BriefingRequest, Known, Review, ReviewRequest
from crdtmem.api.facts.fact import distinct
from crdtmem.api.facts.holds import about_to_go
from crdtmem.api.facts.linked import of_user
from crdtmem.api.facts.model_calls import CallBudget
from crdtmem.api.facts.prompts.dialogue import as_question
from crdtmem.api.facts.two_places import facts_in
from crdtmem.api.facts.user_facts import with_other_place
from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.turns import EXTRACTOR, LEARNED, text_digest
from crdtmem.errors import (
    ConditionFailed,
    InvalidValue,
    LimitExceeded,
    UnknownName,
)
from crdtmem.learning.authors import PreferredAuthor, derived_from
from crdtmem.learning.briefings import briefing_of, review_of
from crdtmem.learning.counts import Learned
from crdtmem.learning.extractor import (
    Answers,
    Extractor,
    extract_many_of,
)
from crdtmem.learning.known_facts import SEARCHED_FACTS, FactSearch
from crdtmem.learning.own_turns import FreeSlot
from crdtmem.learning.own_writes import OwnLesson, OwnWrites
from crdtmem.learning.read_fence import ReadFence, RemovedSinceRead
from crdtmem.learning.turn_writes import ListedVerdict, TurnWrites, ids_concerned

_log = logging.getLogger("crdtmem.learning")

AUTHOR: Final = EXTRACTOR

MARK: Final = LEARNED
"""The name in a turn's metadata that says that its facts are stored."""


class Extracted(NamedTuple):
    """An extractor's answers, with the known facts that it had for them."""

    answers: Answers
    shown: Sequence[Fact]
    review: Review
    """The state after its last call."""


class TurnFacts:
    """Learns from the turns of a space, and writes with the trust of ``session`` at most."""

    _fence: ReadFence
    slot: FreeSlot | None = None
    """The slot whose task is deleted by a commit that leaves nothing to do for the turn."""
    own_writes: OwnWrites | None = None

    def __init__(
        self,
        session: Session,
        space: SpaceName,
        extractor: Extractor,
        counts: Learned,
        budget: CallBudget,
        author: PreferredAuthor,
    ) -> None:
        self.counts = counts
        self._session = session
        self._space = space
        self._extractor = extractor
        self._budget = budget
        self._author = author
        self._elsewhere: dict[str, Fact] = {}
        self._all = session.space(space)._facts()

    async def learn(
        self, turn_id: str, owner: Mapping[str, str], later_ids: Sequence[str] = (), /
    ) -> dict[str, list[str]]:
        """Store the missing facts and verdicts of a turn; return the facts' ids by the turn's id.

        The first few of the conversation's next turns, ``later_ids``, may be learned with it.
        """
        facts = self._all.of(**owner)
        while True:
            with suppress(RemovedSinceRead):
                return await self._learn(facts, turn_id, later_ids)

    async def _learn(
        self, facts: Facts, turn_id: str, later_ids: Sequence[str], /
    ) -> dict[str, list[str]]:
        await asyncio.sleep(self._budget.wait_s())
        slot = self.slot
        wanted = BriefingRequest(
            facts.scopes, turn_id, later_ids, slot.unchecked_claim if slot else ""
        )
        briefing = await briefing_of(self._session, self._space, wanted)
        erasures, said, before, known, is_alone = briefing
        if slot is not None:
            slot.check_queue(is_alone=is_alone)
        if not said:
            return {turn_id: await self._finish(facts, turn_id)}
        if slot is not None:
            slot.check_clock(said[0].recorded_at_us)
        # Other workers of this process may have used the budget meanwhile.
        if self._budget.wait_s():
            return await self._learn(facts, turn_id, later_ids)
        self._fence = ReadFence(facts, erasures)
        known = await self._with_other_place(facts, said[0], known)
        answers, shown, review = await self._extract(facts, said, before, known)
        ids = await self._store(facts, of_user(said), answers, [*known.ended, *shown], review)
        # The commit has only listed the verdicts on facts of the other place.
        for name in ids if self._elsewhere else ():
            await self._finish(facts, name)
        return ids

    async def _with_other_place(self, facts: Facts, turn: Fact, known: Known) -> Known:
        """Add the facts of the user's second place to the known ones, so that they can end too."""
        both = await with_other_place(facts)
        self._elsewhere, own_ids = {}, {fact.id for fact in known.facts}
        for place in [other for other in both._places() if other._space != self._space]:
            found = (await FactSearch(place, turn.user, None).known(turn)).facts
            left = (await about_to_go(place)).left_of(found)
            self._elsewhere = {fact.id: fact for fact in left if fact.id not in own_ids}
        mixed = filter(None, chain(*zip_longest(known.facts, self._elsewhere.values())))
        return known._replace(facts=[*mixed])

    async def _extract(
        self, facts: Facts, said: Sequence[Fact], before: Sequence[Fact], known: Known
    ) -> Extracted:
        """Ask the extractor about some turns.

        "We've settled in Cardiff" is far from "The user lives in Leeds", but its fact is close. If
        such a close fact was not shown, the extractor is asked once more, as the budget allows.
        """
        answers, shown = await self._ask(said, before, known.facts), known.facts
        texts = [] if known.is_complete else _unrelated(answers)
        review = await self._review(facts, said, answers, [*known.ended, *shown], texts)
        if not {fact.id for fact in review.close} - {fact.id for fact in shown}:
            return Extracted(answers, shown, review)
        # A memory that was removed during the first call must not reach the model again.
        await self._fence.check(review)
        if not all(review.present[one.id] for one in said) or self._budget.wait_s():
            return Extracted(answers, shown, review)
        wider = distinct((*review.close, *shown))
        try:
            again = await self._ask(said, before, wider)
        except InvalidValue as error:
            _log.warning("the extractor's second answer is invalid, so its first counts: %s", error)
        else:
            if all(len(new) >= len(old) for new, old in zip(again, answers, strict=False)):
                answers, shown = again, wider
        review = await self._review(facts, said, answers, [*known.ended, *shown])
        return Extracted(answers, shown, review)

    async def _review(
        self,
        facts: Facts,
        said: Sequence[Fact],
        answers: Answers,
        known: Sequence[Fact],
        texts: Sequence[str] = (),
    ) -> Review:
        """Read again all that the writes of some answers depend on, and search for some texts."""
        ids = {one.id for one in said} | ids_concerned(of_user(said), answers, known)
        wanted = ReviewRequest(
            facts.scopes, said[0].user, texts, sorted(ids), at_least=said[0].context
        )
        return await self._fenced_review(wanted, answers)

    async def _fenced_review(self, wanted: ReviewRequest, answers: Answers) -> Review:
        # An answer without facts repeats nothing, so a deletion need not cost another call.
        wanted = self._fence.covering(wanted) if any(answers) else wanted
        return await review_of(self._session, self._space, wanted)

    async def _ask(
        self, said: Sequence[Fact], before: Sequence[Fact], known: Sequence[Fact]
    ) -> Answers:
        self._count_call()
        self._fence.note_shown(said, [f for f in (*before, *known) if f.id not in self._elsewhere])
        if len(said) == 1 or (extract_many := extract_many_of(self._extractor)) is None:
            return [await self._extractor.extract(said[0], before, known)]
        answers, turns = await extract_many(said, before, known), len(of_user(said))
        if not 0 < len(answers) <= turns:
            raise InvalidValue(
                f"extract_many has returned {len(answers)} lists of facts for {turns} turns",
                hint="return one list for each turn of the user",
            )
        return answers

    def _count_call(self) -> None:
        self._budget.spend()
        self.counts.calls += 1

    def _writer(self, turn: Fact) -> Session:
        trust = min(turn.trust, self._session.options.trust)
        return derived_from(self._session.session(trust=trust), turn)

    def _as_written_by(self, writer: Session, facts: Facts) -> Facts:
        return writer.space(self._space)._facts().of(**facts.scopes)

    async def _change(
        self, facts: Facts, turn: Fact, change: Callable[[Facts], Awaitable[object]]
    ) -> None:
        """Call a function that changes some facts, with the trust and the persons of a turn."""
        await self._author.write(
            self._writer(turn), lambda writer: change(self._as_written_by(writer, facts))
        )

    async def _store(
        self,
        facts: Facts,
        turns: Sequence[Fact],
        answers: Answers,
        known: Sequence[Fact],
        review: Review | None = None,
    ) -> dict[str, list[str]]:
        """Commit the answers for some turns; the result has the first turn in any case.

        A ``review`` must be the latest read, since the commit relies on its digest of erasures.
        """
        review = review or await self._review(facts, turns, answers, known)
        writer = self._writer(turns[0])
        while True:
            writes = TurnWrites(
                self._as_written_by(writer, facts), self._extractor, known, review.present
            )
            writes.plan(turns, answers)
            if not writes.unreviewed:
                break
            wanted = ReviewRequest(
                facts.scopes, turns[0].user, (), [*review.present, *writes.unreviewed]
            )
            review = await self._fenced_review(wanted, answers)
        await self._fence.check(review)
        unfinished = [turns[0].id]
        with suppress(UnknownName):  # A turn has just been deleted or erased.
            if writes.ids:
                commit = partial(self._commit, turns[0], writes)
                has_verdicts = await self._author.write(writer, commit)
                self.counts.turns += len(writes.ids)
                self.counts.facts += len(writes.added)
                if has_verdicts:
                    self.counts.verdicts += len(writes.verdicts)
                    return writes.ids
                unfinished = [*writes.ids]
        if len(writes.ids) > len(unfinished):
            return await self._store(facts, turns[:1], answers, known)
        return {name: await self._finish(facts, name) for name in unfinished}

    async def _commit(self, turn: Fact, writes: TurnWrites, writer: Session) -> bool:
        """Commit facts and marks; return whether their verdicts are part of that commit."""
        steps = [*chain(writes.steps, *writes.verdicts)]
        lesson = OwnLesson(turn, writes.ids[turn.id])
        noting: AbstractContextManager[None] = nullcontext()
        # The finder has to read the lessons of a shared call, and those that extend a mark.
        is_plain = len(writes.ids) == 1 and MARK not in turn.metadata and not writes.lacks_verdicts
        if self.own_writes is not None and is_plain:
            noting = self.own_writes.committing(lesson, {one.key for one in steps} - {turn.id})
        if self.slot is not None:
            steps.append(self.slot.ending())
        try:
            with noting:
                done = await writer._commit_steps(steps)
                lesson.dots = range(done.first, done.first + done.count)
        except (ConditionFailed, UnknownName, LimitExceeded, InvalidValue) as error:
            if not writes.verdicts:
                raise
            _log.debug("the verdicts are stored one by one: %s", error)
            await writer._commit_steps(writes.steps)
            return False
        if self.slot is not None:
            self.slot.is_learned = True
        return True

    async def _finish(self, facts: Facts, turn_id: str) -> list[str]:
        """Store the verdicts that a turn's mark lists."""
        turn = await facts.get(turn_id)
        if turn is None:
            return []
        mark = turn.metadata.get(MARK, {})
        for verdict in mark.get("verdicts", ()):
            await self._relate(facts, turn, verdict)
        return list(mark.get("facts", ()))

    async def _relate(self, facts: Facts, turn: Fact, verdict: ListedVerdict) -> None:
        """Store a verdict, unless the pair has one, or the known fact has changed since."""
        fact_id, relation, other_id, dot = verdict
        by, both = self._extractor, await with_other_place(facts)
        fact, other = await both.get(fact_id), await both.get(other_id)
        if not (fact and other) or dot not in (other.dot, text_digest(str(other))):
            return
        if await both.verdict(fact_id, other_id):
            return
        try:
            await self._change(
                facts,
                turn,
                lambda own: facts_in(own, both._spaces).relate(
                    fact, relation, other, judge=by.name, version=by.version
                ),
            )
        except (ConditionFailed, UnknownName, LimitExceeded) as error:
            _log.warning("a verdict is not stored, so both facts hold: %s", error)
        else:
            self.counts.verdicts += 1


def _unrelated(answers: Answers) -> list[str]:
    """Return the questions for the new facts that name no known fact."""
    texts: list[str] = []
    for found in answers:
        alone = [new for new in found if not (new.replaces or new.contradicts or new.repeats)]
        texts += [as_question(new.text) for new in alone[:SEARCHED_FACTS]]
    return texts
