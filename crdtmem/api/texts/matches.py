"""Finds the stretches that two lists of tokens share, exactly as ``difflib.SequenceMatcher`` does.

Machines that make the same change must write the same update, also with different releases, so the
result may not differ from that matcher's. But it pairs each blank line with every other one, and
again for each match, which takes seconds for a rewritten file. Here a token is one letter, and
``str.find`` looks for a longer stretch than the best so far.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from difflib import Match
from itertools import compress, count
from operator import ne


def matching_blocks(old: Sequence[str], new: Sequence[str], *, autojunk: bool) -> list[Match]:
    """Return the matches in order, and last an empty one at both ends; some may be adjacent."""
    letters, found = _Letters(old, new, _popular(new) if autojunk else ()), list[Match]()
    waiting = [(range(len(old)), range(len(new)), len(old))]
    while waiting:
        here, there, most = waiting.pop()
        if not here or not there:
            continue
        a, b, longest = letters.longest(here, there, most)
        # Popular tokens begin no match, but extend one.
        before = _equal_count(
            old, new, range(a - 1, here.start - 1, -1), range(b - 1, there.start - 1, -1)
        )
        after = _equal_count(
            old, new, range(a + longest, here.stop), range(b + longest, there.stop)
        )
        a, b, size = a - before, b - before, before + longest + after
        if size:
            found.append(Match(a, b, size))
            # This was the first of the longest matches, which bounds those on both sides.
            waiting += [
                (range(here.start, a), range(there.start, b), longest - 1),
                (range(a + size, here.stop), range(b + size, there.stop), longest),
            ]
    return [*sorted(found), Match(len(old), len(new), 0)]


def _popular(tokens: Sequence[str]) -> list[str]:
    """Return the tokens that make up over a hundredth of a long list."""
    most = len(tokens) // 100 + 1 if len(tokens) >= 200 else len(tokens)
    return [token for token, times in Counter(tokens).items() if times > most]


def _equal_count(old: Sequence[str], new: Sequence[str], here: range, there: range) -> int:
    """Return for how many of some places two sequences are equal, up to their first difference."""
    differ = map(ne, map(old.__getitem__, here), map(new.__getitem__, there), strict=False)
    return next(compress(count(), differ), min(len(here), len(there)))


class _Letters:
    """Two lists as texts, in which only the tokens that may begin a match have equal letters."""

    def __init__(self, old: Sequence[str], new: Sequence[str], ignored: Iterable[str]) -> None:
        shared = {*old}.intersection(new).difference(ignored)
        # Beyond a million different tokens, the rest count as changed.
        letters = dict(zip(sorted(shared), map(chr, range(2, sys.maxunicode + 1)), strict=False))
        self._old = "".join([letters.get(token, "\0") for token in old])
        self._new = "".join([letters.get(token, "\1") for token in new])
        self._last = dict(zip(self._new, count()))
        self._first = dict(zip(reversed(self._new), count(len(new) - 1, -1)))

    def longest(self, here: range, there: range, most: int) -> Match:
        """Return the first of the longest matches within some places; none exceeds ``most``."""
        old, new, best = self._old, self._new, Match(here.start, there.start, 0)
        for a in here:
            size = best.size
            if size >= most or a + size >= here.stop:
                break
            if old[a] == "\0" or old[a + size] == "\0":
                continue
            b, last = max(there.start, self._first[old[a]]), self._last[old[a]]
            while a + size < here.stop:
                b = new.find(old[a : a + size + 1], b, min(there.stop, last + size + 1))
                if b < 0:
                    break
                size += _equal_count(
                    old, new, range(a + size, here.stop), range(b + size, there.stop)
                )
                best = Match(a, b, size)
        return best
