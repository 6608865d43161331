"""Ranks a later text just above the earlier text that it updates.

Most similar texts update nothing, so likeness alone earns no bonus. Of each of the five best texts,
the newest update goes first. A later text is an update if it has three quarters of the earlier
text's score by words, and a word that reports a change.

Among *statements*, short texts that say one thing, the words show more: see ``statements``. An
update has the same subject, and either answers in the same words, or reports a change. "I moved to
Bergen" shares neither words nor meaning with "Where do I live?": it is found by a word that reports
a change of what the question asks for (``cues.Wanted.changes``).

A text *seems to replace* an earlier one if it reports a change and no addition, both are short and
have the same subject, and they share a word that most other hits lack: "parcel 18 moved" says
nothing about parcel 17. That is a hint on a hit, and keeps no fact out of a prompt.

"Later" refers to the time from which a text holds, not to the time of writing. A text can *follow*
only a text of the same speaker, unless both are in the third person, so that a reply does not count
as an update of the text that it answers. Both have to belong to the same user and agent, and the
later one needs at least the trust of the earlier one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import chain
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
    reports_change,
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

_UPDATED_TEXTS: Final = 5
"""The number of best texts whose updates are searched."""

_READ_TEXTS: Final = 50
"""The most later texts that are compared by their words with an earlier one."""

_LEAD: Final = ONE // 1000
"""The margin by which an update outranks the text that it updates."""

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
    """Whether the text is a statement with a cue for a change of what the question asks for."""


class ReadTexts:
    """The texts that the searches for one question have read; ``asked`` are its words."""

    def __init__(self, texts: Texts, asked: Sequence[str]) -> None:
        self._texts = texts
        self._asked = asked
        self._read: dict[int, str] = {}
        self._statements: dict[int, Statement] = {}

    def text(self, slot: int) -> str:
        """Return the text in a slot."""
        if slot not in self._read:
            self._read[slot] = self._texts.text(slot)
        return self._read[slot]

    def statement(self, slot: int, *, is_own: bool) -> Statement:
        """Return the text in a slot as it relates to the question."""
        if slot not in self._statements:
            self._statements[slot] = Statement(self.text(slot), self._asked_terms, is_own=is_own)
        return self._statements[slot]

    @cached_property
    def _asked_terms(self) -> Terms:
        return meaningful_terms(self._asked)


def update_bonuses(
    catalogue: Catalogue, texts: ReadTexts, wanted: Wanted, candidates: Candidates
) -> tuple[NDArray[np.int64], dict[int, int]]:
    """Return for each candidate the bonus with which it outranks the text that it updates.

    Also returns the indexes of the updated candidates, each with that of its update.
    Unless the question asks for the present, only a statement that answers in the same words gets
    a bonus.
    """
    slots, scores = candidates.slots, candidates.scores
    bonus = np.zeros(len(slots), np.int64)
    best = ranked(slots, scores, catalogue.dots, _UPDATED_TEXTS)
    best = best[scores[best] > 0]
    if len(slots) < 2 or not len(best):
        return bonus, {}
    updated: dict[int, int] = {}
    lexical, first = candidates.lexical, int(best[0])
    is_kept = candidates.changed | _is_close(lexical, lexical[best].min())
    is_kept[best] = True
    (kept,) = is_kept.nonzero()
    updates = _Updates(
        catalogue, texts, wanted, Candidates._make([one[kept] for one in candidates])
    )
    for earlier, at in zip(best.tolist(), updates.newest_of(kept.searchsorted(best)), strict=True):
        if at is not None:
            newest = int(kept[at])
            score = scores[earlier] + _LEAD
            score = score if earlier == first else min(score, scores[first] - 1)
            bonus[newest] = max(bonus[newest], score - scores[newest])
            updated[earlier] = newest
    return bonus, updated


def _is_close(
    lexical: NDArray[np.int64], earlier: NDArray[np.int64] | np.int64
) -> NDArray[np.bool_]:
    """Return which scores by words are high enough for an update of a text that has ``earlier``."""
    return (4 * lexical >= 3 * earlier) & (lexical > 0)


class _Updates:
    """Finds the updates among the candidates of one search; texts are named by their index."""

    def __init__(
        self, catalogue: Catalogue, texts: ReadTexts, wanted: Wanted, candidates: Candidates
    ) -> None:
        self._catalogue = catalogue
        self._marks = marks = catalogue.marks[candidates.slots]
        self._texts = texts
        self._wanted = wanted
        self._candidates = candidates
        self._is_statement = marks & STATEMENT != 0
        self._reports_change = (marks & CHANGE != 0) & wanted.present
        if wanted.people:
            # Advice is no state that a person updates.
            self._reports_change &= marks & (REPLY | STATEMENT) != REPLY

    def newest_of(self, earlier: Slots) -> Iterator[int | None]:
        """Yield the newest update of each of some texts."""
        slots, _, lexical, changed = self._candidates
        ages = _ages(self._catalogue, slots)
        is_close = _is_close(lexical, lexical[earlier][:, None])
        is_compared = self._is_statement & self._is_statement[earlier][:, None]
        follows = _may_update_matrix(self._catalogue, slots, earlier, ages)
        follows &= changed | (is_close & (is_compared | self._reports_change))
        order = (-ages).argsort()
        for row, at in enumerate(earlier.tolist()):
            later = order[follows[row][order]][:_READ_TEXTS].tolist()
            yield self._first_update(at, later, is_close[row], is_compared[row]) if later else None

    def _first_update(
        self,
        earlier: int,
        later: list[int],
        is_close: NDArray[np.bool_],
        is_compared: NDArray[np.bool_],
    ) -> int | None:
        # "Where was Ann born?" asks for the last word on an event, "Where did Ann live?" does not.
        if self._wanted.tense and not is_past_tense(self._text(earlier)):
            return None
        for at in later:
            if not is_compared[at] or self._updates(at, earlier, is_close[at]):
                # If the last word only repeats the earlier text, that may stay.
                return None if self._text(at) == self._text(earlier) else at
        return None

    def _updates(self, at: int, earlier: int, is_close: bool) -> bool:
        """Return whether a statement restates an earlier one, or reports its change."""
        text, other = self._statement(at), self._statement(earlier)
        is_update = (is_close and text.restates(other)) or (
            bool(
                self._candidates.changed[at]
                or (self._reports_change[at] and text.shares_topic(other))
            )
            and text.has_subject_of(other)
        )
        # Last, because finding the subject of a text takes longest.
        return bool(is_update) and not text.is_about_other(other)

    def _statement(self, at: int) -> Statement:
        slot = int(self._candidates.slots[at])
        return self._texts.statement(slot, is_own=bool(self._marks[at] & OWN))

    def _text(self, at: int) -> str:
        return self._texts.text(int(self._candidates.slots[at]))


def _ages(catalogue: Catalogue, slots: Slots) -> NDArray[np.int64]:
    """Return for each slot its place in the order of time, the earliest first."""
    dots = catalogue.dots.take(slots, 0)
    return np.lexsort((dots[:, 1], dots[:, 0], catalogue.since_us[slots])).argsort()


def _may_update_matrix(
    catalogue: Catalogue,
    slots: Slots,
    earlier: Slots,
    ages: NDArray[np.int64],
) -> NDArray[np.bool_]:
    """Return a matrix that is true at ``[i, j]`` if text ``j`` may update text ``earlier[i]``.

    Both are indexes into ``slots``. Text ``j`` must be newer, have at least the same trust, and
    belong to the same user and agent. It must also have the same speaker, unless neither text is
    about its own author, and must not be the assistant's reply to the other.
    """
    follows: NDArray[np.bool_] = ages > ages[earlier][:, None]
    speakers, own = catalogue.speaker[slots], catalogue.marks[slots] & OWN != 0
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
    alike = np.zeros((len(slots), len(slots)), np.int64)
    alike[:, is_change] = vectors.alike(slots, slots[is_change])
    follows = _may_update_matrix(catalogue, slots, np.arange(len(slots)), _ages(catalogue, slots))
    pairs = (alike >= _LEAST_COSINE) & follows & is_change
    if not np.count_nonzero(pairs):
        return {}
    written = texts.texts(slots.tolist())
    compared, found = _ComparedTexts(written, is_change.tolist()), dict[int, int]()
    for later in pairs.any(axis=0).nonzero()[0].tolist():
        (earlier,) = pairs[:, later].nonzero()
        nearest_first = earlier[(-alike[earlier, later]).argsort(kind="stable")]
        if (at := compared.first_replaced(later, nearest_first.tolist())) is not None:
            found[later] = at
    return found


class _ComparedTexts:
    """The texts of some hits. Fifty make over a thousand pairs, so each is analysed only once."""

    def __init__(self, texts: list[str], is_change: list[bool]) -> None:
        self._texts = texts
        self._is_change = is_change
        # A long text has no words here, so it shares none.
        self._words = [each if len(each) <= STATEMENT_WORDS else [] for each in map(words, texts)]
        self._subjects: dict[int, set[str]] = {}
        self._matters: dict[int, _Matter] = {}

    def first_replaced(self, later: int, earlier: list[int]) -> int | None:
        """Return the first of some texts that a later one seems to replace."""
        subject, all_words = self._subject(later), self._words
        earlier = [at for at in earlier if subject.issubset(all_words[at])]
        if not (earlier and all_words[later]) or is_addition(self._texts[later]):
            return None
        rare = [stem for stem in self._stems[later] - _STOP_STEMS if self._is_rare(stem)]
        for at in earlier:
            if (
                not self._stems[at].isdisjoint(rare)
                and (not self._is_change[at] or self._subject(at).issubset(all_words[later]))
                and self._matter(later).is_that_of(self._matter(at))
            ):
                return at
        return None

    def _is_rare(self, stem: str) -> bool:
        return 2 * self._counts[stem] <= len(self._texts)

    @cached_property
    def _stems(self) -> list[set[str]]:
        return [{word[:_STEM_LETTERS] for word in each} for each in self._words]

    @cached_property
    def _counts(self) -> Counter[str]:
        return Counter(chain.from_iterable(self._stems))

    def _subject(self, at: int) -> set[str]:
        if at not in self._subjects:
            self._subjects[at] = _subject_of(self._words[at])
        return self._subjects[at]

    def _matter(self, at: int) -> _Matter:
        if at not in self._matters:
            self._matters[at] = _Matter(self._texts[at])
        return self._matters[at]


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
        if subject and reports_change(" ".join(change[:count])):
            break
        if word not in STOP_WORDS and not reports_change(word):
            subject.add(word)
    return subject
