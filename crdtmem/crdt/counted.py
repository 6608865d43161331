"""Formats amounts for people: 1 entry, 2 entries, 1.5 MiB."""

from __future__ import annotations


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
