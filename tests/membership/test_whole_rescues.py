"""After an eviction, a transaction is rescued whole and at its time, or stays quarantined whole."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import product
from typing import Any

import pytest

from crdtmem import InsufficientRights, open_calls
from crdtmem.membership.node_info import NodeInfo
from crdtmem.runtime.checkpoints import Checkpointer
from crdtmem.testing import Regions

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("embedded_sync")]


@pytest.fixture
def regions(monkeypatch: pytest.MonkeyPatch) -> Iterator[Regions]:
    """The lasting ``eu`` and ``us``, and two short-lived members that are evicted once away."""

    def info(name: str, **given: Any) -> NodeInfo:
        absence = {"evict_after_us": 10_000_000, "remove_after_us": 0}
        return NodeInfo(name, short_lived=name.startswith("pod"), **absence, **given)

    monkeypatch.setattr("crdtmem.testing.machine.NodeInfo", info)
    with Regions("eu", "us", "pod", "pod2") as made:
        yield made


def team(regions: Regions, name: str) -> Any:
    return regions.sync(name).space("team")


def until(regions: Regions, condition: Callable[[], Any]) -> None:
    end_ms = regions.elapsed_ms + 90_000
    while not condition():
        assert regions.elapsed_ms < end_ms
        regions.advance(500)


def cut_off_pods(regions: Regions) -> None:
    for pair in product(("eu", "us"), ("pod", "pod2")):
        regions.cut(*pair)


def outlast(regions: Regions, *names: str) -> list[int]:
    """Wait until some members are evicted and garbage is collected; return their ids."""
    former = [regions[name].replica_id for name in names]
    until(regions, lambda: regions["eu"].engine.epoch.members.isdisjoint(former))
    regions.advance(12_000)
    return former


def come_back(regions: Regions, *names: str) -> None:
    former = outlast(regions, *names)
    regions.heal()
    until(regions, lambda: not any(regions[name].replica_id in former for name in names))
    until(regions, lambda: not any(regions[name].services.rescuer.is_running for name in names))
    regions.converge()


def waiting(regions: Regions, name: str = "pod") -> int:
    return regions[name].services.rescuer.waiting()


def count(regions: Regions, name: str) -> None:
    """Count the events of a stream, each once."""
    memory = regions.sync(name)
    with memory.space("team").stream("calls").subscribe("usage") as usage:
        while events := usage.take(timeout_ms=500):
            with memory.transaction() as batch:
                usage.commit(batch)
                batch.space("team").counter("seen").increment(len(events))


@pytest.mark.parametrize("case", ["alone", "lost events", "other consumer"])
def test_events_that_a_returned_consumer_has_counted_count_once(
    regions: Regions, case: str
) -> None:
    for number in range(5):
        team(regions, "eu").stream("calls").publish(number)
    regions.converge()
    regions.cut("pod")
    if case == "lost events":
        team(regions, "pod").stream("calls").publish(5)
    count(regions, "pod")
    if case == "other consumer":
        count(regions, "eu")
    come_back(regions, "pod")
    assert waiting(regions) == (case != "alone")
    count(regions, "pod")
    assert team(regions, "pod").counter("seen").get() == 5 + (case == "lost events")


@pytest.mark.parametrize(("before", "spent"), [(0, 10), (30, 10), (30, 50), (30, 130)])
def test_budget_has_what_was_minted_less_what_was_spent(
    regions: Regions, before: int, spent: int
) -> None:
    budget = team(regions, "pod").bounded_counter("monday")
    budget.mint(before)
    regions.converge()
    regions.cut("pod")
    budget.mint(60)
    budget.mint(40)
    budget.consume(spent)
    come_back(regions, "pod")
    regions.advance(5_000)
    assert budget.get()["available"] == before + 100 - spent
    with pytest.raises(InsufficientRights):
        budget.consume(before + 100 - spent + 1)


def test_mint_stays_quarantined_if_another_member_may_have_spent_it(regions: Regions) -> None:
    cut_off_pods(regions)
    team(regions, "pod").bounded_counter("monday").mint(100)
    regions.advance(1_000)
    team(regions, "pod2").bounded_counter("monday").consume(40, timeout_ms=5_000)
    former = outlast(regions, "pod", "pod2")
    regions.heal()
    until(regions, lambda: regions["pod2"].services.rescuer.is_held_back)
    regions.advance(5_000)
    assert regions["pod"].replica_id not in former
    assert not team(regions, "eu").bounded_counter("monday").get()["available"]
    assert waiting(regions)


def test_two_returned_members_keep_the_order_of_their_talk_and_their_deletes(
    regions: Regions,
) -> None:
    cut_off_pods(regions)
    for number, (asks, answers) in enumerate([("pod", "pod2"), ("pod2", "pod")]):
        wrong = team(regions, asks).facts.add(f"wrong finding {number}", agent="scouts")
        call = team(regions, asks).stream("talk").publish(f"question {number}", kind="call")
        regions.advance(500)
        team(regions, answers).facts.delete(wrong.id)
        talk = team(regions, answers).stream("talk")
        talk.publish(f"answer {number}", kind="result", answers=call.dot)
        regions.advance(500)
    come_back(regions, "pod", "pod2")
    there = team(regions, "us")
    assert there.facts.count(everybody=True) == 0
    said = [event.value for event in there.stream("talk").read().events]
    assert said == ["question 0", "answer 0", "question 1", "answer 1"]
    assert not there.stream("talk").view(open_calls)
    assert waiting(regions) == waiting(regions, "pod2") == 0


def test_collected_removal_still_wins_and_an_unopposed_addition_arrives(regions: Regions) -> None:
    here, there = (team(regions, name).set("allowed", remove_wins=True) for name in ("eu", "pod"))
    here.remove("seen ban")
    regions.converge()
    regions.cut("pod")
    there.update(["bob", "new", "seen ban"])
    here.remove("bob")
    come_back(regions, "pod")
    assert sorted(here.get()) == ["new", "seen ban"]


def test_addition_stays_quarantined_with_its_transaction_after_a_snapshot(regions: Regions) -> None:
    regions.cut("pod")
    with regions.sync("pod").transaction() as batch:
        batch.space("team").set("allowed", remove_wins=True).add("bob")
        batch.space("team").put("admitted", "bob")
    team(regions, "eu").set("allowed", remove_wins=True).remove("bob")
    outlast(regions, "pod")
    for name in ("eu", "us", "pod2"):
        runtime = regions[name].runtime
        regions.run(runtime.perform(Checkpointer(runtime, sync_log_bytes=0).checkpoint()))
    come_back(regions, "pod")
    here, pod = team(regions, "eu"), regions["pod"]
    assert (here.get("admitted"), list(here.set("allowed", remove_wins=True).get())) == (None, [])
    (failed,) = regions.run(pod.rescue())["failed"]
    assert "a removal was concurrent" in failed["reason"]
    assert waiting(regions) == 1
    assert regions.run(pod.rescue([failed["dot"]], discard=True))["discarded"] == 1
    assert waiting(regions) == 0
    assert "discarded" in {write.state for write in regions.run(pod.set_aside())}
    assert regions.run(pod.rescue())["written"] == 0


def test_large_transaction_never_shows_in_part(regions: Regions) -> None:
    regions.cut("pod")
    with regions.sync("pod").transaction() as batch:
        for number in range(2_500):
            batch.space("team").put(f"k{number}", number)
    former = outlast(regions, "pod")
    regions.heal()
    until(regions, lambda: regions["pod"].replica_id not in former)
    while (first := team(regions, "pod").get("k0")) is None:
        regions.advance(2)
    assert (first, team(regions, "pod").get("k2499")) == (0, 2_499)


def test_value_that_an_operator_rescues_does_not_displace_a_later_one(regions: Regions) -> None:
    regions.cut("us")
    team(regions, "us").put("dose", 5)
    regions.advance(1_000)
    team(regions, "eu").put("dose", 10)
    regions.run(regions["eu"].evict(regions["us"].replica_id, forced=True))
    come_back(regions, "us")
    regions.advance(15_000)
    assert waiting(regions, "us") == 1
    assert regions.run(regions["us"].rescue())["written"] == 1
    regions.converge()
    dose = team(regions, "eu").register("dose").read()
    assert (dose.value, len(dose.siblings)) == (10, 2)


def test_increment_that_two_evicted_members_have_both_written_counts_once(regions: Regions) -> None:
    regions.cut("pod")
    regions.cut("pod2")
    for name in ("pod", "pod2"):
        with regions.sync(name).transaction(operation_id="order-17") as order:
            order.space("team").counter("orders").increment(10)
            order.space("team").log("orders").append(17)
    regions.heal()
    cut_off_pods(regions)
    until(
        regions, lambda: regions["pod"].engine.state.vector == regions["pod2"].engine.state.vector
    )
    regions.advance(2_000)
    come_back(regions, "pod", "pod2")
    there = team(regions, "us")
    assert (there.counter("orders").get(), there.log("orders").get()) == (10, [17])


def test_survivor_rescues_what_it_had_seen_of_a_member_that_never_returns(regions: Regions) -> None:
    cut_off_pods(regions)
    team(regions, "pod2").stream("talk").publish("question")
    regions.advance(500)
    team(regions, "pod").stream("talk").publish("answer")
    outlast(regions, "pod", "pod2")
    regions.crash("pod2")
    regions.heal()
    talk = team(regions, "eu").stream("talk")
    until(regions, lambda: len(talk.read().events) == 2)
    assert [event.value for event in talk.read().events] == ["question", "answer"]


def test_fact_that_was_deleted_meanwhile_returns_with_its_metadata(regions: Regions) -> None:
    here, there = (team(regions, name).facts.of(user="ada") for name in ("eu", "pod"))
    fact = here.add("likes tea", key="drink")
    regions.converge()
    regions.cut("pod")
    here.delete(key="drink")
    there.update(fact.id, metadata={"source": "chat"})
    there.add("likes coffee", key="drink")
    come_back(regions, "pod")
    assert [(one.text, one.metadata) for one in here.get_all()] == [
        ("likes coffee", {"source": "chat"})
    ]


def test_edit_of_a_file_stays_quarantined_only_if_the_file_has_changed(regions: Regions) -> None:
    here, there = team(regions, "eu").files, team(regions, "pod").files
    for path in ("changed.md", "same.md"):
        here.write(path, "meet at 9\nroom 1\n")
    regions.converge()
    regions.cut("pod")
    here.write("changed.md", "meet at 9\n")
    for path in ("changed.md", "same.md"):
        there.write(path, "meet at 9\nroom 3\n")
        there.write(path, "meet at 9\nroom 2\n")
    come_back(regions, "pod")
    assert (here.read("changed.md"), here.read("same.md")) == ("meet at 9\n", "meet at 9\nroom 2\n")
    assert waiting(regions) == 2


def test_reset_of_another_members_lost_counts_stays_quarantined(regions: Regions) -> None:
    cut_off_pods(regions)
    team(regions, "pod").counter("calls").increment(100)
    regions.advance(500)
    team(regions, "pod2").counter("calls").reset()
    come_back(regions, "pod", "pod2")
    assert waiting(regions, "pod2") == 1


def test_rescued_edit_merges_with_an_edit_that_was_made_meanwhile(regions: Regions) -> None:
    profile = {"name": "Ada", "city": "Rome", "allergies": []}
    team(regions, "eu").put("ada", profile)
    regions.converge()
    cut_off_pods(regions)
    team(regions, "pod").put("ada", {**profile, "allergies": ["nuts"]})
    team(regions, "pod").put("ada", {**profile, "allergies": ["nuts", "soy"]})
    team(regions, "eu").put("ada", {**profile, "city": "Oslo"})
    come_back(regions, "pod", "pod2")
    assert team(regions, "us").get("ada") == {
        **profile,
        "city": "Oslo",
        "allergies": ["nuts", "soy"],
    }
