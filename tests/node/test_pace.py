"""A transfer is given up by silence or by too low a rate, and slow frames hold up no others."""

from __future__ import annotations

from collections.abc import Callable

import click
import pytest
from click.testing import CliRunner

from crdtmem.cli.base import given_bound, node_options
from crdtmem.node.pace import CHECK_S, Pace
from crdtmem.runtime.admission import AdmissionControl, Bounds

_MIB = 1024 * 1024


def given_up_at(count_at: Callable[[float], float]) -> float | None:
    """Return the second at which a transfer ends, with a time-out of 10 s and 1,000 bytes/s."""
    pace, times = Pace(10.0, 1_000, 0.0), (step * CHECK_S for step in range(1, 4_000))
    return next((now_s for now_s in times if not pace.is_kept(now_s, int(count_at(now_s)))), None)


@pytest.mark.parametrize(
    ("count_at", "expected_s"),
    [
        pytest.param(lambda _: 0, 10.25, id="silent"),
        pytest.param(lambda now_s: 1_000 * now_s, None, id="least rate"),
        pytest.param(lambda now_s: 9_000 * (now_s // 9), None, id="bursts"),
        pytest.param(lambda now_s: 500 * now_s, 20.25, id="half the rate"),
        pytest.param(lambda now_s: 1e6 * min(now_s, 100), 110.25, id="silent after much"),
    ],
)
def test_pace_ends_by_silence_or_below_the_least_rate(count_at, expected_s) -> None:
    assert given_up_at(count_at) == expected_s


def test_pace_does_not_count_a_pause_of_the_node() -> None:
    pace = Pace(1.0, 1_000, 0.0)
    assert pace.is_kept(60.0, 0)
    assert not pace.is_kept(61.1, 0)


def test_slow_frames_leave_the_budget_to_others_up_to_their_own_limit() -> None:
    admission = AdmissionControl(Bounds(in_flight_bytes=8 * _MIB))
    admission.sample(0, 0)
    admission.sample(1_000_000, 0)
    *slow, other = [admission.share() for _ in range(4)]
    for share, fits in zip(slow, (True, True, False), strict=True):
        assert share.room_for(4 * _MIB)
        share.hold(1, 4 * _MIB)
        assert not other.room_for(_MIB)
        share.note_slow(4 * _MIB)
        assert other.room_for(_MIB) == fits
    slow[0].leave()
    slow[2].note_slow(4 * _MIB)
    assert other.room_for(_MIB)
    slow[1].note_slow(0)
    assert not other.room_for(_MIB)
    assert (admission.size_bytes, admission.slow_bytes) == (8 * _MIB, 4 * _MIB)


@pytest.mark.parametrize(
    ("words", "bound"), [([], None), (["--timeout-ms=10s"], 10_000), (["--timeout-ms=5"], 5)]
)
def test_command_has_a_bound_only_if_the_user_names_one(words: list[str], bound: int) -> None:
    @click.command()
    @node_options
    def command(timeout_ms: int, **_: object) -> None:
        click.echo(repr(given_bound(timeout_ms)))

    assert CliRunner().invoke(command, words).output == f"{bound}\n"
