"""Saved results become the manual's tables, in which a miss is as plain as a win."""

from __future__ import annotations

import json

import pytest

from tests.bench import tables
from tests.bench.report import Row
from tests.bench.saved import save


@pytest.mark.parametrize(
    ("row", "shown"),
    [
        (
            Row("a", 1234, "us", "redis", 617),
            ("1,230 µs", "Redis: 617 µs", "0.50", "1: **missed**"),
        ),
        (Row("a", 0.5, "s", "loro", 100, 2), ("0.5 s", "loro: 100 s", "200.00", "2")),
        (Row("a", 30, "ms", "limit", 40, 2), ("30 ms", "", "", "20 ms: **missed**")),
        (Row("a", 0, "ms"), ("0 ms", "", "", "")),
    ],
)
def test_row_shows_its_peer_and_whether_it_missed(row, shown):
    assert tables.cells(row.as_value()) == shown


def test_renamed_row_is_an_error_instead_of_a_gap():
    with pytest.raises(LookupError, match=r"writes\.json has no row 'gone'"):
        tables.row_of("writes", "gone")


def test_part_of_a_suite_is_saved_apart_and_without_local_folders(tmp_path):
    row, about = Row("/spaces/team", 1, "ms"), {"python": "/usr/local/bin/python", "rate": "4/s"}
    path = save({"suite": "wan", "only": "thin,long", "save": True}, [row], about, tmp_path)
    assert path.name == "wan-thin-long.json"
    assert json.loads(path.read_text()) == {
        "options": {"suite": "wan", "only": "thin,long"},
        "about": {"python": "python", "rate": "4/s"},
        "rows": [row.as_value()],
    }


def test_growth_picture_shows_the_saved_results():
    assert tables.GROWTH_PICTURE.read_text(encoding="utf-8") == tables.growth_picture()
