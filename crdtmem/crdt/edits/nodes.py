"""Defines the *node*, which says of one part of a value which writes made it.

A write is a positive integer. A node has three forms: a write, if that made the whole part;
``(born, changed)``, if a later write replaced it; and the five items of ``Long``.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate
from operator import itemgetter
from typing import Any, Final, NamedTuple

MOST_REJECTED: Final = 8
"""The most losing wholes that a node's fence names."""

type Node = Any

type Run = tuple[Node, int, int]
"""Neighbouring members with one node: the node, the number of the first, and their count."""

type Key = tuple[int, int]
"""Identifies an item or a line for good: the write that added it, and its number in that write."""


class Long(NamedTuple):
    """A node with all its items.

    ``inner`` made every member that ``parts`` does not name. The ``parts`` of a dict map names to
    nodes. Those of a list or text are the write that moved members last, and the runs. A member
    that is no dict has no parts, and its ``inner`` differs from ``changed`` if it was moved.

    ``fence`` keeps versions from merging part by part if their members are not comparable. Its
    first write, or 0, dropped or doubted the marks below this node. The others made rival wholes
    that lost.
    """

    born: int
    changed: int
    inner: int
    parts: Any
    fence: tuple[int, ...]

    def child(self, name: str) -> Node:
        """Return the node of a dict's name."""
        return self.parts.get(name, self.inner) if self.parts else self.inner

    def runs(self, size: int) -> tuple[int, Sequence[Run]]:
        """Return the write that ordered a sequence of ``size`` members, and its runs."""
        return self.parts or (self.inner, ((self.inner, 0, size),) if size else ())

    def keyed(self, size: int) -> list[tuple[Key, Long]]:
        """Return the key and the node of each member of a sequence."""
        return keyed(self.runs(size)[1])

    @property
    def moved(self) -> int:
        """For a member that is no dict, the write that moved it; 0 if that is not known."""
        return 0 if self.inner == self.changed else max(self.inner, self.changed)


class Runs:
    """The runs of a sequence, from which stretches are cut by place."""

    def __init__(self, runs: Sequence[Run], size: int) -> None:
        self._runs = runs
        self._starts = [0, *accumulate(map(itemgetter(2), runs))]
        if self._starts[-1] != size:
            raise ValueError("the runs do not cover the sequence")

    def between(self, start: int, end: int) -> list[Run]:
        """Return the runs of the members from one place up to another."""
        if start == end:
            return []
        starts = self._starts
        low, high = bisect_right(starts, start) - 1, bisect_right(starts, end - 1)
        runs = list(self._runs[low:high])
        runs[-1] = runs[-1][0], runs[-1][1], end - starts[high - 1]
        skipped = start - starts[low]
        runs[0] = runs[0][0], runs[0][1] + skipped, runs[0][2] - skipped
        return runs


def keyed(runs: Sequence[Run]) -> list[tuple[Key, Long]]:
    """Return the key and the node of each member of some runs."""
    members: list[tuple[Key, Long]] = []
    for node, first, count in runs:
        own = long(node)
        members += [((own.born, number), own) for number in range(first, first + count)]
    return members


def long(node: Node) -> Long:
    """Return a node in its long form."""
    if type(node) is int:
        return Long(node, node, node, None, ())
    return Long(node[0], node[1], node[1], None, ()) if len(node) == 2 else Long(*node)


def short(born: int, changed: int, inner: int, parts: Any, fence: tuple[int, ...]) -> Node:
    """Return a node in its shortest form."""
    if parts or fence or inner != changed:
        return born, changed, inner, parts or None, fence
    return born if born == changed else (born, changed)


def sealed(born: int, write: int) -> Node:
    """Return the node of a part whose finer marks a write drops; concurrent edits of it clash."""
    return born, write, write, None, (write,)


def doubted(born: int, guess: Node, write: int) -> Node:
    """Return a sealed node that keeps a write's guessed marks, which a schema may confirm."""
    return born, *long(guess)[1:4], (write,)


def with_move(node: Node, write: int) -> Node:
    """Return the node of a member that is no dict, after a write has moved it."""
    born, changed, _, _, fence = long(node)
    return short(born, changed, born if changed == write else write, None, fence)


def add_runs(runs: list[Run], more: Sequence[Run]) -> None:
    """Append runs, of which the first may continue the last that is there."""
    if runs and more:
        (node, first, count), following = runs[-1], more[0]
        if node == following[0] and first + count == following[1]:
            runs[-1] = node, first, count + following[2]
            more = more[1:]
    runs += more


def renamed(node: Node, name: Callable[[int], int]) -> Node:
    """Return a node with ``name(write)`` in the place of each write."""
    if type(node) is int:
        return name(node)
    born, changed, inner, parts, fence = long(node)
    if type(parts) is dict:
        parts = {key: renamed(part, name) for key, part in parts.items()}
    elif parts:
        runs = [(renamed(part, name), first, count) for part, first, count in parts[1]]
        parts = name(parts[0]), tuple(runs)
    fence = tuple([write and name(write) for write in fence])
    return short(name(born), name(changed), name(inner), parts, fence)


def writes_in(node: Node) -> set[int]:
    """Return all writes that a node names."""
    found: set[int] = set()

    def note(write: int) -> int:
        found.add(write)
        return write

    renamed(node, note)
    return found
