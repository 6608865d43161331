"""Chooses the rows of a report on many regions: the few that stand out, and groups of the rest."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple

MOST_LISTED: Final = 8
"""Up to so many regions, each has a row."""

MOST_NAMED: Final = 4
"""Of more regions, at most so many are named for standing out."""

_FACTOR: Final = 2


class Group(NamedTuple):
    """One row of a table, or one line of a plot, and the regions or sites that it stands for."""

    label: str
    names: tuple[str, ...]


class Figure(NamedTuple):
    """A value for some names. Values below ``floor`` count as equal, since chance decides them."""

    values: Mapping[str, float | None]
    floor: float


def standing_out(families: Iterable[Sequence[str]], figures: Sequence[Figure]) -> list[str]:
    """Return the names with a figure over twice the median of their family, the farthest first."""
    factors: dict[str, float] = {}
    for names in families:
        for values, floor in figures:
            known = {name: max(it, floor) for name in names if (it := values.get(name)) is not None}
            usual = median(known.values()) if known else floor
            for name, value in known.items():
                if value > _FACTOR * usual:
                    factors[name] = max(value / usual, factors.get(name, 0))
    return sorted(factors, key=lambda name: -factors[name])[:MOST_NAMED]


def region_groups(names: Sequence[str], figures: Sequence[Figure]) -> list[Group]:
    """Return a group for each of a few regions; of many, only for those that stand out."""
    if len(names) <= MOST_LISTED:
        return [Group(name, (name,)) for name in names]
    named = standing_out([names], figures)
    rest = tuple(name for name in names if name not in named)
    label = f"{len(rest)} other regions" if named else f"{len(rest)} regions"
    return [*(Group(name, (name,)) for name in named), Group(label, rest)]
