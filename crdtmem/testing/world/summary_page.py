"""Draws a ``Summary`` as one HTML page without scripts: its tables, and plots over time."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from html import escape
from itertools import cycle
from typing import Final

from crdtmem.crdt.text.counted import size_text
from crdtmem.testing.world.grouping import Group
from crdtmem.testing.world.summary import Summary, seconds_text, summary_groups

Outage = tuple[float, float, str]
"""The seconds at which an outage begins and ends, and its description."""

_WIDTH, _HEIGHT, _LEFT, _RIGHT, _TOP, _BOTTOM = 560, 210, 70, 24, 30, 28
_COLOURS: Final = (
    "#0072b2", "#e69f00", "#009e73", "#cc79a7", "#d55e00", "#56b4e9", "#555555", "#882255",
    "#999933", "#332288", "#8c564b", "#44aa99",
)  # fmt: skip
_MOST_OUTAGE_KEYS: Final = 7
_MOST_POINTS: Final = 100
_TICKS_S: Final = (0.1, 0.5, 1, 5, 10, 30, 60, 120, 300, 600, 1_800, 3_600, 10_800, 43_200, 86_400)
_TIME_MARKS: Final = (0.001, 0.01, 0.1, 1, 10, 60, 600, 3_600, 36_000, 172_800, 2_592_000)
_RATE_MARKS: Final = tuple(one * 1_024**power for power in range(4) for one in (1, 10, 100))
_STYLE: Final = (
    "body{font:14px system-ui,sans-serif;margin:24px;color:#222;background:#fff;max-width:1140px}"
    "text{font:11px system-ui,sans-serif;fill:#444}.title{font-size:13px;font-weight:bold}"
    "table{border-collapse:collapse;margin:14px 0}td,th{padding:2px 12px;text-align:right}"
    "td:first-child,th:first-child{text-align:left;padding-left:0}th{border-bottom:1px solid #999}"
    ".grid{stroke:#ddd}.outage{fill:#d55e00;opacity:.1}polyline{fill:none;stroke-width:1.5}"
    ".key{margin-right:16px;display:inline-block}"
)


def summary_page(title: str, summary: Summary, outages: Sequence[Outage] = ()) -> str:
    """Return the page. ``outages`` are shaded in each plot."""
    plots = plots_html(summary, summary_groups(summary), outages)
    tables = "".join(map(table_html, summary.tables()))
    return page_html(title, f"<p>{escape(summary.headline())}</p>{plots}{tables}")


def page_html(title: str, body_html: str, style: str = "") -> str:
    """Return a whole page. ``style`` adds to the rules for plots and tables."""
    return (
        f'<!doctype html><html lang="en"><head><meta charset="utf-8"><title>{escape(title)}</title>'
        f"<style>{_STYLE}{style}</style></head><body><h1>{escape(title)}</h1>{body_html}"
        "</body></html>\n"
    )


def plots_html(summary: Summary, groups: Sequence[Group], outages: Sequence[Outage]) -> str:
    """Return the plots over time, with a line for each group: the highest of its members."""

    def grouped(lines: Mapping[str, Sequence[float]]) -> dict[str, list[float]]:
        return {
            label: [*map(max, zip(*[lines[name] for name in names], strict=True))]
            for label, names in groups
        }

    series = summary.series
    colours = dict(zip([group.label for group in groups], cycle(_COLOURS), strict=False))
    stale, traffic = grouped(series.staleness_s), grouped(series.received_bytes_per_s)
    plots = [
        _Plot(summary, outages, heading, lines, label, marks).svg(colours)
        for heading, lines, label, marks in (
            ("Age of the oldest missing write", stale, seconds_text, _TIME_MARKS),
            ("Writes on one disk only", grouped(series.at_risk), _count_text, ()),
            ("Traffic received from elsewhere", traffic, _rate_text, _RATE_MARKS),
            ("Keys with concurrent values", {"": series.open_conflicts}, _count_text, ()),
        )
    ]
    keys = [
        f'<span class="key" style="color:{colour}">━ {escape(label)}</span>'
        for label, colour in colours.items()
    ]
    shaded = [*dict.fromkeys(text for _, _, text in outages)][:_MOST_OUTAGE_KEYS]
    keys += [f'<span class="key">shaded: {escape(text)}</span>' for text in shaded]
    return f"<p>{''.join(keys)}</p>{''.join(plots)}"


def _count_text(value: float) -> str:
    return f"{value:,.0f}"


def _rate_text(value: float) -> str:
    return f"{size_text(round(value)).replace('.0 ', ' ')}/s"


def table_html(rows: Sequence[Sequence[str]]) -> str:
    """Return rows of texts, the first of which has the headings, as a table."""

    def row(cells: Sequence[str], tag: str) -> str:
        return f"<tr>{''.join(f'<{tag}>{escape(cell)}</{tag}>' for cell in cells)}</tr>"

    return f"<table>{row(rows[0], 'th')}{''.join(row(one, 'td') for one in rows[1:])}</table>"


class _Plot:
    """One figure over time, with a line for each region. ``marks`` make it logarithmic."""

    def __init__(
        self,
        summary: Summary,
        outages: Sequence[Outage],
        heading: str,
        lines: Mapping[str, Sequence[float]],
        label: Callable[[float], str],
        marks: Sequence[float],
    ) -> None:
        self._heading, self._lines, self._label, self._outages = heading, lines, label, outages
        self._seconds, self._step_s = summary.seconds or 1, summary.series.step_s
        self._scale = math.log10 if marks else float
        values = [value for line in lines.values() for value in line if value > 0] or [1]
        self._is_logarithmic = bool(marks)
        if marks:
            high = max(1, min(len(marks) - 1, bisect_left(marks, max(values))))
            low = min(high - 1, max(0, high - 6, bisect_left(marks, min(values)) - 1))
            self._marks = marks[low : high + 1]
        else:
            unit = 10 ** max(0, math.floor(math.log10(max(values) / 2)))
            half = math.ceil(max(values) / 2 / unit) * unit
            self._marks = [0, half, 2 * half]

    def _x(self, seconds: float) -> float:
        return round(_LEFT + min(1, seconds / self._seconds) * (_WIDTH - _LEFT - _RIGHT), 1)

    def _y(self, value: float) -> float:
        low, high = self._scale(self._marks[0]), self._scale(self._marks[-1])
        share = (self._scale(max(value, self._marks[0])) - low) / (high - low)
        return round(_HEIGHT - _BOTTOM - share * (_HEIGHT - _BOTTOM - _TOP), 1)

    def svg(self, colours: Mapping[str, str]) -> str:
        parts = [f'<text class="title" x="{_LEFT}" y="16">{self._heading}</text>']
        for begin_s, end_s, text in self._outages:
            width = max(1, round(self._x(end_s) - self._x(begin_s), 1))
            parts.append(
                f'<rect class="outage" x="{self._x(begin_s)}" y="{_TOP}" width="{width}" '
                f'height="{_HEIGHT - _BOTTOM - _TOP}"><title>{escape(text)}</title></rect>'
            )
        for mark in self._marks:
            y, is_floor = self._y(mark), self._is_logarithmic and mark == self._marks[0]
            label = "≤ " * is_floor + self._label(mark)
            parts.append(
                f'<line class="grid" x1="{_LEFT}" x2="{_WIDTH - _RIGHT}" y1="{y}" y2="{y}"/>'
                f'<text x="{_LEFT - 6}" y="{y + 4}" text-anchor="end">{label}</text>'
            )
        tick_s = next((one for one in _TICKS_S if self._seconds <= 7 * one), self._seconds / 6)
        for at_s in [tick_s * n for n in range(1, int(self._seconds / tick_s) + 1)]:
            where = f'x="{self._x(at_s)}" y="{_HEIGHT - 10}" text-anchor="middle"'
            parts.append(f"<text {where}>{seconds_text(at_s)}</text>")
        for name, line in self._lines.items():
            # Each point is the highest of some steps; a point for each step would be mere noise.
            steps = math.ceil(len(line) / _MOST_POINTS)
            points = [
                f"{self._x((n + steps / 2) * self._step_s)},{self._y(max(line[n : n + steps]))}"
                for n in range(0, max(1, len(line) - 1), steps)
            ]
            colour = colours.get(name, "#222")
            parts.append(f'<polyline stroke="{colour}" points="{" ".join(points)}"/>')
        size = f'width="{_WIDTH}" height="{_HEIGHT}"'
        return f'<svg xmlns="http://www.w3.org/2000/svg" role="img" {size}>{"".join(parts)}</svg>'
