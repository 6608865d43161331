"""Draws a few lines over a logarithmic axis, as SVG that is equal for equal figures."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import log10

Panel = Mapping[str, Sequence[float]]
"""Up to three lines by their labels, each with a figure for every size."""

_WIDTH, _HEIGHT, _MARGIN = 460, 320, 50
_COLOURS = ("#1b6ca8", "#c0392b", "#2e8b57")


def line_chart(axis: str, sizes: Sequence[int], *panels: Panel) -> str:
    """Return panels side by side; ``axis`` says what the sizes count."""
    drawn = "\n".join(_panel(axis, sizes, one, at * _WIDTH) for at, one in enumerate(panels))
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {len(panels) * _WIDTH} {_HEIGHT}" '
        f'font-family="sans-serif" font-size="13">\n'
        f'<rect width="100%" height="100%" fill="white"/>\n{drawn}\n</svg>\n'
    )


def _panel(axis: str, sizes: Sequence[int], lines: Panel, left: int) -> str:
    most = 1.2 * max(map(max, lines.values()))
    low, high = log10(sizes[0]), log10(sizes[-1])
    room, tall = _WIDTH - 2 * _MARGIN, _HEIGHT - 2 * _MARGIN

    def x(size: int) -> float:
        return left + _MARGIN + room * (log10(size) - low) / ((high - low) or 1.0)

    def y(value: float) -> float:
        return _HEIGHT - _MARGIN - tall * value / most

    start = left + _MARGIN
    found = [
        f'<path d="M{start},{y(most)} V{y(0)} H{start + room}" fill="none" stroke="black"/>',
        f'<text x="{start - 6}" y="{y(0) + 4}" text-anchor="end">0</text>',
        f'<text x="{start - 6}" y="{y(most)}" text-anchor="end">{most:.1f}</text>',
    ]
    found += [
        f'<text x="{x(size):.1f}" y="{y(0) + 18}" text-anchor="middle">{size:,}</text>'
        for size in sizes
    ]
    for number, (name, values) in enumerate(lines.items()):
        colour = _COLOURS[number]
        points = " ".join(
            f"{x(size):.1f},{y(one):.1f}" for size, one in zip(sizes, values, strict=True)
        )
        found.append(
            f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2"/>'
            f'<text x="{left + _MARGIN + 10}" y="{20 + 16 * number}" fill="{colour}">{name}</text>'
        )
    found.append(
        f'<text x="{left + _MARGIN + room / 2}" y="{_HEIGHT - 8}" text-anchor="middle">'
        f"{axis} (logarithmic)</text>"
    )
    return "\n".join(found)
