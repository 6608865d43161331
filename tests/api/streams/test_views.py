"""Views and windows: equal events give equal values, in whatever order and parts they arrive."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem import (
    CountBy,
    DayWindows,
    EventTime,
    InvalidValue,
    LastEvents,
    Memory,
    SessionWindows,
    SyncMemory,
    TimeWindows,
    TopicWindows,
    count_events,
    latest_per_key,
    open_calls,
)
from crdtmem.api.streams.views import Fold, view
from crdtmem.api.taken_back import without_undone
from crdtmem.crdt.codec import pack
from crdtmem.crdt.entries import SEQUENCE_MASK, Dot
from crdtmem.crdt.streams.event import Event, decode_event
from crdtmem.membership.eviction import Evictions
from tests.api.streams.arriving import Arriving, event_at, place, recorded_runs
from tests.support.inside import cluster, run
from tests.support.memories import fresh_url, with_memory
from tests.support.waiting import eventually

NAMED = EventTime(header="time", unit="ms", otherwise="published")

FOLDS: list[Fold[Any]] = [
    latest_per_key,
    open_calls,
    count_events,
    CountBy("kind"),
    LastEvents(3),
    TimeWindows(4),
    TimeWindows(6, 4, keep=2, by=""),
    TimeWindows(9, 2, fold=LastEvents(2)),
    SessionWindows(3, keep=3),
    SessionWindows(2, fold=open_calls, by="region"),
    TopicWindows(keep=4, fold=latest_per_key),
    TimeWindows(6, 4, keep=3, time=NAMED, fold=LastEvents(2)),
    DayWindows("UTC", keep=3, time=NAMED),
    SessionWindows(3, keep=3, time=NAMED, fold=LastEvents(2)),
    TopicWindows(keep=4, time=NAMED),
]


def replayed(fold: Fold[Any], events: list[Event]) -> Any:
    if isinstance(fold, SessionWindows) and fold.time is not None:
        # A late event may link a dropped session, so the expected ones are the last of all.
        every = replace(fold, keep=len(events) + 1)(None, sorted(events, key=place))
        return tuple(w for w in every if w in [o for o in every if o.key == w.key][-fold.keep :])
    return fold(fold(None, ()), sorted(events, key=place))


@st.composite
def arrivals(draw: st.DrawFn) -> list[Event]:
    """Events of three replicas, each in its own order, in an order of arrival."""
    orders = dict.fromkeys((1, 2, 3), 0)
    sequences = dict.fromkeys(orders, 0)
    events: list[Event] = []
    for replica in draw(st.lists(st.sampled_from(list(orders)), max_size=40)):
        orders[replica] += draw(st.integers(0, 4))
        sequences[replica] += draw(st.integers(1, 2))
        own = [event.dot for event in events if event.region == str(replica)]
        answers = draw(st.sampled_from(["", *own]))
        at_us = 1_000 * max(0, orders[replica] + draw(st.integers(-2, 2)))
        events.append(
            Event(
                value=len(events),
                kind="result" if answers else draw(st.sampled_from(["call", "note"])),
                key=draw(st.sampled_from("ab")),
                headers={
                    "topic": draw(st.sampled_from(["trip", ["food"]])),
                    "time": draw(st.none() | st.integers(-20, 20)),
                },
                answers=answers,
                dot=str(Dot(replica, sequences[replica])),
                author="",
                region=str(replica),
                at_us=at_us,
                order=orders[replica],
            )
        )
    return events


@pytest.mark.deep
@pytest.mark.parametrize("fold", FOLDS, ids=lambda fold: getattr(fold, "__name__", None))
@given(events=arrivals(), data=st.data())
def test_view_in_any_order_of_arrival_equals_a_replay(
    fold: Fold[Any], events: list[Event], data: st.DataObject
) -> None:
    stream = Arriving(events, data.draw(st.integers(1, 9), label="events of a page"))
    kept: dict[Any, Any] = {}

    async def scene() -> None:
        for here in sorted(
            data.draw(st.sets(st.integers(0, len(events))), label="cuts") | {len(events)}
        ):
            stream.here = here
            assert await view(kept, fold, stream.read) == replayed(fold, events[:here])

    asyncio.run(scene())


@pytest.mark.slow
def test_view_after_a_late_event_reads_only_what_came_since() -> None:
    events = [event_at(2 * number) for number in range(10_000)]
    events.insert(9_900, event_at(19_701, 2))
    stream = Arriving(events, 100)
    kept: dict[Any, Any] = {}

    async def scene() -> None:
        for stream.here in (5_000, 9_000, 9_800, 9_890, 9_900):
            await view(kept, count_events, stream.read)
        stream.handed_out = 0
        stream.here += 1
        assert await view(kept, count_events, stream.read) == 9_901
        assert stream.handed_out < 250
        assert len(kept[count_events][1]) <= 15

    asyncio.run(scene())


@given(events=arrivals(), data=st.data())
def test_last_events_with_undos_equal_a_replay(events: list[Event], data: st.DataObject) -> None:
    for number, event in enumerate(events):
        earlier = [one.dot for one in events[:number] if one.order < event.order]
        if target := data.draw(st.just("") | st.sampled_from(["", *earlier])):
            events[number] = replace(event, kind="undo", value=None, headers={"undoes": target})
    stream, fold = Arriving(events, data.draw(st.integers(1, 9))), LastEvents(3)
    stream.unstable = data.draw(st.integers(0, 3))
    kept: dict[Any, Any] = {}

    async def scene() -> None:
        for stream.here in sorted(data.draw(st.sets(st.integers(0, len(events)))) | {len(events)}):
            expected = replayed(fold, without_undone(events[: stream.here]))
            assert await view(kept, fold, stream.read) == expected
            assert await view({}, fold, stream.read) == expected

    asyncio.run(scene())


def test_last_events_of_a_long_stream_read_only_its_end() -> None:
    # The backlog of a second region arrives last, and sorts first.
    events = [event_at(n) for n in range(500, 5_000)] + [event_at(n, 2) for n in range(500)]
    stream = Arriving(events, 100)
    stream.here, stream.unstable = len(events), 5
    last = asyncio.run(view({}, LastEvents(20), stream.read))
    assert [event.value for event in last] == list(range(4_980, 5_000))
    assert stream.handed_out == 1 + 20 + 5


def test_last_events_follow_cuts_and_undos_of_a_store() -> None:
    with SyncMemory.open(fresh_url()) as memory:
        kept = memory.space("a").stream("s")

        def last() -> list[int]:
            anew = memory.space("a").stream("s").view(LastEvents(2))
            assert kept.view(LastEvents(2)) == anew
            return [event.value for event in anew]

        assert last() == []
        made = [kept.publish(number) for number in range(6)]
        assert last() == [4, 5]
        for one in made[3:]:
            kept.publish(None, kind="undo", undoes=one.dot)
        assert last() == [1, 2]
        kept.cut(made[1].context)
        assert last() == [2]
        kept.cut(kept.end())
        assert last() == []


def test_backlog_of_a_region_is_not_folded_again_for_each_page() -> None:
    events = [event_at(number, replica) for replica in (1, 2, 3) for number in range(2_000)]
    stream = Arriving(events, 100)
    stream.here = len(events)
    assert asyncio.run(view({}, count_events, stream.read)) == 6_000
    assert stream.handed_out < 5 * 6_000


def test_late_event_raises_the_revision_of_its_window_alone() -> None:
    windows = TimeWindows(1)
    times = [100, 900, 1_100, 2_500, 500, 2_600, 1_200]
    late = {500, 1_200}
    events = [event_at(at, 2 if at in late else 1) for at in times]
    stream = Arriving(events, 100)
    kept: dict[Any, Any] = {}

    async def revisions(here: int) -> list[tuple[int, int]]:
        stream.here = here
        return [(one.value, one.revision) for one in await view(kept, windows, stream.read)]

    async def scene() -> None:
        assert await revisions(4) == [(2, 0), (1, 0), (1, 0)]
        assert await revisions(5) == [(3, 1), (1, 0), (1, 0)]
        assert await revisions(6) == [(3, 1), (1, 0), (2, 0)]
        assert await revisions(7) == [(3, 1), (2, 1), (2, 0)]

    asyncio.run(scene())


def test_change_of_a_returned_value_leaves_the_view_as_it_is() -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        await stream.publish(1, key="k")
        (await stream.view(latest_per_key)).clear()
        assert list(await stream.view(latest_per_key)) == ["k"]

    with_memory(fresh_url(), scene)


def test_view_and_summary_go_on_after_a_cut() -> None:
    def numbers(former: list[int] | None, events: list[Event]) -> list[int]:
        return [*(former or ()), *[event.value for event in events]]

    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        assert await stream.view(count_events) == 0
        cursors = []
        for number in range(6):
            await stream.publish(number)
            cursors.append(await stream.end())
        assert await stream.view(count_events) == 6
        await stream.cut(cursors[1])
        assert await stream.view(count_events) == 4
        assert (await stream.summary(numbers)).value == [2, 3, 4, 5]
        for number in range(6, 9):
            await stream.publish(number)
            cursors.append(await stream.end())
        await stream.cut(cursors[6])
        assert await stream.view(count_events) == 2
        assert (await stream.summary(numbers)).value == [2, 3, 4, 5, 7, 8]
        await stream.cut(cursors[8])
        assert await stream.view(count_events) == 0
        assert (await stream.summary(numbers)).events == 6

    with_memory(fresh_url(), scene)


def test_view_is_empty_after_a_cut_of_the_only_event() -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        await stream.publish(1)
        assert await stream.view(count_events) == 1
        await stream.cut(await stream.end())
        assert await stream.view(count_events) == 0

    with_memory(fresh_url(), scene)


def test_view_forgets_events_that_were_quarantined_with_their_replica() -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        made = [await stream.publish(number) for number in range(4)]
        assert await stream.view(count_events) == 4
        last = made[1].first & SEQUENCE_MASK
        memory.engine.epoch.settled[memory.replica_id] = last
        memory.runtime.store.read_events(
            lambda table: table.remove_from(memory.replica_id, last + 1)
        )
        assert await stream.view(count_events) == 2

    with_memory(fresh_url(), scene)


def test_view_forgets_quarantined_events_before_their_cut_is_final(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # A lone member needs no vote, and would make the cut final at once.
    monkeypatch.setattr(Evictions, "_settle", lambda *_: [])

    async def scene(memory: Memory) -> None:
        stream, old = memory.space("a").stream("s"), memory.engine
        made = [await stream.publish(number) for number in range(4)]
        assert await stream.view(count_events) == 4
        assert len(await stream.view(LastEvents(3))) == 3
        cursor = await stream.end()
        cut = {old.replica_id: made[1].first & SEQUENCE_MASK}
        memory.runtime.apply(old.membership.retire("a test", cut))
        await eventually(lambda: memory.engine is not old, "a new engine")
        assert await stream.view(count_events) == 2
        assert [event.value for event in await stream.view(LastEvents(3))] == [0, 1]
        # The events may still come back, and a consumer has had them.
        assert (await stream.read(after=cursor)).cursor == cursor

    with_memory(fresh_url(), scene)


def test_stream_keeps_the_states_of_the_last_views_only() -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        await stream.publish(1)
        for count in range(1, 40):
            assert len(await stream.view(LastEvents(count))) == 1
        assert len(stream._views) == 16

    with_memory(fresh_url(), scene)


@pytest.mark.parametrize(
    "make",
    [
        lambda: LastEvents(0),
        lambda: CountBy("value"),  # type: ignore[arg-type]
        lambda: TimeWindows(0),
        lambda: TimeWindows(10, 20),
        lambda: TimeWindows(86_400_000, 1),
        lambda: SessionWindows(-1),
        lambda: TopicWindows(by="topic"),  # type: ignore[arg-type]
        lambda: SessionWindows(1, keep=0),
    ],
)
def test_malformed_view_is_refused(make: Any) -> None:
    with pytest.raises(InvalidValue):
        make()


def test_view_that_is_no_function_and_summary_of_no_events_are_refused() -> None:
    with SyncMemory.open(fresh_url()) as memory:
        stream = memory.space("a").stream("s")
        with pytest.raises(InvalidValue, match="expected a view"):
            stream.view("latest")  # type: ignore[arg-type]
        with pytest.raises(InvalidValue):
            stream.summary(lambda former, events: "", every=0)


# ------------------------------------------------------------------ summaries


def test_summary_gets_each_event_once_and_is_continued_elsewhere(tmp_path: Path) -> None:
    def joined(former: str | None, events: list[Event]) -> str:
        return " ".join([*([former] if former else []), *[str(event.value) for event in events]])

    async def scene() -> None:
        async with cluster(tmp_path, 2) as nodes:
            here, there = [node.memory for node in nodes]
            notes = here.space("team").stream("notes")
            for number in range(3):
                await notes.publish(number)
            first = await notes.summary(joined)
            assert (first.value, first.events, first.covers) == ("0 1 2", 3, await notes.end())
            await there.wait_for(await here.joined(), timeout_ms=20_000)
            notes = there.space("team").stream("notes")
            assert await notes.summary(joined) == first
            await notes.publish(3)
            assert await notes.summary(joined, every=2) == first
            await notes.publish(4)
            assert (await notes.summary(joined, every=2)).value == "0 1 2 3 4"
            assert (await notes.summary(joined, version="b")).value == "0 1 2 3 4"

    run(scene)


@pytest.mark.slow
def test_summary_by_a_coroutine_function_and_without_await() -> None:
    async def numbers(former: int | None, events: list[Event]) -> int:
        return (former or 0) + sum(event.value for event in events)

    with SyncMemory.open(fresh_url()) as memory:
        stream = memory.space("a").stream("s")
        for number in range(250):
            stream.publish(number)
        assert stream.summary(numbers).value == sum(range(250))
        assert stream.view(count_events) == 250


# ------------------------------------------------------------------ prompts


def test_assembled_prompt_has_the_last_events_in_half_of_its_budget() -> None:
    with SyncMemory.open(fresh_url()) as memory:
        space = memory.session(author="ada").space("a")
        space.facts.add("Alice cannot eat nuts.")
        space.facts.add("Alice likes mountains. " * 20)
        stream = space.stream("s")
        for number in range(30):
            stream.publish({"step": number}, kind="call")
        events = stream.view(LastEvents(20))
        for budget in (1, 10, 40, 100, 200):
            made = space.facts.assemble(
                "What can Alice eat?", budget_tokens=budget, events=events, everybody=True
            )
            assert made.tokens == -(-len(made.text) // 4) <= budget
            assert made.events == events[len(events) - len(made.events) :]
            assert len(made.text.splitlines()) == len(made.facts) + len(made.events)
        assert 5 < len(made.events) < 20
        assert str(made.facts[0]) == "Alice cannot eat nuts."
        assert made.text.splitlines()[-1].startswith('- {"step": 29} (call, ada, 20')


# ------------------------------------------------------------------ recorded runs


async def publish_run(memory: Memory, messages: list[dict[str, Any]]) -> None:
    """Publish the messages of a run; each call of a tool, and its answer, is an event."""
    stream = memory.space("airline").stream("runs")
    calls: dict[str, str] = {}
    for message in messages:
        key = str(message["run"])
        topic = {"topic": message["role"]}
        for call in message.get("tool_calls") or ():
            made = await stream.publish(call["name"], kind="call", key=key, headers=topic)
            calls[call["id"]] = made.dot
        if message["role"] == "tool":
            answers = calls[message["tool_call_id"]]
            await stream.publish("", kind="result", key=key, headers=topic, answers=answers)
        elif message.get("content"):
            text = message["content"][:200]
            await stream.publish(text, kind=message["role"], key=key, headers=topic)


@pytest.mark.deep
def test_views_of_recorded_runs_equal_a_calculation_from_their_source(
    shared_data: Path, tmp_path: Path
) -> None:
    runs = recorded_runs(shared_data, 30)
    kinds: Counter[str] = Counter()
    turns: dict[str, list[str]] = defaultdict(list)
    for message in (message for messages in runs for message in messages):
        calls = len(message.get("tool_calls") or ())
        kinds["call"] += calls
        if message["role"] == "tool":
            kinds["result"] += 1
        elif message.get("content"):
            kinds[message["role"]] += 1
        if calls or message["role"] == "tool" or message.get("content"):
            turns[str(message["run"])].append(message["role"])
    changes = sum(1 + sum(a != b for a, b in pairwise(roles)) for roles in turns.values())

    async def scene() -> None:
        async with cluster(tmp_path, 3) as nodes:
            memories = [node.memory for node in nodes]
            streams = [memory.space("airline").stream("runs") for memory in memories]

            async def publish(number: int) -> None:
                for messages in runs[number::3]:
                    await publish_run(memories[number], messages)
                    await streams[number].view(latest_per_key)

            await asyncio.gather(*map(publish, range(3)))
            for memory in memories:
                for other in memories:
                    await memory.wait_for(await other.joined(), timeout_ms=20_000)
            topics = TopicWindows(keep=10_000)
            for fold in (latest_per_key, open_calls, LastEvents(20), topics, TimeWindows(50)):
                values = [await stream.view(fold) for stream in streams]
                assert values[0] == values[1] == values[2]
            assert await streams[0].view(CountBy("kind")) == kinds
            assert (await streams[1].view(latest_per_key)).keys() == turns.keys()
            assert len(await streams[2].view(topics)) == changes
            assert len(await streams[0].view(open_calls)) == kinds["call"] - kinds["result"]

    run(scene)


@pytest.mark.parametrize("first_order", [1, 25])
def test_last_events_drop_a_copy_whose_original_arrives_late(first_order: int) -> None:
    def stored(replica: int, order: int, operation: bytes | None = None) -> Event:
        return decode_event(replica, order, pack((order, order, "", "", operation, (order,))))

    copy, original = stored(1, 30, b"retried"), stored(2, first_order, b"retried")
    before = [stored(1, 5), stored(1, 10), stored(1, 20), copy]
    stream, kept = Arriving([*before, original], 100), dict[Any, Any]()
    stream.here = len(before)
    assert asyncio.run(view(kept, LastEvents(2), stream.read)) == before[-2:]
    # A node that has the original hides the copy.
    del stream.events[before.index(copy)]
    expected = replayed(LastEvents(2), [*before[:-1], original])

    assert asyncio.run(view(kept, LastEvents(2), stream.read)) == expected
