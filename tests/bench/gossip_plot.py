"""Draws how detection, dissemination and load grow with the size of a pool."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

from tests.bench.gossip_virtual import Size
from tests.bench.line_chart import line_chart


def plot(sizes: Sequence[Size], path: Path) -> None:
    """Write the picture to ``path``, as SVG."""
    times = {
        "detection, first (s)": [fmean(size.first_s) for size in sizes],
        "detection, all (s)": [fmean(size.all_s) for size in sizes],
        "dissemination (s)": [fmean(size.spread_s) for size in sizes],
    }
    load = {
        "packets per member and second": [size.packets_per_s for size in sizes],
        "hundreds of bytes per member and second": [size.bytes_per_s / 100 for size in sizes],
    }
    members = [size.members for size in sizes]
    path.write_text(line_chart("members", members, times, load), encoding="utf-8")
