"""Ranks a later text above the earlier text that it updates, so that recall puts it first.

A question about the present is answered by its best matches, or by what was said later on the same
topic. So a later text *inherits* a share of the score of an earlier one, by the cosine of their
vectors. It gains at most its own score, and only a few texts gain anything, because most similar
texts update nothing. "I moved to Bergen" shares neither words nor meaning with "Where do I live?":
it is found by a word that reports a change of what the question asks for (``cues.Wanted.changes``).

A text *replaces* an earlier one only if it reports a change, both have the same subject, and they
share a word that most other hits lack: "parcel 18 moved" says nothing about parcel 17. Prompts
leave out replaced texts, so both have to be short: a long text says more than one thing.

"Later" refers to the time from which a text holds, not to the time of writing. A text can *follow*
only a text of the same speaker, unless both are in the third person, so that a reply does not count
as an update of the text that it answers. Both have to belong to the same user and agent.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

import numpy as np
from numpy.typing import NDArray

from crdtmem.recall.cues import CHANGE, OWN, marks_of
from crdtmem.recall.documents import ONE, Catalogue, Slots, ranked
from crdtmem.recall.lexical import Texts
from crdtmem.recall.query_terms import STOP_WORDS, words
from crdtmem.recall.vector_index import VectorIndex

_PASSING_TEXTS: Final = 5
"""The number of best texts that pass on a share of their score."""

_EXAMINED_TEXTS: Final = 100
"""The number of best texts among which later ones are searched."""

_RAISED_TEXTS: Final = 3
"""The most texts that inherit a share."""

_GAIN: Final = 3
"""The share is the cosine times this, and at most 1."""

_LEAST_COSINE: Final = ONE // 2
"""The least cosine between a text and one that it replaces."""

_STEM_LETTERS: Final = 5
"""Words with this many equal first letters count as one: *major* and *majoring*."""

_MOST_WORDS: Final = 25
"""The most words of a text that replaces another, and of one that is replaced."""

_STOP_STEMS: Final = frozenset({word[:_STEM_LETTERS] for word in STOP_WORDS})


def inherited_scores(
    catalogue: Catalogue,
    vectors: VectorIndex,
    slots: Slots,
    scores: NDArray[np.int64],
    changed: NDArray[np.bool_],
) -> NDArray[np.int64]:
    """Return for each slot the bonus that its text gets for updating an earlier, similar text.

    The bonus is at most the text's own score. The exception is a text flagged in ``changed``, which
    reports a change of what the question asks for: it gets 5/4 of the earlier text's score, so that
    it outranks that text.
    """
    if len(slots) > _EXAMINED_TEXTS:
        order = np.where(changed, scores.max(), scores)
        near = ranked(slots, order, catalogue.dots, _EXAMINED_TEXTS)
        found = np.zeros(len(slots), np.int64)
        found[near] = inherited_scores(catalogue, vectors, slots[near], scores[near], changed[near])
        return found
    best = ranked(slots, scores, catalogue.dots, _PASSING_TEXTS)
    # A text without a positive score passes nothing on, and inherits only if it is ``changed``.
    positive = np.maximum(scores, 0)
    earlier = positive[best][:, None]
    shares = np.minimum(_GAIN * vectors.alike(slots[best], slots), ONE)
    bonus: NDArray[np.int64] = shares * np.minimum(earlier, positive) // ONE
    if np.count_nonzero(changed):
        bonus = np.where(changed, earlier * 5 // 4, bonus)
    bonus = (bonus * _may_update_matrix(catalogue, slots, best)).max(axis=0, initial=0)
    (later,) = bonus.nonzero()
    if len(later) > _RAISED_TEXTS:
        order = ranked(slots[later], (scores + bonus)[later], catalogue.dots, len(later))
        bonus[later[order[_RAISED_TEXTS:]]] = 0
    return bonus


def _may_update_matrix(catalogue: Catalogue, slots: Slots, earlier: Slots) -> NDArray[np.bool_]:
    """Return a matrix that is true at ``[i, j]`` if text ``j`` may update text ``earlier[i]``.

    Both are indexes into ``slots``. Text ``j`` must be newer and belong to the same user and agent.
    It must also have the same speaker, unless neither text is about its own author.
    """
    dots = catalogue.dots.take(slots, 0)
    age = np.lexsort((dots[:, 1], dots[:, 0], catalogue.since_us[slots])).argsort()
    follows: NDArray[np.bool_] = age > age[earlier][:, None]
    own = catalogue.marks[slots] & OWN
    if np.count_nonzero(own):
        speaker = catalogue.speaker[slots]
        follows &= (speaker == speaker[earlier][:, None]) | ((own | own[earlier][:, None]) == 0)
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
    pairs = (
        (alike >= _LEAST_COSINE)
        & _may_update_matrix(catalogue, slots, np.arange(len(slots)))
        & is_change
    )
    if not np.count_nonzero(pairs):
        return {}
    text_words = [words(texts.text(slot)) for slot in slots.tolist()]
    stems_of = [
        {word[:_STEM_LETTERS] for word in each} if len(each) <= _MOST_WORDS else set()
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

    found: dict[int, int] = {}
    for at, later in np.argwhere(pairs).tolist():
        if (
            stems_of[at] & stems_of[later] & rare_stems
            and has_subject_of(at, later)
            and (not is_change[at] or has_subject_of(later, at))
        ):
            found[later] = max(found.get(later, at), at, key=lambda each: alike[each, later])
    return found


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
