"""Finds the memories that still tell of a matter once its facts and turns are forgotten.

One search of the recall index serves each forgotten text, so a ``forget`` does not read the user's
other turns. An answer that repeats the matter after it was told is cut, also
if it names no origin, as an imported answer does not. Any other memory with
its words is only reported, since the words may be chance.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.facts.cuts import Cut
from crdtmem.api.facts.fact import began_us, distinct
from crdtmem.api.facts.linked import cited_ids, learned_ids, of_user
from crdtmem.api.facts.nearest import BY_LIKENESS, question_for
from crdtmem.api.facts.search_query import WITHOUT_FLOOR
from crdtmem.crdt.facts.turns import ASSISTANT_TURN, SPEAKERS
from crdtmem.learning.echoes import repeating
from crdtmem.learning.matters import words_of
from crdtmem.learning.repetition import Statement, stems_of

_HITS: Final = 40
_MOST_HITS: Final = 500
_BY_WORDS: Final = {**BY_LIKENESS, "semantic": 0, "recency": 0, "date": 0}


async def aftermath(
    facts: Facts, named: Sequence[Fact], linked: Sequence[Fact], told: Sequence[Fact]
) -> tuple[list[Fact], list[Cut]]:
    """Return the memories that will still mention the facts ``told``, and the cuts of answers."""
    going = [*linked, *named]
    turns = of_user(going)
    stated = [one for one in going if one.source not in SPEAKERS]
    # A turn stands for the matter only if no fact was learned from it.
    matter = stated or [one for one in turns if not learned_ids(one)]
    wanted = [_words_of_matter(one, turns) for one in told or matter]
    near: list[Fact] = []
    for fact in {str(one): one for one in (*told, *matter)}.values():
        near += await _search(facts, fact, _words_of_matter(fact, turns))
    ids = {one.id for one in going}
    others = [one for one in distinct(near) if one.id not in ids]
    staying = [one for one in others if one.source not in SPEAKERS]
    found = [
        Cut(answer, sentences)
        for answer in others
        if _is_later_answer(answer, going)
        and (sentences := repeating(str(answer), matter, staying))
    ]
    cuts = await facts._deleter().cuts_for(named, linked, found)
    left = distinct([*others, *map(Cut.applied, cuts)])
    values = [Statement.of(str(one), one.user or "").values for one in told or matter]

    def mentions(memory: Fact) -> bool:
        # An answer may have only the matter's name or number, as in "Oslo it is".
        stems = stems_of(str(memory)) if _is_later_answer(memory, going) else set()
        said = words_of(str(memory))
        return any(own and own <= said for own in wanted) or any(
            own and own <= stems for own in values
        )

    return [*filter(mentions, left)], cuts


def _words_of_matter(fact: Fact, turns: Sequence[Fact]) -> set[str]:
    """Return the words that a fact shares with its turn, or else has itself."""
    said = {word for turn in turns if turn.id in cited_ids(fact) for word in words_of(str(turn))}
    return words_of(str(fact)) & said or words_of(str(fact))


async def _search(facts: Facts, fact: Fact, words: set[str]) -> list[Fact]:
    """Return the memories of a fact's owner that share the most words with it."""
    owner = facts._reader_of({"user": fact.user} if fact.user else fact.scopes)
    hits: list[Fact] = []
    for count in (_HITS, _MOST_HITS) if words else ():
        found = await owner.recall(
            question_for(fact), count=count, min_score=WITHOUT_FLOOR, weights=_BY_WORDS,
            at_least=fact.context, everybody=not owner.scopes, fold_turns=False,
        )  # fmt: skip
        hits = [one.fact for one in found if one.fact.user == fact.user]
        if sum([words <= words_of(str(one)) for one in hits]) < count // 2:
            break
    return hits


def _is_later_answer(memory: Fact, going: Sequence[Fact]) -> bool:
    is_later = any(began_us(one) <= began_us(memory) for one in going)
    return is_later and memory.source == ASSISTANT_TURN
