"""Ranks the candidates of a prompt in the columns of an index, without reading any fact.

One matrix product gives the cosines of all facts with all questions, and another those of the
user's turns that have no fact. The other turns are scored as in ``recall``. Of a user with very
many texts, only those that ``SpaceIndex.seeds`` names are scored. ``relevance`` judges the scores.

Invariant: the result is a function of the documents, their vectors, the request and the time, so it
is equal whether the columns were kept up to date, loaded or rebuilt.
"""

from __future__ import annotations

from collections import Counter
from itertools import repeat
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from crdtmem.api.facts.outdated_turns import ONE_WRITE_US
from crdtmem.api.facts.prompts.candidates import (
    BY_MEANING,
    NUMBER,
    PREFERENCE,
    RECAP_RECORDS,
    RECENT_TURNS,
    STANDING_WORDS,
    TOKENS_PER_FACT,
    TOKENS_PER_HIT,
    TOKENS_PER_STANDING,
    TOKENS_PER_STATEMENT,
    VITAL,
    Candidates,
    cues_in,
    hits_for,
    is_crowded,
)
from crdtmem.api.facts.prompts.dialogue import (
    MAJOR,
    MINOR,
    Aim,
    Dialogue,
    StoredTurn,
    aim_of,
    has_topic,
    turns_for,
)
from crdtmem.api.facts.prompts.relevance import (
    NUMBER_LEAD,
    OF_GUESS,
    SHORT_REPLY_WORDS,
    WISH_LEADS,
    Found,
    ScoredHit,
    ScoredText,
    searched,
)
from crdtmem.api.facts.prompts.selection import exceed_half, standing_cues
from crdtmem.api.facts.trusted_answers import trusted_answers
from crdtmem.api.facts.turn_step import PromptRequest
from crdtmem.crdt.facts.turns import ASSISTANT_TURN, SPEAKERS, USER_TURN
from crdtmem.crdt.slices import sliced
from crdtmem.recall import cues
from crdtmem.recall.documents import NONE, ONE, Slots, latest, ranked
from crdtmem.recall.index_keeper import IndexKeeper, filter_of
from crdtmem.recall.labels import JUDGED, KIND, MARKED_ALWAYS, MARKED_WISH, STRUCTURED, TURN
from crdtmem.recall.likeness import OwnScores, compared, own_scores, with_alike
from crdtmem.recall.old_forms import first_parts
from crdtmem.recall.scoring import MANNER, WEAK, Weights, faded, matching, of_dates
from crdtmem.recall.space_index import Matches, Pool
from crdtmem.replica.facts.index import FOUND_AT_MOST

Mask = NDArray[np.bool_]
Scores = NDArray[np.int64]

_ALL_SCORED: Final = 2_500
"""Up to so many texts, scoring all is quicker than choosing the seeds."""
_CUES_KNOWN: Final = 128
_STANDING_STATEMENTS: Final = 12
_WORDS_OF_NOTES: Final = 3
_SPARE_CANDIDATES: Final = 10
_BRINGING_HITS, _MOST_LEARNED = 6, 3
"""The turns among so many best hits bring their facts, if they have at most so many."""
_FIRST_ENTRIES: Final = 4
_CROWDED_ROUNDS: Final = 3
_TEXTS_AT_ONCE: Final = 900


class Ranked(NamedTuple):
    """The candidates of a prompt, which still lack the facts that verdicts bring along."""

    found: Candidates
    judged: list[str]
    """The candidates that may have verdicts."""
    preceding: dict[str, str]
    """For each reply among the candidates, the id of the text before it in its conversation."""
    first_parts: dict[str, str]
    """For each turn that seems to continue a long message, the id of that message's first part."""
    changed: list[str]
    """The newest facts of the user that have verdicts, and the candidates that were rewritten."""


def ranked_for(
    keeper: IndexKeeper, wanted: PromptRequest, half_life_days: int, now_us: int
) -> Ranked:
    """Return the candidates for a request among the documents of its scopes."""
    return _Ranker(keeper, wanted, Weights(half_life_days=half_life_days), now_us).ranked()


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
        catalogue, found = self._catalogue, Candidates(self._dialogue(), now_us=self._now_us)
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
        firsts = first_parts(catalogue, self._index.texts.text, slots[self._is_turn(slots)])
        return Ranked(found, with_verdicts, preceding, firsts, changed)

    def _keys(self, slots: NDArray[np.integer]) -> list[str]:
        return self._catalogue.keys_in(slots.tolist())

    def _noted(self, slots: Slots) -> list[str]:
        """Return the id for each of some slots, and note them as candidates."""
        listed = slots.tolist()
        keys = self._catalogue.keys_in(listed)
        for key, slot in zip(keys, listed, strict=True):
            self._slots.setdefault(key, slot)
        return keys

    def _ids(self, slots: Slots) -> list[str]:
        """Return the ids of some candidates; a fact with several claims counts by its best."""
        return [*dict.fromkeys(self._noted(slots))]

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
        stored = [*map(StoredTurn, self._keys(slots), sources, self._texts_of(slots), strict=False)]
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
        questions, index = found.dialogue.questions, self._index
        asked = [STANDING_WORDS, *[one.text for one in questions]]
        matches = self._keeper.matches(asked, self._is_own, self._now_us)
        count = self._count(found, 1, TOKENS_PER_FACT)
        facts = compared(index, self._facts, matches, count)
        said = compared(index, self._statements(), matches, count)
        of_facts, of_said = own_scores(index, matches, facts), own_scores(index, matches, said)
        found.unmarked = self._unmarked(found, of_facts[0], of_said[0])
        results = []
        for at, (text, weight) in enumerate(questions, 1):
            match, aim, hits, statements = matches[at], aim_of(text), [], []
            if aim is Aim.ANSWER and match.sought.wishes and not match.sought.tense:
                aim = Aim.REQUEST
            count = self._count(found, weight, TOKENS_PER_FACT)
            own, others = of_facts[at], of_said[at]
            if aim is Aim.SUM:
                own, others = self._like_entries(match, own, others)
            nearest = self._nearest(match, own, count, aim)
            if weight > MINOR:
                hits = self._hits(found, match, weight, aim)
                if aim is not Aim.SUM:
                    count = self._count(found, weight, TOKENS_PER_STATEMENT)
                statements = self._nearest(match, others, count, aim)
            results.append(Found(weight, aim, hits, nearest, statements))
        found.searched = searched(results, self._wanted.reranked)

    def _like_entries(self, match: Matches, *groups: OwnScores) -> list[OwnScores]:
        """Raise the texts that resemble the best entries of a sum, which have a number.

        "Paid 12 for the ferry" is far from "What have I spent on transport?", but near to "Paid 30
        for a taxi".
        """
        own = next((one for one in groups if len(one.rows)), groups[0])
        best = ranked(own.rows, self._likeness(own), self._catalogue.dots, 3 * _FIRST_ENTRIES)
        is_entry = matching(own.lexical[best], own.semantic[best], match.sought, match.floor)
        entries = own.rows[best][is_entry & (self._cues(own.rows[best]) & NUMBER != 0)]
        return [with_alike(self._index, match, one, entries[:_FIRST_ENTRIES]) for one in groups]

    def _statements(self) -> Slots:
        """Return the user's turns without a fact. A learned fact has the time of its turn."""
        turns, since_us = self._turns, self._catalogue.since_us
        said: Slots = turns[self._is_own[turns] & ~self._is_reply[turns]]
        if not len(learned_us := np.sort(since_us[self._facts])):
            return said
        said_us = since_us[said]
        is_alone: Mask = learned_us.take(learned_us.searchsorted(said_us), mode="clip") != said_us
        return said[is_alone]

    def _unmarked(self, found: Candidates, facts: OwnScores, said: OwnScores) -> list[str]:
        """Return the facts, and the statements of one sentence, whose words suggest a mark."""
        count = self._count(found, 1, TOKENS_PER_STANDING)
        near = self._best(facts.rows, self._likeness(facts), count)
        seeming = near[self._cues(near) & standing_cues(found) != 0]
        if not len(said.rows):
            return self._ids(seeming)
        near = self._best(said.rows, self._likeness(said), _STANDING_STATEMENTS)
        near = near[self._catalogue.marks[near] & (cues.ASKS | cues.STATEMENT) == cues.STATEMENT]
        return self._ids(np.concatenate([seeming, near[self._cues(near) & VITAL != 0]]))

    def _hits(self, found: Candidates, match: Matches, weight: float, aim: Aim) -> list[ScoredHit]:
        """Return the best facts and turns as ``recall`` scores them, and note trusted answers."""
        count, weights = self._count(found, weight, TOKENS_PER_HIT), self._weights
        if len(self._own) <= _ALL_SCORED:
            pool = match.whole_pool(self._is_own, weights)
        else:
            pool = match.pool(self._is_own, count, weights)
        parts, scores = self._index.scored(match, pool, weights)
        if aim is not Aim.REQUEST:
            is_short = self._index.texts.lengths(pool.found.slots) <= SHORT_REPLY_WORDS
            scores = scores - np.minimum(parts[MANNER], 0) * is_short
        found.trusted += self._trusted(match, pool, scores, weight >= MAJOR)
        # Without a vector, only a word or a neighbour relates a text to the question.
        is_found = None if match.has_vector else scores != parts[WEAK]
        best = self._uncrowded(pool, scores, is_found, count)
        slots = pool.found.slots[best]
        columns = self._noted(slots), (scores[best] / ONE).tolist(), self._is_turn(slots).tolist()
        hits: list[ScoredHit] = [*map(tuple.__new__, repeat(ScoredHit), zip(*columns, strict=True))]
        return self._with_learned(hits, slots)

    def _with_learned(self, hits: list[ScoredHit], slots: Slots) -> list[ScoredHit]:
        """Let the user's best turns bring their facts, which may be in other words than these."""
        since_us, best = self._catalogue.since_us, slots[:_BRINGING_HITS]
        (said,) = (self._is_turn(best) & ~self._is_reply[best]).nonzero()
        is_learned = since_us[best[said], None] == since_us[self._facts]
        for at, row in reversed([*zip(said.tolist(), is_learned, strict=True)]):
            # More facts have one time only if a whole conversation was stored with it.
            if 0 < len(facts := self._facts[row]) <= _MOST_LEARNED:
                ids = self._noted(latest(facts, self._catalogue, _MOST_LEARNED))
                hits[at + 1 : at + 1] = [ScoredHit(one, hits[at].score, False) for one in ids]
        return hits

    def _nearest(self, match: Matches, own: OwnScores, count: int, aim: Aim) -> list[ScoredText]:
        """Return the texts that are most like a question, counting the lead of wishes."""
        if not len(own.rows):
            return []
        catalogue, rows, scores = self._catalogue, own.rows, self._likeness(own)
        if (nearness := match.nearness(self._weights)) is not None:
            scores += of_dates(catalogue, rows, 1_000 * scores, match.sought, nearness) // 1_000
        marks, unit = catalogue.marks[rows], ONE * match.scale
        is_wish, of_wish = marks & KIND == MARKED_WISH, int(WISH_LEADS[aim] * unit)
        if aim is Aim.REQUEST:
            is_wish |= (marks & TURN != 0) & (marks & (cues.WISH | cues.PREFERENCE) != 0)
        leads = is_wish * of_wish
        best = ranked(rows, scores + leads, catalogue.dots, count)
        if not match.has_vector:
            best = best[scores[best] + leads[best] > 0]
        # Some candidates are copies or replaced, but most of a list of long texts would never fit.
        words = (self._index.texts.lengths(rows[best]) + _WORDS_OF_NOTES).cumsum()
        best = best[: words.searchsorted(self._wanted.budget_tokens) + _SPARE_CANDIDATES]
        slots, leads = rows[best], leads[best]
        if aim is Aim.SUM:
            leads = (self._cues(slots) & NUMBER != 0) * int(NUMBER_LEAD * unit)
        elif not np.count_nonzero(is_wish):
            # Without any mark, the words of a fact are the only sign of a wish.
            (unsorted,) = (marks[best] & (MARKED_WISH | TURN) == 0).nonzero()
            seems_wish = self._cues(slots[unsorted]) & PREFERENCE != 0
            leads[unsorted] = seems_wish * int(of_wish * OF_GUESS)
        is_related = matching(own.lexical[best], own.semantic[best], match.sought, match.floor)
        values = (scores[best] / unit).tolist(), is_related.tolist(), (leads / unit).tolist()
        columns = zip(self._noted(slots), *values, strict=True)
        return [*map(tuple.__new__, repeat(ScoredText), columns)]

    def _count(self, found: Candidates, weight: float, tokens_per_hit: int) -> int:
        return hits_for(self._wanted.budget_tokens, weight, found.dialogue, tokens_per_hit)

    def _is_turn(self, slots: Slots) -> Mask:
        return (self._catalogue.marks[slots] & TURN).astype(np.bool_)

    def _likeness(self, own: OwnScores) -> Scores:
        """Return the scores of some texts by their own words and meaning."""
        rows, scores = own.rows, own.lexical + own.semantic * BY_MEANING["semantic"] // 1000
        if half_life_days := self._weights.half_life_days:
            gained = np.maximum(scores, 0)
            scores -= faded(self._catalogue, rows, gained, self._now_us, half_life_days)
        return scores

    def _best(self, rows: Slots, scores: Scores, count: int) -> Slots:
        return rows[ranked(rows, scores, self._catalogue.dots, count)]

    def _uncrowded(self, pool: Pool, scores: Scores, is_admitted: Mask | None, count: int) -> Slots:
        """Return the indexes of the best rows, and further ones if copies of turns fill them."""
        rows, dots, found = pool.found.slots, self._catalogue.dots, list[Slots]()
        for _ in range(_CROWDED_ROUNDS):
            if is_admitted is None:
                best = ranked(rows, scores, dots, count)
            else:
                (among,) = is_admitted.nonzero()
                best = among[ranked(rows[among], scores[among], dots, count)]
            found.append(best)
            turns = best[self._is_turn(rows[best])]
            copies = Counter(texts := self._texts_of(rows[turns]))
            if not is_crowded(copies, len(best), count):
                break
            # Copies match equally, so they are found without reading further texts.
            own = (pool.found.lexical + pool.found.semantic)[pool.found.own]
            copied = own[turns[[copies[text] > 1 for text in texts]]]
            is_other = ~(np.isin(own, copied) & self._is_turn(rows))
            is_other[best] = False
            is_admitted = is_other if is_admitted is None else is_admitted & is_other
        return np.concatenate(found)

    def _trusted(self, match: Matches, pool: Pool, scores: Scores, among_facts: bool) -> list[str]:
        """Return the trusted answers among all texts, and with ``among_facts`` among the facts."""
        rows, trust = pool.found.slots, self._catalogue.trust
        if not self._catalogue.has_trusts:
            return []
        lowest, ids = int(trust[self._own].min()), list[str]()
        if not np.count_nonzero(trust[rows] > lowest):
            return ids
        holding, shares = match.by_words
        for kept in [np.ones(len(holding), np.bool_), ~self._is_turn(holding)][: 1 + among_facts]:
            is_answer = np.isin(rows, self._index.answers(match, holding[kept], shares[kept]))
            best = self._best(rows[is_answer], scores[is_answer], len(rows))
            trusts = [*trust[best].tolist(), lowest]
            ids += self._ids(best[trusted_answers(trusts, [True] * len(trusts))])
        return ids

    def _cues(self, slots: Slots) -> NDArray[np.uint8]:
        """Return the ``cues_in`` of some facts, which are computed once for each text."""
        known = self._catalogue.cues
        if len(new := slots[known[slots] == 0]):
            known[new] = [cues_in(text) | _CUES_KNOWN for text in self._texts_of(new)]
        return known[slots]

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
