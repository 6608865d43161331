"""Alarms with a state, the lag of members in seconds, and catching up after a start."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem.crdt.version_vector import VersionVector
from crdtmem.node.health.alarms import CRITICAL, WARNING, AlarmBoard, Finding
from crdtmem.node.health.machine import certificate_findings, read_lifetime
from crdtmem.node.health.watch import CatchUp, LagClock
from tests.support.certificates import write_certificate

SECOND = 1_000_000
DISK = Finding("disk", WARNING, "81 % full", "add space")
DEAD = Finding("member_dead", CRITICAL, "us/b does not answer", "start it", "us/b")


def test_alarm_is_active_until_its_cause_ends() -> None:
    board = AlarmBoard()
    (raised,) = board.update([DISK], 1)
    assert (raised.finding, raised.since_us, raised.cleared_us) == (DISK, 1, None)
    worse = Finding("disk", CRITICAL, "96 % full", "add space")
    assert [alarm.finding for alarm in board.update([worse], 2)] == [worse]
    assert board.update([worse], 2) == []
    assert [(one["severity"], one["since_us"]) for one in board.as_value()] == [(CRITICAL, 1)]
    (cleared,) = board.update([], 3)
    assert (cleared.finding, cleared.cleared_us) == (worse, 3)
    assert board.as_value() == []


def test_alarm_that_returns_counts_on() -> None:
    board = AlarmBoard()
    for at_us in range(0, 6, 2):
        board.update([DEAD], at_us)
        board.update([], at_us + 1)
    board.update([DEAD, DISK], 9)
    assert [(one["id"], one["count"]) for one in board.as_value()] == [
        ("member_dead:us/b", 4),
        ("disk", 1),
    ]


@pytest.mark.slow
def test_lag_is_the_age_of_the_oldest_change_that_a_member_lacks() -> None:
    clock = LagClock()
    for second in range(10_000):
        clock.note({1: second + 1}, second * SECOND)
    now_us = 10_000 * SECOND
    assert clock.lag_us(VersionVector({1: 10_000}), now_us) == 0
    for lacking_s in (1, 30, 600, 5_000):
        lag_us = clock.lag_us(VersionVector({1: 10_000 - lacking_s}), now_us)
        assert lacking_s * 0.8 <= lag_us / SECOND <= lacking_s * 1.2 + 1
    assert len(clock._samples) <= 128


def test_idle_cluster_has_no_lag() -> None:
    clock = LagClock()
    clock.note({1: 1}, 0)
    clock.note({1: 1}, 60 * SECOND)
    assert clock.lag_us(VersionVector({1: 1}), 90 * SECOND) == 0
    assert clock.lag_us(VersionVector(), 90 * SECOND) == 90 * SECOND


def test_node_has_caught_up_once_it_holds_what_its_first_peers_held() -> None:
    start = CatchUp(0)
    start.update({1: 1}, [], SECOND, alone=False)
    assert not start.done
    start.update({1: 1}, [VersionVector({2: 5})], 2 * SECOND, alone=False)
    assert not start.done
    start.update({1: 1, 2: 5}, [VersionVector({2: 9})], 3 * SECOND, alone=False)
    assert start.done, "what was written since is ordinary lag"


def test_node_without_reachable_peers_serves_its_own_state() -> None:
    cut_off = CatchUp(0)
    cut_off.update({1: 1}, [], 11 * SECOND, alone=False)
    assert cut_off.done
    single = CatchUp(0)
    single.update({1: 1}, [], 0, alone=True)
    assert single.done


@pytest.mark.parametrize(
    ("hours_left", "severity"), [(24, None), (9, None), (7, WARNING), (-1, CRITICAL)]
)
def test_certificate_that_is_not_renewed_in_time_is_an_alarm(
    tmp_path: Path, hours_left: int, severity: str | None
) -> None:
    certificate, _ = write_certificate(tmp_path, "node")
    lifetime = read_lifetime(certificate)
    assert lifetime is not None
    # It lasts for two days.
    now_us = lifetime.end_us - hours_left * 3_600 * SECOND
    found = [finding.severity for finding in certificate_findings(lifetime, now_us)]
    assert found == [severity] * (severity is not None)


def test_file_without_a_certificate_has_no_lifetime(tmp_path: Path) -> None:
    assert read_lifetime(tmp_path / "absent.pem") is None
    (tmp_path / "empty.pem").touch()
    assert read_lifetime(tmp_path / "empty.pem") is None
