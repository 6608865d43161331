"""The features of a memory work in simulated regions."""

from __future__ import annotations

import pytest

from crdtmem import AgentMemory
from crdtmem.errors import InsufficientRights
from crdtmem.testing import Regions
from tests.testing import busy_day


@pytest.fixture
def regions():
    with Regions() as made:
        yield made


def test_task_of_a_crashed_region_is_claimed_again_after_its_lease(regions):
    eu, us, ap = (regions.sync(name).space("team").tasks for name in regions)
    added = eu.add("report").id
    regions.converge()
    assert us.claim(timeout_ms=5_000).id == added
    regions.crash("us")
    assert ap.claim(timeout_ms=5_000) is None
    regions.advance(days=1)
    assert ap.claim(timeout_ms=5_000).id == added


def test_budget_gives_rights_only_to_connected_regions(regions):
    eu, us, ap = (regions.sync(name).space("shop").bounded_counter("seats") for name in regions)
    eu.mint(1)
    regions.converge()
    regions.cut("ap")
    us.consume(1, timeout_ms=10_000)
    with pytest.raises(InsufficientRights):
        ap.consume(1, timeout_ms=10_000)


@pytest.mark.slow
def test_stream_has_the_events_of_both_sides_after_a_month(regions):
    regions.cut("eu")
    for name in regions:
        regions.sync(name).space("team").stream("calls").publish(name)
    regions.advance(days=30)
    regions.heal()
    regions.converge()
    events = regions.sync("eu").space("team").stream("calls").read().events
    assert sorted(event.value for event in events) == sorted(regions)


def test_erasure_completes_only_after_heal(regions):
    regions.sync("us").session(about="alice").space("tickets").put("t-17", "called")
    regions.converge()
    regions.cut("us")
    regions.sync("eu").erase("alice", reason="asked")
    regions.advance(60_000)
    assert not regions.sync("eu").erasures()[0]["complete"]
    regions.heal()
    regions.advance(days=1)
    assert all(regions.sync(name).erasures()[0]["complete"] for name in regions)
    assert regions.sync("us").space("tickets").get("t-17") is None


def test_undo_restores_a_value_in_another_region(regions):
    for author in "ada", "rogue":
        regions.sync("us").session(author=author).space("notes").put("key", author)
    regions.converge()
    regions.sync("eu").undo(author="rogue", since=1)
    regions.converge()
    assert regions.sync("ap").space("notes").get("key") == "ada"


def test_evicted_region_returns_under_a_new_id(regions):
    former = regions["ap"].replica_id
    regions.cut("ap")
    regions.run(regions["eu"].evict(former))
    regions.advance(30_000)
    regions.heal()
    regions.converge()
    regions.sync("ap").space("notes").put("key", True)
    regions.converge()
    assert regions["ap"].replica_id != former
    assert regions.sync("eu").space("notes").get("key")


@pytest.mark.slow
def test_blocking_agent_learns_after_restart_and_another_region_recalls(regions):
    with AgentMemory(regions.shared("eu"), busy_day.EXTRACTOR) as memory:
        chat = memory.of("alice", "monday")
        chat.after("Congratulations!", chat.before("I moved to Oslo."))
        regions.restart("eu")
        assert memory.wait_for_learning(timeout_ms=300_000)
    regions.converge()
    recalled = AgentMemory(regions.shared("us")).of("alice").before("Where do I live?")
    assert "The user lives in Oslo." in recalled.text
