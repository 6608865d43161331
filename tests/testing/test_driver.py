"""Threads in simulated regions, and calls that never end."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from crdtmem.errors import Closed, LocalError
from crdtmem.testing import Regions, Stuck, driver


@pytest.fixture
def regions():
    with Regions() as made:
        yield made


def test_deadlock_names_its_line_and_leaves_the_regions_usable(regions):
    async def lock_twice():
        async with (lock := asyncio.Lock()), lock:
            pytest.fail("the lock was taken twice")

    regions.crash("ap")
    with pytest.raises(Stuck, match=r"(?s)600 s.*Seed 0; ap is down.*lock_twice, .*test_driver.py"):
        regions.run(lock_twice())
    regions.converge()


@pytest.mark.parametrize("advances", [False, True])
def test_endless_polling_is_stuck(regions, advances):
    async def poll():
        while True:
            await (regions.advance(5_000) if advances else asyncio.sleep(0))

    with pytest.raises(Stuck, match="waits in poll"):
        regions.run(poll(), timeout_ms=3_000)


def test_long_advance_is_not_stuck(regions):
    async def wait():
        await regions.advance(days=400)
        return "ended"

    assert regions.run(wait(), timeout_ms=3_000) == "ended"


@pytest.mark.slow
def test_blocked_thread_is_stuck(regions, monkeypatch):
    monkeypatch.setattr(driver, "_SILENT_S", 0.5)
    released = threading.Event()

    def blocked():
        released.wait(120)

    with pytest.raises(Stuck, match=r"(?s)real time.*a thread waits in blocked"):
        regions.run(asyncio.to_thread(blocked))
    regions.advance(days=1)
    released.set()


@pytest.mark.slow
def test_job_that_waits_for_a_cut_region_is_stuck(regions):
    regions.cut("eu")
    written = regions.sync("eu").space("notes").put("key", True)

    def wait():
        regions.sync("us").wait_for(written.context, timeout_ms=3_600_000)

    with pytest.raises(Stuck, match=r"(?s)eu -> us is cut.*a thread waits in wait"):
        regions.run(asyncio.to_thread(wait), timeout_ms=30_000)


@pytest.mark.sampled
@pytest.mark.parametrize("within_run", [False, True])
def test_threads_of_the_application_share_the_regions(regions, within_run):
    def count(name):
        regions.sync(name).space("team").counter("calls").increment()

    def application():
        with ThreadPoolExecutor(6) as pool:
            list(pool.map(count, regions.names * 20))

    if within_run:
        regions.run(asyncio.to_thread(application))
    else:
        application()
    regions.converge()
    assert regions.sync("eu").space("team").counter("calls").get() == 60


def test_error_of_a_job_reaches_the_test(regions):
    with pytest.raises(ZeroDivisionError):
        regions.run(asyncio.to_thread(divmod, 1, 0))


def test_blocking_call_is_refused_on_the_loop_and_after_close(regions):
    async def block():
        regions.sync("eu").joined()

    with pytest.raises(LocalError, match=r"regions\[name\]"):
        regions.run(block())
    regions.close()
    with pytest.raises(Closed, match="regions are closed"):
        regions.sync("eu").joined()
