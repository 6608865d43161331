"""Formats amounts for people: 1 entry, 2 entries, 1.5 MiB."""

from __future__ import annotations

from collections.abc import Mapping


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


def receiving_text(progress: Mapping[str, int]) -> str:
    """Return the field ``receiving`` of a node's health in words."""
    return (
        f"{size_text(progress['bytes'])} received at {size_text(progress['bytes_per_s'])}/s, "
        f"{counted(progress['changes'], 'change')} to go"
    )
