"""Lays out the map of regions and links, which the template ``cluster_parts`` draws.

The map shows this node's region first. Its own links show the measured round trip and the changes
that a region lacks; links between other regions are estimated from coordinates, and dotted. Words
and line styles show every state, not colours alone.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from crdtmem.crdt.text.counted import counted, duration_text
from gossip.messages import Coordinate
from gossip.pool.coordinates import distance_s

LAGGING_US: Final = 5_000_000
"""A region that has lacked a change for longer is lagging; crossing an ocean takes less time."""

_ALIVE_STATES: Final = ("alive", "suspect")
_BOX: Final = (132, 46)
_LETTER_WIDTH: Final = 7.6
_LINE: Final = 17
_ROW: Final = 56
_LABEL_SHARES: Final = (0.36, 0.66)
"""How far along the two sides of a triangle their labels stand: at one height they would meet."""

Point = tuple[float, float]


@dataclass(slots=True, unsafe_hash=True)
class RegionSummary:
    """A region as this node sees it. ``lag`` counts the changes that no member has acknowledged."""

    name: str
    here: bool
    members: int
    state: str
    round_trip_us: int | None
    silent_us: int | None
    lag: int
    lag_us: int
    coordinate: Coordinate | None

    @property
    def kind(self) -> str:
        """The state of the link to the region: ``lost``, ``doubted``, ``lagging`` or ``good``."""
        if self.state != "alive":
            return "doubted" if self.state == "suspect" else "lost"
        return "lagging" if self.lag_us > LAGGING_US else "good"


def regions_of(members: Iterable[Mapping[str, Any]]) -> list[RegionSummary]:
    """Return the regions of the rows of the verb ``members``, this node's first."""
    rows: dict[str, list[Mapping[str, Any]]] = {}
    for row in members:
        if row["member"] or row["here"] or row["state"] in _ALIVE_STATES:
            rows.setdefault(row["region"], []).append(row)
    views = [_region_of(name, found) for name, found in rows.items()]
    return sorted(views, key=lambda view: (not view.here, view.name))


def state_of(row: Mapping[str, Any]) -> str:
    """Return a member's state; one that the mesh does not know counts as alive if connected."""
    if row["here"] or (row["state"] == "unknown" and row["stream"]):
        return "alive"
    return "dead" if row["state"] == "unknown" else str(row["state"])


def answers(row: Mapping[str, Any]) -> bool:
    """Return whether a member answers: it has neither failed nor been stopped."""
    return state_of(row) in _ALIVE_STATES


def was_stopped(row: Mapping[str, Any]) -> bool:
    """Return whether the last sign of a member was the announcement of its stop."""
    return state_of(row) == "left"


def _region_of(name: str, rows: Sequence[Mapping[str, Any]]) -> RegionSummary:
    states = {state_of(row) for row in rows}
    trips = [row["round_trip_us"] for row in rows if row["round_trip_us"] is not None]
    silent = [row["since_us"] for row in rows if row["since_us"] is not None]
    known = [row for row in rows if row["lag"] is not None]
    places = [row["coordinate"] for row in rows if row["coordinate"] is not None]
    absent = "left" if states == {"left"} else "dead"
    return RegionSummary(
        name=name,
        here=any(row["here"] for row in rows),
        members=len(rows),
        state=next((state for state in _ALIVE_STATES if state in states), absent),
        round_trip_us=min(trips, default=None),
        silent_us=min(silent, default=None),
        lag=min((row["lag"] for row in known), default=0),
        lag_us=min((row["lag_us"] for row in known), default=0),
        coordinate=Coordinate(tuple(places[0][:-1]), places[0][-1], 0.0) if places else None,
    )


class Shape(NamedTuple):
    """The box of a region, or the label of a link: lines of text around a centre."""

    kind: str
    lines: Sequence[str]
    x: float
    y: float
    width: float
    height: float


@dataclass(slots=True)
class ClusterMap:
    """The parts of the picture, and what it shows in ``words``."""

    width: int
    height: int
    words: str = ""
    links: list[tuple[str, Point, Point]] = field(default_factory=list)
    labels: list[Shape] = field(default_factory=list)
    boxes: list[Shape] = field(default_factory=list)

    def link(
        self, start: Point, end: Point, kind: str, words: Sequence[str] = (), share: float = 0.5
    ) -> None:
        """Add a line, with a label at ``share`` of its length."""
        self.links.append((kind, start, end))
        if words:
            x, y = (one + share * (other - one) for one, other in zip(start, end, strict=True))
            size = max(map(len, words)) * _LETTER_WIDTH + 12, _LINE * len(words) + 4
            self.labels.append(Shape(kind, words, x, y, *size))

    def box(self, region: RegionSummary, place: Point) -> None:
        """Add the box of a region."""
        lines = region.name, counted(region.members, "member") + (", here" if region.here else "")
        self.boxes.append(Shape("here" if region.here else region.kind, lines, *place, *_BOX))


def cluster_map(regions: Sequence[RegionSummary]) -> ClusterMap:
    """Return the map of some regions, of which the first is this node's."""
    own, *others = regions
    drawn = _as_triangle(regions) if len(others) < 3 else _in_rows(regions)
    words = [f"{own.name} to {one.name}: {', '.join(_link_words(one))}." for one in others]
    drawn.words = " ".join(words) or f"{own.name} is the only region."
    return drawn


def _as_triangle(regions: Sequence[RegionSummary]) -> ClusterMap:
    """Draw up to three regions as the corners of a triangle."""
    left, top = _BOX[0] / 2 + 2, _BOX[1] / 2 + 2
    if len(regions) < 3:
        # Two regions stand side by side, with the longest label between them.
        drawn = ClusterMap(500, _BOX[1] + 4)
        places = [(left, top), (500 - left, top)] if len(regions) == 2 else [(250.0, top)]
    else:
        drawn = ClusterMap(420, 250)
        places = [(210, top), (420 - left, 250 - top), (left, 250 - top)]
        drawn.link(places[1], places[2], "estimated", _estimate(*regions[1:]))
    shares = _LABEL_SHARES if len(regions) == 3 else (0.5,)
    for region, place, share in zip(regions[1:], places[1:], shares, strict=False):
        drawn.link(places[0], place, region.kind, _link_words(region), share)
    for region, place in zip(regions, places, strict=True):
        drawn.box(region, place)
    return drawn


def _in_rows(regions: Sequence[RegionSummary]) -> ClusterMap:
    """Draw this node's region on the left, and every other region in a row of its own."""
    drawn = ClusterMap(500, _ROW * (len(regions) - 1))
    left, right, middle = _BOX[0] / 2 + 2, drawn.width - _BOX[0] / 2 - 2, drawn.height / 2
    trunk = 2 * left + 12
    rows = [_ROW * (number + 0.5) for number in range(len(regions) - 1)]
    drawn.link((left, middle), (trunk, middle), "trunk")
    drawn.link((trunk, rows[0]), (trunk, rows[-1]), "trunk")
    drawn.box(regions[0], (left, middle))
    for region, row in zip(regions[1:], rows, strict=True):
        drawn.link((trunk, row), (right - _BOX[0] / 2, row), region.kind, _link_words(region))
        drawn.box(region, (right, row))
    return drawn


def _estimate(one: RegionSummary, other: RegionSummary) -> list[str]:
    if one.coordinate is None or other.coordinate is None:
        return []
    return [f"about {duration_text(int(distance_s(one.coordinate, other.coordinate) * 1e6))}"]


def _link_words(region: RegionSummary) -> list[str]:
    if region.state == "left":
        words = ["stopped"]
    elif region.kind == "lost":
        silent_us = region.silent_us
        words = ["no answer" if silent_us is None else f"no answer for {duration_text(silent_us)}"]
    elif region.kind == "doubted":
        words = ["answers late"]
    else:
        trip = region.round_trip_us
        words = ["connected" if trip is None else duration_text(trip)]
    if region.lag and region.kind != "good":
        words.append(f"lacks {counted(region.lag, 'change')}")
    return words
