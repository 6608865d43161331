"""Guesses from their words how far one statement backs another, for ``crdt.facts.sides``.

The resolver ``support`` reads with these functions, so a change needs a new version of it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final, NamedTuple

from crdtmem.crdt.text.wording import stated_words, words_of

WHOLE: Final = 1_000
"""The backing of a statement by itself."""

_WORDS_OF_A_VALUE: Final = 3


class Words(NamedTuple):
    """The words of a statement. The masks have a bit for each word that another one shares."""

    size: int
    numbers: int
    initials: str
    shared: int
    shared_numbers: int
    shared_prose: int
    """The words of several letters."""


def compared(statements: Sequence[tuple[str, str]]) -> list[Words]:
    """Return the words of each pair of text and topic, without those of the topic."""
    topics = {topic: words_of(topic) for topic in {topic for _, topic in statements}}
    said = [stated_words(text, topics[topic]) for text, topic in statements]
    shared = [word for word, count in Counter(chain.from_iterable(said)).items() if count > 1]
    bits = {word: 1 << at for at, word in enumerate(shared)}

    def mask(words: Iterable[str]) -> int:
        return sum([bits.get(word, 0) for word in words])

    # ``words_of`` gives every number a decimal point.
    numbers = mask(word for word in shared if "." in word)
    prose, found = mask(word for word in shared if len(word) > 1) & ~numbers, []
    for words in said:
        initials, own = "".join(sorted([word[0] for word in words if "." not in word])), mask(words)
        size = len(words)
        found.append(Words(size, size - len(initials), initials, own, own & numbers, own & prose))
    return found


def backing(mine: Words, theirs: Words) -> int:
    """Return in thousandths how far their words back mine: the mean of containment and overlap.

    So "Ann" backs "Ann and Bo" more than the reverse, and the more complete statement leads.
    """
    common = (mine.shared & theirs.shared).bit_count()
    if not common or _are_alternatives(mine, theirs, common):
        return 0
    half = WHOLE // 2 * common
    return half // theirs.size + half // (mine.size + theirs.size - common)


def are_nested(one: Words, other: Words) -> bool:
    """Return whether one of two statements has all words of the other."""
    return (one.shared & other.shared).bit_count() == min(one.size, other.size)


def _are_alternatives(mine: Words, theirs: Words, common: int) -> bool:
    """Return whether two statements are one sentence with two values, such as "it is A7" and "B2".

    A word with the same initial may be an abbreviation or a misspelling, and is no other value.
    """
    differing = mine.size - common, theirs.size - common
    if (
        max(differing) > _WORDS_OF_A_VALUE
        or (mine.shared_prose & theirs.shared_prose).bit_count() < 2
    ):
        return False
    if (
        min(mine.numbers, theirs.numbers)
        > (mine.shared_numbers & theirs.shared_numbers).bit_count()
    ):
        return True
    return differing == (1, 1) and mine.initials != theirs.initials
