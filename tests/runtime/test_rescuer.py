"""The cluster goes on without a silent short-lived member, and gets its writes when it returns."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from crdtmem import InsufficientRights, Policy
from crdtmem.membership.node_info import NodeInfo
from crdtmem.testing import Regions

pytestmark = pytest.mark.slow


@pytest.fixture
def regions(monkeypatch: pytest.MonkeyPatch) -> Iterator[Regions]:
    """Two lasting members, and the short-lived member ``pod``."""

    def info(name: str, **given: Any) -> NodeInfo:
        return NodeInfo(name, short_lived=name == "pod", evict_after_us=10_000_000, **given)

    monkeypatch.setattr("crdtmem.testing.machine.NodeInfo", info)
    with Regions("eu", "us", "pod") as made:
        yield made


def _advance_until(regions: Regions, condition: Callable[[], Any], step_ms: int = 500) -> None:
    end_ms = regions.elapsed_ms + 90_000
    while not condition():
        assert regions.elapsed_ms < end_ms
        regions.advance(step_ms)


def _await_eviction(regions: Regions) -> None:
    _advance_until(regions, lambda: len(regions["eu"].engine.epoch.members) == 2)


def _await_rescue(regions: Regions) -> None:
    regions.heal()
    pod = regions["pod"]
    _advance_until(regions, lambda: any(one.name == "rescued" for one in pod.runtime.alarms))
    regions.converge()
    assert not pod.services.rescuer.is_running
    assert [one.message for one in pod.runtime.alarms if one.name == "rescue"] == []


def test_returning_member_has_each_write_rescued_once_despite_a_crash(regions: Regions) -> None:
    regions.cut("pod")
    team = regions.sync("pod").space("team")
    team.put("brief", 1, ttl_ms=1_000)
    for number in range(20):
        team.counter("calls").increment()
        team.stream("steps").publish(number)
    _await_eviction(regions)
    former = regions["pod"].replica_id
    regions.heal()
    _advance_until(regions, lambda: regions["pod"].replica_id != former, 50)
    _advance_until(regions, team.counter("calls").get, 10)
    assert team.counter("calls").get() < 20
    regions.restart("pod")
    _await_rescue(regions)
    there = regions.sync("us").space("team")
    assert there.counter("calls").get() == 20
    assert [one.value for one in there.stream("steps").subscribe("g").take(50)] == list(range(20))
    assert there.get("brief") is None


def test_rescued_value_does_not_displace_a_later_one(regions: Regions) -> None:
    regions.sync("eu").space("all").set_policy(Policy(resolver="keep_all"))
    regions.converge()
    regions.cut("pod")
    for name, key in [("pod", "old"), ("eu", "old"), ("eu", "new"), ("pod", "new")]:
        for space in "team", "all":
            regions.sync(name).space(space).put(key, name)
    for value in 1, 2:
        regions.sync("pod").space("tasks").put("request", value)
    _await_eviction(regions)
    _await_rescue(regions)
    there = regions.sync("us")
    assert [there.space("team").get(key) for key in ("old", "new")] == ["eu", "pod"]
    assert sorted(there.space("all").get("old")) == ["eu", "pod"]
    assert there.space("tasks").get("request") == 2


def test_task_that_was_finished_while_cut_off_is_not_handed_out_again(regions: Regions) -> None:
    regions.cut("pod")
    team = regions.sync("pod").space("team")
    finished = team.tasks.add("finished")
    for number in range(10):
        team.put("between", number)
    task = team.tasks.claim()
    assert task is not None
    team.tasks.done(task, "result")
    team.tasks.add("open")
    _await_eviction(regions)
    regions.heal()
    tasks = regions.sync("eu").space("team").tasks
    task = tasks.claim(timeout_ms=60_000)
    assert task is not None
    assert task.value == "open"
    assert tasks.wait(finished).result == "result"


def test_tasks_of_a_killed_member_move_on_and_its_waiting_claim_takes_none(
    regions: Regions,
) -> None:
    async def die_while_claiming() -> None:
        tasks = regions["pod"].space("team").tasks
        await tasks.add("left behind", kind="old")
        claim = asyncio.ensure_future(tasks.claim(kinds=["new"], timeout_ms=200_000))
        await regions.advance(1_000)
        regions.crash("pod")
        await asyncio.gather(claim, return_exceptions=True)

    regions.run(die_while_claiming())
    _await_eviction(regions)
    tasks = regions.sync("eu").space("team").tasks
    tasks.add("added later", kind="new")
    regions.advance(500)
    claimed = [tasks.claim(timeout_ms=2_000) for _ in range(2)]
    assert [task and task.value for task in claimed] == ["left behind", "added later"]


def test_erasure_completes_without_the_member_and_covers_its_rescue(regions: Regions) -> None:
    regions.cut("pod")
    for person in "alice", "bob":
        regions.sync("pod").session(about=person).space("team").put(person, "called")
    eu = regions.sync("eu")
    eu.erase("alice", reason="asked")
    _advance_until(regions, lambda: all(one["complete"] for one in eu.erasures()))
    _await_rescue(regions)
    assert [eu.space("team").get(person) for person in ("alice", "bob")] == [None, "called"]


def test_rights_stay_stranded_until_the_member_accounts_for_them(regions: Regions) -> None:
    here, there = (regions.sync(name).space("team").bounded_counter("n") for name in ("eu", "pod"))
    there.mint(100)
    regions.converge()
    regions.cut("pod")
    there.consume(70)
    _await_eviction(regions)
    with pytest.raises(InsufficientRights):
        here.consume(1, timeout_ms=5_000)
    _await_rescue(regions)
    regions.advance(5_000)
    here.consume(30, timeout_ms=20_000)
    with pytest.raises(InsufficientRights):
        here.consume(1, timeout_ms=5_000)


def test_writes_of_a_lasting_member_stay_quarantined(regions: Regions) -> None:
    regions.cut("us")
    regions.sync("us").space("team").put("city", "Rome")
    runtime, former = regions["eu"].runtime, regions["us"].replica_id

    async def evict() -> None:
        runtime.apply(runtime.engine.evict(former, runtime.now_us(), forced=True))

    regions.run(evict())
    _await_eviction(regions)
    regions.heal()
    regions.advance(40_000)
    assert regions.sync("eu").space("team").get("city") is None
    assert regions.run(regions["us"].rescue())["written"] == 1


def test_buckets_of_a_consumer_at_a_killed_member_move_on(regions: Regions) -> None:
    here, there = (regions.sync(name).space("shop").stream("orders") for name in ("eu", "pod"))
    for number in range(4):
        there.publish(number, key="customer")
    consumer = there.subscribe("billing", shared=True)
    assert len(consumer.take(2, timeout_ms=20_000)) == 2
    consumer.commit()
    regions.advance(1_000)
    regions.crash("pod")
    _await_eviction(regions)
    taken = here.subscribe("billing", shared=True).take(4, timeout_ms=30_000)
    assert [event.value for event in taken] == [2, 3]
