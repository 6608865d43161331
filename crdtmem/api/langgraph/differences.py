"""Describes a serialized value by the ranges that it shares with an earlier one, and new bytes.

It works on bytes, so it serves any serializer, and a list that grows at any position and a
dict with a further entry alike. New bytes are not compressed, and include ``_MARGIN`` bytes on
each side, so that a search for a person's words finds a name even where a change cuts it.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

_MARGIN: Final = 48
_PROBE: Final = 64
"""The bytes of the new value that one search looks for in the old one."""

_SHORTEST: Final = 256
"""Shorter shared ranges are ignored: any two messages have the names of their fields in common."""

_SEARCHES: Final = 200
"""The most searches for one value, each of which may read all of the old one."""

_HEADER: Final = 13
"""The first bytes of a serialized list or dict: the name of its format, and its length."""

_LENGTH: Final = re.compile(
    rb"msgpack\n(?:[\xc4\xc7\xd9].|[\xc5\xc8\xda\xdc\xde]..|[\xc6\xc9\xdb\xdd\xdf]....)", re.DOTALL
)
"""The start of a value in MessagePack, up to the end of its length, which may look like letters."""

_TEXT: Final = re.compile(r"[^\x00-\x08\x0e-\x1f\udc80-\udcff]{2,}")
"""Characters between control codes and bytes that are not UTF-8."""

Step = bytes | Sequence[int]
"""New bytes, or the start and end of a range of the old value."""

Spend = Callable[[int], None]
"""Is told the cost of some work in bytes before that is done, and may raise to prevent it."""

_STEP_BYTES: Final = 64
"""What one step is taken to cost, beyond its bytes."""


class Difference(NamedTuple):
    """The steps that make a value from an older one; ``drops`` if they leave some of that out."""

    steps: Sequence[Step]
    drops: bool


def difference(old: bytes, new: bytes) -> Difference:
    """Return how ``new`` is made from ``old``."""
    steps: list[Step] = []
    shared = _shared_ranges(old, new)
    done = 0
    for at, start, size in shared:
        if at + _MARGIN > done:
            steps.append(new[done : at + _MARGIN])
        steps.append((start + _MARGIN, start + size - _MARGIN))
        done = at + size - _MARGIN
    steps.append(new[done:])
    covered = _HEADER
    for start, size in sorted([one[1:] for one in shared]):
        if start <= covered:
            covered = max(covered, start + size)
    return Difference(steps, covered < len(old))


def keeps_text(old: bytes, new: bytes, steps: Sequence[Step]) -> bool:
    """Return whether ``new``, which ``steps`` make from ``old``, still has every text of ``old``.

    The answer is also false if it would take more than ``_SEARCHES`` searches.
    """
    shared = sorted([(step[0], step[1]) for step in steps if not isinstance(step, bytes)])
    done, searches = (length.end() if (length := _LENGTH.match(old)) else 0), 0
    for start, end in [*shared, (len(old), len(old))]:
        for text in _TEXT.finditer(old[done:start].decode(errors="surrogateescape")):
            searches += 1
            if searches > _SEARCHES or new.rfind(text[0].encode()) < 0:
                return False
        done = max(done, end)
    return True


def _shared_ranges(old: bytes, new: bytes) -> list[tuple[int, int, int]]:
    """Return the start in ``new``, the start in ``old`` and the size of long common ranges."""
    found: list[tuple[int, int, int]] = []
    done = expected = 0
    at, stride = _HEADER, _PROBE
    for _ in range(_SEARCHES):
        probe = new[at : at + _PROBE]
        if len(probe) < _PROBE:
            break
        start = old.find(probe, expected)
        if start < 0:
            start = old.find(probe, 0, expected + _PROBE)
        before = after = 0
        if start >= 0:
            before = _common(old, start, new, at, min(start, at - done), backwards=True)
            after = _common(old, start, new, at, min(len(old) - start, len(new) - at))
        if before + after >= _SHORTEST:
            found.append((at - before, start - before, before + after))
            at = done = at + after
            expected, stride = start + after, _PROBE
        else:
            # A range that a long stride enters late is found whole, by going backwards.
            at += stride
            stride += stride // 2
    return found


def _common(
    old: bytes, start: int, new: bytes, at: int, most: int, *, backwards: bool = False
) -> int:
    """Return how many bytes, up to ``most``, are equal from two positions on, or before them."""
    view, size, more = memoryview(new), 0, most
    while more:
        first = -size - more if backwards else size
        if old.startswith(view[at + first : at + first + more], start + first):
            size += more
            more = min(more, most - size)
        else:
            more //= 2
    return size


def restored(
    whole: bytes, differences: Sequence[Sequence[Step]], spend: Spend | None = None
) -> bytes:
    """Return the value after some differences, oldest first, without building those between."""
    parts: list[tuple[int, bytes]] = []
    # Ranges of the value at hand, each with its position in the result.
    wanted = [(0, 0, sum(map(_size, differences[-1])) if differences else len(whole))]
    for steps in reversed(differences):
        starts = [0, *accumulate(map(_size, steps))]
        earlier: list[tuple[int, int, int]] = []
        for to, start, end in wanted:
            number = bisect_right(starts, start) - 1
            while start < end and number < len(steps):
                step, first = steps[number], start - starts[number]
                size = min(end, starts[number + 1]) - start
                if spend is not None:
                    spend(_STEP_BYTES + (abs(size) if isinstance(step, bytes) else 0))
                if isinstance(step, bytes):
                    parts.append((to, step[first : first + size]))
                else:
                    earlier.append((to, step[0] + first, step[0] + first + size))
                to, start, number = to + size, start + size, number + 1
        wanted = earlier
    if spend is not None:
        spend(sum([len(memoryview(whole)[start:end]) for _, start, end in wanted]))
    parts += [(to, whole[start:end]) for to, start, end in wanted]
    return b"".join([part for _, part in sorted(parts)])


def _size(step: Step) -> int:
    return len(step) if isinstance(step, bytes) else step[1] - step[0]
