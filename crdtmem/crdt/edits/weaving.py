"""Puts the members of several versions of a list or text into one order."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from itertools import combinations, takewhile
from typing import Final

from crdtmem.crdt.codec import pack
from crdtmem.crdt.edits.nodes import Key
from crdtmem.crdt.edits.values import id_of
from crdtmem.crdt.edits.versions import Side

WORD: Final = re.compile(r"[^\W\d_]+")
HEADING: Final = re.compile(r"#{1,6} ")

_Twins = list[tuple[Key, Key]]


def with_twins_joined(sides: Sequence[Side], *, is_text: bool) -> Sequence[Side]:
    """Return the sides with one key for what two of them have added alike."""
    for earlier, at in combinations(range(len(sides)), 2):
        one, other = sides[at], sides[earlier]
        if one and other and (twins := (_twin_lines if is_text else _twin_items)(one, other)):
            names = {max(pair): min(pair) for pair in twins}
            sides = [_rekeyed(side, names) for side in sides]
    return sides


def _rekeyed(side: Side, names: dict[Key, Key]) -> Side:
    return {key if (new := names.get(key, key)) in side else new: side[key] for key in side}


def _insertions(side: Side, other: Side) -> dict[Key | None, list[Key]]:
    """Return the members that the other side has never seen, by the shared member before them."""
    found: dict[Key | None, list[Key]] = {}
    anchor, version = None, next(iter(other.values())).version
    for key in side:
        if key in other:
            anchor = key
        elif not version.sees(key[0]):
            found.setdefault(anchor, []).append(key)
    return found


def _twin_items(one: Side, other: Side) -> _Twins:
    """Pair new items with one id or one content, wherever they are."""
    theirs = _new_items(other, one)
    return [(key, theirs[name]) for name, key in _new_items(one, other).items() if name in theirs]


def _new_items(side: Side, other: Side) -> dict[tuple[bytes, int], Key]:
    found, counts = {}, Counter[bytes]()
    for run in _insertions(side, other).values():
        for key in run:
            content = id_of(side[key].value) or pack(side[key].value)
            counts[content] += 1
            found[content, counts[content]] = key
    return found


def _twin_lines(one: Side, other: Side) -> _Twins:
    """Pair lines that were inserted at one place, if one insertion holds or begins the other."""
    twins: _Twins = []
    theirs, lines = _insertions(other, one), {**one, **other}
    ends = next(reversed(one)), next(reversed(other))
    for anchor, run in _insertions(one, other).items():
        rival = theirs.get(anchor, [])
        pairs = _contained(*sorted([run, rival], key=len), lines=lines)
        if pairs is None:
            pairs = _common_start(run, rival, lines)
            # Two texts that end with a line break share their last, empty line.
            is_last = ends == (run[-1], rival[-1]) and len(pairs) < min(len(run), len(rival))
            if is_last and lines[ends[0]].value == lines[ends[1]].value == "":
                pairs.append(ends)
        twins += pairs
    return twins


def _contained(shorter: list[Key], longer: list[Key], *, lines: Side) -> _Twins | None:
    rest, pairs = iter(longer), []
    for key in shorter:
        twin = next((one for one in rest if lines[one].value == lines[key].value), None)
        if twin is None:
            return None
        pairs.append((key, twin))
    return pairs


def _common_start(run: list[Key], rival: list[Key], lines: Side) -> _Twins:
    pairs = zip(run, rival, strict=False)
    same = [*takewhile(lambda pair: lines[pair[0]].value == lines[pair[1]].value, pairs)]
    return same if any(WORD.search(lines[key].value) for key, _ in same) else []


def woven(sides: Sequence[Side], *, is_text: bool) -> list[Key]:
    """Return all members in the order of the first side; a later side's insertions come first."""
    order, known = [*sides[0]], sides[0]
    for side in sides[1:]:
        added, gaps = _stretches([*side], known), _stretches(order, side)
        known, order = {**side, **known}, []
        for anchor, gap in gaps.items():
            if anchor is not None:
                order.append(anchor)
            own = added[anchor]
            if own and gap and is_text:
                # Lines that continue a section stay above the sections that the other side added.
                a, b = _section_end(own, known), _section_end(gap, known)
                order += [*own[:a], *gap[:b], *own[a:], *gap[b:]]
            else:
                order += own + gap
    return order


def _stretches(keys: Sequence[Key], shared: Side) -> dict[Key | None, list[Key]]:
    """Return for the start and for each shared member the other members that follow it."""
    stretch: list[Key] = []
    found: dict[Key | None, list[Key]] = {None: stretch}
    for key in keys:
        if key in shared:
            found[key] = stretch = []
        else:
            stretch.append(key)
    return found


def _section_end(run: Sequence[Key], lines: Side) -> int:
    end = next((at for at, key in enumerate(run) if HEADING.match(lines[key].value)), len(run))
    while 0 < end < len(run) and not lines[run[end - 1]].value.strip():
        end -= 1
    return end
