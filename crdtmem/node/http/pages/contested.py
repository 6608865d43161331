"""Lays out the contested parts of a conflict, so that a page shows a clash in a large value.

A long part is shown by the lines in which its sides differ, and a long line from just before its
first difference. The time is linear in the size of the values.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from os.path import commonprefix
from typing import Any, Final, NamedTuple

from crdtmem.api.conflicts import content_text
from crdtmem.crdt.edits import ABSENT, PartPath
from crdtmem.node.http.pages.parts import cut, literal_text
from crdtmem.replica.read_results import Conflict

MOST_PARTS: Final = 50
"""The contested parts that a page shows of one conflict."""

_MOST_LINES: Final = 24
_LINE_LETTERS: Final = 400
_LEADING_LETTERS: Final = 60
"""A long line begins so far before its first difference."""

_SHORT_LETTERS: Final = 80
"""A longer dict or list gets a line for each name and item."""

_AROUND: Final = 2
"""The merged lines that stand above and below a contested line."""


class Line(NamedTuple):
    """A line of one side. A ``gap`` stands for so many lines that are not shown."""

    text: str
    differs: bool = False
    gap: int = 0


class ShownPart(NamedTuple):
    """A contested part with the lines of each side, ``None`` for a side that lacks it."""

    path: PartPath
    label: str
    sides: list[list[Line] | None]
    above: str = ""
    below: str = ""


def shown_parts(conflict: Conflict, most: int = MOST_PARTS) -> list[ShownPart]:
    """Return the first contested parts of a conflict."""
    shown = []
    for path, values in [*conflict.parts.items()][:most]:
        # A list of conflicts has only the hash of a long file.
        is_hashed = conflict.file is not None and type(conflict.value) is dict
        holders = [*holders_of("" if is_hashed else conflict.value, path)]
        label = " / ".join(map(_step_text, path, holders, strict=True))
        is_line = bool(holders) and type(holders[-1]) is str
        texts = [
            None if value is ABSENT else text_of(value, is_literal=is_line or bool(conflict.file))
            for value in values
        ]
        around = _around(holders[-1], int(path[-1])) if is_line else ()
        shown.append(ShownPart(path, label, _compared(texts), *around))
    return shown


def summaries(conflict: Conflict) -> list[str]:
    """Return a line for each side of a conflict, with its first contested parts."""
    parts = shown_parts(conflict, 3)
    return [
        "; ".join([_summary(part.label, part.sides[at]) for part in parts])
        for at in range(len(conflict.siblings))
    ]


def _summary(label: str, lines: list[Line] | None) -> str:
    differing = [line for line in lines or () if line.differs] or lines or ()
    text = " ".join([line.text.strip() for line in differing]) if lines else "(absent)"
    return f"{label}: {cut(text, 120)}" if label else text


def text_of(value: Any, *, is_literal: bool = False) -> str:
    """Return a value as one would type it; a text of several lines, or of a file, as it is."""
    if type(value) is str and (is_literal or "\n" in value):
        return value
    if is_literal:
        return content_text(value)
    text = literal_text(value)
    return text if len(text) <= _SHORT_LETTERS else literal_text(value, indent=2)


def holders_of(value: Any, path: PartPath) -> Iterator[Any]:
    """Yield the dict, list or text into which each step of a contested path leads."""
    for step in path:
        yield value
        if type(value) is dict:
            value = value.get(step)
        elif type(value) is list:
            value = value[int(step)]


def _step_text(step: str | int, holder: Any) -> str:
    if isinstance(step, str):
        return cut(step, 80) or '""'
    return f"{'line' if type(holder) is str else 'item'} {step + 1:,}"


def _around(text: str, at: int) -> tuple[str, str]:
    """Return the lines above and below a line of a text."""
    lines = text.split("\n", at + _AROUND + 1)
    above, below = lines[max(at - _AROUND, 0) : at], lines[at + 1 : at + _AROUND + 1]
    return "\n".join(map(_cut_line, above)), "\n".join(map(_cut_line, below))


def _cut_line(line: str) -> str:
    return cut(line, _LINE_LETTERS)


def _compared(texts: Sequence[str | None]) -> list[list[Line] | None]:
    """Return the lines to show of each side's text."""
    sides = {text: text.split("\n") for text in texts if text is not None}
    counts = [Counter(lines) for lines in sides.values()]
    first = len(commonprefix([*sides.values()]))  # noqa: RUF071 - of lines, not of paths
    differing = {text: _differing(lines, counts, first) for text, lines in sides.items()}
    # The differing lines of the sides are compared in their order.
    rivals = [
        [sides[text][at] for at in places[:_MOST_LINES]] for text, places in differing.items()
    ]
    return [
        None if text is None else _excerpt(sides[text], differing[text], rivals, first)
        for text in texts
    ]


def _differing(lines: list[str], counts: list[Counter[str]], first: int) -> list[int]:
    """Return the places of the lines that another side has less often."""
    spare = {line: min([count[line] for count in counts]) for line in lines}
    places = []
    for at, line in enumerate(lines):
        spare[line] -= 1
        if spare[line] < 0:
            places.append(at)
    is_reordered = first < len(lines) and all(count == counts[0] for count in counts)
    return [first] if is_reordered else places


def _excerpt(
    lines: list[str], differing: list[int], rivals: list[list[str]], first: int
) -> list[Line]:
    """Return a short text whole, and of a long one the differing lines with their neighbours."""
    places = [*range(len(lines))]
    if len(lines) > _MOST_LINES:
        centres = [min(first, len(lines) - 1), *differing[:_MOST_LINES]]
        near = {at + step for at in centres for step in (-1, 0, 1)}
        places = sorted([at for at in near if 0 <= at < len(lines)])[:_MOST_LINES]
    ranks = {at: rank for rank, at in enumerate(differing[:_MOST_LINES])}
    shown: list[Line] = []
    for previous, at in zip([-1, *places], [*places, len(lines)], strict=True):
        if at > previous + 1:
            shown.append(Line("", gap=at - previous - 1))
        if at in ranks:
            others = [side[ranks[at]] for side in rivals if ranks[at] < len(side)]
            shown.append(Line(_from_difference(lines[at], others), differs=True))
        elif at < len(lines):
            shown.append(Line(_cut_line(lines[at])))
    return shown


def _from_difference(line: str, rivals: list[str]) -> str:
    """Return a short line whole, and of a long one the stretch where it leaves its rivals."""
    if len(line) <= _LINE_LETTERS or len(rivals) < 2:
        return _cut_line(line)
    start = len(commonprefix(rivals)) - _LEADING_LETTERS  # noqa: RUF071 - of letters, not of paths
    return _cut_line(line) if start <= 0 else "…" + _cut_line(line[start:])
