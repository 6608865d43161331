"""Lays out the charts of a node's load, which the template ``overview`` draws."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from crdtmem.crdt.text.counted import duration_text, size_text
from crdtmem.node.health.load import SPAN_US, Sample

_HEADROOM: Final = 1.25
_SHORTEST_US: Final = 120_000_000
"""A node that has just started shows two minutes, not a dot at the end of an empty hour."""


class Line(NamedTuple):
    """One series: its points in a square of 100 by 100, and its latest and highest value."""

    name: str
    points: str
    latest: str
    highest: str


class Chart(NamedTuple):
    """Some series on one scale, from 0 to ``top``, over the last ``span_us``."""

    title: str
    top: str
    span_us: int
    lines: list[Line]


def _rate_text(rate: float) -> str:
    return f"{rate:,.0f}/s" if rate >= 9.5 or not rate else f"{rate:.1f}/s"


def _lag_text(lag_us: float) -> str:
    """Return a lag, which a node measures once a second."""
    return "under 1 s" if lag_us < 1_000_000 else duration_text(lag_us)


def charts_of(rows: Sequence[Sequence[Any]], now_us: int) -> list[Chart]:
    """Return the charts of the answer of the verb ``load``; none before its first sample."""
    samples = [Sample(*row) for row in rows if 0 <= now_us - row[0] <= SPAN_US]
    if not samples:
        return []
    span_us = max(now_us - samples[0].time_us, _SHORTEST_US)

    def chart(title: str, text: Callable[[Any], str], least: float, **fields: str) -> Chart:
        series = {name: [getattr(one, field) for one in samples] for field, name in fields.items()}
        top = max(least, _HEADROOM * max(map(max, series.values())))
        across = [100 - 100 * (now_us - one.time_us) / span_us for one in samples]
        lines = []
        for name, values in series.items():
            pairs = zip(across, values, strict=True)
            points = " ".join(f"{x:.1f},{100 - 100 * value / top:.1f}" for x, value in pairs)
            lines.append(Line(name, points, text(values[-1]), text(max(values))))
        return Chart(title, text(top), span_us, lines)

    return [
        chart("Writes", _rate_text, 1, written="here", received="from other nodes"),
        chart("Lag", _lag_text, 5_000_000, lag_us="slowest member"),
        chart("Memory", size_text, 1, memory_bytes="here"),
    ]
