"""Tests the report and the picture of a run."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from crdtmem import AgentMemory, ConditionFailed, connect_sync
from crdtmem.testing import Fault, Regions, Schedule, Turn, report, save_picture
from tests.support.waiting import pass_virtual_time


@pytest.fixture
def regions() -> Iterator[Regions]:
    with Regions("eu", "us", seed=7) as running:
        yield running


@pytest.fixture(params=["embedded", "client"])
def memories(request, regions):
    if request.param == "embedded":
        return {name: regions.sync(name) for name in regions}
    return {name: connect_sync(regions.url(name)) for name in regions}


def lines_of(regions: Regions) -> list[str]:
    text = re.sub(r"  \(test_reports.py:\d+\)", "", report(regions))
    return [line.rpartition(" s  ")[2].strip() for line in text.splitlines()]


def test_report_names_the_write_that_a_stale_read_has_missed(regions, memories):
    regions.cut("eu")
    memories["eu"].space("s").put("seat", "Ann")
    memories["eu"].space("s").put("other", 1)
    memories["us"].space("s").get("seat")
    assert lines_of(regions) == [
        "Regions('eu', 'us', seed=7)",
        "cut('eu')",
        "eu wrote s['seat'] = 'Ann'",
        "eu wrote s['other'] = 1",
        "us read s['seat'] and got None",
        "without seeing that eu wrote s['seat'] = 'Ann'",
    ]


def test_each_call_names_the_line_of_the_application(regions, memories):
    space = memories["eu"].space("s")
    space.put("a", 1)
    space.tasks.add("report")
    numbers = [int(one) for one in re.findall(r"\(test_reports.py:(\d+)\)", report(regions))]
    source = Path(__file__).read_text(encoding="utf-8").splitlines()
    called = [source[number - 1].strip() for number in numbers]
    assert called == ['space.put("a", 1)', 'space.tasks.add("report")']


def test_write_that_arrived_over_one_way_cut_is_not_missed(regions, memories):
    regions.cut("us", one_way=True)
    memories["eu"].space("s").put("a", 1)
    regions.advance(500)
    memories["us"].space("s").put("a", 2)
    assert lines_of(regions)[1:] == [
        "cut('us', one_way=True)",
        "eu wrote s['a'] = 1",
        "us wrote s['a'] = 2",
    ]


def test_search_of_a_space_names_a_missed_fact(regions, memories):
    regions.cut("eu")
    memories["eu"].space("s").facts.add("Ann flies")
    memories["us"].space("s").facts.get_all(everybody=True)
    assert lines_of(regions)[-1] == "without seeing that eu called Facts.add('Ann flies')"


@pytest.mark.sampled
def test_report_of_long_run_stays_short_and_keeps_its_early_miss(regions, memories):
    for number in range(20):
        regions.cut("eu")
        for name in regions:
            memories[name].space("s").put(f"{name} {number}" if number else "k", "long\n" * 1_000)
    lines = lines_of(regions)
    assert len(lines) == 1 + 10 + 20 + 1 + 2
    assert lines[3].startswith("without seeing that eu wrote s['k']")
    assert lines[-2:] == ["Further calls: 20.", "Earlier faults: 10."]
    assert max(map(len, lines)) < 200


def test_calls_are_described_in_the_words_of_the_api(regions, memories):
    space = memories["eu"].space("s")
    space.put("r", {"a": [1]})
    space.delete("r")
    space.set("set").add(7)
    space.set("set").remove(7)
    space.map("map").set(["a", "b"], 2)
    space.flag("flag").enable()
    space.log("log").append("x")
    space.counter("n").increment(2)
    space.counter("n").get()
    with memories["eu"].transaction() as batch:
        batch.space("s").counter("n").decrement(1)
        batch.space("s").put("r", 3)
    space.facts.add("Ann flies")
    assert lines_of(regions)[1:] == [
        "eu wrote s['r'] = {'a': [1]}",
        "eu deleted s['r']",
        "eu added 7 to s['set']",
        "eu removed 7 from s['set']",
        "eu wrote s['map']['a']['b'] = 2",
        "eu enabled s['flag']",
        "eu appended 'x' to s['log']",
        "eu incremented s['n'] by 2",
        "eu read s['n'] and got 2",
        "eu in one transaction decremented s['n'] by 1, wrote s['r'] = 3",
        "eu called Facts.add('Ann flies')",
    ]


def test_turn_of_an_agent_is_two_calls(regions):
    with AgentMemory(regions.url("eu")) as memory:
        chat = memory.of("alice", "trip")
        chat.after("Noted.", chat.before("I fly to Rome."))
    assert lines_of(regions)[1:] == [
        "eu called Conversation.before('I fly to Rome.') for user 'alice' and got []",
        "eu called Conversation.after('Noted.', []) for user 'alice'",
    ]


def test_settled_conflict_is_not_reported_as_a_delete(regions):
    async def write(memory, request):
        await memory.space("s").put("level", request.action)

    async def settle(memory):
        await memory.space("s").settle(lambda it: max(one["value"] for one in it.siblings))

    steps = [Fault("cut", "eu"), Turn("eu", 2), Turn("us", 1)]
    Schedule(regions.names, steps).run(regions, write, serve=settle, drain_ms=1_000)
    assert "worker settled s['level'] = 2, out of " in report(regions)
    assert "deleted" not in report(regions)


def test_report_of_a_repeated_task_shows_both_claims_and_no_idle_poll(regions):
    async def add(memory, _):
        await memory.space("s").tasks.add("order")

    async def work(memory):
        async def charge(task):
            await pass_virtual_time(2)

        if memory.region == "eu":
            await memory.space("s").tasks.work(charge, stop=asyncio.Event())

    Schedule(regions.names, [Turn("eu"), Fault("kill", "eu")]).run(regions, add, serve=work)
    assert lines_of(regions)[1:] == [
        "eu request 0 called Tasks.add('order')",
        "eu worker called Tasks.claim() and got task 'order', in its claim number 1",
        "kill('eu')",
        "eu worker called Tasks.claim() and got task 'order', in its claim number 2",
        "eu worker called Tasks.done_and_claim(task 'order')",
    ]


def test_report_says_that_a_late_result_was_refused(regions):
    late, other = (connect_sync(regions.url("eu")).space("s").tasks for _ in range(2))
    late.add("order")
    task = late.claim(for_ms=1_000)
    other.claim()
    with pytest.raises(ConditionFailed):
        late.done(task)
    assert lines_of(regions)[-1].startswith("eu called Tasks.done(task 'order'), which was refused")


@pytest.mark.slow
def test_report_shows_each_delivery_of_an_event(regions):
    async def publish(memory, _):
        await memory.space("s").stream("orders").publish("order")

    async def work(memory):
        async def handle(_):
            await pass_virtual_time(5)

        if memory.region == "eu":
            await memory.space("s").stream("orders").work("g", handle, stop=asyncio.Event())

    steps = [Turn("eu", gap_ms=3_000), Fault("kill", "eu")]
    Schedule(regions.names, steps).run(regions, publish, serve=work)
    assert lines_of(regions)[2:] == [
        "eu worker handled the event 'order', and was interrupted",
        "kill('eu')",
        "eu worker handled the event 'order'",
    ]


def test_report_marks_a_write_that_was_lost_with_a_disk(regions, memories):
    memories["eu"].space("s").put("kept", 1)
    regions.converge()
    memories["eu"].space("s").put("lost", 1)
    regions.lose("eu")
    assert lines_of(regions)[1:] == [
        "eu wrote s['kept'] = 1",
        "eu wrote s['lost'] = 1, which was acknowledged, and lost with the disk",
        "lose('eu')",
    ]


def test_picture_of_closed_regions_has_faults_and_calls(regions: Regions, tmp_path: Path) -> None:
    regions.cut("eu")
    regions.sync("eu").space("s").put("a", "<script>")
    regions.skew("eu", 500)
    regions.crash("us")
    regions.close()
    save_picture(regions, tmp_path / "run.html")
    page = (tmp_path / "run.html").read_text(encoding="utf-8")
    for part in "us receives nothing from eu", "us is down", "clock +500 ms", "●", "&lt;script":
        assert part in page
    assert "<script" not in page


@pytest.mark.sampled
@pytest.mark.parametrize("is_blocking", [False, True])
def test_report_has_the_call_of_an_agent_that_reached_no_node(
    regions: Regions, is_blocking: bool
) -> None:
    async def handle(memory: AgentMemory, _: object) -> None:
        chat = memory.of("ada", "chat")
        await chat.abefore("Hello.")
        await pass_virtual_time(0.3)
        await (asyncio.to_thread(chat.remember, "Tea.") if is_blocking else chat.aremember("Tea."))

    schedule = Schedule(regions.names, [Turn("eu"), Fault("crash", "eu")])
    schedule.run(regions, handle, start=lambda region: AgentMemory(regions.url(region)))
    assert re.search(r"remember\('Tea.'\).*(raised Unreachable|reached no node)", report(regions))
