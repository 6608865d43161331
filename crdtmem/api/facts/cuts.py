"""Cuts from later answers the sentences that repeat a forgotten memory.

This is the only guess that deletes. It changes nothing but an assistant's turns, and of these only
whole sentences. ``learning.echoes`` makes the guess when the answer is stored, so a cut needs no
text of the forgotten memory, and works for an answer that arrives after the deletion.

Two regions may cut different sentences from one answer. ``merged_cut`` then keeps only the
sentences that both have kept.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Any, NamedTuple

from crdtmem.api.facts.fact import Fact, distinct
from crdtmem.api.facts.origins import naming
from crdtmem.api.facts.reader import FactsRead
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import CLAIM, CLAIM_NAMES
from crdtmem.crdt.facts.turns import (
    ASSISTANT_TURN,
    CUT,
    ORIGINS,
    origins_in,
    repeated_in,
    text_digest,
)
from crdtmem.crdt.subjects import with_persons
from crdtmem.crdt.text.sentences import sentences_of, spaced_sentences
from crdtmem.replica.transaction import Operation, Options


class Cut(NamedTuple):
    """An answer, and its sentences that go."""

    answer: Fact
    sentences: list[str]

    @property
    def rest(self) -> str:
        """The text that stays; empty if the answer goes whole."""
        kept: list[str] = []
        for sentence in spaced_sentences(str(self.answer)):
            if sentence.strip() not in self.sentences:
                kept.append(sentence)
            elif kept and "\n" in (end := sentence[len(sentence.rstrip()) :]):
                kept[-1] = max(kept[-1].rstrip(" "), kept[-1].rstrip() + end, key=len)
        return "".join(kept).strip()

    def applied(self) -> Fact:
        """Return the answer as a reader gets it after the cut."""
        return replace(self.answer, text=self.rest, claims=(), contested=False)

    def step(self, space: SpaceName) -> Operation:
        """Return the write of the ``rest``, on the condition that the answer is unchanged."""
        answer, rest = self.answer, self.rest
        claim = {name: one for name, one in answer.as_value().items() if name in CLAIM_NAMES}
        kept = {*map(text_digest, sentences_of(rest))}
        # An origin's id is a digest of its text, so it goes with the last of its sentences.
        origins: dict[str, Any] = origins_in(answer.metadata)
        for name, repeated in repeated_in(answer.metadata).items():
            if left := [one for one in repeated.sentences if one in kept]:
                origins[name] = [repeated.text, *left]
            else:
                del origins[name]
        labels = {ORIGINS: origins or None, CUT: True}
        changes = {CLAIM: {**claim, "text": rest}, "metadata": labels}
        about = with_persons({}, answer.about)
        options = Options(answer.observed.dots, True, answer.expires_at_us, about)
        return Operation(space, FACT, answer.id, "write", (changes,), options)


def cut_of(answer: Fact, forgotten: Collection[str]) -> Cut | None:
    """Return the cut that the deletion of some memories makes in an answer, if any."""
    if answer.source != ASSISTANT_TURN:
        return None
    repeats = repeated_in(answer.metadata).items()
    going = {digest for name, one in repeats if name in forgotten for digest in one.sentences}
    sentences = [one for one in sentences_of(str(answer)) if going and text_digest(one) in going]
    return Cut(answer, sentences) if sentences else None


async def cuts_for(facts: FactsRead, forgotten: Iterable[Fact]) -> list[Cut]:
    """Return the cuts in all answers that name some memories as repeated."""
    scopes = {one.id: one.scopes for one in forgotten}
    answers = [one for name in scopes for one in await naming(facts, scopes[name], name)]
    return [cut for one in distinct(answers) if (cut := cut_of(one, scopes))]


def merged_cut(answer: Fact) -> Cut | None:
    """Return the cut that unites the concurrent cuts of an answer; ``None`` if they agree."""
    if not (answer.contested and answer.source == ASSISTANT_TURN and CUT in answer.metadata):
        return None
    kept = set.intersection(*[{*sentences_of(str(one))} for one in answer.claims])
    return Cut(answer, [one for one in sentences_of(str(answer)) if one not in kept])


def united(cuts: Iterable[Cut]) -> list[Cut]:
    """Return one cut for each answer."""
    found: dict[str, Cut] = {}
    for answer, sentences in cuts:
        earlier = found[answer.id].sentences if answer.id in found else []
        found[answer.id] = Cut(answer, [*dict.fromkeys([*earlier, *sentences])])
    return [*found.values()]
