"""A short-lived member that is away holds nobody up, and returns as after any partition."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from crdtmem import ConditionFailed
from crdtmem.membership.node_info import NodeInfo
from crdtmem.testing import Regions

pytestmark = pytest.mark.slow


@pytest.fixture
def regions(monkeypatch: pytest.MonkeyPatch) -> Iterator[Regions]:
    def info(name: str, **given: Any) -> NodeInfo:
        return NodeInfo(name, short_lived=name == "pod", evict_after_us=10_000_000, **given)

    monkeypatch.setattr("crdtmem.testing.machine.NodeInfo", info)
    with Regions("eu", "us", "pod") as made:
        replica = made["pod"].replica_id
        yield made
        assert made["pod"].replica_id == replica


def tasks(regions: Regions, name: str) -> Any:
    return regions.sync(name).space("team").tasks


def leave(regions: Regions) -> None:
    regions.converge()
    regions.cut("pod")
    regions.advance(40_000)
    assert regions["us"].engine.epoch.away == {regions["pod"].replica_id}


def come_back(regions: Regions) -> None:
    regions.heal()
    regions.converge()
    regions.advance(3_000)
    assert not regions["us"].engine.epoch.away


def test_erasure_completes_names_the_member_and_reaches_it_on_its_return(regions: Regions) -> None:
    there, eu = regions.sync("pod").session(about="alice").space("team"), regions.sync("eu")
    there.put("before", "called")
    leave(regions)
    there.put("meanwhile", "called")
    erasure = eu.erase("alice", reason="asked")
    regions.advance(20_000)
    receipt = eu.receipt(erasure)
    assert receipt["pending"] == []
    assert [one["away"] for one in receipt["not_covered"]["former_members"]] == [True]
    come_back(regions)
    regions.advance(20_000)
    receipt = eu.receipt(erasure)
    assert (receipt["pending"], receipt["not_covered"]["former_members"]) == ([], [])
    assert len(receipt["acknowledgements"]) == 3
    for name in ("eu", "pod"):
        assert regions.sync(name).space("team").get_many(["before", "meanwhile"]) == [None, None]


def test_task_that_ran_at_both_homes_has_one_result(regions: Regions) -> None:
    name = tasks(regions, "pod").add("book the hotel")
    leave(regions)
    claims = {at: tasks(regions, at).claim(timeout_ms=5_000) for at in ("us", "pod")}
    assert claims["us"].number != claims["pod"].number
    for at, claim in claims.items():
        tasks(regions, at).done(claim, at)
    come_back(regions)
    assert len({tasks(regions, at).wait(name).result for at in ("eu", "us", "pod")}) == 1
    assert tasks(regions, "eu").claim(timeout_ms=2_000) is None


def test_result_from_the_absence_ends_the_stand_ins_claim(regions: Regions) -> None:
    name = tasks(regions, "pod").add("book the hotel")
    leave(regions)
    second = tasks(regions, "us").claim(timeout_ms=5_000)
    tasks(regions, "pod").done(tasks(regions, "pod").claim(), "booked")
    come_back(regions)
    with pytest.raises(ConditionFailed, match=r"claimed again|is done"):
        tasks(regions, "us").done(second, "booked twice")
    assert tasks(regions, "us").wait(name).result == "booked"


def test_cancellation_from_the_absence_stands(regions: Regions) -> None:
    name = tasks(regions, "pod").add("book the hotel")
    leave(regions)
    tasks(regions, "us").release(tasks(regions, "us").claim(timeout_ms=5_000))
    tasks(regions, "pod").cancel(name)
    come_back(regions)
    assert tasks(regions, "us").claim(timeout_ms=3_000) is None


def test_task_that_nobody_took_and_the_rights_stay_with_the_member(regions: Regions) -> None:
    budget = regions.sync("pod").space("team").bounded_counter("calls")
    budget.mint(10)
    tasks(regions, "pod").add("book the hotel")
    leave(regions)
    budget.consume(4)
    come_back(regions)
    regions.cut("pod")
    budget.consume(6)
    assert tasks(regions, "pod").claim(timeout_ms=1_000).value == "book the hotel"
