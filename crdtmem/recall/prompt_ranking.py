"""Ranks the candidates of a prompt in the columns of an index, without reading any fact.

One matrix product gives the cosines of all rows with all questions. Each queue of the selection is
then a mask over the rows and a column of scores. Of a user with very many texts, only those that
``SpaceIndex.seeds`` names are scored.

Invariant: the result is a function of the documents, their vectors, the request and the time, so it
is equal whether the columns were kept up to date, loaded or rebuilt.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from crdtmem.api.facts.outdated_turns import ONE_WRITE_US
from crdtmem.api.facts.prompts.candidates import (
    BY_MEANING,
    PREFERENCE,
    RECAP_RECORDS,
    RECENT_TURNS,
    STANDING_WORDS,
    Candidates,
    Ranking,
    cues_in,
    fused,
    fused_wishes,
    hits_for,
    is_crowded,
)
from crdtmem.api.facts.prompts.dialogue import MAJOR, Dialogue, StoredTurn, has_topic, turns_for
from crdtmem.api.facts.prompts.selection import exceed_half, standing_cues
from crdtmem.api.facts.search_query import RecallQuery
from crdtmem.api.facts.trusted_answers import trusted_answers
from crdtmem.api.facts.turn_step import PromptRequest
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.turns import ASSISTANT_TURN, SPEAKERS, USER_TURN
from crdtmem.recall.documents import NONE, Slots, latest, ranked
from crdtmem.recall.index_keeper import IndexKeeper, Search, filter_of
from crdtmem.recall.labels import JUDGED, KIND, MARKED_ALWAYS, MARKED_WISH, STRUCTURED, TURN
from crdtmem.recall.scoring import MANNER, WEAK, Weights, around, chosen, faded
from crdtmem.recall.space_index import Hit, Matches, Pool
from crdtmem.replica.facts.index import FOUND_AT_MOST

Mask = NDArray[np.bool_]
Scores = NDArray[np.int64]

_ALL_SCORED: Final = 2_500
"""Up to so many texts, scoring all is quicker than choosing the seeds."""
_CUES_KNOWN: Final = 128
_CROWDED_ROUNDS: Final = 3
_TEXTS_AT_ONCE: Final = 900


class Ranked(NamedTuple):
    """The candidates of a prompt, which still lack the facts that verdicts bring along."""

    found: Candidates
    judged: list[str]
    """The candidates that may have verdicts."""
    preceding: dict[str, str]
    """For each reply among the candidates, the id of the text before it in its conversation."""
    changed: list[str]
    """The newest facts of the user that have verdicts, and the candidates that were rewritten."""


def ranked_for(
    keeper: IndexKeeper, wanted: PromptRequest, half_life_days: int, now_us: int
) -> Ranked:
    """Return the candidates for a request among the documents of its scopes."""
    return _Ranker(keeper, wanted, Weights(half_life_days=half_life_days), now_us).ranked()


def ranked_for_extractor(
    keeper: IndexKeeper, query: RecallQuery, half_life_days: int, now_us: int
) -> tuple[list[Hit], list[str]]:
    """Return the nearest facts of some scopes, and the ids of the newest of the kind ``always``."""
    catalogue, weights = keeper.index.catalogue, chosen(query, half_life_days)
    search = Search(query.question, query.count, query.least, weights, no_turns=True)
    is_marked = (catalogue.marks & (KIND | TURN) == MARKED_ALWAYS) & catalogue.live
    (marked,) = (is_marked & filter_of(query.scopes, None)(catalogue)).nonzero()
    newest = catalogue.keys_in(latest(marked, catalogue, FOUND_AT_MOST).tolist())
    return keeper.search(search, query.scopes, now_us, guesses=False), newest


class _Ranker:
    """The ranking of one prompt. ``_own`` has the slots of the user's texts."""

    def __init__(
        self, keeper: IndexKeeper, wanted: PromptRequest, weights: Weights, now_us: int
    ) -> None:
        self._keeper, self._wanted, self._weights, self._now_us = keeper, wanted, weights, now_us
        self._index = keeper.index
        self._catalogue = catalogue = keeper.index.catalogue
        self._is_own = catalogue.live & filter_of(wanted.scopes, None)(catalogue)
        self._is_own &= catalogue.unexpired(now_us)
        (self._own,) = self._is_own.nonzero()
        self._is_reply = catalogue.said_by(SPEAKERS[ASSISTANT_TURN])
        is_turn = catalogue.marks[self._own] & TURN != 0
        self._turns, self._facts = self._own[is_turn], self._own[~is_turn]
        # The slot of each candidate, and the texts that have been read.
        self._slots: dict[str, int] = {}
        self._texts: dict[int, str] = {}

    def ranked(self) -> Ranked:
        catalogue, found = self._catalogue, Candidates(self._dialogue())
        marked = self._facts[catalogue.marks[self._facts] & KIND == MARKED_ALWAYS]
        found.marked = self._ids(latest(marked, catalogue, FOUND_AT_MOST, catalogue.trust))
        if len(marked) > FOUND_AT_MOST:
            found.unread_marked = len({*self._keys(marked)}) - len(found.marked)
        found.few = self._few()
        if len(self._own):
            self._search(found)
        if found.dialogue.resumes:
            found.previous = self._ids(self._previous())
        ids = [name for name in found.ids() if name in self._slots]
        slots = np.array([*map(self._slots.__getitem__, ids)], np.int64)
        marks, before = catalogue.marks[slots], catalogue.before[slots]
        with_verdicts = self._keys(slots[marks & JUDGED != 0])
        plain = slots[marks & STRUCTURED == 0]
        found.texts = dict(zip(self._keys(plain), self._texts_of(plain), strict=True))
        follows = self._is_reply[slots] & (before != NONE)
        preceding = dict(zip(self._keys(slots[follows]), self._keys(before[follows]), strict=True))
        judged = self._facts[catalogue.marks[self._facts] & JUDGED != 0]
        changed = self._keys(latest(judged, catalogue, FOUND_AT_MOST))
        facts = slots[marks & TURN == 0]
        ages_us = catalogue.recorded_us[facts] - catalogue.positions_of(facts.tolist())
        changed += self._keys(facts[ages_us > ONE_WRITE_US])
        return Ranked(found, with_verdicts, preceding, changed)

    def _keys(self, slots: Slots) -> list[str]:
        return self._catalogue.keys_in(slots.tolist())

    def _ids(self, slots: Slots) -> list[str]:
        """Return the ids of some candidates; a fact with several claims counts by its best."""
        listed = slots.tolist()
        keys = self._catalogue.keys_in(listed)
        for key, slot in zip(keys, listed, strict=True):
            self._slots.setdefault(key, slot)
        return [*dict.fromkeys(keys)]

    def _texts_of(self, slots: Slots) -> list[str]:
        listed = slots.tolist()
        for some in sliced([slot for slot in listed if slot not in self._texts], _TEXTS_AT_ONCE):
            self._texts.update(zip(some, self._index.texts.texts(some), strict=True))
        return [*map(self._texts.__getitem__, listed)]

    def _in_session(self, slots: Slots, session: str | None) -> Mask:
        owners, size = self._catalogue.owners, len(self._is_own)
        if session is None:
            return owners.lacking(size, "session")[slots]
        return owners.mask(size, {"session": session})[slots]

    def _dialogue(self) -> Dialogue:
        """Return the dialogue of the request, and take its stored turns out of the search."""
        messages, turns = self._wanted.messages, self._turns
        own = turns[self._in_session(turns, self._wanted.session)]
        slots = latest(own, self._catalogue, turns_for(messages))
        sources = [ASSISTANT_TURN if one else USER_TURN for one in self._is_reply[slots].tolist()]
        stored = [*map(StoredTurn, self._keys(slots), sources, self._texts_of(slots))]
        dialogue = Dialogue(messages, stored)
        self._is_own[slots[[one.id in dialogue.present for one in stored]]] = False
        return dialogue

    def _few(self) -> list[str]:
        """Return the ids of all facts, unless those without verdicts exceed half of the budget."""
        catalogue, budget = self._catalogue, self._wanted.budget_tokens
        if len(self._facts) > FOUND_AT_MOST:
            return []
        newest = latest(self._facts, catalogue, FOUND_AT_MOST)
        plain = newest[catalogue.marks[newest] & (JUDGED | STRUCTURED) == 0]
        for some in (plain[: budget // 20], plain):
            by_id = dict(zip(self._keys(some), self._texts_of(some), strict=True))
            if exceed_half({*by_id.values()}, budget):
                return []
        return self._ids(newest)

    def _search(self, found: Candidates) -> None:
        """Fill the lists that depend on the questions."""
        questions, catalogue = found.dialogue.questions, self._catalogue
        asked = [STANDING_WORDS, *[one.text for one in questions]]
        matches = self._keeper.matches(asked, self._is_own, self._now_us)
        counts = [self._count(found, weight) for weight in (1, *[one.weight for one in questions])]
        standing, *pools = self._index.pools(matches, self._scored(matches, counts), self._weights)
        rows = standing.found.slots
        marks = catalogue.marks[rows]
        is_fact = marks & TURN == 0
        near = self._best(rows, self._likeness(standing), is_fact, counts[0])
        found.unmarked = self._ids(near[self._cues(near) & standing_cues(found) != 0])
        hits, facts, wishes, guessed = (list[Ranking]() for _ in range(4))
        for (_, weight), match, pool, count in zip(
            questions, matches[1:], pools, counts[1:], strict=True
        ):
            # The guess of an update is dear, and too fine for a minor question.
            weights = self._weights if weight >= MAJOR else replace(self._weights, update=0)
            parts, scores = self._index.scored(match, pool, weights)
            # Without a vector, only a word or a neighbour relates a text to the question.
            is_found = np.ones(len(rows), np.bool_) if match.has_vector else scores != parts[WEAK]
            if not hits:
                best = self._uncrowded(pool, scores - parts[MANNER] - parts[WEAK], is_found, count)
                found.replies = self._ids(best[self._is_reply[best] & self._is_turn(best)])
            hits.append((weight, self._ids(self._uncrowded(pool, scores, is_found, count))))
            found.trusted += self._trusted(match, pool, scores, weight >= MAJOR)
            if weight >= MAJOR:
                likeness, is_near = self._likeness(pool), is_fact & is_found
                facts.append(
                    (weight, self._ids(best := self._best(rows, likeness, is_near, count)))
                )
                is_unsorted = catalogue.marks[best] & MARKED_WISH == 0
                seeming = best[is_unsorted & (self._cues(best) & PREFERENCE != 0)]
                guessed.append((weight, self._ids(seeming)))
                is_wish = is_near & (marks & KIND == MARKED_WISH)
                wishes.append((weight, self._ids(self._best(rows, likeness, is_wish, count))))
        if self._wanted.reranked and hits:
            hits[0] = hits[0][0], self._wanted.reranked
        found.hits, found.facts = fused(hits), fused(facts)
        found.wishes = fused_wishes(wishes, guessed)

    def _count(self, found: Candidates, weight: float) -> int:
        return hits_for(self._wanted.budget_tokens, weight, found.dialogue)

    def _is_turn(self, slots: Slots) -> Mask:
        return (self._catalogue.marks[slots] & TURN).astype(np.bool_)

    def _scored(self, matches: list[Matches], counts: list[int]) -> Mask:
        """Return which slots are scored: all of the user's, or else the seeds of each queue."""
        if len(self._own) <= _ALL_SCORED:
            return self._is_own
        catalogue, is_own = self._catalogue, self._is_own
        is_fact = is_own & (catalogue.marks & TURN == 0)
        is_wish = is_fact & (catalogue.marks & KIND == MARKED_WISH)
        is_scored = np.zeros(len(is_own), np.bool_)
        is_scored[matches[0].seeds(is_fact, counts[0] // 2, self._weights)] = True
        for match, count in zip(matches[1:], counts[1:], strict=True):
            seeds = match.seeds(is_own, count, self._weights)
            is_scored[around(catalogue, seeds, len(self._weights.neighbours) + 1)] = True
            for is_admitted in (is_fact, is_wish):
                is_scored[match.seeds(is_admitted, count // 2, self._weights)] = True
        return is_scored & is_own

    def _likeness(self, pool: Pool) -> Scores:
        """Return the scores of the rows by their own words and meaning."""
        found = pool.found
        scores = found.lexical[1:] + found.semantic[1:] * BY_MEANING["semantic"] // 1000
        if half_life_days := self._weights.half_life_days:
            gained = np.maximum(scores, 0)
            scores -= faded(self._catalogue, found.slots, gained, self._now_us, half_life_days)
        return scores

    def _best(self, rows: Slots, scores: Scores, is_admitted: Mask, count: int) -> Slots:
        slots = rows[is_admitted]
        return slots[ranked(slots, scores[is_admitted], self._catalogue.dots, count)]

    def _uncrowded(self, pool: Pool, scores: Scores, is_admitted: Mask, count: int) -> Slots:
        """Return the best slots, followed by further ones if copies of a few turns fill them."""
        rows, found = pool.found.slots, list[Slots]()
        for _ in range(_CROWDED_ROUNDS):
            found.append(best := self._best(rows, scores, is_admitted, count))
            turns = best[self._is_turn(best)]
            copies = Counter(texts := self._texts_of(turns))
            if not is_crowded(copies, len(best), count):
                break
            # Copies match equally, so they are found without reading further texts.
            matching = pool.found.lexical[1:] + pool.found.semantic[1:]
            copied = matching[rows.searchsorted(turns[[copies[text] > 1 for text in texts]])]
            is_copy = np.isin(matching, copied) & self._is_turn(rows)
            is_admitted = is_admitted & ~(is_copy | np.isin(rows, best))
        return np.concatenate(found)

    def _trusted(self, match: Matches, pool: Pool, scores: Scores, among_facts: bool) -> list[str]:
        """Return the trusted answers among all texts, and with ``among_facts`` among the facts."""
        rows, trust = pool.found.slots, self._catalogue.trust
        lowest, ids = int(trust[self._own].min()), list[str]()
        if not np.count_nonzero(trust[rows] > lowest):
            return ids
        holding, shares = match.by_words
        for kept in [np.ones(len(holding), np.bool_), ~self._is_turn(holding)][: 1 + among_facts]:
            is_answer = np.isin(rows, self._index.answers(match, holding[kept], shares[kept]))
            best = self._best(rows, scores, is_answer, len(rows))
            trusts = [*trust[best].tolist(), lowest]
            ids += self._ids(best[trusted_answers(trusts, [True] * len(trusts))])
        return ids

    def _cues(self, slots: Slots) -> NDArray[np.uint8]:
        """Return the ``cues_in`` of some facts, which are computed once for each text."""
        cues = self._catalogue.cues
        if len(new := slots[cues[slots] == 0]):
            cues[new] = [cues_in(text) | _CUES_KNOWN for text in self._texts_of(new)]
        return cues[slots]

    def _previous(self) -> Slots:
        """Return the end of the latest other conversation, or else the earlier part of this one."""
        catalogue, session = self._catalogue, self._wanted.session
        turns = self._turns[self._is_own[self._turns] & ~self._is_reply[self._turns]]
        others = turns[~self._in_session(turns, session)] if session else turns
        recent = latest(others if len(others) else turns, catalogue, RECENT_TURNS)
        recent = latest(recent, catalogue, RECENT_TURNS, catalogue.since_us)
        for slot, text in zip(recent.tolist(), self._texts_of(recent), strict=True):
            if has_topic(text):
                last = dict(self._index.texts.document(slot).owners).get("session")
                since_us = catalogue.recorded_us[recent[self._in_session(recent, last)]].min()
                own = self._own[self._in_session(self._own, last)]
                return latest(own[catalogue.recorded_us[own] >= since_us], catalogue, RECAP_RECORDS)
        return recent[:0]
