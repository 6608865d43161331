"""The cluster goes on without a silent short-lived member, and gets its writes when it returns."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from crdtmem import InsufficientRights, Policy, connect
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import RESCUED
from crdtmem.membership.node_info import NodeInfo
from crdtmem.replica.transaction import Operation, Options, Transaction
from crdtmem.testing import Regions

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("embedded_sync")]


@pytest.fixture
def regions(monkeypatch: pytest.MonkeyPatch) -> Iterator[Regions]:
    """Two lasting members, and the short-lived member ``pod``, which is evicted once away."""

    def info(name: str, **given: Any) -> NodeInfo:
        absence = {"evict_after_us": 10_000_000, "remove_after_us": 0}
        return NodeInfo(name, short_lived=name.startswith("pod"), **absence, **given)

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
    _await_eviction(regions)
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
        runtime.apply(runtime.engine.evict(former, runtime.steady_us(), forced=True))

    regions.run(evict())
    _await_eviction(regions)
    regions.heal()
    regions.advance(40_000)
    assert regions.sync("eu").space("team").get("city") is None
    assert regions["us"].services.rescuer.waiting() == 1
    assert regions.run(regions["us"].rescue())["written"] == 1
    assert regions["us"].services.rescuer.waiting() == 0


@pytest.mark.parametrize("evicted", ["us", "pod"])
def test_erasure_of_an_evicted_member_holds_without_an_operator(regions: Regions, evicted) -> None:
    eu, former = regions.sync("eu"), regions[evicted].replica_id
    for person in "alice", "bob":
        eu.session(about=person).space("team").put(person, "called")
    regions.converge()
    regions.cut(evicted)
    regions.skew(evicted, -2_000)
    regions.sync(evicted).erase("alice", reason="asked")
    regions.advance(3_000)
    eu.session(about="alice").space("team").put("unaware", "called")
    regions.sync(evicted).session(about="alice").space("team").put("aware", "called")
    regions.run(regions["eu"].evict(former, forced=True))
    _await_eviction(regions)
    regions.heal()
    _advance_until(regions, lambda: eu.space("team").get("alice") is None)
    _advance_until(regions, lambda: all(one["complete"] for one in eu.erasures()))
    eu.session(about="alice").space("team").put("returned", "called")
    regions.converge()
    assert not regions.run(regions[evicted].rescue())["failed"]
    regions.advance(20_000)
    for name in "eu", evicted:
        team = regions.sync(name).space("team")
        keys = "alice", "unaware", "aware", "bob", "returned"
        assert [key for key in keys if team.get(key)] == ["aware", "bob", "returned"]
    assert [one["complete"] for one in eu.erasures()] == [True]


def test_revocation_of_an_evicted_member_holds_without_an_operator(regions: Regions) -> None:
    for author in "leaked", "kept":
        regions.create_key(author)

    async def call(name: str, verb: str, *body: Any) -> Any:
        async with connect(regions.url(name)) as owner:
            return await owner.call(verb, body)

    def revoked_at_eu() -> list[str]:
        return [one["name"] for one in regions.run(call("eu", "api_keys")) if one["revoked_us"]]

    ids = {one["name"]: one["id"] for one in regions.run(call("us", "api_keys"))}
    regions.cut("us")
    regions.run(call("us", "revoke_api_key", ids["leaked"], False))
    regions.run(regions["eu"].evict(regions["us"].replica_id, forced=True))
    _await_eviction(regions)
    assert not revoked_at_eu()
    regions.heal()
    _advance_until(regions, revoked_at_eu)
    assert revoked_at_eu() == ["leaked"]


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


def _await_new_id(regions: Regions) -> None:
    former = regions["pod"].replica_id
    _await_eviction(regions)
    regions.heal()
    _advance_until(regions, lambda: regions["pod"].replica_id != former, 50)


def _rescue_again(regions: Regions) -> None:
    regions.restart("pod")
    _advance_until(regions, lambda: not regions["pod"].services.rescuer.is_running)
    regions.converge()


@pytest.mark.parametrize("resolver", ["latest", "most_trusted", "majority", "merge"])
@pytest.mark.parametrize("writers", [("pod", "eu"), ("eu", "pod")])
def test_rescued_write_is_a_conflict_that_resolves_by_its_first_time(
    regions: Regions, resolver: str, writers: tuple[str, str]
) -> None:
    team = regions.sync("us").space("team")
    team.set_policy(Policy(resolver=resolver))
    team.put("plan", {"by": "us"})
    fact = team.facts.add("Ada lives in us").id
    regions.converge()
    regions.cut("pod")
    for days, name in enumerate(writers, 1):
        session = regions.sync(name).session(author=name)
        session.space("team").put("plan", {"by": name})
        session.space("team").facts.update(fact, text=f"Ada lives in {name}")
        session.space("logs").set_policy(Policy(events_days=days))
    written_us = regions["us"].now_us()
    _await_eviction(regions)
    _await_rescue(regions)
    assert team.get("plan") == {"by": writers[-1]}
    assert len(team.register("plan").read().siblings) == 2
    assert team.facts.get(fact).text == f"Ada lives in {writers[-1]}"
    assert regions["us"].engine.replica.policy(("logs",)).events_days == 2
    assert team.facts.get(fact).recorded_at_us < written_us
    exported = [one for one in regions.sync("us").export("team") if one["key"] == "plan"]
    assert tuple(one["author"] for one in exported) == writers
    assert not any(RESCUED in one["metadata"] for one in exported)


@pytest.mark.parametrize("metadata", [{}, {"o": "00000000000000ff:1"}], ids=["own", "imported"])
@pytest.mark.parametrize("eraser", ["eu", "pod"])
def test_erasure_in_the_middle_of_a_rescue_covers_the_rest(
    regions: Regions, metadata: dict[str, str], eraser: str
) -> None:
    regions.cut("pod")
    runtime, options = regions["pod"].runtime, Options(metadata={**metadata, "s": ("alice",)})

    async def write() -> None:
        for number in range(200):
            writes = Transaction()
            writes.add(Operation(("team",), REGISTER, f"call{number}", "set", ("Hi",), options))
            finalized = writes.finalize(runtime.engine.replica.limits)
            runtime.queued(runtime.engine.submit(None, finalized, runtime.steady_us()))

    regions.run(write())
    _await_new_id(regions)
    team = regions.sync("pod").space("team")
    _advance_until(regions, lambda: team.get("call0"), 5)
    regions.sync(eraser).erase("alice", reason="asked")
    assert team.get("call199") is None
    _advance_until(regions, lambda: not regions["pod"].services.rescuer.is_running)
    regions.advance(5_000)
    assert not any(team.get(f"call{number}") for number in range(200))


def test_delete_of_a_rescued_value_survives_a_second_eviction(regions: Regions) -> None:
    regions.cut("pod")
    team = regions.sync("pod").space("team")
    for number in range(30):
        team.put(f"note{number}", "secret")
    _await_new_id(regions)
    _advance_until(regions, lambda: team.get("note0"), 5)
    regions.cut("pod")
    _advance_until(regions, lambda: team.get("note29"))
    team.delete("note29")
    _await_new_id(regions)
    _rescue_again(regions)
    here = regions.sync("eu").space("team")
    assert [here.get("note28"), here.get("note29")] == ["secret", None]


def test_refused_write_is_not_rescued_after_its_delete(regions: Regions) -> None:
    here, there = (regions.sync(name).space("team") for name in ("eu", "pod"))
    regions.cut("pod")
    for key in "deleted", "deleted", "kept":
        there.put(key, "secret")
    there.delete("deleted")
    here.put("full", True)
    here.set_policy(Policy(quota_keys=1))
    _await_new_id(regions)
    _rescue_again(regions)
    assert here.get("kept") is None
    here.set_policy(Policy(quota_keys=10))
    regions.converge()
    _rescue_again(regions)
    assert [here.get("kept"), here.get("deleted")] == ["secret", None]


def test_write_that_its_client_retried_elsewhere_does_not_stay_lost(regions: Regions) -> None:
    # A later start would repeat it once its id is forgotten, and ``retire`` would refuse.
    regions.cut("pod")
    for name in "pod", "eu":
        with regions.sync(name).transaction(operation_id="order-17") as order:
            order.space("team").counter("orders").increment()
    _await_new_id(regions)
    _rescue_again(regions)
    assert regions.sync("eu").space("team").counter("orders").get() == 1
    assert "lost" not in {write.state for write in regions.run(regions["pod"].set_aside())}
