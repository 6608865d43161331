"""Finds the insertions that a merge reads, but lists because their writer may not have meant that.

Each is returned with a version that lacks it, so that choosing that version removes it.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, combinations, dropwhile, takewhile
from typing import Any, Final

from crdtmem.crdt.codec import pack
from crdtmem.crdt.edits.nodes import Key
from crdtmem.crdt.edits.records import Naming
from crdtmem.crdt.edits.versions import Row, Side, Version
from crdtmem.crdt.edits.weaving import HEADING, WORD, insertions

_NESTED_SETTING: Final = re.compile(r"""\s+(- )?["']?[\w.-]+["']?\s*[:=]""")


def repetitions(
    sides: Sequence[Side], naming: Naming, *, is_text: bool
) -> Iterator[tuple[Version, Key]]:
    """Yield the new members that a later side has written too, though no side has them twice.

    A list with any repeats may repeat more, and so may messages. In a text, only headings and the
    first paragraph of an insertion count, since other lines belong to what stands above them. So do
    indented settings, and a line such as "Status: done" into which two sides have changed others.
    """

    def content(member: Any) -> Any:
        if type(member) is dict:
            return None if "role" in member else naming.name_of(member) or pack(member)
        if type(member) is str and (not WORD.search(member) or _NESTED_SETTING.match(member)):
            return None
        return pack(member)

    def written(side: Side, other: Side) -> dict[Any, Key]:
        runs = insertions(side, other).values()
        added = chain(*[_opening(run, side) for run in runs] if is_text else runs)
        changed = [
            key
            for key, (_, value, node) in side.items()
            if type(value) is str and key in other and not other.version.sees(node.changed)
        ]
        return {content(side[key].value): key for key in (*changed, *added)}

    for later, earlier in combinations(sides, 2):
        theirs = written(later, earlier)
        twice = {
            name: key
            for name, key in written(earlier, later).items()
            if name
            and theirs.get(name, key) != key
            and not (is_text and key in later and theirs[name] in earlier)
        }
        for side in (later, earlier) if twice else ():
            counts = Counter(map(pack, side.members))
            may_repeat = not is_text and len(counts) < len(side.members)
            twice = {
                name: key for name, key in twice.items() if counts[name] <= 1 and not may_repeat
            }
        yield from [(later.version, key) for key in twice.values()]


def _opening(run: Sequence[Key], side: Side) -> list[Key]:
    """Return the first paragraph and the headings of some inserted lines."""

    def is_filled(key: Key) -> bool:
        return bool(side[key].value.strip())

    paragraph = takewhile(is_filled, dropwhile(lambda key: not is_filled(key), run))
    return [*paragraph, *[key for key in run if HEADING.match(side[key].value)]]


def under_other_heading(
    sides: Sequence[Side], rows: Sequence[Row]
) -> Iterator[tuple[Version, Key]]:
    """Yield the new lines that are read under another heading than their writer's.

    Also yield the new headings whose lines are read under another one.
    """
    read = _sections([(row.key, row.merged.value) for row in rows if row.merged])
    for side in sides if read else ():
        for key, (heading, text) in _sections(
            [(k, held.value) for k, held in side.items()]
        ).items():
            if key in read and read[key][0] != heading and read[key][1] != text:
                new = [(o.version, k) for k in (key, heading) for o in sides if _is_new(k, o)]
                yield from new[:1]


def _is_new(key: Key, side: Side) -> bool:
    return key not in side and not side.version.sees(key[0])


def _sections(lines: Iterable[tuple[Key, str]]) -> dict[Key, tuple[Key, str]]:
    """Return the key and the text of the heading above each line that has words."""
    headings, heading = {}, None
    for key, line in lines:
        if HEADING.match(line):
            heading = key, line
        elif heading and WORD.search(line):
            headings[key] = heading
    return headings
