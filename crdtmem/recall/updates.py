"""Ranks a later text above the earlier text that it updates, so that recall puts it first.

A question about the present is answered by its best matches, or by what was said later on the same
topic. So a later text *inherits* a share of the score of an earlier one, by the cosine of their
vectors. It gains at most its own score, and only a few texts gain anything, because most similar
texts update nothing. "I moved to Bergen" shares neither words nor meaning with "Where do I live?":
it is found by a word that reports a change of what the question asks for (``cues.Wanted.changes``).

Among *statements*, short texts that say one thing, similarity proves nothing: see ``statements``.
A statement inherits nothing from one about another subject, and outranks the best statement only if
it restates that or reports its change.

Then the newest update of the best text goes first: its newest restatement, or else the newest of
the next four hits that has the same speaker, a word of change and two thirds of its score.

A text *seems to replace* an earlier one if it reports a change and no addition, both are short and
have the same subject, and they share a word that most other hits lack: "parcel 18 moved" says
nothing about parcel 17. That is a hint on a hit, and keeps no fact out of a prompt.

"Later" refers to the time from which a text holds, not to the time of writing. A text can *follow*
only a text of the same speaker, unless both are in the third person, so that a reply does not count
as an update of the text that it answers. Both have to belong to the same user and agent.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import cache, cached_property
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from crdtmem.recall.cues import (
    CHANGE,
    OWN,
    REPLY,
    STATEMENT,
    STATEMENT_WORDS,
    Wanted,
    changes_of,
    is_addition,
    is_past_tense,
    marks_of,
)
from crdtmem.recall.documents import NONE, ONE, Catalogue, Slots, ranked
from crdtmem.recall.lexical import Texts
from crdtmem.recall.query_terms import STOP_WORDS, words
from crdtmem.recall.statements import (
    Statement,
    Terms,
    is_name,
    meaningful_terms,
    plain_words,
    subject_phrase,
)
from crdtmem.recall.vector_index import VectorIndex

_PASSING_TEXTS: Final = 5
"""The number of best texts that pass on a share of their score."""

_EXAMINED_TEXTS: Final = 100
"""The number of best texts among which later ones are searched."""

_RAISED_TEXTS: Final = 3
"""The most texts that inherit a share."""

_READ_TEXTS: Final = 10
"""The most texts that are compared by their words, for a share and for the first place each."""

_LEAD: Final = ONE // 1000
"""The margin by which the newest update outranks the best text."""

_GAIN: Final = 3
"""The share is the cosine times this, and at most 1."""

_LEAST_COSINE: Final = ONE // 2
"""The least cosine between a text and one that it replaces."""

_STEM_LETTERS: Final = 5
"""Words with this many equal first letters count as one: *major* and *majoring*."""

_STOP_STEMS: Final = frozenset({word[:_STEM_LETTERS] for word in STOP_WORDS})


class Candidates(NamedTuple):
    """The texts that a search ranks. All arrays have an element for each of ``slots``."""

    slots: Slots
    scores: NDArray[np.int64]
    lexical: NDArray[np.int64]
    changed: NDArray[np.bool_]
    """Whether the text reports a change of what the question asks for."""
    speakers: NDArray[np.int32]
    own: NDArray[np.bool_]
    """Whether the text is about the one in ``speakers``."""


def inherited_scores(
    catalogue: Catalogue,
    texts: Texts,
    vectors: VectorIndex,
    asked: Sequence[str],
    wanted: Wanted,
    candidates: Candidates,
) -> NDArray[np.int64]:
    """Return for each candidate the bonus that its text gets for updating an earlier text.

    ``asked`` are the words of the question. Unless it asks for the present, only a restatement of
    the best text gets a bonus.
    """
    slots, scores = candidates.slots, candidates.scores
    bonus = np.zeros(len(slots), np.int64)
    is_examined = np.ones(len(slots), np.bool_)
    if len(slots) > _EXAMINED_TEXTS:
        is_examined = candidates.changed.copy()
        is_examined[ranked(slots, scores, catalogue.dots, _EXAMINED_TEXTS)] = True
    if wanted.people:
        # Advice is no state that a person updates, so it takes none of the few places.
        is_examined &= catalogue.marks[slots] & (REPLY | STATEMENT) != REPLY
    (near,) = is_examined.nonzero()
    if len(near) < 2:
        return bonus
    candidates = Candidates._make([column[near] for column in candidates])
    updates = _Updates(catalogue, texts, asked, candidates)
    if wanted.present:
        bonus[near] = updates.inherited(vectors)
    bonus[near] += updates.lead_of_newest(candidates.scores + bonus[near], wanted)
    return bonus


class _Updates:
    """Finds the updates among the candidates of one search; texts are named by their index."""

    def __init__(
        self, catalogue: Catalogue, texts: Texts, asked: Sequence[str], candidates: Candidates
    ) -> None:
        self._catalogue = catalogue
        self._texts = texts
        self._asked = asked
        self._candidates = candidates
        self._marks = catalogue.marks[candidates.slots]
        self._is_statement = self._marks & STATEMENT != 0
        self._ages = _ages(catalogue, candidates.slots)
        self._statements: dict[int, Statement] = {}

    def inherited(self, vectors: VectorIndex) -> NDArray[np.int64]:
        """Return the shares that later texts inherit from the best ones.

        A share is at most the text's own score. The exception is a ``changed`` text: it gets 5/4
        of the earlier text's score, so that it outranks that text.
        """
        slots, scores = self._candidates.slots, self._candidates.scores
        best = self._best(scores, _PASSING_TEXTS)
        # A text without a positive score passes nothing on, and inherits only if it is ``changed``.
        positive = np.maximum(scores, 0)
        earlier = positive[best][:, None]
        shares = np.minimum(_GAIN * vectors.alike(slots[best], slots), ONE)
        offers = shares * np.minimum(earlier, positive) // ONE
        offers = np.where(self._candidates.changed, earlier * 5 // 4, offers)
        offers *= self._follow(best)
        most = offers.max(axis=0, initial=0)
        bonus = np.zeros(len(slots), np.int64)
        raised = 0
        for at in self._best(np.where(most > 0, scores + most, 0), _READ_TEXTS).tolist():
            if most[at] > 0 and raised < _RAISED_TEXTS:
                bonus[at] = self._accepted(at, best.tolist(), offers[:, at].tolist())
                raised += bool(bonus[at])
        return bonus

    def _accepted(self, at: int, best: list[int], offers: list[int]) -> int:
        """Return the highest of the shares that the ``best`` texts offer and that a text may take.

        A statement takes none from a statement about another subject, and outranks the first one
        only if it updates that.
        """
        if not self._is_statement[at]:
            return max(offers)
        first, scores = best[0], self._candidates.scores
        # A statement about another subject may update a second one that the question names.
        may_take_any = self._has_subject_of(at, first)
        share = 0
        for offer, earlier in sorted(zip(offers, best, strict=True), reverse=True):
            is_asked = may_take_any or self._candidates.lexical[earlier] > 0
            if offer > 0 and is_asked and self._has_subject_of(at, earlier):
                share = offer
                break
        if share and at != first and self._is_statement[first]:
            is_update = offers[0] > 0 and (self._restates(at, first) or self._changes(at, first))
            if not is_update:
                return max(min(share, int(scores[first] - scores[at]) - 1), 0)
        return share

    def lead_of_newest(self, totals: NDArray[np.int64], wanted: Wanted) -> NDArray[np.int64]:
        """Return the further bonus with which the newest update of the best text outranks it."""
        lead = np.zeros(len(totals), np.int64)
        best = self._best(totals, _PASSING_TEXTS)
        first = int(best[0])
        if totals[first] <= 0 or not (wanted.present or self._is_statement[first]):
            return lead
        # "Where was Ann born?" asks for the last word on an event, "Where did Ann live?" does not.
        if wanted.tense and not is_past_tense(self._text(first)):
            return lead
        follows = self._follow(best[:1])[0]
        newest = self._newest_restatement(first, follows)
        if newest is None and wanted.present:
            close = best[follows[best] & (3 * totals[best] >= 2 * totals[first])]
            newest = self._newest_change(first, close)
        if newest is not None:
            lead[newest] = totals[first] - totals[newest] + _LEAD
        return lead

    def _newest_change(self, first: int, later: Slots) -> int | None:
        """Return the newest of some texts in which the speaker of ``first`` reports a change."""
        speakers = self._candidates.speakers
        is_statement = self._is_statement & self._is_statement[first]
        changes: list[int] = [
            at
            for at in later.tolist()
            if speakers[at] == speakers[first]
            and self._marks[at] & CHANGE
            and (not is_statement[at] or self._changes(at, first))
        ]
        return max(changes, key=self._ages.__getitem__, default=None)

    def _newest_restatement(self, first: int, follows: NDArray[np.bool_]) -> int | None:
        lexical = self._candidates.lexical
        if not (self._is_statement[first] and lexical[first] > 0):
            return None
        # Statements with the same words of the question differ only by their length.
        (later,) = (follows & self._is_statement & (4 * lexical >= 3 * lexical[first])).nonzero()
        newest: list[int] = later[(-self._ages[later]).argsort()[:_READ_TEXTS]].tolist()
        found = next((at for at in newest if self._restates(at, first)), None)
        # If the last word only repeats the first text, that may stay.
        return None if found is None or self._text(found) == self._text(first) else found

    def _has_subject_of(self, at: int, earlier: int) -> bool:
        own = self._candidates.own
        if not self._is_statement[earlier] or (own[at] and not own[earlier]):
            return True
        return self._statement(at).has_subject_of(self._statement(earlier))

    def _restates(self, at: int, earlier: int) -> bool:
        text, other = self._statement(at), self._statement(earlier)
        return text.restates(other) and not text.is_about_other(other)

    def _changes(self, at: int, earlier: int) -> bool:
        """Return whether a statement reports a change of an earlier one."""
        text, other = self._statement(at), self._statement(earlier)
        is_change = self._candidates.changed[at] or (
            self._marks[at] & CHANGE and text.shares_topic(other)
        )
        return (
            bool(is_change) and self._has_subject_of(at, earlier) and not text.is_about_other(other)
        )

    def _statement(self, at: int) -> Statement:
        if at not in self._statements:
            is_own = bool(self._candidates.own[at])
            self._statements[at] = Statement(self._text(at), self._asked_terms, is_own=is_own)
        return self._statements[at]

    def _text(self, at: int) -> str:
        return self._texts.text(int(self._candidates.slots[at]))

    @cached_property
    def _asked_terms(self) -> Terms:
        return meaningful_terms(self._asked)

    def _best(self, scores: NDArray[np.int64], count: int) -> Slots:
        return ranked(self._candidates.slots, scores, self._catalogue.dots, count)

    def _follow(self, earlier: Slots) -> NDArray[np.bool_]:
        slots, _, _, _, speakers, own = self._candidates
        return _may_update_matrix(self._catalogue, slots, earlier, self._ages, speakers, own)


def _ages(catalogue: Catalogue, slots: Slots) -> NDArray[np.int64]:
    """Return for each slot its place in the order of time, the earliest first."""
    dots = catalogue.dots.take(slots, 0)
    return np.lexsort((dots[:, 1], dots[:, 0], catalogue.since_us[slots])).argsort()


def _may_update_matrix(
    catalogue: Catalogue,
    slots: Slots,
    earlier: Slots,
    ages: NDArray[np.int64],
    speakers: NDArray[np.int32],
    own: NDArray[np.bool_],
) -> NDArray[np.bool_]:
    """Return a matrix that is true at ``[i, j]`` if text ``j`` may update text ``earlier[i]``.

    Both are indexes into ``slots``. Text ``j`` must be newer, have at least the same trust, and
    belong to the same user and agent. It must also have the same speaker, unless neither text is
    about its own author, and must not be the assistant's reply to the other.
    """
    follows: NDArray[np.bool_] = ages > ages[earlier][:, None]
    if np.count_nonzero(own):
        follows &= (speakers == speakers[earlier][:, None]) | ~(own | own[earlier][:, None])
    if catalogue.has_threads:
        is_reply = catalogue.marks[slots] & REPLY != 0
        answered = np.where(is_reply, catalogue.before[slots], NONE)
        follows &= (answered != slots[earlier][:, None]) | is_reply[earlier][:, None]
    trusts = catalogue.trust[slots]
    follows &= trusts >= trusts[earlier][:, None]
    for column in catalogue.owners.columns("user", "agent"):
        owners = column[slots]
        follows &= owners == owners[earlier][:, None]
    return follows


def replaced(
    catalogue: Catalogue, texts: Texts, vectors: VectorIndex, slots: Slots
) -> dict[int, int]:
    """Return the indexes of hits that replace an earlier hit, each with the index of that hit."""
    is_change = catalogue.marks[slots] & CHANGE != 0
    if len(slots) < 2 or not np.count_nonzero(is_change):
        return {}
    alike = vectors.alike(slots, slots)
    follows = _may_update_matrix(
        catalogue, slots, np.arange(len(slots)), _ages(catalogue, slots),
        catalogue.speaker[slots], catalogue.marks[slots] & OWN != 0,
    )  # fmt: skip
    pairs = (alike >= _LEAST_COSINE) & follows & is_change
    if not np.count_nonzero(pairs):
        return {}
    written = [texts.text(slot) for slot in slots.tolist()]
    text_words = [words(text) for text in written]
    stems_of = [
        {word[:_STEM_LETTERS] for word in each} if len(each) <= STATEMENT_WORDS else set()
        for each in text_words
    ]
    counts = Counter(stem for stems in stems_of for stem in stems)
    rare_stems = {
        stem for stem, count in counts.items() if 2 * count <= len(stems_of)
    } - _STOP_STEMS
    # Fifty hits make over a thousand pairs, so each subject is found only once.
    subjects: dict[int, set[str]] = {}

    def has_subject_of(text: int, change: int) -> bool:
        if change not in subjects:
            subjects[change] = _subject_of(text_words[change])
        return subjects[change].issubset(text_words[text])

    matter_of = cache(lambda at: _Matter(written[at]))
    found: dict[int, int] = {}
    for at, later in np.argwhere(pairs).tolist():
        if (
            stems_of[at] & stems_of[later] & rare_stems
            and not is_addition(written[later])
            and has_subject_of(at, later)
            and (not is_change[at] or has_subject_of(later, at))
            and matter_of(later).is_that_of(matter_of(at))
        ):
            found[later] = max(found.get(later, at), at, key=lambda each: alike[each, later])
    return found


class _Matter:
    """What a short text is about: its subject, and what it says of that."""

    def __init__(self, text: str) -> None:
        written = plain_words(text)
        self._words = [word.lower() for word in written]
        self._stems = {word[:_STEM_LETTERS] for word in self._words}
        self._subject = subject_phrase(written)
        common = {word for word in written if not is_name(word)} - STOP_WORDS - {"s"}
        self._is_named = common.isdisjoint(self._subject)
        self._said = {word[:_STEM_LETTERS] for word in common}

    def is_that_of(self, earlier: _Matter) -> bool:
        """Return whether the text has the subject of ``earlier``, and speaks of the same property.

        A name has many properties: "Ann moved to Rome" replaces "Ann lives in Oslo", but not "Ann
        was born in Oslo".
        """
        if not (
            self._subject[:1] == earlier._subject[:1]
            and set(self._subject).issubset(earlier._words)
            and set(earlier._subject).issubset(self._words)
        ):
            return False
        if not (earlier._is_named and earlier._said) or earlier._said & self._stems:
            return True
        said = f" {' '.join(self._words)} "
        return any(f" {cue} " in said for cue in changes_of(earlier._words))


def _subject_of(change: list[str]) -> set[str]:
    """Return the subject of ``change``, the words of a text that reports a change.

    The subject is the meaningful words before the cue: *parcel 18* in "parcel 18 moved". If the
    text begins with the cue, it is the first meaningful word after it.
    """
    subject: set[str] = set()
    for count, word in enumerate(change, 1):
        if subject and marks_of(" ".join(change[:count])) & CHANGE:
            break
        if word not in STOP_WORDS and not marks_of(word) & CHANGE:
            subject.add(word)
    return subject
