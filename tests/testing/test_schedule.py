"""Tests how a schedule is run."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis.vendor.pretty import RepresentationPrinter

from crdtmem import LocalError, UnknownName
from crdtmem.testing import Fault, Schedule, Turn

NAMES = ("eu", "us")


def test_run_leaves_turn_of_crashed_region_unanswered_and_converges_at_its_end() -> None:
    faults = [Fault("cut", "eu"), Fault("crash", "us"), Fault("skew", "eu", ms=60_000)]
    schedule = Schedule(NAMES, [*faults, Turn("us", 1), Turn("eu", 2)])
    with schedule.regions() as regions:
        schedule.run(regions, lambda memory, turn: memory.space("s").log("l").append(turn.action))
        assert regions.sync("us").space("s").log("l").get() == [2]
        assert regions["eu"].now_us() > regions["us"].now_us() + 59_000_000


@pytest.mark.sampled
@pytest.mark.parametrize(("gap_ms", "count"), [(250, 2), (20, 1)])
def test_turns_race_on_working_links_only_after_a_short_gap(gap_ms: int, count: int) -> None:
    def add_one(memory, _request) -> None:
        memory.space("s").put("n", memory.space("s").get("n") + 1)

    schedule = Schedule(NAMES, [Turn("us", gap_ms=gap_ms), Turn("eu")])
    with schedule.regions() as regions:
        regions.sync("eu").space("s").put("n", 0)
        schedule.run(regions, add_one)
        assert regions.sync("eu").space("s").get("n") == count


def test_error_gets_one_report_and_saves_picture(tmp_path: Path) -> None:
    schedule, picture = Schedule(NAMES, [], seed=3), tmp_path / "run.html"
    with pytest.raises(KeyError, match="seed=3") as raised, schedule.regions(picture=picture):
        raise KeyError
    assert [note[:8] for note in raised.value.__notes__].count("Regions(") == 1
    assert picture.exists()


def test_error_gets_the_schedule_if_a_plugin_keeps_hypothesis_from_printing(monkeypatch) -> None:
    monkeypatch.setattr(RepresentationPrinter, "pretty", lambda *_: None)
    with pytest.raises(KeyError, match=r"Schedule\(names="), Schedule(NAMES, []).regions():
        raise KeyError


def test_picture_that_cannot_be_saved_does_not_hide_the_error(tmp_path: Path) -> None:
    picture = tmp_path / "absent" / "run.html"
    with pytest.raises(KeyError, match="not saved"), Schedule(NAMES, []).regions(picture=picture):
        raise KeyError


def test_run_in_coroutine_is_refused() -> None:
    async def play() -> None:
        schedule.run(regions, print)

    schedule = Schedule(NAMES, [Turn("eu")])
    with schedule.regions() as regions, pytest.raises(LocalError):
        regions.run(play())


def test_unknown_fault_is_refused() -> None:
    with pytest.raises(UnknownName, match="flood"):
        Fault("flood")
