"""Derives the node of a written value from the value and the node that it replaces."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from operator import itemgetter
from typing import Any, Final

from crdtmem.crdt.codec import pack
from crdtmem.crdt.edits.diff import equal_blocks, hunks_between, sources
from crdtmem.crdt.edits.nodes import Long, Node, Run, add_runs, long, sealed, short
from crdtmem.crdt.edits.values import ABSENT, id_of, is_edit, is_same, members

MOST_CHANGED: Final = 10_000
"""A write that changes more members of one sequence seals it, unless it only inserts."""

_count_of: Final = itemgetter(2)


def marked(old: Any, node: Node, new: Any, write: int, depth: int) -> Node:
    """Return the node of ``new``, which a write puts in the place of ``old``.

    Parts more than ``depth`` levels down get no nodes. Raises ``ValueError`` or another error of a
    wrong type or index if the node does not describe ``old``.
    """
    born = node if type(node) is int else node[0]
    if not is_edit(old, new):
        return born, write
    if not depth:
        return sealed(born, write)
    if type(new) is not dict:
        own = long(node)
        runs = _marked_members(old, own, new, write, depth - 1)
        return sealed(born, write) if runs is None else (born, write, own.inner, runs, own.fence)
    _, _, inner, before, fence = node if type(node) is tuple and len(node) > 2 else long(node)
    parts = {}
    for name, value in new.items():
        previous = old.get(name, ABSENT)
        part = before.get(name, inner) if before else inner
        if previous is ABSENT:
            part = write
        elif previous is not value and not is_same(previous, value):
            part = marked(previous, part, value, write, depth - 1)
        if part != inner:
            parts[name] = part
    return short(born, write, inner, parts, fence)


class _OldRuns:
    """The runs of a sequence, from which stretches are cut by place."""

    def __init__(self, runs: Sequence[Run], size: int) -> None:
        self._runs = runs
        self._starts = [0, *accumulate(map(_count_of, runs))]
        if self._starts[-1] != size:
            raise ValueError("the runs do not cover the sequence")

    def between(self, start: int, end: int) -> list[Run]:
        starts = self._starts
        low, high = bisect_right(starts, start) - 1, bisect_right(starts, end - 1)
        found = list(self._runs[low:high])
        found[-1] = found[-1][0], found[-1][1], end - starts[high - 1]
        skipped = start - starts[low]
        found[0] = found[0][0], found[0][1] + skipped, found[0][2] - skipped
        return found


def _marked_members(
    old_value: Any, node: Long, new_value: Any, write: int, depth: int
) -> tuple[int, tuple[Run, ...]] | None:
    """Return the parts of a list's or text's node; ``None`` if too many members have changed."""
    old, new = members(old_value), members(new_value)
    contents = (old, new) if type(new_value) is str else ([*map(pack, old)], [*map(pack, new)])
    blocks = equal_blocks(*contents)
    hunks = hunks_between(blocks)
    kept = sum(map(_count_of, blocks))
    if len(old) > kept and max(len(old), len(new)) - kept > MOST_CHANGED:
        return None
    continued = sources(old, new, contents, hunks)
    ordered, old_runs = node.runs(len(old))
    held, runs = _OldRuns(old_runs, len(old)), list[Run]()
    done = last = 0
    singles = [(source, at, 1) for at, source in continued.items()]
    for start, first, size in sorted([*blocks, *singles], key=itemgetter(1, 2)):
        if done < first:
            add_runs(runs, [(write, done, first - done)])
        done = first + size
        if not size:
            continue
        taken = held.between(start, start + size)
        if contents[0][start] != contents[1][first]:
            # Only a record with an id has parts of its own.
            previous = None if id_of(new[first]) is None else old[start]
            taken = [(marked(previous, taken[0][0], new[first], write, depth), taken[0][1], 1)]
        add_runs(runs, taken)
        ordered, last = write if start < last else ordered, start + size - 1
    return ordered, tuple(runs)
