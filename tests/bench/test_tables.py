"""Saved results become the manual's tables, in which a loss is as plain as a win."""

from __future__ import annotations

import json

import pytest

from tests.bench import tables
from tests.bench.report import Row
from tests.bench.saved import save


@pytest.mark.parametrize(
    ("row", "shown"),
    [
        (Row("a", 1234, "us", "redis", 617), ("1,230 µs", "Redis: 617 µs", "0.50")),
        (Row("a", 0.5, "s", "loro", 100, 2), ("0.5 s", "loro: 100 s", "200.00")),
        (Row("a", 30, "ms", "limit", 40, 2), ("30 ms", "", "")),
        (Row("a", 0, "ms"), ("0 ms", "", "")),
    ],
)
def test_row_shows_its_peer_but_no_target(row, shown):
    assert tables.cells(row.as_value()) == shown


@pytest.mark.parametrize("name", tables.FIGURES)
def test_table_shows_no_target(name):
    text = " ".join(cell for line in tables.FIGURES[name]() for cell in line)
    assert "target" not in text
    assert "**missed**" not in text


def test_disagreements_show_the_share_of_right_answers(monkeypatch):
    rows = [
        Row("first value is wrong", 10, "%", peer, wrong).as_value()
        for peer, wrong in (("last write", 25), ("majority", 20))
    ]
    monkeypatch.setattr(tables, "saved", lambda _: {"rows": rows})
    assert [*tables.FIGURES["disagreements"]()] == [
        ("measure", "a crdtmem team", "last write wins", "most frequent text"),
        ("right answers", "90 %", "75 %", "80 %"),
    ]


def test_speed_table_begins_with_second_region_and_has_local_peers():
    _, *lines = tables.FIGURES["speed"]()
    assert "second region" in lines[0][0]
    peers = {line[2].partition(":")[0] for line in lines}
    assert peers >= {"SQLite", "SqliteSaver", "PostgresSaver", "mem0", "mem0's search"}
    assert all(ratio for *_, ratio in lines)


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
