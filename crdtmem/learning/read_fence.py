"""``ReadFence``: notices the removal of anything that an extractor was shown.

``made_from`` refuses a write about an erased person or to an erased key, and a fact goes with its
own turn. An extractor also reads earlier turns and known facts, and may copy from there into a new
fact: "My eczema has gone" leaves "has asthma" of "has asthma and eczema". If that fact is erased,
deleted or put on hold during the model's call, the answer must not bring it back.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.facts.briefing import Review, ReviewRequest
from crdtmem.crdt.facts.turns import ASSISTANT_TURN, ORIGINS, USER_TURN
from crdtmem.learning.briefings import as_they_are


class RemovedSinceRead(Exception):
    """The extractor's answer may repeat removed text, so the turn has to be read again."""


class ReadFence:
    """The turns and facts of one attempt at learning, and the erasures before they were read."""

    def __init__(self, facts: Facts, erasures: int) -> None:
        self._facts = facts
        self._erasures = erasures
        self._shown: dict[str, Fact] = {}
        self._said: set[str] = set()

    def note_shown(self, said: Sequence[Fact], others: Iterable[Fact]) -> None:
        """Note the messages of a call, and the other turns and facts that the extractor gets."""
        self._said.update([one.id for one in said])
        self._shown |= {one.id: one for one in (*said, *others)}

    def covering(self, wanted: ReviewRequest) -> ReviewRequest:
        """Return a request whose review also tells ``check`` about deletions and holds."""
        ids = sorted({*wanted.ids, *[one.id for one in self._repeating_answers()]})
        return wanted._replace(ids=ids, shown=sorted(self._shown.keys() - self._said))

    def _repeating_answers(self) -> list[Fact]:
        """Return the answers that lose sentences if a memory which they repeat is deleted."""
        shown = self._shown.values()
        return [one for one in shown if one.source == ASSISTANT_TURN and ORIGINS in one.metadata]

    async def check(self, review: Review) -> None:
        """Raise ``RemovedSinceRead`` if a shown text has gone by the time of a review."""
        answers = [(one, review.present.get(one.id, one)) for one in self._repeating_answers()]
        if review.lacks_shown or any(now is None or str(now) != str(old) for old, now in answers):
            raise RemovedSinceRead
        gone = [self._shown[name] for name in self._said if not review.present.get(name, True)]
        # If a user's turn has gone, ``TurnWrites`` drops the answers from that turn on.
        if gone and all(one.source != USER_TURN for one in gone):
            raise RemovedSinceRead
        if review.erasures == self._erasures:
            return
        # An erasure may also take one claim of a fact, and leave the others.
        present = await as_they_are(self._facts, [*self._shown])
        for old, now in zip(self._shown.values(), present, strict=True):
            if now is None or not _texts(old) <= _texts(now):
                raise RemovedSinceRead


def _texts(fact: Fact) -> set[str]:
    return {*map(str, (fact, *fact.claims))}
