"""All copies of a client's pop remove the same entry."""

from __future__ import annotations

import asyncio
from copy import copy
from pathlib import Path
from typing import Any

import pytest

from crdtmem import ConditionFailed, Memory, connect
from crdtmem.client.named_pops import NamedPops
from crdtmem.replica.transaction import Committed, Transaction, WriteOptions
from tests.support.inside import run, settings_of, started
from tests.support.regions import Regions, in_regions


class _InMap:
    """The log in a map, with the methods of a log's handle."""

    def __init__(self, held: Any) -> None:
        self._map = held

    def __getattr__(self, name: str) -> Any:
        if name == "get":
            return lambda: self._map.get("jobs")
        return lambda *given: self._map.apply("jobs", "log", name, *given)


def _log(space: Any, in_map: bool) -> Any:
    return _InMap(space.map("m")) if in_map else space.log("jobs")


def _pops(memory: Memory, count: int = 1, *, in_map: bool = False) -> Transaction:
    building = memory.transaction()
    for _ in range(count):
        _log(building.space("s"), in_map).pop()
    return building.transaction


@pytest.mark.parametrize("in_map", [False, True])
@pytest.mark.parametrize(("count", "left"), [(1, ["a", "c"]), (3, ["c"])])
def test_late_copy_at_a_node_with_a_newer_entry_removes_no_other(
    count: int, left: list[str], in_map: bool
) -> None:
    async def body(regions: Regions) -> None:
        eu, us = regions[0], regions[1]
        await _log(us.space("s"), in_map).extend(["a", "b"])
        await regions.exchange()
        await _log(eu.space("s"), in_map).append("c")

        async def to_both(sent: Transaction, options: WriteOptions) -> Committed:
            await eu.commit(copy(sent), options)
            return await us.commit(sent, options)

        done = await NamedPops().commit(to_both, _pops(us, count, in_map=in_map), WriteOptions())
        await regions.exchange()
        assert done.results == [["b"], ["a"], []][:count]
        assert await _log(us.space("s"), in_map).get() == left

    in_regions(body, "eu", "us")


def test_pop_whose_answer_was_lost_returns_its_value_without_the_history() -> None:
    async def body(regions: Regions) -> None:
        async def twice(sent: Transaction, options: WriteOptions) -> Committed:
            sent.operation_id = b"drawn"
            await regions[0].commit(sent, options)
            return await regions[0].commit(sent, options)

        await regions[0].space("s").log("jobs").extend(["a", "b"])
        done = await NamedPops().commit(twice, _pops(regions[0]), WriteOptions())
        assert (done.repeated, done.results) == (True, [["b"]])

    in_regions(body, "eu")


def test_fifty_callers_get_different_entries_with_few_requests() -> None:
    async def body(regions: Regions) -> None:
        async def counted(sent: Transaction, options: WriteOptions) -> Committed:
            requests.append(sent)
            return await regions[0].commit(sent, options)

        requests: list[Transaction] = []
        await regions[0].space("s").log("jobs").extend(range(60))
        calls = [NamedPops().commit(counted, _pops(regions[0]), WriteOptions()) for _ in range(50)]
        popped = [done.results[0][0] for done in await asyncio.gather(*calls)]
        assert sorted(popped) == list(range(10, 60))
        assert len(requests) <= 4 * 50

    in_regions(body, "eu")


def test_client_pops_in_order_also_in_transactions_and_after_a_refusal(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with (
            started(settings_of(tmp_path, "a")) as node,
            connect(node.readiness()["control"]) as client,
        ):
            log = client.space("s").log("jobs")
            await log.extend(["a", "b", "c"])
            stale = (await client.space("s").register("k").read()).observed
            await client.space("s").put("k", 1)
            refused = client.transaction()
            refused.space("s").log("jobs").pop()
            refused.space("s").register("k").set(2, expect=stale)
            with pytest.raises(ConditionFailed):
                await client.commit(refused.transaction)
            assert await log.pop() == "c"
            async with client.transaction(operation_id="step-1") as both:
                both.space("s").log("jobs").pop()
                both.space("s").log("jobs").append("d")
                both.space("s").log("jobs").pop()
            assert both.committed is not None
            assert both.committed.results[::2] == [["b"], ["d"]]
            popped = await asyncio.gather(*[log.pop("none") for _ in range(3)])
            assert sorted(popped) == ["a", "none", "none"]

    run(scenario)
