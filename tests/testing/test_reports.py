"""Tests the report and the picture of a run."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from crdtmem.testing import Regions, report, save_picture
from crdtmem.testing.writes import writes_of


@pytest.fixture
def regions() -> Iterator[Regions]:
    with Regions("eu", "us", seed=7) as running:
        yield running


def put(regions: Regions, name: str, key: str, value: object = 1) -> None:
    regions.sync(name).space("s").put(key, value)


def lines_of(regions: Regions) -> list[str]:
    return [line.rpartition(" s  ")[2] for line in report(regions).splitlines()]


def test_report_names_seed_fault_and_race_for_one_value(regions: Regions) -> None:
    regions.cut("eu")
    put(regions, "eu", "seat", "Ann")
    for number in range(8):
        put(regions, "eu", f"eu {number}")
        put(regions, "us", f"us {number}")
    put(regions, "us", "seat", "Bob")
    assert lines_of(regions) == [
        "Regions('eu', 'us', seed=7)",
        "cut('eu')",
        "us wrote s['seat'] = 'Bob' and could not see that eu wrote s['seat'] = 'Ann'",
        "Further races: 15.",
    ]


def test_report_shows_race_between_different_keys(regions: Regions) -> None:
    put(regions, "eu", "a")
    put(regions, "us", "b")
    assert lines_of(regions)[1:] == [
        "us wrote s['b'] = 1 and could not see that eu wrote s['a'] = 1"
    ]


def test_write_that_arrived_over_one_way_cut_is_no_race(regions: Regions) -> None:
    regions.cut("us", one_way=True)
    put(regions, "eu", "a")
    regions.advance(500)
    put(regions, "us", "a", 2)
    assert lines_of(regions)[1:] == [
        "cut('us', one_way=True)",
        "eu wrote s['a'] = 1",
        "us wrote s['a'] = 2",
        "No races: at each commit, the region held all earlier writes.",
    ]


def test_report_of_long_run_stays_short(regions: Regions) -> None:
    for number in range(20):
        regions.cut("eu")
        for name in regions:
            put(regions, name, str(number), "long\n" * 1_000)
    lines = lines_of(regions)
    assert len(lines) == 1 + 10 + 5 + 2
    assert lines[-1] == "Earlier faults: 10."
    assert max(map(len, lines)) < 200


def test_writes_are_described_by_their_datatype(regions: Regions) -> None:
    space = regions.sync("eu").space("s")
    space.put("r", {"a": [1]})
    space.delete("r")
    space.set("set").add(7)
    space.set("set").remove(7)
    space.map("map").set(["a", "b"], 2)
    space.flag("flag").enable()
    space.log("log").append("x")
    space.counter("n").increment()
    space.facts.add("Ann flies")
    texts = [str(write) for write in writes_of(regions.journal)]
    assert texts[:8] == [
        "eu wrote s['r'] = {'a': [1]}",
        "eu deleted s['r']",
        "eu added 7 to s['set']",
        "eu removed 7 from s['set']",
        "eu wrote s['map']['a']['b'] = 2",
        "eu enabled s['flag']",
        "eu appended 'x' to s['log']",
        "eu changed the counter s['n']",
    ]
    assert texts[8].startswith("eu claimed 'Ann flies' in s[")


def test_picture_of_closed_regions_has_faults_and_writes(regions: Regions, tmp_path: Path) -> None:
    regions.cut("eu")
    put(regions, "eu", "a", "<script>")
    regions.skew("eu", 500)
    regions.crash("us")
    regions.close()
    save_picture(regions, tmp_path / "run.html")
    page = (tmp_path / "run.html").read_text(encoding="utf-8")
    for part in "us receives nothing from eu", "us is down", "clock +500 ms", "●", "&lt;script":
        assert part in page
    assert "<script" not in page
