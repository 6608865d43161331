"""Windows by the time that events name, and by the days of a zone."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections import defaultdict
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from crdtmem import (
    CountBy,
    DayWindows,
    EventTime,
    InvalidValue,
    LastEvents,
    SessionWindows,
    SyncMemory,
    TimeWindows,
    Window,
    count_events,
    latest_per_key,
    open_calls,
)
from crdtmem.api.streams.views import Fold, view
from crdtmem.crdt.streams.event import Event
from crdtmem.crdt.text.timestamps import microseconds
from tests.api.streams.arriving import Arriving, event_at
from tests.support.inside import cluster, run
from tests.support.memories import fresh_url

AT = 1_774_776_600_000_000
"""2026-03-29T09:30:00Z"""
HOUR = 3_600_000_000
IN_MS = EventTime(unit="ms")


def naming(*values: Any, key: str = "") -> list[Event]:
    return [event_at(number, value=one, key=key, at_us=AT) for number, one in enumerate(values)]


@pytest.mark.parametrize(
    ("named", "expected"),
    [
        ("2026-03-29T09:30:00Z", AT),
        ("2026-03-29t09:30z", AT),
        (" 2026-03-29 09:30:00\n", AT),
        ("2026-03-29T11:30:00+02:00", AT),
        ("2026-03-29T04:00:00-0530", AT),
        ("2026-03-29 11:30:00+02", AT),
        ("2026-03-29 09:30:00 UTC", AT),
        ("2026-03-29 11:30:00 +0200 CEST", AT),
        ("2026-03-29T11:30+02:00[Europe/Berlin]", AT),
        ("20260329T093000Z", AT),
        ("2026-03-29T09:30:00.123456789Z", AT + 123_456),
        ("2026-03-29T09:30:00,5Z", AT + 500_000),
        ("2026-03-29T09:29:60Z", AT - 1),
        ("2026-03-29", AT - 19 * HOUR // 2),
        ("20260329", AT - 19 * HOUR // 2),
        ("1969-12-31T23:00:00Z", -HOUR),
        (b"2026-03-29T09:30:00Z", AT),
        (AT // 10**6, AT),
        (AT // 10**3, AT),
        (AT, AT),
        (AT * 10**3 + 999, AT),
        (1_774_776_600.1, AT + 100_000),
        ("1774776600000", AT),
        ("1.7747766e9", AT),
        (b"1774776600", AT),
    ],
)
def test_event_time_reads_times_as_programs_write_them(named: Any, expected: int) -> None:
    assert EventTime().of(*naming(named)) == expected


def test_event_time_is_none_for_a_malformed_time() -> None:
    malformed = [
        None, True, "", "soon", 0, -1, 20260329, float("nan"), float("inf"), 1e300, [AT], {},
        "03/04/2026", "2026-02-30", "2026-03-29T24:00:00Z", "2026-03-29T09:30+25:00", "9" * 5_000,
        "2026-03-29T09:30:00 EST", "0001-01-01T00:00:00Z", "9999-12-31T23:59:59Z", b"\xff",
    ]  # fmt: skip
    assert [EventTime().of(event) for event in naming(*malformed)] == [None] * len(malformed)


def test_event_time_finds_fields_and_headers() -> None:
    event = event_at(1, value={"order": {"placed": AT}, "a.b": AT, "n": 7}, headers={"t": AT})
    for time in (EventTime("order.placed"), EventTime("a.b"), EventTime(header="t")):
        assert time.of(event) == AT
    for time in (EventTime("order"), EventTime("n.m"), EventTime("t"), EventTime(header="n")):
        assert time.of(event) is None
    assert EventTime("n", unit="s").of(event) == 7_000_000


def test_event_time_reads_local_times_around_changes_of_the_clocks() -> None:
    time = EventTime(zone="Europe/Berlin")
    events = naming("2026-03-29 02:30", "2026-10-25 02:30", "2026-10-25 02:30+01:00")
    expected = ["2026-03-29T01:30Z", "2026-10-25T00:30Z", "2026-10-25T01:30Z"]
    assert list(map(time.of, events)) == list(map(microseconds, expected))


def test_event_without_a_usable_time_counts_at_its_publication_or_nowhere() -> None:
    events = naming(AT - HOUR, AT - HOUR - 1, AT + 1_000, AT + 1_001, "soon")
    limits: dict[str, Any] = {"max_late_ms": 3_600_000, "max_ahead_ms": 1}

    def counts(**more: Any) -> list[tuple[int, int]]:
        windows = TimeWindows(60_000, time=EventTime(**limits, **more))(None, events)
        return [(window.value, window.untimed) for window in windows]

    assert counts() == [(1, 0), (4, 3)]
    assert counts(otherwise="skip") == [(1, 0), (1, 0)]


@pytest.mark.parametrize(
    ("zone", "named", "day", "start", "hours"),
    [
        ("Europe/Berlin", "2026-03-28T23:00Z", "2026-03-29", "2026-03-28T23:00Z", 23),
        ("Europe/Berlin", "2026-10-25T22:59Z", "2026-10-25", "2026-10-24T22:00Z", 25),
        ("america/new_york", "2026-07-01", "2026-07-01", "2026-07-01T04:00Z", 24),
        ("+05:45", "2026-07-01T18:15Z", "2026-07-02", "2026-07-01T18:15Z", 24),
        ("Australia/Lord_Howe", "2023-10-01", "2023-10-01", "2023-09-30T13:30Z", 23.5),
        # Midnight is skipped, or comes twice.
        ("America/Sao_Paulo", "2018-11-04T12:00Z", "2018-11-04", "2018-11-04T03:00Z", 23),
        ("America/Havana", "2023-11-05T05:30Z", "2023-11-05", "2023-11-05T04:00Z", 25),
        # The clocks go back from 00:01 to 23:01.
        ("America/St_Johns", "2010-11-07T03:00Z", "2010-11-07", "2010-11-07T02:30Z", 25),
        # The next day is skipped.
        ("Pacific/Apia", "2011-12-30T09:59Z", "2011-12-29", "2011-12-29T10:00Z", 24),
        ("Pacific/Apia", "2011-12-30T10:00Z", "2011-12-31", "2011-12-30T10:00Z", 24),
    ],
)
def test_day_window_lasts_from_one_local_midnight_to_the_next(
    zone: str, named: str, day: str, start: str, hours: float
) -> None:
    (window,) = DayWindows(zone, time=EventTime())(None, naming(named))
    start_us = microseconds(datetime.fromisoformat(start))
    assert (window.day, window.start, window.end - start_us) == (day, start_us, hours * HOUR)


def test_zones_are_found_on_a_machine_without_their_rules() -> None:
    program = "import crdtmem; crdtmem.DayWindows('Asia/Kathmandu')"
    subprocess.run(
        [sys.executable, "-c", program], env=os.environ | {"PYTHONTZPATH": ""}, check=True
    )


TIMES = st.lists(st.tuples(st.integers(-30, 30), st.sampled_from("ab")), max_size=25)


def in_parts(fold: Fold[Any], events: list[Event], size: int) -> Any:
    state = fold(None, ())
    for first in range(0, len(events), size):
        state = fold(state, events[first : first + size])
    return state


@given(times=TIMES, size=st.integers(1, 25), keep=st.integers(2, 8))
def test_kept_time_windows_have_all_their_events_however_late(
    times: list[tuple[int, str]], size: int, keep: int
) -> None:
    events = [event_at(number, value=at, key=key) for number, (at, key) in enumerate(times)]
    parts = defaultdict(list)
    for event in events:
        for start in range(-40, 40, 4):
            if start <= event.value < start + 6:
                parts[start * 1_000, event.key].append(event)
    expected = [Window(key, at, at + 6_000, part) for (at, key), part in sorted(parts.items())]
    windows = TimeWindows(6, 4, time=IN_MS, keep=keep, fold=LastEvents(99))
    starts = sorted({window.start for window in expected})[-keep:]
    assert list(in_parts(windows, events, size)) == [one for one in expected if one.start in starts]


@pytest.mark.sampled
@pytest.mark.parametrize(
    "windows",
    [TimeWindows(60_000), DayWindows("UTC"), SessionWindows(9), SessionWindows(9, time=IN_MS)],
)
def test_windows_of_more_keys_than_keep_have_all_events(windows: Any) -> None:
    events = [event_at(number, value=7, key=str(number % 1_100)) for number in range(2_200)]
    assert [one.value for one in in_parts(windows, events, 1_000)] == [2] * 1_100


def test_view_raises_until_an_event_names_a_time() -> None:
    stream, kept = Arriving(naming({"plcaed": AT}, {"placed": AT}, "other"), 1), {}

    def untimed(**more: Any) -> int:
        windows = TimeWindows(60_000, time=EventTime("placed", **more))
        return sum(one.untimed for one in asyncio.run(view(kept, windows, stream.read)))

    assert untimed() == 0
    stream.here = 1
    for _ in range(2):
        with pytest.raises(InvalidValue, match=r"no event .* in its field 'placed'"):
            untimed()
    assert untimed(otherwise="published") == 1
    for stream.here in (2, 3):
        assert untimed() == stream.here - 1


@given(
    times=TIMES,
    size=st.integers(1, 25),
    fold=st.sampled_from([count_events, CountBy("key"), LastEvents(3), latest_per_key]),
)
def test_sessions_of_named_times_are_those_of_the_sorted_events(
    times: list[tuple[int, str]], size: int, fold: Fold[Any]
) -> None:
    events = [event_at(number, value=at, key=key) for number, (at, key) in enumerate(times)]
    parts: list[list[Event]] = []
    for event in sorted(events, key=lambda one: (one.key, one.value)):
        if not parts or parts[-1][-1].key != event.key or event.value - parts[-1][-1].value > 5:
            parts.append([])
        parts[-1].append(event)
    expected = [
        Window(part[0].key, part[0].value * 1_000, part[-1].value * 1_000,
               fold(None, [event for event in events if event in part]))
        for part in sorted(parts, key=lambda part: (part[-1].value, part[0].key))
    ]  # fmt: skip
    assert list(in_parts(SessionWindows(5, time=IN_MS, fold=fold), events, size)) == expected


@given(times=TIMES, keep=st.integers(1, 3), first=st.integers(0, 25))
@example(times=[(0, "a"), (10, "a"), (5, "a")], keep=1, first=2)
def test_kept_sessions_are_whole_when_a_late_event_links_a_dropped_one(
    times: list[tuple[int, str]], keep: int, first: int
) -> None:
    events = [event_at(number, value=at, key=key) for number, (at, key) in enumerate(times)]
    stream, kept = Arriving(events, 4), {}
    for here in min(first, len(events)), len(events):
        stream.here = here
        every = SessionWindows(5, time=IN_MS)(None, events[:here])
        last = [w for key in "ab" for w in [one for one in every if one.key == key][-keep:]]
        found = asyncio.run(view(kept, SessionWindows(5, time=IN_MS, keep=keep), stream.read))
        assert found == tuple(one for one in every if one in last)


def test_sessions_that_an_event_links_are_joined_by_the_callers_function() -> None:
    def values(state: list[int] | None, events: Any) -> list[int]:
        return [*(state or ()), *[event.value for event in events]]

    sessions = SessionWindows(5, time=IN_MS, fold=values, merge=lambda one, other: one + other)
    assert sessions(None, naming(10, 0, 5)) == (Window("", 0, 10_000, [0, 10, 5]),)


def test_event_that_names_an_old_time_raises_the_revision_of_its_window_alone() -> None:
    stream, kept = Arriving(naming(1, 11, 2, 21, 3, 4), 100), dict[Any, Any]()

    def revisions(here: int) -> list[tuple[int, int]]:
        stream.here = here
        windows = asyncio.run(view(kept, TimeWindows(10, time=IN_MS), stream.read))
        return [(window.value, window.revision) for window in windows]

    assert revisions(2) == [(1, 0), (1, 0)]
    assert revisions(3) == revisions(3) == [(2, 1), (1, 0)]
    assert revisions(4) == [(2, 1), (1, 0), (1, 0)]
    assert revisions(6) == [(4, 2), (1, 0), (1, 0)]


@pytest.mark.parametrize(
    "make",
    [
        lambda: DayWindows("Europe/Atlantis"),
        lambda: DayWindows("Europe"),
        lambda: DayWindows("../zones"),
        lambda: DayWindows(""),
        lambda: DayWindows(None),  # type: ignore[arg-type]
        lambda: TimeWindows(1, time="placed"),  # type: ignore[arg-type]
        lambda: SessionWindows(1, time=IN_MS, fold=open_calls),
        lambda: EventTime("placed", header="placed"),
        lambda: EventTime(unit="days"),  # type: ignore[arg-type]
        lambda: EventTime(otherwise="raise"),  # type: ignore[arg-type]
        lambda: EventTime(max_late_ms=-1),
        lambda: EventTime(zone="+24:00"),
    ],
)
def test_malformed_time_or_zone_of_a_view_is_refused(make: Any) -> None:
    with pytest.raises(InvalidValue):
        make()


def test_day_windows_without_a_named_time_use_that_of_the_publication() -> None:
    with SyncMemory.open(fresh_url()) as memory:
        stream = memory.space("a").stream("s")
        stream.publish(1)
        (window,) = stream.view(DayWindows("Asia/Tokyo"))
        assert window.start <= stream.read().events[0].at_us < window.end


def test_day_windows_are_equal_in_all_regions(tmp_path: Path) -> None:
    days = DayWindows("Europe/Berlin", time=EventTime("placed", otherwise="skip"), by="")
    placed = ["2026-03-30", "2026-03-28T23:30Z", AT // 1_000, None, "2026-03-28 23:30", AT / 1e6]

    async def scene() -> None:
        async with cluster(tmp_path, 2) as nodes:
            streams = [node.memory.space("shop").stream("orders") for node in nodes]
            for number, time in enumerate(placed):
                await streams[number % 2].publish({"placed": time})
                await streams[number % 2].view(days)
            for node, other, stream in zip(nodes, nodes[::-1], streams, strict=True):
                await node.memory.wait_for(await other.memory.joined(), timeout_ms=3_600_000)
                counts = [(window.day, window.value) for window in await stream.view(days)]
                assert counts == [("2026-03-28", 1), ("2026-03-29", 3), ("2026-03-30", 1)]

    run(scene)
