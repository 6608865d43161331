"""Finds the insertions that a merge reads, but lists because their writer may not have meant that.

Each is returned with a version that lacks it, so that choosing that version removes it.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain, combinations, dropwhile, takewhile
from typing import Any, Final

from crdtmem.crdt.codec import pack
from crdtmem.crdt.edits.nodes import Key
from crdtmem.crdt.edits.outline import HEADING, WORD, Parent, parents_of
from crdtmem.crdt.edits.records import Naming
from crdtmem.crdt.edits.versions import Row, Side, Version
from crdtmem.crdt.edits.weaving import insertions

_TERM: Final = re.compile(r"\w+")
_NESTED_SETTING: Final = re.compile(r"""\s+(- )?["']?[\w.-]+["']?\s*[:=]""")


def repetitions(
    sides: Sequence[Side], naming: Naming, *, is_text: bool, is_json: bool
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
            and not (is_text and not is_json and key in later and theirs[name] in earlier)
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


def under_other_parent(sides: Sequence[Side], rows: Sequence[Row]) -> Iterator[tuple[Version, Key]]:
    """Yield the new lines of prose that are read under another heading or item than their writer's.

    Also yield the new headings whose lines are read under another one.
    """
    for side, key, written, read in _parents_that_differ(sides, rows):
        if not written or not WORD.search(side[key].value):
            continue
        heading = [written[0].key] if written[0].depth < 0 else []
        if read and heading and not _is_alike(written[0], read[0]):
            keys = [key, *heading]
        else:
            # A side may have put a heading above a text that had none.
            inner = read[-len(written) :] if not heading else read
            is_alike = len(inner) == len(written) and all(
                map(_is_alike, written, inner, strict=True)
            )
            keys = [] if is_alike else [key]
        yield from [(o.version, k) for k in keys for o in sides if _is_new(k, o)][:1]


def has_stray_setting(sides: Sequence[Side], rows: Sequence[Row]) -> bool:
    """Return whether a new or changed setting is read in another block than its writer's."""
    return any(
        _labels(written) != _labels(read)
        and not side[key].value.lstrip().startswith(("#", ";"))
        and not all(other.version.sees(side[key].node.changed) for other in sides)
        for side, key, written, read in _parents_that_differ(sides, rows)
    )


def _labels(parents: Sequence[Parent]) -> list[tuple[str, list[str]]]:
    """Return what identifies a block: the keys above it, and the names of records among those."""
    return [
        (line, names if line.lstrip().startswith(("- ", "[[")) else [])
        for _, line, _, names in parents
        if not HEADING.match(line)
    ]


def _parents_that_differ(
    sides: Sequence[Side], rows: Sequence[Row]
) -> Iterator[tuple[Side, Key, tuple[Parent, ...], tuple[Parent, ...]]]:
    """Yield a side's lines with their parents there and in the merge, unless those are the same."""
    read = parents_of([(row.key, row.merged.value) for row in rows if row.merged])
    for side in sides:
        for key, written in parents_of([(key, held.value) for key, held in side.items()]).items():
            if read.get(key, written) != written:
                yield side, key, written, read[key]


def _is_alike(written: Parent, read: Parent) -> bool:
    """Return whether a parent is the same, or was only reworded: it has kept most of its words."""
    words, kept = ({*_TERM.findall(parent.line)} for parent in (written, read))
    return written.line == read.line or (
        written.key == read.key and len(words & kept) > len(words - kept)
    )


def _is_new(key: Key, side: Side) -> bool:
    return key not in side and not side.version.sees(key[0])
