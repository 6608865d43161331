"""A backlog raises an alarm if it stalls or is outrun, and never only because it is old."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import pytest

from crdtmem.node.health.backlog import Backlog, Course, Sample
from crdtmem.replication.session import certain_offset_us

S = 1_000_000
MBIT = 125_000
Writes = Callable[[int], list[int]]


def courses(
    seconds: int, writes: Writes, rate: Callable[[int], int], *, at_sender: bool, **how: bool
) -> list[Course]:
    """Send the writes of each second, given by their sizes, over a link; return each course."""
    backlog, queue, found = Backlog(), deque(), []
    carried = written = 0
    for at in range(seconds):
        for size in writes(at):
            written += size
            queue.append((at, written))
        carried = min(written, carried + rate(at))
        while queue and queue[0][1] <= carried:
            queue.popleft()
        lag_us = (at - queue[0][0]) * S if queue else 0
        probes = 60 * at
        sample = Sample(
            at * S, lag_us, len(queue), carried + probes, written if at_sender else None
        )
        backlog.note(sample)
        found.append(backlog.course(**how))
    return found


both_ends = pytest.mark.parametrize("at_sender", [True, False], ids=["sender", "receiver"])

BURSTS: dict[str, Writes] = {
    "one value": lambda at: [30_000_000] * (at == 0),
    "small writes behind a blob": lambda at: [1_000_000] * 30 if at == 0 else [300] * 3,
    "import, then few writes": lambda at: [100_000] * 100 if at < 3 else [300] * 2,
    "second burst": lambda at: [1_000_000] * 15 * (at in (0, 70)),
    "just below the link": lambda at: [10_000] * (1_000 if at == 0 else 11),
}


@both_ends
@pytest.mark.parametrize("name", BURSTS)
def test_backlog_that_will_end_is_arriving(name: str, at_sender: bool) -> None:
    assert set(courses(260, BURSTS[name], lambda _: MBIT, at_sender=at_sender)) == {Course.ARRIVING}


@both_ends
@pytest.mark.parametrize("times", [1.5, 3, 5])
def test_steady_writes_beyond_the_link_outrun_it(times: float, at_sender: bool) -> None:
    size = int(times * MBIT / 10)
    found = courses(240, lambda at: [size] * 10 * (at < 150), lambda _: MBIT, at_sender=at_sender)
    assert set(found[65:150]) == {Course.OUTRUN}
    assert found[-1] is Course.ARRIVING


@both_ends
def test_backlog_stalls_when_only_probes_pass_and_recovers(at_sender: bool) -> None:
    rate = lambda at: 0 if 20 <= at < 100 else MBIT  # noqa: E731
    found = courses(110, BURSTS["one value"], rate, at_sender=at_sender)
    assert set(found[:44] + found[100:]) == {Course.ARRIVING}
    assert set(found[45:100]) == {Course.STALLED}


def test_backlog_on_another_link_stalls_after_ten_minutes_unless_it_shrinks() -> None:
    found = courses(620, BURSTS["one value"], lambda _: 0, at_sender=True, is_elsewhere=True)
    assert found.index(Course.STALLED) == pytest.approx(602, abs=5)
    shrinking = Backlog()
    for at in range(0, 1_000, 2):
        shrinking.note(Sample(at * S, at * S, 2_000 - at))
    assert shrinking.course(is_elsewhere=True) is Course.ARRIVING
    assert shrinking.course() is Course.STALLED


def test_sleep_of_this_process_is_no_stall() -> None:
    backlog = Backlog()
    backlog.note(Sample(0, S, 1))
    backlog.note(Sample(3_600 * S, 3_601 * S, 1))
    assert backlog.course() is Course.ARRIVING


@pytest.mark.parametrize("sign", [1, -1])
def test_queue_of_a_full_link_is_no_clock_skew(sign: int) -> None:
    assert certain_offset_us(sign * 3 * S, 80_000) == sign * 3 * S
    assert abs(certain_offset_us(sign * 2 * S, 4 * S)) <= 200_000
    assert abs(certain_offset_us(sign * 5 * S, 4 * S)) >= 3 * S
