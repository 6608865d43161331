"""Formats amounts for people: 1 entry, 2 entries, 1.5 MiB."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def counted(count: int, noun: str) -> str:
    """Return a count with its noun, which is given in the singular."""
    if count == 1:
        return f"1 {noun}"
    is_shortened = noun.endswith("y") and noun[-2] not in "aeiou"
    return f"{count:,} {noun[:-1] + 'ies' if is_shortened else noun + 's'}"


def size_text(size_bytes: int) -> str:
    """Return a size with the unit that leaves at most four digits before the point."""
    size = float(size_bytes)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size < 1024:
            return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} TiB"


def span_text(microseconds: int) -> str:
    """Return a duration in whole seconds, from two minutes on in minutes."""
    seconds = microseconds // 1_000_000
    return f"{seconds} s" if seconds < 120 else f"{seconds // 60} min"


def duration_text(microseconds: float) -> str:
    """Return a duration as a short text in a suitable unit; a negative one counts as none."""
    if microseconds < 1_000_000:
        milliseconds = max(0, microseconds) / 1_000
        return f"{milliseconds:.0f} ms" if milliseconds >= 9.5 else f"{milliseconds:.1f} ms"
    seconds = int(microseconds // 1_000_000)
    for unit, length in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length} {unit}"
    return f"{seconds} s"


def receiving_text(progress: Mapping[str, int]) -> str:
    """Return the field ``receiving`` of a node's health in words."""
    return (
        f"{size_text(progress['bytes'])} received at {size_text(progress['bytes_per_s'])}/s, "
        f"{counted(progress['changes'], 'change')} to go"
    )


def kinds_text(sizes: Mapping[str, int]) -> str:
    """Return the sizes of a status's ``footprint`` that are not 0, the largest first."""
    held = sorted([(-size, kind) for kind, size in sizes.items() if size])
    return ", ".join(f"{kind.replace('_', ' ')} {size_text(-size)}" for size, kind in held)


def growth_text(footprint: Mapping[str, Any]) -> str:
    """Return how fast a disk fills, and when it is full; nothing if neither is known."""
    rate, days = footprint["growth_bytes_per_day"], footprint["days_until_full"]
    free = footprint["free_bytes"]
    words = [] if free is None else [f"{size_text(free)} free"]
    if rate is not None:
        words.append(f"the data grows by {size_text(rate)} a day" if rate > 0 else "no growth")
    if days is not None:
        words.append(f"full in {days:,.{1 if days < 10 else 0}f} days at this rate")
    return ", ".join(words)
