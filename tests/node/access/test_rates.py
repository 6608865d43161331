"""Rates of API keys: what they admit, and how a client sees a refusal."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from crdtmem.client.client import connect
from crdtmem.errors import InvalidValue, Overloaded
from crdtmem.node.access.rates import Rate
from tests.support.keyed import bearer, make_key
from tests.support.processes import crdtmem
from tests.support.serving import Served, run

_SECOND_US = 1_000_000


def _admitted(rate: Rate, now_us: int) -> int:
    """Return how many requests are admitted at one moment."""
    admitted = 0
    while True:
        try:
            rate.count_request(now_us)
        except Overloaded:
            return admitted
        admitted += 1


def test_rate_admits_one_second_at_once_and_then_its_limit() -> None:
    rate = Rate(10, 0)
    assert _admitted(rate, 0) == 10
    with pytest.raises(Overloaded) as refused:
        rate.count_request(0)
    assert refused.value.details["retry_after_ms"] == 101
    assert _admitted(rate, 101_000) == 1
    assert sum(_admitted(rate, 101_000 + step * 10_000) for step in range(1, 101)) == 10
    assert _admitted(rate, 60 * _SECOND_US) == 10


def test_write_beyond_the_rate_is_admitted_and_delays_the_next_one() -> None:
    rate = Rate(0, 1_000)
    rate.admit_write(0)
    rate.count_write(5_000, 0)
    with pytest.raises(Overloaded) as refused:
        rate.admit_write(0)
    assert 4_000 <= refused.value.details["retry_after_ms"] <= 4_002
    rate.admit_write(4_002_000)


def test_requests_beyond_the_rate_of_a_key_are_refused(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            await owner.space("team").put("city", "Rome")
            slow = await make_key(owner, "read", rate=1)
            free = await make_key(owner, "read")
        async with await connect(served.base, key=slow["key"], retry=False) as client:
            reads = [client.space("team").register("city").get() for _ in range(50)]
            answers = await asyncio.gather(*reads, return_exceptions=True)
            refused = [answer for answer in answers if isinstance(answer, Overloaded)]
            assert 0 < len(refused) < 50
            assert all(error.details["retry_after_ms"] > 0 for error in refused)
        path = "/v1/spaces/team/register/city"
        asked = [served.ask("GET", path, None, bearer(slow)) for _ in range(20)]
        by_http = await asyncio.gather(*asked)
        limited = next(answer for answer in by_http if answer.status == 429)
        assert limited.code == "overloaded"
        assert int(limited.headers["retry-after"]) >= 1
        by_http = [await served.ask("GET", path, None, bearer(free)) for _ in range(20)]
        assert {answer.status for answer in by_http} == {200}

    run(tmp_path, scene)


def test_writes_beyond_the_byte_rate_of_a_key_are_refused(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            made = await make_key(owner, "write", rate_bytes=1_000)
        async with await connect(served.base, key=made["key"], retry=False) as client:
            await client.space("team").put("large", "x" * 1_000_000)
            with pytest.raises(Overloaded, match="1000 written bytes"):
                await client.space("team").put("small", 1)
            assert await client.space("team").get("small") is None
        refused = await served.ask(
            "PUT", "/v1/spaces/team/register/small", {"value": 1}, bearer(made)
        )
        assert refused.status == 429

    run(tmp_path, scene)


def test_metadata_counts_as_written_bytes(tmp_path: Path) -> None:
    long = {"note": "x" * 1_000_000}

    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            keys = [await make_key(owner, "write", rate_bytes=1_000) for _ in range(2)]
        async with await connect(served.base, key=keys[0]["key"], retry=False) as client:
            city = client.space("team").register("city")
            await city.set("Rome", metadata=long)
            with pytest.raises(Overloaded, match="1000 written bytes"):
                await city.set("Oslo")
        path, by_http = "/v1/spaces/team/register/town", bearer(keys[1])
        sent = {"value": "Rome", "metadata": long}
        assert (await served.ask("PUT", path, sent, by_http)).status == 200
        assert (await served.ask("PUT", path, {"value": "Oslo"}, by_http)).status == 429

    run(tmp_path, scene)


def test_client_retries_a_write_that_the_rate_refused(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            made = await make_key(owner, "write", rate=20)
        async with await connect(served.base, key=made["key"], timeout_ms=40_000) as client:
            orders = client.space("team").counter("orders")
            await asyncio.gather(*[orders.increment(1) for _ in range(30)])
            assert await orders.get() == 30

    run(tmp_path, scene)


@pytest.mark.slow
def test_key_list_shows_the_rates(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        where = ("--node", served.node.readiness()["control"])
        rates = ("--rate", "50", "--rate-bytes", "1000000")
        made = await asyncio.to_thread(crdtmem, "keys", "create", "bot", *rates, "--json", *where)
        shown = json.loads(made.stdout)
        assert (shown["rate"], shown["rate_bytes"]) == (50, 1_000_000)
        listed = await asyncio.to_thread(crdtmem, "keys", "list", *where)
        assert "50/s, 1,000,000 B/s" in listed.stdout

    run(tmp_path, scene)


@pytest.mark.parametrize("wrong", [{"rate": -1}, {"rate": 1.5}, {"rate_bytes": "much"}])
def test_invalid_rate_makes_no_key(wrong: dict[str, object], tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            with pytest.raises(InvalidValue, match="rate"):
                await make_key(owner, "read", **wrong)

    run(tmp_path, scene)
