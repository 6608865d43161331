"""Says to which heading, table and less indented lines each line of a text belongs."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from crdtmem.crdt.edits.nodes import Key

WORD: Final = re.compile(r"[^\W\d_]+")
HEADING: Final = re.compile(r"#{1,6} ")
TABLE: Final = re.compile(r"\[[^\]]*\]+\s*(#|$)")

_NAME: Final = re.compile(r"\s*(_?id|uuid|name|key|title|content)\s*[:=]")
_BLANK_DEPTH: Final = 1 << 30


def depth_of(line: str) -> int:
    """Return the indentation of a line; -1 for a heading or a table, and most for a blank line."""
    if line.startswith(("#", "[")) and (HEADING.match(line) or TABLE.match(line)):
        return -1
    return len(line) - len(rest) if (rest := line.lstrip()) else _BLANK_DEPTH


class Parent(NamedTuple):
    """A line with others below it. ``names`` are those of them that name it, as ``id: 7`` does."""

    key: Key
    line: str
    depth: int
    names: list[str]


def parents_of(lines: Iterable[tuple[Key, str]]) -> dict[Key, tuple[Parent, ...]]:
    """Return the parents of each line that is neither blank nor a heading, the outermost first."""
    parents, above = dict[Key, tuple[Parent, ...]](), list[Parent]()
    for key, line in lines:
        if (depth := depth_of(line)) == _BLANK_DEPTH:
            continue
        while above and above[-1].depth >= depth:
            above.pop()
        if depth >= 0:
            parents[key] = tuple(above)
        if above and _NAME.match(line) and not HEADING.match(above[-1].line):
            above[-1].names.append(line)
        above.append(Parent(key, line, depth, []))
    return parents
