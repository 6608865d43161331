"""Lasting latencies and bandwidths of ``Regions``, and the figures of its summary."""

from __future__ import annotations

import json
from random import Random

import pytest

from crdtmem.errors import InvalidValue, UnknownName
from crdtmem.testing import Regions, save_summary


def put(regions, name, key, value=1):
    regions.sync(name).space("s").put(key, value)


def test_latencies_outlast_a_healing_and_show_as_staleness():
    with Regions("eu", "us", "ship", latency_ms={"ship": 300, ("eu", "us"): 10}) as regions:
        regions.delay("eu", "us", 5_000)
        regions.heal()
        put(regions, "eu", "a")
        regions.converge()
        stale = [one.staleness_max_s for one in regions.summary().regions.values()]
    assert stale == [None, pytest.approx(0.012, abs=0.003), pytest.approx(0.31, abs=0.015)]


def test_links_of_a_region_share_its_bandwidth():
    with Regions("eu", "us", "ship", mbit_per_s={"ship": 0.8}) as regions:
        regions.cut("ship")
        for name in "eu", "us":
            put(regions, name, name, Random(name).randbytes(500_000))
        regions.advance(1_000)
        regions.heal()
        regions.converge()
        summary = regions.summary()
    (recovery,) = summary.recoveries
    # A megabyte with its headers takes 10.4 s, and TCP does not quite fill a link.
    assert recovery.catch_up_s == {"eu": 0, "us": 0, "ship": pytest.approx(11.2, abs=0.8)}
    assert sum(one.bytes for one in summary.links if one.target == "ship") == pytest.approx(
        1_000_000, rel=0.05
    )


def test_conflict_costs_last_write_wins_one_value_for_each_further_side():
    with Regions() as regions:
        put(regions, "eu", "calm")
        regions.converge()
        put(regions, "us", "calm")
        for name in regions:
            regions.cut(name)
        for name in *regions, "eu", "eu":
            put(regions, name, "contested", name)
            regions.sync(name).space("s").counter("merges").increment()
        regions.heal()
        regions.converge()
        siblings = regions.sync("eu").space("s").register("contested").read().siblings
        put(regions, "eu", "contested", "settled")
        summary = regions.summary()
    assert (summary.writes, summary.conflicts) == (13, 1)
    assert summary.lost_by_last_write_wins == len(siblings) - 1 == 2


def test_writes_at_risk_are_those_that_a_lost_disk_takes():
    with Regions() as regions:
        put(regions, "eu", "safe")
        regions.converge()
        regions.cut("eu")
        for number in range(5):
            put(regions, "eu", f"k{number}")
        regions.advance(60_000)
        during = regions.summary()
        regions.lose("eu")
        regions.heal()
        regions.converge()
        after = regions.summary()
        assert regions.sync("eu").space("s").keys() == ["safe"]
    assert (during.regions["eu"].most_at_risk, during.regions["us"].missing_writes) == (5, 5)
    assert during.regions["us"].staleness_max_s == pytest.approx(60, abs=0.1)
    assert (after.lost_with_disks, after.regions["us"].missing_writes) == (5, 0)


@pytest.mark.slow
def test_summary_of_a_year_stays_small_and_is_plain_data(tmp_path):
    with Regions() as regions:
        regions.cut("eu")
        put(regions, "eu", "a")
        regions.advance(days=365)
        regions.heal()
        summary = regions.summary()
    assert "not yet" in str(summary)
    assert len(json.dumps(summary.as_value())) < 60_000
    save_summary(regions, tmp_path / "plots.html")
    assert (tmp_path / "plots.html").read_text(encoding="utf-8").count("<polyline") == 10


def test_wrong_figures_are_refused():
    with pytest.raises(UnknownName, match="mars"):
        Regions(latency_ms={"mars": 1})
    for wrong in -1, "2", {("eu", "eu"): 1}:
        with pytest.raises(InvalidValue):
            Regions(mbit_per_s=wrong)


def test_equal_concurrent_values_are_no_loss_for_last_write_wins():
    with Regions("eu", "us", "ap") as regions:
        for name in regions:
            regions.cut(name)
        for name, city in ("eu", "Rome"), ("us", "Rome"), ("ap", "Oslo"):
            put(regions, name, "city", city)
        assert regions.summary().lost_by_last_write_wins == 1


def test_pair_with_two_latencies_is_refused():
    with pytest.raises(InvalidValue, match="two figures"):
        Regions("eu", "us", latency_ms={("eu", "us"): 3, ("us", "eu"): 300})
