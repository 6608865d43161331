"""What wrong clocks and absent members do to lifetimes, tasks and history, in simulated regions."""

from __future__ import annotations

import pytest

from crdtmem import Policy
from crdtmem.errors import QuotaExceeded
from crdtmem.testing import Regions

MINUTE_MS, HOUR_MS, DAY_MS = 60_000, 3_600_000, 86_400_000


def shop(regions, name):
    return regions.sync(name).space("shop")


def put_all(space, values, ttl_ms):
    for key, value in values.items():
        space.put(key, value, ttl_ms=ttl_ms)


def stored(regions, name):
    """Return how many entries a region holds of the shop, the hidden ones included."""
    return regions[name].engine.replica.held(("shop",))[1]


def jump_and_correct(regions, name):
    regions.skew(name, ms=30 * DAY_MS)
    shop(regions, name).put("visit", 1)
    regions.advance(1_000)
    regions.skew(name, ms=0)
    regions.advance(MINUTE_MS)


@pytest.mark.parametrize("is_cut", [False, True])
def test_clock_that_runs_ahead_deletes_no_value_and_no_event(is_cut):
    with Regions("eu", "us") as regions:
        shop(regions, "eu").set_policy(Policy(events_days=7))
        wrong = min(regions, key=lambda name: regions[name].replica_id)
        shop(regions, wrong).put("cart", "tea", ttl_ms=7 * DAY_MS)
        shop(regions, wrong).stream("orders").publish(1)
        regions.advance(10_000)
        if is_cut:
            regions.cut(wrong)
            regions.advance(MINUTE_MS)
        regions.skew(wrong, ms=30 * DAY_MS)
        regions.advance(2 * HOUR_MS)
        regions.heal()
        regions.advance(MINUTE_MS)
        for name in regions:
            events = shop(regions, name).stream("orders").read().events
            assert (shop(regions, name).get("cart"), len(events)) == ("tea", 1)


def test_corrected_clock_dates_lifetimes_tasks_and_the_past_rightly():
    with Regions("eu") as regions:
        memory, space = regions.sync("eu"), shop(regions, "eu")
        jump_and_correct(regions, "eu")
        space.put("city", "Rome", ttl_ms=MINUTE_MS)
        space.tasks.add("invoice")
        regions.advance(5_000)
        between_us = memory.now_us()
        regions.advance(5_000)
        assert (space.get("city"), space.tasks.claim().value) == ("Rome", "invoice")
        space.put("city", "Oslo", ttl_ms=10_000)
        assert space.register("city").get(as_of=memory.moment(at_us=between_us)) == "Rome"
        regions.advance(15_000)
        assert stored(regions, "eu") == 1


def test_lease_that_a_wrong_clock_has_dated_ends_after_its_length():
    with Regions("eu") as regions:
        tasks = shop(regions, "eu").tasks
        tasks.add("invoice", retry_ms=0)
        regions.skew("eu", ms=DAY_MS)
        assert tasks.claim(for_ms=MINUTE_MS) is not None
        regions.skew("eu", ms=0)
        regions.advance(MINUTE_MS // 2)
        assert tasks.claim() is None
        regions.advance(MINUTE_MS)
        assert tasks.claim().value == "invoice"


def test_history_limit_is_met_behind_a_record_from_the_future():
    with Regions("eu") as regions:
        space = shop(regions, "eu")
        space.set_policy(Policy(history_days=1))
        jump_and_correct(regions, "eu")
        space.put("note", "secret")
        for day in range(4):
            space.put("note", day)
            regions.advance(days=1)
        assert "secret" not in [one.value for one in space.register("note").history().versions]


def test_prolongation_survives_a_partition_and_a_restart_and_other_entries_go():
    with Regions("eu", "us") as regions:
        eu, us = shop(regions, "eu"), shop(regions, "us")
        put_all(eu, {"kept": 1, "dropped": 2}, ttl_ms=MINUTE_MS)
        regions.converge()
        regions.cut("eu")
        us.register("kept").prolong(ttl_ms=9 * DAY_MS)
        regions.advance(2 * MINUTE_MS)
        regions.restart("eu")
        regions.advance(days=2)
        regions.heal()
        regions.converge()
        regions.advance(20_000)
        assert [shop(regions, name).keys() for name in regions] == [["kept"], ["kept"]]
        assert stored(regions, "eu") == 2


def test_dead_member_makes_nothing_grow_and_fills_no_quota():
    with Regions("eu", "us") as regions:
        eu = shop(regions, "eu")
        eu.set_policy(Policy(quota_keys=3, quota_entries=4))
        put_all(eu, {"a": 1, "b": 2}, ttl_ms=1_000)
        eu.set("tags").add("x", ttl_ms=1_000)
        regions.crash("us")
        regions.advance(40_000)
        waiting = stored(regions, "eu")
        for turn in range(3):
            put_all(eu, {f"{turn}{key}": 1 for key in "abc"}, ttl_ms=1_000)
            with pytest.raises(QuotaExceeded):
                eu.put("fourth", 1)
            regions.advance(6_000)
            assert stored(regions, "eu") == waiting >= 3
        eu.put("a", "for good")
        assert regions["eu"].engine.replica.held_for_quota(("shop",)) == (1, 1)


def test_history_limit_shortens_the_wait_for_an_absent_member():
    with Regions("eu", "us") as regions:
        shop(regions, "eu").set_policy(Policy(history_days=30))
        shop(regions, "eu").put("cart", "tea", ttl_ms=1_000)
        regions.crash("us")
        regions.advance(DAY_MS - HOUR_MS)
        assert stored(regions, "eu") == 1
        regions.advance(2 * HOUR_MS)
        assert stored(regions, "eu") == 0


def test_write_under_a_clock_that_is_ahead_keeps_the_prolongation_of_other_members():
    with Regions("eu", "us") as regions:
        session = shop(regions, "eu").map("session")
        session.set("user", "Alice", ttl_ms=HOUR_MS)
        regions.advance(50 * MINUTE_MS)
        session.set("page", 1, ttl_ms=HOUR_MS)
        regions.converge()
        regions.cut("us")
        regions.advance(MINUTE_MS)
        regions.skew("us", ms=DAY_MS)
        shop(regions, "us").map("session").set("page", 2, ttl_ms=HOUR_MS)
        regions.skew("us", ms=0)
        regions.heal()
        regions.advance(20 * MINUTE_MS)
        assert session.get() == {"user": "Alice", "page": 2}


def test_idle_region_removes_what_has_expired_while_all_others_were_absent():
    with Regions("eu", "us") as regions:
        shop(regions, "eu").put("first", 1, ttl_ms=MINUTE_MS)
        shop(regions, "eu").put("second", 2, ttl_ms=3 * MINUTE_MS)
        regions.converge()
        regions.cut("us")
        shop(regions, "us").delete("first")
        regions.advance(5 * MINUTE_MS)
        regions.heal()
        regions.advance(2 * MINUTE_MS)
        assert stored(regions, "eu") == 0


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("down", "error_ms"), [("eu", -HOUR_MS), ("eu", -30 * DAY_MS), ("eu us", -30 * DAY_MS)]
)
def test_region_that_restarts_with_an_old_clock_dates_by_its_only_peer(down, error_ms):
    with Regions("eu", "us") as regions:
        regions.advance(10_000)
        for name in down.split():
            regions.crash(name)
        regions.advance(HOUR_MS)
        regions.skew("eu", ms=error_ms)
        for name in down.split():
            regions.restart(name)
        if error_ms == -HOUR_MS:
            regions.advance(2_000)  # This clock may be right for all that the node knows.
        shop(regions, "eu").put("cart", "tea", ttl_ms=10 * MINUTE_MS)
        regions.advance(MINUTE_MS)
        assert shop(regions, "us").get("cart") == "tea"


def test_jump_at_a_region_that_is_cut_off_ends_no_lease_and_replaces_no_value():
    with Regions("eu", "us") as regions:
        eu = shop(regions, "eu")
        eu.put("cart", "tea", ttl_ms=DAY_MS)
        eu.tasks.add("invoice", max_claims=1)
        eu.tasks.claim(for_ms=HOUR_MS)
        regions.cut("eu")
        regions.advance(MINUTE_MS)
        regions.skew("eu", ms=30 * DAY_MS)
        eu.update("cart", lambda _: "cake", default="")
        regions.advance(MINUTE_MS)
        regions.skew("eu", ms=0)
        assert {one.value for one in eu.register("cart").read().siblings} == {"tea", "cake"}
        assert eu.tasks.counts().claimed == 1
        regions.advance(HOUR_MS)
        assert eu.tasks.counts().failed == 1


def test_lone_node_follows_the_correction_of_the_clock_that_it_started_with():
    with Regions("eu") as regions:
        regions.skew("eu", ms=30 * DAY_MS)
        regions.restart("eu")
        shop(regions, "eu").put("visit", 1)
        regions.advance(MINUTE_MS)
        regions.skew("eu", ms=0)
        shop(regions, "eu").put("code", 4711, ttl_ms=MINUTE_MS)
        regions.advance(2 * MINUTE_MS)
        assert stored(regions, "eu") == 1


def test_event_from_the_future_goes_with_the_next_old_one():
    with Regions("eu") as regions:
        shop(regions, "eu").set_policy(Policy(events_days=7))
        stream = shop(regions, "eu").stream("orders")
        for error_ms, value in (365 * DAY_MS, 1), (0, 2), (365 * DAY_MS, 3):
            regions.skew("eu", ms=error_ms)
            stream.publish(value)
        regions.skew("eu", ms=0)
        for days, left in (6, [1, 2, 3]), (2, [3]):
            regions.advance(days=days)
            assert [event.value for event in stream.read().events] == left


def test_dead_member_holds_back_no_value_from_long_after_its_silence_began():
    with Regions("eu", "us") as regions:
        regions.crash("us")
        shop(regions, "eu").put("visit", 1)
        regions.advance(2 * MINUTE_MS)
        shop(regions, "eu").put("code", 4711, ttl_ms=MINUTE_MS)
        regions.advance(2 * MINUTE_MS)
        assert stored(regions, "eu") == 1


@pytest.mark.parametrize("quota", ["quota_keys", "quota_entries"])
def test_key_that_waits_for_a_dead_member_counts_when_it_is_written_again(quota):
    with Regions("eu", "us") as regions:
        eu = shop(regions, "eu")
        eu.set_policy(Policy(**{quota: 1}))
        eu.put("old", 1, ttl_ms=1_000)
        regions.crash("us")
        regions.advance(MINUTE_MS)
        eu.put("new", 1)
        with pytest.raises(QuotaExceeded):
            eu.put("old", 2)


def store_for_a_month(regions, name):
    shop(regions, name).set_policy(Policy(events_days=30))
    shop(regions, name).stream("orders").publish(name)
    shop(regions, name).put(name, "tea", ttl_ms=30 * DAY_MS)


def assert_kept_for_a_month(regions, *writers):
    regions.advance(2 * HOUR_MS)
    for name in regions:
        events = shop(regions, name).stream("orders").read().events
        assert sorted(one.value for one in events) == [*writers]
        assert [shop(regions, name).get(writer) for writer in writers] == ["tea"] * len(writers)
    regions.advance(31 * DAY_MS)
    for name in regions:
        assert not shop(regions, name).stream("orders").read().events
        assert [shop(regions, name).get(writer) for writer in writers] == [None] * len(writers)


@pytest.mark.sampled
@pytest.mark.parametrize("days", [400, -400])
@pytest.mark.parametrize("wrong", ["eu", "us"])
def test_wrong_clock_of_a_newcomer_deletes_nothing_in_two_regions(wrong, days):
    with Regions("eu", "us") as regions:
        (right,) = set(regions) - {wrong}
        store_for_a_month(regions, right)
        regions.converge()
        regions.skew(wrong, ms=days * DAY_MS)
        regions.lose(wrong)
        regions.advance(10 * MINUTE_MS)
        shop(regions, wrong).put("late", "tea", ttl_ms=30 * DAY_MS)
        regions.advance(50 * HOUR_MS)
        regions.skew(wrong, ms=0)
        regions.advance(MINUTE_MS)
        assert [shop(regions, name).get("late") for name in regions] == ["tea"] * 2
        assert_kept_for_a_month(regions, right)


@pytest.mark.sampled
@pytest.mark.parametrize("wrong", ["eu", "us"])
def test_clock_that_is_ahead_after_a_restart_of_both_regions_deletes_nothing(wrong):
    with Regions("eu", "us") as regions:
        for name in regions:
            regions.advance(2 * MINUTE_MS)
            store_for_a_month(regions, name)
        regions.converge()
        for name in regions:
            regions.crash(name)
        regions.advance(HOUR_MS)
        regions.skew(wrong, ms=400 * DAY_MS)
        for name in regions:
            regions.restart(name)
        regions.advance(50 * HOUR_MS)
        regions.skew(wrong, ms=0)
        assert_kept_for_a_month(regions, "eu", "us")


@pytest.mark.slow
def test_cut_off_region_keeps_its_writes_days_after_its_clock_has_stepped_back():
    with Regions("eu", "us", "ap") as regions:
        regions.advance(MINUTE_MS)
        regions.cut("eu")
        regions.advance(MINUTE_MS)
        regions.skew("eu", ms=-400 * DAY_MS)
        shop(regions, "eu").put("visit", 1)
        regions.advance(50 * HOUR_MS)
        store_for_a_month(regions, "eu")
        regions.heal()
        regions.advance(MINUTE_MS)
        regions.skew("eu", ms=0)
        assert_kept_for_a_month(regions, "eu")
