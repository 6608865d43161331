"""The index of one space: adds and removes documents, and ranks them for a question.

The lexical and the vector index each name at least their best hundred documents. These and their
neighbours in the threads are the candidates, which ``scoring`` ranks. Filters are one array of
booleans, applied before anything is scored.

Invariants: an answer is a function of the documents, their vectors, the question, ``now_us``, the
filter and the weights, not of the order of arrival, restarts or threads. Equal scores are ordered
by dot. A removed document is in no answer from then on and affects no score.

Only one thread at a time may use an index; the event loop's only if the index is quick.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from crdtmem.api.facts.search_query import ANY_SCORE
from crdtmem.api.facts.trusted_answers import kept_hits, trusted_answers
from crdtmem.crdt.facts.turns import ASSISTANT_TURN, SPEAKERS
from crdtmem.errors import InvalidValue
from crdtmem.recall.cues import REPLY, STATEMENT, Wanted, marks_of_document
from crdtmem.recall.cues import wanted as wanted_by
from crdtmem.recall.dates import OUTSIDE, named_periods
from crdtmem.recall.documents import NONE, Catalogue, SearchDocument, Slots, highest, ranked
from crdtmem.recall.embedders.traits import DEFAULT_FLOOR, PLAIN, Floor, Traits
from crdtmem.recall.labels import JUDGED, LABELS, TURN
from crdtmem.recall.lexical import LexicalIndex, Statistics, Texts
from crdtmem.recall.query_terms import question_words
from crdtmem.recall.scoring import (
    DEFAULT_WEIGHTS,
    LEXICAL,
    PARTS,
    SEMANTIC,
    UPDATE,
    WEAK,
    WISHES,
    Surroundings,
    Weights,
    best_wishes,
    neighbours,
    parts,
    related,
    standing,
    united,
    weakness,
)
from crdtmem.recall.statements import meaningful_terms
from crdtmem.recall.text_columns import TextColumns
from crdtmem.recall.updates import Candidates, ReadTexts, replaced, update_bonuses
from crdtmem.recall.vector_index import VectorIndex
from crdtmem.recall.vectors import Rows

CANDIDATES: Final = 100
"""The number of documents that each index names at least."""

MOST_HITS: Final = 1000

_CHANGE_CANDIDATES: Final = 20
"""The number of latest texts that become candidates because they report a relevant change."""

_TRUSTED_CANDIDATES: Final = 10
_ANSWER_SHARE: Final = 333_333
_ABOVE_SHARES: Final = 1 << 24

_COMPARED_HITS: Final = 50
"""The number of best hits that are compared, to find those that replace another."""

_LEAST_HINTED: Final = 300_000
"""A hit with a lower score does not answer, so it is not worth the guess what it replaces."""

_LARGE_PLACES: Final = 20_000
_BYTES: Final = 8_000
_BYTES_PER_DOCUMENT: Final = 650
"""The memory of the catalogue and of the event loop's notes, as measured."""

Filter = Callable[[Catalogue], NDArray[np.bool_]]
"""Returns for every slot whether it may be searched. Each search calls it anew, because slots are
reused."""


@dataclass(slots=True, unsafe_hash=True)
class Hit:
    """A document that was found. Its ``values``, one for each of ``PARTS``, are in millionths.

    ``instead_of`` is the key of an earlier document among the hits that this one seems to replace.
    A hit that ``is_trusted_answer`` must outlast a cut to fewer hits: see ``trusted_answers``.
    So must a hit that ``is_judged``, since a verdict may raise it.
    """

    key: str
    dot: int
    values: list[int]
    instead_of: str = ""
    is_trusted_answer: bool = False
    is_judged: bool = False

    @property
    def score(self) -> int:
        """The sum of the parts."""
        return sum(self.values)

    @property
    def parts(self) -> dict[str, int]:
        """The parts of the score by name."""
        return dict(zip(PARTS, self.values))  # noqa: B905 (the keyword is slow)


class Seeds(NamedTuple):
    """The candidates of one kind: the up to ``most`` with the highest ``values``, in any order."""

    kind: str
    most: int
    slots: Slots
    values: Callable[[], NDArray[np.int64]]


class Pool(NamedTuple):
    """The candidates of a search among the ``live`` slots, and how they match its question."""

    live: NDArray[np.bool_]
    found: Surroundings
    nearness: NDArray[np.int64] | None


class Matches:
    """How the texts ``within`` some slots match a question. Valid until the index changes.

    ``SpaceIndex.search`` explains the arguments.
    """

    def __init__(
        self,
        index: SpaceIndex,
        question: str,
        vector: Rows | None,
        traits: Traits,
        within: NDArray[np.bool_],
        now_us: int,
        statistics: Statistics | None = None,
    ) -> None:
        self._index, self.vector, self._traits = index, vector, traits
        self.now_us = now_us
        self.asked, self.sought = question_words(question), wanted_by(question)
        self.periods = named_periods(question, now_us)
        self.floor = Floor() if vector is None else traits.floor_for(question)
        holders = index.texts.holders_of(self.asked)
        self.read = ReadTexts(index.texts, self.asked, holders)
        self.by_words = index.texts.scores(self.asked, within, statistics, holders)
        """The slots that have any of the question's words, and their scores."""

    @property
    def has_vector(self) -> bool:
        """Whether the model has embedded the question."""
        return self.vector is not None

    @property
    def scale(self) -> float:
        """How many times as widely the model's standardised cosines vary as the default model's."""
        return self._traits.floor / DEFAULT_FLOOR or 1.0

    def nearness(self, weights: Weights) -> NDArray[np.int64] | None:
        """Return ``Periods.nearness`` for all slots, if the question names a period that counts."""
        periods = self.periods if weights.date else None
        return periods and periods.nearness(self._index.catalogue.since_us)

    def seeds(self, live: NDArray[np.bool_], count: int, weights: Weights) -> Slots:
        """Return the slots of ``SpaceIndex.seeds`` among the ``live`` ones, some of them twice."""
        holding, shares = self.by_words
        (kept,) = live.take(holding).nonzero()
        scored, nearness = (holding.take(kept), shares.take(kept)), self.nearness(weights)
        seeds = self._index.seeds(self.sought, self.vector, count, live, scored, nearness)
        return np.concatenate([each.slots for each in seeds])

    def pool(self, live: NDArray[np.bool_], count: int, weights: Weights) -> Pool:
        """Return the candidates for ``count`` hits among the ``live`` slots."""
        index, catalogue, steps = self._index, self._index.catalogue, len(weights.neighbours)
        has_vectors = self.vector is not None and len(index.vectors) == len(index)
        if has_vectors and np.count_nonzero(live) <= seeds_for(count):
            return self.whole_pool(live, weights)  # All of them are seeds.
        seeds = self.seeds(live, count, weights)
        candidates = united(seeds, neighbours(catalogue, seeds, steps), live)
        near = neighbours(catalogue, candidates, steps)
        slots = united(candidates, near, live) if len(near) else candidates
        return self._pool_of(live, slots, candidates, near, weights)

    def whole_pool(self, live: NDArray[np.bool_], weights: Weights) -> Pool:
        """Return all ``live`` slots as candidates."""
        (slots,) = live.nonzero()
        near = neighbours(self._index.catalogue, slots, len(weights.neighbours))
        return self._pool_of(live, slots, slots, near, weights)

    def standardised(self, cosines: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return cosines with the question on the scale of all models."""
        return self._traits.standardised(cosines)

    def _pool_of(
        self,
        live: NDArray[np.bool_],
        slots: Slots,
        candidates: Slots,
        near: Slots,
        weights: Weights,
    ) -> Pool:
        """Score ``slots``, which are the candidates and the admitted ones of those ``near``."""
        size, catalogue = len(slots) + 1, self._index.catalogue
        # For every slot its index in the arrays; in a large index the type is as small as can be.
        is_large = len(live) > _LARGE_PLACES
        places = np.zeros(len(live), np.min_scalar_type(size) if is_large else np.int64)
        places[slots] = np.arange(1, size)
        marks, (lexical, semantic) = np.zeros(size, np.uint16), np.zeros((2, size), np.int64)
        marks[1:] = catalogue.marks.take(slots)
        if catalogue.has_lone_replies:
            # A turn outside a named conversation has no thread, and so lacks that flag.
            is_reply = catalogue.said_by(SPEAKERS[ASSISTANT_TURN])[slots] & (marks[1:] & TURN != 0)
            marks[1:][is_reply] |= REPLY
        lexical[places[self.by_words[0]]] = self.by_words[1]
        lexical[0] = 0
        if self.vector is not None:
            semantic[1:] = self.standardised(self._index.vectors.cosines(slots, self.vector))
        own: Slots | slice = slice(1, None)
        if candidates is not slots:
            own = places.take(candidates).astype(np.int64, copy=False)
        if len(near):
            near = places.take(near).astype(np.int64, copy=False)
        found = Surroundings(candidates, own, near, marks, lexical, semantic)
        return Pool(live, found, self.nearness(weights))


class Scored(NamedTuple):
    """The candidates of a search with their scores, and a row for each of ``PARTS``."""

    matches: Matches
    live: NDArray[np.bool_]
    seeds: int
    """The ``seeds_for`` its count. A search with the same number has the same candidates."""
    candidates: Slots
    rows: NDArray[np.int64]
    scores: NDArray[np.int64]


def seeds_for(count: int) -> int:
    """Return the number of documents that each index names for ``count`` hits."""
    return max(CANDIDATES, 2 * count)


class SpaceIndex:
    """The documents, texts and vectors of one space; ``path`` is the file of the texts.

    With ``is_small`` the index begins empty, or with the ``texts`` that were saved, and uses no
    database while it is small.
    """

    def __init__(
        self,
        dimensions: int,
        path: Path | None = None,
        *,
        is_small: bool = False,
        texts: TextColumns | None = None,
    ) -> None:
        self._path = path
        self.edition = 0
        """Grows with each change of documents, labels or vectors."""
        if texts is None and is_small:
            texts = TextColumns()
        self.texts: Texts = LexicalIndex(path) if texts is None else texts
        self.vectors = VectorIndex(dimensions)
        self.catalogue = Catalogue()
        self.catalogue.restore(self.texts.documents())

    def __len__(self) -> int:
        return len(self.catalogue)

    @property
    def size_bytes(self) -> int:
        """The memory that the index takes, roughly."""
        parts_bytes = self.texts.size_bytes + self.vectors.size_bytes
        return _BYTES + _BYTES_PER_DOCUMENT * len(self) + parts_bytes

    def add(self, documents: Iterable[SearchDocument], *, digest: bytes = b"") -> None:
        """Add documents; those already present are skipped."""
        self.edition += 1
        owners: dict[Any, Any] = {}
        new = {
            each.dot: each.as_indexed(
                marks_of_document(each), owners.setdefault(each.owners, each.owners)
            )
            for each in documents
            if each.dot not in self.catalogue
        }
        if not self.has_room_for([*new.values()]):
            self._move_texts()
        self.catalogue.add_all(new.values())
        placed = [(self.catalogue.slot(dot), each) for dot, each in new.items()]
        try:
            self.texts.add(placed, digest=digest)
        except BaseException:
            self.catalogue.free([self.catalogue.remove(each.dot) for _, each in placed])
            raise

    def has_room_for(self, documents: Sequence[SearchDocument]) -> bool:
        """Return whether documents can be added without moving the texts into a database."""
        return not isinstance(self.texts, TextColumns) or self.texts.has_room_for(documents)

    def relabel(self, documents: Iterable[SearchDocument]) -> None:
        """Give the index the present labels and expiry of documents that it holds."""
        catalogue, changed = self.catalogue, dict[int, SearchDocument]()
        for each in documents:
            if (slot := catalogue.slot(each.dot)) != NONE:
                marks, expires_us = int(catalogue.marks[slot]), int(catalogue.expires_us[slot])
                if (marks & LABELS, expires_us) != (each.marks, each.expires_us):
                    changed[slot] = replace(each, marks=marks & ~LABELS | each.marks)
        if changed:
            self.edition += 1
            self.texts.relabel(changed)
            catalogue.marks[[*changed]] = [each.marks for each in changed.values()]
            catalogue.expires_us[[*changed]] = [each.expires_us for each in changed.values()]

    def _move_texts(self) -> None:
        """Move the texts of an index that is no longer small into SQLite."""
        texts = LexicalIndex(self._path)
        try:
            texts.add(self.texts.documents())
        except BaseException:
            texts.close()
            raise
        self.texts = texts

    def add_vectors(self, dots: Sequence[int], rows: Rows) -> None:
        """Add the vectors of documents; vectors of unknown documents are skipped."""
        self.edition += 1
        slots = [*map(self.catalogue.slot, dots)]
        if NONE in slots:
            held = [at for at, slot in enumerate(slots) if slot != NONE]
            slots, dots, rows = [slots[at] for at in held], [dots[at] for at in held], rows[held]
        self.vectors.add(slots, dots, rows)

    def without_vector(self) -> list[int]:
        """Return the dots of the documents without a vector, ascending."""
        slot = self.catalogue.slot
        return sorted(dot for dot in self.catalogue if slot(dot) not in self.vectors)

    def texts_of(self, dots: Iterable[int]) -> Iterator[tuple[int, str]]:
        """Yield dot and text of each document; unknown dots are skipped."""
        for dot in dots:
            slot = self.catalogue.slot(dot)
            if slot >= 0:
                yield dot, self.texts.text(slot)

    def remove(self, dots: Iterable[int], *, digest: bytes = b"") -> None:
        """Remove documents and their vectors; unknown dots are skipped."""
        self.edition += 1
        removed = [dot for dot in dict.fromkeys(dots) if dot in self.catalogue]
        slots = [self.catalogue.remove(dot) for dot in removed]
        self.vectors.remove(slots)
        # The slots are reused only after the file has removed their texts.
        self.texts.remove(slots, digest=digest)
        self.catalogue.free(slots)

    def search(
        self,
        question: str,
        vector: Rows | None = None,
        *,
        count: int = 10,
        where: Filter | None = None,
        now_us: int = 0,
        least: int = 1,
        weights: Weights = DEFAULT_WEIGHTS,
        statistics: Statistics | None = None,
        traits: Traits = PLAIN,
    ) -> list[Hit]:
        """Return the ``count`` best documents for a question, the best first.

        ``vector`` is the row that the embedder made of ``to_embed(question)``; without it only
        words count. ``where`` returns the slots that may be searched; ``least`` is the lowest score
        of a hit; ``statistics`` replace those of this index; ``traits`` are those of the embedder.
        Raises ``InvalidValue`` for a ``count`` outside 1 to ``MOST_HITS``.
        """
        if not 0 < count <= MOST_HITS:
            raise InvalidValue(
                f"an index cannot return {count} hits", hint=f"ask for 1 to {MOST_HITS}"
            )
        catalogue = self.catalogue
        live = catalogue.live if where is None else catalogue.live & where(catalogue)
        matches = Matches(self, question, vector, traits, live, now_us, statistics)
        return self.best_of(self.scored_for(matches, live, count, weights), count, least)

    def scored_for(
        self, matches: Matches, live: NDArray[np.bool_], count: int, weights: Weights
    ) -> Scored:
        """Score the candidates for ``count`` hits among the ``live`` slots."""
        pool = matches.pool(live, count, weights)
        scores = self.scored(matches, pool, weights)
        return Scored(matches, live, seeds_for(count), pool.found.slots, *scores)

    def best_of(
        self,
        scored: Scored,
        count: int,
        least: int,
        *,
        guesses: bool = True,
        facts: int = 0,
        shown: int = 0,
    ) -> list[Hit]:
        """Return the hits of ``search`` by their scores; only ``guesses`` sets ``instead_of``.

        With ``facts``, return the best document of so many facts among the candidates. With
        ``shown``, return the hits of so many facts, and of the others only those that must outlast
        a cut: see ``Hit``.
        """
        catalogue, (matches, _, _, candidates, rows, scores) = self.catalogue, scored
        if facts:
            order = ranked(candidates, scores, catalogue.dots, len(candidates))[::-1]
            keys = catalogue.keys_in(candidates[order].tolist())
            kept = np.fromiter(dict(zip(keys, order.tolist(), strict=True)).values(), np.int64)
            candidates, scores, rows = candidates[kept], scores[kept], rows.take(kept, 1)
        best, answers = self._best(matches, candidates, scores, facts or count)
        if least > ANY_SCORE:
            best = best[scores[best] >= least]
        return self._hits(candidates[best], rows.take(best, 1), answers, guesses, shown)

    def scored(
        self, matches: Matches, pool: Pool, weights: Weights
    ) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Return a row for each of ``PARTS`` of a pool's candidates, and their scores."""
        catalogue, asked, sought = self.catalogue, matches.asked, matches.sought
        live, found, nearness = pool
        periods, now_us, candidates = matches.periods, matches.now_us, found.slots
        speakers = catalogue.named_speakers(asked)
        rows = parts(catalogue, found, speakers, now_us, weights, sought, live, nearness)
        scores = np.add.reduce(rows)
        is_related = related(found, sought, matches.floor if weights.has_floor else Floor())
        is_earlier = False
        if periods and nearness is not None:
            is_dated = nearness[candidates] != OUTSIDE
            is_earlier = not periods.has(now_us) and bool(is_dated.any())
            is_related |= is_dated & periods.is_the_topic(catalogue.names)
        if sought.wishes and weights.manner:
            is_related[best_wishes(catalogue, candidates, scores, live)] = True
        # "Where did I live in 2023?" asks for no update.
        if sought.latest and weights.update and not is_earlier:
            changed = self._changed(candidates, sought) if sought.changes else None
            compared = Candidates(candidates, scores, rows[LEXICAL], rows[SEMANTIC], changed)
            updates = update_bonuses(catalogue, matches.read, sought, compared)
            if changed is not None:
                is_related |= changed
            gains = dict[int, int]()
            for at, bonus in updates.values():
                gains[at] = max(gains.get(at, 0), bonus * weights.update // 1000)
            for at in [at for earlier, (at, _) in updates.items() if is_related[earlier]]:
                is_related[at] = True
            for at, gain in gains.items():
                rows[UPDATE, at] = gain
                scores[at] += gain
        if weights.lexical or weights.semantic:
            rows[WEAK] = weak = weakness(rows, scores, is_related, weights)
            scores += weak
        return rows, scores

    def _best(
        self, matches: Matches, candidates: Slots, scores: NDArray[np.int64], count: int
    ) -> tuple[Slots, list[int]]:
        """Return the indexes of the best candidates, and the slots of the trusted answers."""
        catalogue = self.catalogue
        trusts = catalogue.trust[candidates] if catalogue.has_trusts else None
        if trusts is None or not np.count_nonzero(trusts != trusts[:1]):
            return ranked(candidates, scores, catalogue.dots, count), []
        best = ranked(candidates, scores, catalogue.dots, len(candidates))
        is_answer = np.isin(candidates[best], self.answers(matches, *matches.by_words))
        ordered = trusts[best].tolist(), is_answer.tolist()
        return best[kept_hits(*ordered, count)], candidates[
            best[trusted_answers(*ordered)]
        ].tolist()

    def answers(self, matches: Matches, holding: Slots, shares: NDArray[np.int64]) -> list[int]:
        """Return the slots of the most trusted texts that answer a question by its words.

        They have a third of its information, or over half of its words: a flood of other texts
        can make these words common, but not fewer. ``holding`` and ``shares`` are a part of
        ``matches.by_words``.
        """
        terms, trusted = meaningful_terms(matches.asked), self._trusted(holding, shares)
        return [
            slot
            for slot, value in zip(trusted.slots.tolist(), trusted.values().tolist(), strict=True)
            if value % _ABOVE_SHARES >= _ANSWER_SHARE
            or len(terms) < 2 * len(terms & meaningful_terms([self.texts.text(slot)]))
        ]

    def _changed(self, candidates: Slots, sought: Wanted) -> NDArray[np.bool_]:
        """Return which candidates are statements with a cue for a change of what is asked for."""
        found = np.zeros(len(candidates), np.bool_)
        allowed = np.zeros(len(self.catalogue.live), np.bool_)
        allowed[candidates[self.catalogue.marks[candidates] & STATEMENT != 0]] = True
        found[candidates.searchsorted(self.texts.having_any(sought.changes, allowed))] = True
        return found

    def seeds(
        self,
        sought: Wanted,
        vector: Rows | None,
        count: int,
        live: NDArray[np.bool_],
        scored: tuple[Slots, NDArray[np.int64]],
        nearness: NDArray[np.int64] | None = None,
    ) -> list[Seeds]:
        """Return the candidates for ``count`` hits, without their neighbours.

        ``scored`` is the result of ``Texts.scores``, and ``nearness`` that of ``Periods.nearness``.
        """
        catalogue, most = self.catalogue, seeds_for(count)
        holding, shares = scored
        best = highest(holding, shares, catalogue.dots, most)
        seeds = [Seeds("words", most, holding[best], lambda: shares[best])]
        seeds.append(self._trusted(holding, shares))
        if vector is not None:
            seeds.append(self._nearest("meaning", vector, most, live))
            if sought.wishes:
                is_wish = live & standing(catalogue, slice(None), live)
                seeds.append(self._nearest("wishes", vector, WISHES, is_wish))
        if nearness is not None:
            seeds += self._dated(vector, most // 2, live & (nearness > 0), scored)
        changed = holding[:0]
        if sought.changes:
            found = self.texts.having_any(sought.changes, live)
            since_us = catalogue.since_us[found]
            changed = found[ranked(found, since_us, catalogue.dots, _CHANGE_CANDIDATES)]
        newest = Seeds("changes", _CHANGE_CANDIDATES, changed, lambda: catalogue.since_us[changed])
        return [*seeds, newest]

    def _dated(
        self,
        vector: Rows | None,
        most: int,
        is_dated: NDArray[np.bool_],
        scored: tuple[Slots, NDArray[np.int64]],
    ) -> Iterator[Seeds]:
        """Yield the best texts of the named periods: by words, and by meaning or else by time."""
        dots, since_us = self.catalogue.dots, self.catalogue.since_us
        holding, shares = (each[is_dated[scored[0]]] for each in scored)
        best = highest(holding, shares, dots, most)
        yield Seeds("dated words", most, holding[best], lambda: shares[best])
        if vector is not None:
            yield self._nearest("dated meaning", vector, most, is_dated)
        else:
            (slots,) = is_dated.nonzero()
            latest = slots[ranked(slots, since_us[slots], dots, most)]
            yield Seeds("dated", most, latest, lambda: since_us[latest])

    def _trusted(self, holding: Slots, shares: NDArray[np.int64]) -> Seeds:
        """Return the best matches of the highest trust, however many texts match better."""
        values = self.catalogue.trust[holding].astype(np.int64) * _ABOVE_SHARES + shares
        best = highest(holding, values, self.catalogue.dots, _TRUSTED_CANDIDATES)
        return Seeds("trusted", _TRUSTED_CANDIDATES, holding[best], lambda: values[best])

    def _nearest(self, kind: str, vector: Rows, most: int, allowed: NDArray[np.bool_]) -> Seeds:
        slots = self.vectors.nearest(vector, most, allowed, in_order=False)
        return Seeds(kind, most, slots, lambda: self.vectors.cosines(slots, vector))

    def _hits(
        self, slots: Slots, rows: NDArray[np.int64], answers: list[int], guesses: bool, shown: int
    ) -> list[Hit]:
        """Return the hits in some slots, with the parts of their scores."""
        listed, marks = slots.tolist(), self.catalogue.marks[slots].tolist()
        keys, dots = self.catalogue.names_in(listed)
        kept: Sequence[int] = range(len(listed))
        if 0 < shown < len(listed) and len({*keys[:shown]}) == shown:
            further = [at for at in kept[shown:] if marks[at] & JUDGED or listed[at] in answers]
            kept = [*kept[:shown], *further]
        values, earlier = rows.T[: kept[-1] + 1].tolist() if kept else [], dict[int, int]()
        if guesses:
            answering = [at for at in kept if sum(values[at]) - values[at][WEAK] >= _LEAST_HINTED]
            first = slots[:_COMPARED_HITS], marks[:_COMPARED_HITS]
            earlier = replaced(self.catalogue, self.texts, self.vectors, *first, answering)
        return [
            Hit(
                keys[at],
                dots[at],
                values[at],
                keys[earlier[at]] if at in earlier else "",
                listed[at] in answers,
                marks[at] & JUDGED != 0,
            )
            for at in kept
        ]

    def to_embed(self, question: str, traits: Traits = PLAIN) -> str:
        """Return the text of a question that a model with these traits embeds."""
        return traits.to_embed(question, self.catalogue.names)

    def close(self) -> None:
        """Close the file of texts, if there is one."""
        if isinstance(self.texts, LexicalIndex):
            self.texts.close()
