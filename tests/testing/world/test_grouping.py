"""Which of many regions a summary names."""

from __future__ import annotations

from crdtmem.testing.world.grouping import MOST_NAMED, Figure, Group, region_groups
from crdtmem.testing.world.summary import (
    LinkFigures,
    Recovery,
    RegionFigures,
    Series,
    Summary,
)
from crdtmem.testing.world.summary_page import summary_page

NAMES = [f"r{number:02}" for number in range(24)]


def test_groups_name_each_region_if_there_are_few():
    assert region_groups(NAMES[:8], []) == [Group(name, (name,)) for name in NAMES[:8]]


def test_groups_name_only_the_farthest_if_many_stand_out():
    values = dict.fromkeys(NAMES, 1) | {name: 3 + n for n, name in enumerate(NAMES[:7])}
    *named, rest = region_groups(NAMES, [Figure(values, 0.1)])
    assert [group.label for group in named] == ["r06", "r05", "r04", "r03"]
    assert (rest.label, len(rest.names)) == ("20 other regions", 24 - MOST_NAMED)


def test_groups_ignore_differences_below_the_floor():
    values = dict.fromkeys(NAMES, 0) | {"r03": 0.9, "r04": None}
    assert region_groups(NAMES, [Figure(values, 0.5)]) == [Group("24 regions", tuple(NAMES))]


def test_summary_stays_small_with_24_regions_and_many_outages():
    regions = dict.fromkeys(NAMES, RegionFigures(10, 0.1, 0.2, 0.3, 0, 1))
    regions["r07"] = RegionFigures(10, 4, 50, 60, 0, 9)
    links = [LinkFigures(a, b, 1_024) for a in NAMES for b in NAMES if a != b]
    ends = [Recovery("r07 cut off", at, dict.fromkeys(NAMES, at / 10)) for at in range(1, 41)]
    lines = {name: [1.0, 2.0] for name in NAMES}
    summary = Summary(60, 240, 0, 0, 0, regions, links, ends, Series(30, lines, lines, lines, [0]))
    staleness, catch_ups, traffic = summary.tables()
    assert [row[:2] for row in staleness[1:]] == [["r07", "10"], ["23 other regions", "230"]]
    assert catch_ups[0][0] == "the 3 slowest of 40 catch-ups"
    assert catch_ups[1] == ["r07", "3.8 s", "3.9 s", "4 s"]
    assert traffic[1] == ["r07", "23.0 KiB", "23.0 KiB"]
    assert summary_page("many", summary).count("<polyline") == 3 * 2 + 1
    assert len(summary.as_value()["links"]) == 24 * 23
