"""Draws a ``Comparison`` as one HTML page without scripts: durabilities side by side, and plots."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from html import escape
from typing import Final

from crdtmem.crdt.text.counted import size_text
from crdtmem.testing.world.summary import seconds_text
from crdtmem.testing.world.summary_page import page_html, plots_html, table_html
from simulations.deployment.comparison import Comparison, bytes_by_kind, rough_text, write_figures
from simulations.deployment.traffic import KINDS

_COLOURS: Final = dict(
    zip(KINDS, ("#0072b2", "#e69f00", "#009e73", "#d55e00", "#aaaaaa"), strict=True)
)
_STYLE: Final = (
    "h1{margin:0}h2{font-size:16px;margin:20px 0 0}p{margin:6px 0}table{margin:8px 0}"
    ".wide{width:100%}.wide td,.wide th{white-space:nowrap;padding:1px 8px}"
    ".wide td:first-child{padding-left:0;width:210px}"
    ".wide .level{text-align:center;background:#eef1f4;border:0;border-left:12px solid #fff}"
    ".wide .bars{text-align:left}.bars i,.key i{display:inline-block;height:11px}"
    ".key i{width:11px;margin-right:4px}.bad{color:#b2182b;font-weight:bold}.note{color:#555}"
)
_BAR_PIXELS: Final = 330
"""The width of the longest bar of latencies, which the durabilities share."""


def comparison_page(title: str, comparison: Comparison) -> str:
    """Return the page."""
    deployment, summary = comparison.deployment, comparison.first.summary
    outages = [
        (at_s, at_s + outage.played_s, str(outage))
        for outage in deployment.outages
        for at_s in outage.beginnings(deployment.duration)
    ]
    notes = [*comparison.notes(), *comparison.failures()]
    parts = [
        f"<p>{escape(summary.headline())}</p>",
        *(f'<p class="note">{escape(note)}</p>' for note in notes),
        _writes_html(comparison),
        _month_html(comparison),
        f"<h2>The run with {deployment.durability[0]}</h2>",
        plots_html(summary, comparison.groups, outages),
        *map(table_html, comparison.summary_tables()),
    ]
    return page_html(title, "".join(parts), _STYLE)


def _writes_html(comparison: Comparison) -> str:
    figures = {
        level: [write_figures(outcome, group.names) for group in comparison.groups]
        for level, outcome in comparison.outcomes.items()
    }
    longest_s = max(one.latency_median_s or 0 for rows in figures.values() for one in rows) or 1
    pixels_per_s = _BAR_PIXELS / len(figures) / longest_s
    cells = {
        level: [
            f"<td>{seconds_text(one.latency_median_s)}</td>"
            f'<td class="bars">{_bar((one.latency_median_s or 0) * pixels_per_s, "#0072b2")}</td>'
            f"<td>{seconds_text(one.latency_p99_s)}</td>"
            f'<td class="{"bad" * bool(one.timeouts)}">{one.timeouts:,} of {one.writes:,}</td>'
            f"<td>{rough_text(one.month_timeouts)}</td>"
            for one in rows
        ]
        for level, rows in figures.items()
    }
    timeout = seconds_text(comparison.deployment.timeout_ms / 1_000)
    return f"<h2>Write latency, and time-outs after {timeout}</h2>" + _side_by_side(
        comparison, ("median", "", "p99", "timed out", "in a month"), cells
    )


def _month_html(comparison: Comparison) -> str:
    sizes = {
        level: [bytes_by_kind(outcome.month, group.names) for group in comparison.groups]
        for level, outcome in comparison.outcomes.items()
        if outcome.month is not None
    }
    if not sizes:
        return ""
    most = max(sum(one.values()) for rows in sizes.values() for one in rows) or 1
    pixels_per_byte = 2 * _BAR_PIXELS / len(sizes) / most

    def row(kinds: Mapping[str, int]) -> str:
        bars = "".join(
            _bar(size * pixels_per_byte, _COLOURS[kind], f"{kind}: {size_text(size)}")
            for kind, size in kinds.items()
        )
        return f'<td>{size_text(sum(kinds.values()))}</td><td class="bars">{bars}</td>'

    keys = "".join(
        f'<span class="key"><i style="background:{colour}"></i>{kind}</span>'
        for kind, colour in _COLOURS.items()
    )
    cells = {level: [*map(row, rows)] for level, rows in sizes.items()}
    return (
        f"<h2>Bytes in a month at each region or site, sent and received</h2><p>{keys}</p>"
        + _side_by_side(comparison, ("total", ""), cells)
    )


def _bar(pixels: float, colour: str, title: str = "") -> str:
    return f'<i style="width:{pixels:.1f}px;background:{colour}" title="{title}"></i>'


def _side_by_side(
    comparison: Comparison, headings: Sequence[str], cells: Mapping[str, Sequence[str]]
) -> str:
    """Return a table with a row for each group, and with the same columns for each durability."""
    levels = "".join(f'<th class="level" colspan="{len(headings)}">{one}</th>' for one in cells)
    columns = "".join(f"<th>{heading}</th>" for heading in headings) * len(cells)
    rows = "".join(
        f"<tr><td>{escape(group.label)}</td>{''.join(own)}</tr>"
        for group, *own in zip(comparison.groups, *cells.values(), strict=True)
    )
    return (
        f'<table class="wide"><tr><td></td>{levels}</tr><tr><th></th>{columns}</tr>{rows}</table>'
    )
