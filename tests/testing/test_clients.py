"""The production client at the URL of a simulated region ends as it does at a real node."""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from time import monotonic, sleep

import httpx
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from crdtmem import AgentMemory, Shared, attach, attach_sync, connect, connect_sync
from crdtmem.errors import ConfigError, Forbidden, LocalError, Unauthenticated, Unreachable
from crdtmem.testing import Regions
from tests.support.waiting import pass_virtual_time, pass_virtual_time_sync


@pytest.fixture
def regions():
    with Regions("eu", "us", "ap") as made:
        yield made


def test_seen_hands_a_write_over_to_another_region(regions):
    eu, us = connect_sync(regions.url("eu")), attach_sync(regions.url("us"))
    eu.space("trip").put("hotel", "Miramar")
    assert us.space("trip").get("hotel") is None
    assert us.space("trip").get("hotel", at_least=eu.seen) == "Miramar"


def test_client_is_unreachable_while_its_node_is_down_and_then_reconnects(regions):
    notes = connect_sync(regions.url("eu")).space("notes")
    notes.put("city", "Rome")
    regions.crash("eu")
    with pytest.raises(Unreachable):
        notes.get("city")
    regions.restart("eu")
    assert notes.get("city") == "Rome"


def test_worker_outlasts_a_restart(regions):
    async def shout(task):
        return task.value.upper()

    async def start(memory):
        return [asyncio.create_task(memory.space("team").tasks.work(shout, stop=asyncio.Event()))]

    (worker,) = Shared(regions.url("eu")).run(start)
    regions.restart("eu")
    tasks = connect_sync(regions.url("eu")).space("team").tasks
    assert tasks.wait(tasks.add("report"), timeout_ms=45_000).result == "REPORT"
    assert not worker.done()


def test_client_fails_over_and_reads_its_own_write(regions):
    client = connect_sync(regions.url("eu"), regions.url("us"))
    client.space("notes").put("city", "Rome")
    regions.converge()
    regions.crash("eu")
    assert (client.space("notes").get("city"), client.region) == ("Rome", "us")


def test_write_whose_answer_is_lost_counts_once(regions):
    async def interrupted(step):
        async with attach(regions.url("eu")) as client:
            write = asyncio.ensure_future(client.space("s").counter("n").increment())
            await pass_virtual_time(step / 10_000)
            regions.restart("eu")
            return (await write).repeated

    assert {regions.run(interrupted(step)) for step in range(25)} == {False, True}
    assert regions.sync("eu").space("s").counter("n").get() == 25


def test_api_key_sets_the_author_limits_spaces_and_can_be_revoked(regions):
    key = regions.create_key("scout", spaces=["teams/scouts"])
    client = connect_sync(regions.url("us"), key=key)
    client.space("teams", "scouts").put("port", "open")
    assert client.space("teams", "scouts").register("port").read().siblings[0].author == "scout"
    with pytest.raises(Forbidden):
        client.space("billing").put("paid", True)
    connect_sync(regions.url("eu")).call("revoke_api_key", (key,))
    regions.advance(3_000)
    with pytest.raises(Unauthenticated):
        client.space("teams", "scouts").get("port")


def test_adapter_takes_a_url_and_a_key(regions):
    key = regions.create_key("app")
    with AgentMemory(regions.url("eu"), key=key) as memory:
        memory.of("alice", "one").before("I am allergic to peanuts.")
    regions.converge()
    with AgentMemory(regions.url("us"), key=key) as memory:
        assert "peanuts" in memory.of("alice", "two").before("Am I allergic to peanuts?").text


def test_url_of_closed_regions_is_refused():
    with Regions("eu") as regions:
        url = regions.url("eu")
    with pytest.raises(ConfigError, match="not open"):
        connect_sync(url)


def test_equal_runs_have_equal_urls_and_open_regions_have_different_ones():
    with Regions("eu") as first, Regions("eu") as second:
        url = first.url("eu")
        assert second.url("eu") != url
    with Regions("eu") as again:
        assert again.url("eu") == url


def test_lost_disk_takes_only_the_writes_that_had_not_left(regions):
    for name in regions:
        notes = regions.sync(name).space(name)
        notes.put("kept", True)
        regions.converge()
        regions.cut(name)
        notes.put("lost", True)
        regions.crash(name)
        regions.lose(name)
        regions.heal()
        regions.converge()
        regions.sync(name).space(name).put("later", True)
        regions.converge()
        for reader in regions:
            assert regions.sync(reader).space(name).keys() == ["kept", "later"]


# ---------------------------------------------------------------------- clocks


def test_reminder_by_the_applications_clock_becomes_due(regions):
    tasks = connect_sync(regions.url("eu")).space("reminders").tasks
    tasks.add("call back", due_us=int((time.time() + 60) * 1e6))
    assert tasks.claim(timeout_ms=50_000) is None
    assert tasks.claim(timeout_ms=20_000).value == "call back"


def test_sleep_lets_a_lease_end_and_all_clocks_agree(regions):
    tasks = connect_sync(regions.url("eu")).space("slow").tasks
    tasks.add("report")
    tasks.claim(for_ms=1_000)
    began = time.time(), datetime.now(UTC).timestamp(), monotonic(), regions.elapsed_ms / 1_000
    assert sleep is time.sleep
    pass_virtual_time_sync(3)
    ended = time.time(), datetime.now(UTC).timestamp(), monotonic(), regions.elapsed_ms / 1_000
    assert [b - a for a, b in zip(began, ended, strict=True)] == pytest.approx([3] * 4, abs=1e-3)
    assert tasks.claim(timeout_ms=500).number == 2


def test_time_is_real_without_a_url_and_after_the_close():
    year, functions = datetime.now(UTC).year, (time.sleep, sleep, monotonic)
    with Regions("eu") as regions:
        assert datetime.now(UTC).year >= year
        regions.url("eu")
        assert datetime.now(UTC).year == 2023
    assert datetime.now(UTC).year >= year
    assert (time.sleep, sleep, monotonic) == functions


# ---------------------------------------------------------------------- other event loops


def test_client_on_another_loop_waits_for_replication(regions):
    async def main():
        async with connect(regions.url("eu")) as eu, connect(regions.url("us")) as us:
            await eu.space("trip").put("city", "Rome")
            return await us.space("trip").get("city", at_least=eu.seen, timeout_ms=60_000)

    assert asyncio.run(main()) == "Rome"


def test_embedded_memory_on_another_loop_names_the_ways_out(regions):
    async def main():
        await regions["eu"].space("trip").put("city", "Rome")

    with pytest.raises(LocalError) as raised:
        asyncio.run(main())
    assert "regions.url" in raised.value.hint
    assert "regions.run" in raised.value.hint


def shop(url):
    @asynccontextmanager
    async def lifespan(app):
        async with connect(url) as app.state.memory:
            yield

    app = FastAPI(lifespan=lifespan)

    @app.post("/visit")
    async def visit():
        visits = app.state.memory.space("shop").counter("visits")
        await visits.increment()
        return await visits.get()

    @app.get("/year")
    def year():
        return datetime.now(UTC).year

    return app


def test_asgi_application_runs_under_its_test_client(regions):
    with TestClient(shop(regions.url("eu"))) as eu, TestClient(shop(regions.url("us"))) as us:
        regions.cut("eu")
        assert [one.post("/visit").json() for one in (eu, us)] == [1, 1]
        regions.restart("eu")
        regions.heal()
        regions.converge()
        assert (eu.post("/visit").json(), eu.get("/year").json()) == (3, 2023)


def test_asgi_application_runs_in_virtual_time(regions):
    async def main():
        app = shop(regions.url("eu"))
        web = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop")
        async with app.router.lifespan_context(app), web:
            return (await web.post("/visit")).json(), (await web.get("/year")).json()

    assert regions.run(main()) == (1, 2023)
