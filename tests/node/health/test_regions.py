"""A silent region raises one alarm."""

from __future__ import annotations

from typing import Any

import pytest

from crdtmem.node.health.alarms import CRITICAL, WARNING, AlarmBoard, Finding
from crdtmem.node.health.regions import RegionWatch, with_causes


def severities(watch: RegionWatch, at_s: int, states: str, **more: Any) -> list[str]:
    member = {"region": "us", "member": True, "here": False, "short_lived": False, **more}
    rows = [{**member, "state": state} for state in states.split()]
    return [finding.severity for finding in watch.findings(rows, at_s * 1_000_000)]


@pytest.mark.parametrize(
    ("states", "more", "expected"),
    [
        ("suspect suspect", {}, [CRITICAL]),
        ("dead left", {}, [CRITICAL]),
        ("left left", {}, [WARNING]),
        ("dead alive", {}, []),
        ("dead", {}, []),
        ("unknown unknown", {}, []),
        ("dead dead", {"short_lived": True}, []),
        ("dead dead", {"member": False}, []),
    ],
)
def test_alarm_after_20_seconds(states: str, more: dict[str, bool], expected: list[str]) -> None:
    watch = RegionWatch()
    found = [severities(watch, at_s, states, **more) for at_s in (0, 19, 20)]
    assert found == [[], [], expected]


def test_silence_counts_from_the_last_suspicion_and_not_from_the_death() -> None:
    watch = RegionWatch()
    course = {0: "dead suspect", 10: "dead alive", 11: "dead suspect", 30: "dead dead"}
    assert not any(severities(watch, at_s, states) for at_s, states in course.items())
    assert severities(watch, 31, "dead dead") == [CRITICAL]


def test_alarm_of_a_member_is_not_listed_while_its_region_is_lost() -> None:
    board, lost = AlarmBoard(), Finding("region_lost", CRITICAL, "", "", "us")
    dead = [Finding("member_dead", CRITICAL, "", "", name) for name in ("us/a", "ap/a")]
    board.update(with_causes([lost, *dead]), 1)
    assert [alarm["id"] for alarm in board.as_value()] == ["region_lost:us", "member_dead:ap/a"]
    assert "member_dead:us/a" in board.standing
    logged = board.update(with_causes(dead), 2)
    assert [alarm.finding.id for alarm in logged] == ["region_lost:us", "member_dead:us/a"]
