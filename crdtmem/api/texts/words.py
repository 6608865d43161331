"""Finds the smallest edits between two texts, value by value.

A whole text that is written over another becomes a few edits of a Yjs document. Lines are compared
first, then the values within lines that resemble each other. A *value* is what people read as one:
a word, number, date, version, address or quoted text. It is replaced as a whole, with the blank
before it, so that two machines that replace one value never leave one that is made of two.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from difflib import SequenceMatcher
from typing import Final, NamedTuple

from crdtmem.api.texts.matches import matching_blocks

_UNITS: Final = (
    "[ap]m|[AP]M|%|[€$£°]C?|[kmµ]?g|[kcmµ]?m|[mc]?l|[mµn]?s|min|h|[KMGT]i?B|EUR|USD|GBP|CHF|JPY"
    "|(?:second|minute|hour|day|week|month|year)s?"
    "|(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)[a-z]*(?: \\d{4})?"
)
_ENDS: Final = "\u3002\uff01\uff1f\u3001\uff0c\uff1b"
"""Punctuation of scripts that put no blank after it."""
_POINTS: Final = r"[.,;:!?]{1,3}(?=\s|\Z)"

_VALUE: Final = re.compile(
    rf"""[ \t]*(?:
        \[[ ]\]                                                 # an open checkbox
        | [€$£]?\d[\d.,:/-]*[ ](?:{_UNITS})(?!\w)               # an amount with its unit, a date
        | {_POINTS}
        | (?:"[^"\n]{{1,200}}" | `[^`\n]{{1,200}}`              # quoted text
            | \[[^\]\n]{{1,200}}\]\([^)\s]{{1,500}}\)           # a link
            | (?!{_POINTS})[^\s{_ENDS}])+ [{_ENDS}]*            # all else without a blank
    ) | .""",
    re.DOTALL | re.VERBOSE,
)
_WORD: Final = re.compile(r"[^\W_]|[^\x00-\x7f]")

_MOST_WORDS: Final = 2_000
"""A changed passage with more words on either side is replaced as a whole."""

_MOST_PAIRS: Final = 10_000
"""Changed passages of more pairs of lines are not searched for lines that resemble each other."""

_SPELLING_RATIO: Final = 0.6
"""The similarity from which two words count as spellings of the same word."""


class Edit(NamedTuple):
    """Deletes the letters from ``start`` to ``end`` of a text, and puts ``text`` among them."""

    start: int
    end: int
    text: str

    @property
    def place(self) -> int:
        """Where the text is inserted: among the deleted letters, so away from adjacent edits."""
        return self.end if self.end - self.start < 2 else self.start + 1


class _Passage(NamedTuple):
    """A difference: ``start`` to ``end`` of one text is ``first`` to ``last`` in the other."""

    start: int
    end: int
    first: int
    last: int


def edits(old: str, new: str) -> list[Edit]:
    """Return the edits that turn ``old`` into ``new``, in order, without overlaps."""
    if old == new:
        return []
    if not old:
        return [Edit(0, 0, new)]
    found: list[Edit] = []
    for start, end, first, last in _differences(lines_of(old), lines_of(new)):
        for edit in _diff_lines(lines_of(old[start:end]), lines_of(new[first:last])):
            moved = Edit(start + edit.start, start + edit.end, edit.text)
            if found and _should_join_edits(old, found[-1], moved):
                moved = Edit(found[-1].start, moved.end, found.pop().text + moved.text)
            found.append(moved)
    return found


def _should_join_edits(old: str, edit: Edit, following: Edit) -> bool:
    """Return whether two consecutive edits should be joined into one.

    They are joined if they are adjacent within a line, or insert at the same position.
    """
    if edit.end != following.start:
        return False
    if edit.start == following.end:
        return True
    return not (edit.text or old[edit.start : edit.end]).endswith("\n")


def _diff_lines(before: Sequence[str], after: Sequence[str]) -> Iterator[Edit]:
    """Yield the edits that turn the lines ``before`` into the lines ``after``.

    Similar lines are compared value by value; all others are replaced whole.
    """
    at = done = place = 0
    for number, follower in _similar_lines(before, after):
        yield from _replace_whole_lines(place, before[at:number], after[done:follower])
        place += sum(map(len, before[at:number]))
        yield from _diff_values(place, before[number], after[follower])
        place += len(before[number])
        at, done = number + 1, follower + 1
    yield from _replace_whole_lines(place, before[at:], after[done:])


def _similar_lines(before: Sequence[str], after: Sequence[str]) -> Iterator[tuple[int, int]]:
    """Yield index pairs ``(i, j)`` where ``after[j]`` looks like an edit of ``before[i]``."""
    old, new = [_words(line) for line in before], [_words(line) for line in after]
    is_long = len(old) * len(new) > _MOST_PAIRS
    if is_long and len(old) != len(new):
        return
    free = 0
    for number, values in enumerate(old):
        for follower in [number] if is_long else range(free, len(new)):
            if _are_similar(values, new[follower]):
                yield number, follower
                free = follower + 1
                break


def _are_similar(values: Counter[str], others: Counter[str]) -> bool:
    """Return whether the shorter of two lines shares half of its values with the other."""
    shared = (values & others).total()
    return shared > 0 and 2 * shared >= min(values.total(), others.total())


def _values(text: str) -> Counter[str]:
    """Return how often each value occurs in a text."""
    return Counter(filter(None, [value.strip() for value in _VALUE.findall(text)]))


def _words(text: str) -> Counter[str]:
    """Return the values of a text without punctuation that stands alone."""
    return Counter({value: count for value, count in _values(text).items() if _WORD.search(value)})


def _replace_whole_lines(place: int, before: Sequence[str], after: Sequence[str]) -> Iterator[Edit]:
    """Yield edits that replace lines one by one, and delete or insert the rest."""
    for number, line in enumerate(before):
        yield Edit(place, place + len(line), after[number] if number < len(after) else "")
        place += len(line)
    if len(after) > len(before):
        yield Edit(place, place, "".join(after[len(before) :]))


def _diff_values(place: int, line: str, other: str) -> Iterator[Edit]:
    """Yield the edits that turn ``line``, at offset ``place``, into ``other``, value by value."""
    before, after = _VALUE.findall(line), _VALUE.findall(other)
    if max(len(before), len(after)) > _MOST_WORDS:
        yield Edit(place, place + len(line), other)
        return
    for start, end, first, last in _differences(before, after):
        old, new = _VALUE.findall(line[start:end]), _VALUE.findall(other[first:last])
        if len(old) == len(new) > 1 and all(map(_is_spelling_variant, old, new, strict=False)):
            at = place + start
            for word, corrected in zip(old, new, strict=True):
                yield Edit(at, at + len(word), corrected)
                at += len(word)
        else:
            yield Edit(place + start, place + end, other[first:last])


def _is_spelling_variant(word: str, other: str) -> bool:
    """Return whether two words are similar enough for one to be a correction of the other."""
    return (
        word.strip().isalpha()
        and other.strip().isalpha()
        and SequenceMatcher(None, word, other).ratio() >= _SPELLING_RATIO
    )


def lines_of(text: str) -> list[str]:
    """Return the lines of a text with their ends. Unlike ``splitlines``, only newlines count."""
    return re.findall(r"[^\n]*\n|[^\n]+", text)


def _differences(old: Sequence[str], new: Sequence[str]) -> Iterator[_Passage]:
    """Yield the passages in which two lists of tokens differ, measured in letters."""
    # Equal ends are most of a long text, and need no comparison of all tokens with all.
    same = min(len(old), len(new))
    head = next((at for at in range(same) if old[at] != new[at]), same)
    tail = next((at for at in range(same - head) if old[-1 - at] != new[-1 - at]), same - head)
    if max(len(old), len(new)) <= _MOST_WORDS:
        # The matcher pairs a line's end with the nearest one, not with the last.
        tail = 0
    start = first = sum(map(len, old[:head]))
    old, new = old[head : len(old) - tail], new[head : len(new) - tail]
    a = b = 0
    for match in matching_blocks(old, new, autojunk=max(len(old), len(new)) > _MOST_WORDS):
        end, last = start + sum(map(len, old[a : match.a])), first + sum(map(len, new[b : match.b]))
        if (a, b) != (match.a, match.b):
            yield _Passage(start, end, first, last)
        a, b = match.a + match.size, match.b + match.size
        size = sum(map(len, old[match.a : a]))
        start, first = end + size, last + size


def apply_edits(text: str, changes: Iterable[Edit]) -> str:
    """Return a text after edits of it."""
    parts: list[str] = []
    at = 0
    for start, end, inserted in changes:
        parts += text[at:start], inserted
        at = end
    return "".join([*parts, text[at:]])
