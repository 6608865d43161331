"""Faults, time and seeds of simulated regions."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import threading
import time

import pytest

from crdtmem.errors import Closed, InvalidValue, UnknownName, Unreachable
from crdtmem.testing import NotConverged, Regions
from tests.testing import busy_day


@pytest.fixture
def regions():
    with Regions() as made:
        yield made


def notes(regions, name):
    return regions.sync(name).space("notes")


def seen(regions, key):
    return [name for name in regions if notes(regions, name).get(key)]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("cut", "of_eu", "of_us"),
    [
        (("eu",), ["eu"], ["us", "ap"]),
        (("eu", None, True), ["eu"], ["eu", "us", "ap"]),
        (("eu", "us"), ["eu", "us", "ap"], ["eu", "us", "ap"]),
    ],
)
def test_cut_holds_writes_back_until_heal(regions, cut, of_eu, of_us):
    regions.cut(*cut)
    for name in "eu", "us":
        notes(regions, name).put(name, True)
    regions.advance(60_000)
    assert (seen(regions, "eu"), seen(regions, "us")) == (of_eu, of_us)
    regions.heal()
    regions.converge()
    assert seen(regions, "eu") == seen(regions, "us") == list(regions)


def test_delay_lasts_until_heal():
    with Regions("eu", "us") as regions:
        regions.delay("us", "eu", 1_000)
        notes(regions, "eu").put("slow", True)
        regions.advance(1_000)
        assert seen(regions, "slow") == ["eu"]
        regions.advance(100)
        assert seen(regions, "slow") == ["eu", "us"]
        regions.heal()
        regions.advance(1_100)
        notes(regions, "eu").put("quick", True)
        regions.advance(100)
        assert seen(regions, "quick") == ["eu", "us"]


def test_crash_keeps_acknowledged_writes_and_may_keep_an_open_one(regions, caplog):
    async def interrupted(step):
        write = asyncio.ensure_future(regions["us"].space("notes").put(str(step), True))
        await regions.advance(step / 20)
        regions.restart("us")
        (outcome,) = await asyncio.gather(write, return_exceptions=True)
        await regions.converge()
        return isinstance(outcome, Closed), await regions["eu"].space("notes").get(str(step))

    outcomes = {regions.run(interrupted(step)) for step in range(0, 50, 2)}
    assert outcomes == {(True, None), (True, True), (False, True)}
    assert not caplog.records


def test_crashed_region_refuses_calls_and_catches_up_after_restart(regions):
    regions.crash("eu")
    with pytest.raises(Unreachable, match="no node listens"):
        notes(regions, "eu").get("key")
    with pytest.raises(Closed, match="eu has crashed"):
        regions.run(regions["eu"].space("notes").get("key"))
    notes(regions, "us").put("key", True)
    regions.converge()
    assert not regions.is_up("eu")
    regions.restart("eu")
    regions.converge()
    assert seen(regions, "key") == list(regions)


def test_region_makes_its_first_write_alone_after_restart(regions):
    for name in regions:
        regions.cut(name)
        regions.restart(name)
        notes(regions, name).put(name, True)
        assert seen(regions, name) == [name]


@pytest.mark.slow
def test_lifetime_ends_by_the_clock_of_each_region_unless_that_is_outvoted(regions):
    notes(regions, "eu").put("key", True, ttl_ms=30 * 86_400_000)
    began_ms = regions.elapsed_ms
    regions.advance(days=29)
    assert regions.elapsed_ms - began_ms == pytest.approx(29 * 86_400_000, abs=1)
    assert len(regions.trace.records()) < 2_000
    notes(regions, "eu").put("soon", True, ttl_ms=120_000)
    regions.advance(20_000)
    regions.skew("us", 180_000)
    assert seen(regions, "soon") == ["eu", "ap"]
    regions.skew("us", 2 * 86_400_000)
    assert seen(regions, "key") == ["eu", "us", "ap"]
    regions.advance(days=2)
    assert seen(regions, "key") == []


def test_converge_names_the_difference_and_the_cut(regions):
    regions.cut("eu")
    notes(regions, "eu").put("key", True)
    with pytest.raises(NotConverged, match=r"us lacks writes that eu has.*eu -> us is cut"):
        regions.converge(timeout_ms=2_000)


def test_converge_compares_states(regions):
    notes(regions, "eu").put("key", True)
    regions.converge()
    del regions["us"].engine.state.digests["notes",]
    with pytest.raises(NotConverged, match="eu and us have the same writes but different states"):
        regions.converge(timeout_ms=0)


def test_journal_shows_that_a_write_did_not_see_another(regions):
    regions.cut("eu")
    for name in "eu", "us":
        notes(regions, name).put("key", name)
    cut, first, second = regions.journal
    assert (cut.kind, cut.regions, first.region, second.region) == ("cut", ("eu",), "eu", "us")
    assert second.vector[first.batch.header.replica] == first.batch.header.first - 1


def test_wrong_arguments_are_refused(regions):
    with pytest.raises(UnknownName, match="eu, us, ap"):
        regions.cut("eu", "mars")
    for wrong in (
        lambda: Regions("eu", "eu"),
        lambda: Regions(["eu"]),
        lambda: regions.cut("eu", "eu"),
        lambda: regions.advance(-1),
        lambda: regions.run(print),
    ):
        with pytest.raises(InvalidValue):
            wrong()
    assert not regions.journal


@pytest.mark.slow
def test_regions_open_no_socket_and_start_no_thread(monkeypatch):
    monkeypatch.delattr(socket, "socket")
    monkeypatch.delattr(threading.Thread, "start")
    with Regions() as regions:
        notes(regions, "eu").put("key", True)
        regions.advance(days=1)
        assert seen(regions, "key") == list(regions)


@pytest.mark.deep
def test_seed_gives_one_run_of_thirty_agents_in_every_process():
    here = busy_day.hashes(1, 30)
    for hash_seed in "1", "2":
        command = [sys.executable, "-m", busy_day.__name__, "1", "30"]
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        assert subprocess.check_output(command, env=environment, text=True, timeout=300) == here


@pytest.mark.slow
def test_seed_decides_the_run():
    assert busy_day.hashes(1, 3) == busy_day.hashes(1, 3) != busy_day.hashes(2, 3)


@pytest.mark.deep
def test_hundred_examples_take_at_most_fifteen_seconds():
    began_s = time.process_time()
    for seed in range(100):
        with Regions(seed=seed) as regions:
            regions.cut(regions.names[seed % 3])
            for name in regions.names * 3:
                notes(regions, name).counter("calls").increment()
                regions.advance(seed * 10)
            regions.restart(regions.names[seed // 3 % 3])
            regions.heal()
            regions.converge()
            assert notes(regions, "ap").counter("calls").get() == 9
    assert time.process_time() - began_s <= 15
