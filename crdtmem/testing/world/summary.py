"""``Summary``: the figures of a simulated deployment, as a table and as plain values."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from math import inf
from typing import Any, Final

from crdtmem.crdt.text.counted import size_text
from crdtmem.testing.world.grouping import MOST_LISTED, Figure, Group, region_groups

Table = list[list[str]]
"""Rows of texts below a row of headings."""

_MOST_RECOVERY_ROWS: Final = 10


@dataclass(frozen=True, slots=True)
class RegionFigures:
    """Staleness is the time from another node's write until a node of the region shows it."""

    writes: int
    staleness_median_s: float | None
    staleness_p99_s: float | None
    staleness_max_s: float | None
    """It includes the age of the writes that are still missing."""
    missing_writes: int
    """The most writes that a node of the region lacks at the end."""
    most_at_risk: int
    """The most writes of the region that were on only one disk at one time."""


@dataclass(frozen=True, slots=True)
class LinkFigures:
    """The bytes that the nodes of one region have sent to those of another, or of their own."""

    source: str
    target: str
    bytes: int


@dataclass(frozen=True, slots=True)
class Recovery:
    """The end of an outage, and how long each region then took to hold all earlier writes."""

    outage: str
    at_s: float
    catch_up_s: dict[str, float | None]
    """``None`` for a region that has not caught up yet."""


@dataclass(frozen=True, slots=True)
class Series:
    """Figures over time. Each value is the highest within ``step_s``, or for bytes the mean."""

    step_s: float
    staleness_s: dict[str, list[float]]
    """By region, the age of the oldest write that one of its nodes lacks."""
    at_risk: dict[str, list[float]]
    received_bytes_per_s: dict[str, list[float]]
    """By region, the traffic from other regions."""
    open_conflicts: list[float]


@dataclass(frozen=True, slots=True)
class Summary:
    """What a simulation has shown. ``str`` gives tables, and ``as_value`` gives plain data."""

    seconds: float
    writes: int
    conflicts: int
    """How often a register or fact got concurrent values. crdtmem keeps all of them."""
    lost_by_last_write_wins: int
    """The values of these conflicts that a store with last-write-wins would have dropped."""
    lost_with_disks: int
    regions: dict[str, RegionFigures]
    links: list[LinkFigures]
    recoveries: list[Recovery]
    series: Series

    def as_value(self) -> dict[str, Any]:
        """Return the summary as data for JSON."""
        return asdict(self)

    def headline(self) -> str:
        """Return the totals in a sentence."""
        lost = f" Lost with a disk: {self.lost_with_disks:,}." if self.lost_with_disks else ""
        return (
            f"Writes: {self.writes:,} in {seconds_text(self.seconds)}. Conflicts: "
            f"{self.conflicts:,}. Values that last-write-wins would have lost: "
            f"{self.lost_by_last_write_wins:,}.{lost}"
        )

    def tables(self) -> list[Table]:
        """Return the tables. Of many regions, they name those that stand out and group the rest."""
        return summary_tables(self, summary_groups(self))

    def __str__(self) -> str:
        return "\n\n".join([self.headline(), *map(aligned, self.tables())])


def telling_figures(summary: Summary) -> list[Figure]:
    """Return the figures by which a region can stand out."""
    regions, series = summary.regions.items(), summary.series
    received = {name: sum(line) for name, line in series.received_bytes_per_s.items()}
    return [
        Figure({name: one.staleness_median_s for name, one in regions}, 0.05),
        Figure({name: one.staleness_max_s for name, one in regions}, 2),
        Figure(received, 1),
        *(Figure(one.catch_up_s, 15) for one in summary.recoveries),
    ]


def summary_groups(summary: Summary) -> list[Group]:
    """Return the rows of a summary's tables."""
    return region_groups([*summary.regions], telling_figures(summary))


def summary_tables(summary: Summary, groups: Sequence[Group]) -> list[Table]:
    """Return the tables. A group has the sum of its writes and bytes, and else its worst figure."""
    regions = [["region", "writes", "stale: median", "p99", "max", "on one disk", "missing"]]
    for label, names in groups:
        own = [summary.regions[name] for name in names]
        regions.append([
            label,
            f"{sum(one.writes for one in own):,}",
            seconds_text(_highest(one.staleness_median_s for one in own)),
            seconds_text(_highest(one.staleness_p99_s for one in own)),
            seconds_text(_highest(one.staleness_max_s for one in own)),
            f"{max(one.most_at_risk for one in own):,}",
            f"{max(one.missing_writes for one in own):,}",
        ])  # fmt: skip
    tables = regions, _recovery_table(summary.recoveries, groups), _link_table(summary, groups)
    return [table for table in tables if table[1:]]


def _recovery_table(recoveries: Sequence[Recovery], groups: Sequence[Group]) -> Table:
    """Return the slowest catch-ups in their order, turned so that it is higher than wide."""
    is_wide = len(groups) > MOST_LISTED or any(group.names[1:] for group in groups)
    most = 3 if is_wide else _MOST_RECOVERY_ROWS
    shown = sorted(sorted(recoveries, key=_slowest_s)[-most:], key=lambda one: one.at_s)
    heading = "catch-up after"
    if len(shown) < len(recoveries):
        heading = f"the {most} slowest of {len(recoveries)} catch-ups"
    table = [[heading, *[group.label for group in groups]]]
    for ended in shown:
        times = [_catch_up_text(ended, group.names) for group in groups]
        table.append([f"{ended.outage}, until {seconds_text(ended.at_s)}", *times])
    return [[*row] for row in zip(*table, strict=True)] if is_wide and shown else table


def _link_table(summary: Summary, groups: Sequence[Group]) -> Table:
    """Return the bytes of each pair of regions, or only each row's totals if there are many."""
    names = [*summary.regions]
    if len(names) == len(groups) <= MOST_LISTED:
        sent = {(link.source, link.target): size_text(link.bytes) for link in summary.links}
        rows = [[a, *[sent.get((a, b), "-") for b in names]] for a in names]
        return [["bytes from \\ to", *names], *rows]
    table = [["bytes in the run", "sent", "received"]]
    links = [link for link in summary.links if link.source != link.target]
    for label, own in groups:
        sent_bytes = sum(link.bytes for link in links if link.source in own)
        received_bytes = sum(link.bytes for link in links if link.target in own)
        table.append([label, size_text(sent_bytes), size_text(received_bytes)])
    return table


def seconds_text(seconds: float | None) -> str:
    """Return a time with about three digits, in a suitable unit."""
    if seconds is None:
        return "-"
    if 0 < seconds < 0.00095:
        return f"{seconds * 1_000:.1f} ms"
    if seconds < 1:
        return f"{seconds * 1_000:.0f} ms"
    for unit, length in ("d", 86_400), ("h", 3_600), ("min", 60):
        if seconds >= 2 * length or seconds == length:
            return f"{seconds / length:.3g} {unit}"
    return f"{seconds:.3g} s"


def _highest(values: Iterable[float | None]) -> float | None:
    return max((one for one in values if one is not None), default=None)


def _catch_up_text(recovery: Recovery, names: Sequence[str]) -> str:
    times = [recovery.catch_up_s[name] for name in names if name in recovery.catch_up_s]
    return "not yet" if None in times else seconds_text(_highest(times))


def _slowest_s(recovery: Recovery) -> float:
    return max((inf if one is None else one for one in recovery.catch_up_s.values()), default=0)


def aligned(rows: Sequence[Sequence[str]]) -> str:
    """Return a table as text, with the first column to the left and the others to the right."""
    first, *widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(
        "  ".join([row[0].ljust(first), *map(str.rjust, row[1:], widths, strict=False)])
        for row in rows
    )
