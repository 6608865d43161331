"""Ranks a later text just above the earlier text that it updates.

Most similar texts update nothing, so likeness alone earns no bonus. For each of the five best texts
that answers the question, the newest update goes first. A text answers if its scores by words and
by meaning add up to two fifths, or if the question names a state that may change. A later text is
an update if it has three quarters of the earlier text's score by words, and a word that reports a
change.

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
from collections.abc import Collection, Iterable, Sequence
from functools import cached_property
from itertools import chain, repeat
from typing import Any, Final, NamedTuple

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
from crdtmem.recall.documents import ONE, Catalogue, Slots, ranked
from crdtmem.recall.lexical import Texts
from crdtmem.recall.query_terms import STOP_WORDS, words
from crdtmem.recall.scoring import RELATING_SHARE, of_question
from crdtmem.recall.statements import (
    Statement,
    Terms,
    always_counts,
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

_MANY_CANDIDATES: Final = 200
"""Among more, it pays to drop beforehand those that cannot be updates."""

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
    semantic: NDArray[np.int64]
    changed: NDArray[np.bool_] | None
    """Whether the text is a statement with a cue for a change of what the question asks for."""


class ReadTexts:
    """The texts that the searches for one question have read; ``asked`` are its words."""

    def __init__(self, texts: Texts, asked: Sequence[str], holders: Sequence[Any]) -> None:
        self._holders = holders
        self._holding: list[Collection[int]] | None = None
        self._texts = texts
        self._asked = asked
        self._read: dict[int, str] = {}
        self._statements: dict[int, Statement] = {}
        self._asked_terms: Terms | None = None

    def text(self, slot: int) -> str:
        """Return the text in a slot."""
        if slot not in self._read:
            self._read[slot] = self._texts.text(slot)
        return self._read[slot]

    def may_restate(self, later: int, earlier: int) -> bool:
        """Return false if the postings show that a text lacks an asked word of an earlier one."""
        if self._holding is None:
            pairs = zip(self._asked, self._holders, strict=True)
            held = [one for word, one in pairs if len(one) and always_counts(word)]
            self._holding = [*filter(None, map(self._texts.few_holders, held))]
        for slots in self._holding:  # noqa: SIM110 (a generator takes twice as long)
            if earlier in slots and later not in slots:
                return False
        return True

    def statement(self, slot: int, *, is_own: bool) -> Statement:
        """Return the text in a slot as it relates to the question."""
        if (found := self._statements.get(slot)) is None:
            self._asked_terms = self._asked_terms or meaningful_terms(self._asked)
            found = Statement(self.text(slot), self._asked_terms, is_own=is_own)
            self._statements[slot] = found
        return found


class _Text(NamedTuple):
    """A text that may update another or be updated. Texts sort by time, the earliest first."""

    since_us: int
    dot: list[int]
    slot: int
    marks: int
    trust: int
    speaker: int
    owners: int
    before: int

    def may_update(self, earlier: _Text) -> bool:
        """Return whether the text is newer, has at least equal trust, and the same user and agent.

        It must also have the same speaker, unless neither text is about its own author, and must
        not be the assistant's reply to the other.
        """
        _, _, _, marks, trust, speaker, owners, before = self
        return (
            self > earlier
            and trust >= earlier.trust
            and owners == earlier.owners
            and (speaker == earlier.speaker or not (marks | earlier.marks) & OWN)
            and not (before == earlier.slot and marks & REPLY and not earlier.marks & REPLY)
        )


def _texts_in(catalogue: Catalogue, slots: Slots) -> list[_Text]:
    columns: tuple[NDArray[Any], ...] = (
        catalogue.since_us[slots], catalogue.dots.take(slots, 0), slots, catalogue.marks[slots],
        catalogue.trust[slots], catalogue.speaker[slots], catalogue.owners.of(slots),
        catalogue.before[slots],
    )  # fmt: skip
    rows = zip(*[column.tolist() for column in columns], strict=True)
    return [*map(tuple.__new__, repeat(_Text), rows)]


def update_bonuses(
    catalogue: Catalogue, texts: ReadTexts, wanted: Wanted, candidates: Candidates
) -> dict[int, tuple[int, int]]:
    """Return the indexes of the updated candidates, each with that of its update and a bonus.

    With the bonus the update outranks the text. Unless the question asks for the present, only a
    statement that answers in the same words is an update.
    """
    slots, scores, lexical, semantic, changed = candidates
    ranks = top = ranked(slots, scores, catalogue.dots, _UPDATED_TEXTS)
    if changed is None:
        ranks = ranks[of_question(lexical[ranks], wanted) + semantic[ranks] >= RELATING_SHARE]
    best = {at: one for at in ranks.tolist() if (one := int(scores[at])) > 0}
    if not best:
        return {}
    ranks = ranks[: len(best)]
    if len(slots) > _MANY_CANDIDATES:
        is_kept = _possible_updates(catalogue, wanted, candidates, ranks)
    else:
        is_kept = lexical >= _least_close(min(lexical[ranks].tolist()))
    if not (later := (is_kept if changed is None else is_kept | changed).nonzero()[0].tolist()):
        return {}
    kept = [*dict.fromkeys([*best, *later])]
    updates = _Updates(catalogue, texts, wanted, candidates, np.array(kept))
    found, first, highest = dict[int, tuple[int, int]](), int(top[0]), int(scores[top[0]])
    for place, (earlier, score) in enumerate(best.items()):
        if (at := updates.newest_of(place)) is not None:
            lead = score + _LEAD if earlier == first else min(score + _LEAD, highest - 1)
            found[earlier] = kept[at], max(lead - int(scores[kept[at]]), 0)
    return found


def _possible_updates(
    catalogue: Catalogue, wanted: Wanted, candidates: Candidates, best: Slots
) -> NDArray[np.bool_]:
    """Return which candidates may update one of the ``best``, by their words, marks and times."""
    marks, since_us = catalogue.marks[candidates.slots], catalogue.since_us[candidates.slots]
    is_statement = marks & STATEMENT != 0
    is_possible = is_statement & is_statement[best][:, None]
    if wanted.present:
        is_advice = (marks & (REPLY | STATEMENT) == REPLY) & wanted.people
        is_possible |= (marks & CHANGE != 0) & ~is_advice
    least = np.array([*map(_least_close, candidates.lexical[best].tolist())])
    is_possible &= (candidates.lexical >= least[:, None]) & (since_us >= since_us[best][:, None])
    return np.asarray(is_possible.any(axis=0))


def _least_close(earlier: int) -> int:
    """Return the lowest score by words for an update of a text that has the score ``earlier``."""
    return max(-(-3 * earlier // 4), 1)


class _Updates:
    """Finds the updates among the ``kept`` candidates of a search, and names each by its place."""

    def __init__(
        self,
        catalogue: Catalogue,
        texts: ReadTexts,
        wanted: Wanted,
        candidates: Candidates,
        kept: Slots,
    ) -> None:
        self._read = texts
        self._wanted = wanted
        self._texts = _texts_in(catalogue, candidates.slots[kept])
        self._lexical: list[int] = candidates.lexical[kept].tolist()
        changed = candidates.changed
        self._changed: list[bool] = (
            [False] * len(kept) if changed is None else changed[kept].tolist()
        )
        self._newest = sorted(range(len(kept)), key=self._texts.__getitem__, reverse=True)

    def newest_of(self, earlier: int) -> int | None:
        """Return the newest update of a text."""
        texts, lexical, old, read = self._texts, self._lexical, self._texts[earlier], 0
        least = _least_close(lexical[earlier])
        for at in self._newest:
            if at == earlier or read == _READ_TEXTS:
                break
            new, is_close = texts[at], lexical[at] >= least
            if not (is_close or self._changed[at]):
                continue
            is_compared = new.marks & old.marks & STATEMENT
            if (is_compared or self._changed[at] or self._reports_change(new)) and new.may_update(
                old
            ):
                # Unlike "Where did Ann live?", "Where was Ann born?" asks for the last word.
                if not read and self._wanted.tense and not is_past_tense(self._read.text(old.slot)):
                    break
                read += 1
                if not is_compared or self._updates(at, earlier, is_close):
                    # If the last word only repeats the earlier text, that may stay.
                    return None if self._read.text(new.slot) == self._read.text(old.slot) else at
        return None

    def _reports_change(self, text: _Text) -> bool:
        # Advice is no state that a person updates.
        is_advice = self._wanted.people and text.marks & (REPLY | STATEMENT) == REPLY
        return bool(self._wanted.present and text.marks & CHANGE and not is_advice)

    def _updates(self, at: int, earlier: int, is_close: bool) -> bool:
        """Return whether a statement restates an earlier one, or reports its change."""
        new, old = self._texts[at], self._texts[earlier]
        is_close = is_close and self._lexical[earlier] > 0
        may_restate = is_close and self._read.may_restate(new.slot, old.slot)
        is_change = self._reports_change(new)
        if not (may_restate or is_change or self._changed[at]):
            return False
        text = self._read.statement(new.slot, is_own=bool(new.marks & OWN))
        other = self._read.statement(old.slot, is_own=bool(old.marks & OWN))
        is_update = (may_restate and text.restates(other)) or (
            (self._changed[at] or (is_change and text.shares_topic(other)))
            and text.has_subject_of(other)
        )
        # Last, because finding the subject of a text takes longest.
        return is_update and not text.is_about_other(other)


def replaced(
    catalogue: Catalogue,
    texts: Texts,
    vectors: VectorIndex,
    slots: Slots,
    marks: Sequence[int],
    shown: Iterable[int],
) -> dict[int, int]:
    """Return the ``shown`` indexes of hits that replace an earlier hit, each with that index."""
    asked = [at for at in shown if at < len(marks) and marks[at] & CHANGE]
    if len(slots) < 2 or not asked:
        return {}
    near = {
        later: sorted(
            [(-one, at) for at, one in enumerate(row) if one >= _LEAST_COSINE and at != later]
        )
        for later, row in zip(asked, vectors.alike(slots, asked).tolist(), strict=True)
    }
    if not any(near.values()):
        return {}
    changes = [at for at, one in enumerate(marks) if one & CHANGE]
    hits, found = _texts_in(catalogue, slots), dict[int, int]()
    compared: _ComparedTexts | None = None
    for later, nearest_first in near.items():
        if earlier := [at for _, at in nearest_first if hits[later].may_update(hits[at])]:
            compared = compared or _ComparedTexts(texts.texts(slots.tolist()), changes)
            if (at := compared.first_replaced(later, earlier)) is not None:
                found[later] = at
    return found


class _ComparedTexts:
    """The texts of some hits. Fifty make over a thousand pairs, so each is analysed only once."""

    def __init__(self, texts: list[str], changes: Collection[int]) -> None:
        self._texts = texts
        self._changes = changes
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
                and (at not in self._changes or self._subject(at).issubset(all_words[later]))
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
