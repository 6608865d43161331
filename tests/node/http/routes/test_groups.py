"""Shared consumer groups over HTTP: no lost answer or repeated request skips an event."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from crdtmem.node.http import consumers
from crdtmem.node.http.routes import groups
from tests.node.http.description import fits_description
from tests.support.serving import Answer, Served, run
from tests.support.waiting import every

_GROUPS = "/v1/spaces/shop/stream/orders/groups"
_TEMPLATE = "/v1/spaces/{space}/stream/{key}/groups"
_HOUR_MS = 3_600_000


class Caller:
    """One consumer of the group ``billing``. Each answer is compared with the description."""

    def __init__(self, served: Served, name: str = "a", key: str = "", **terms: Any) -> None:
        self.served, self.path = served, f"{_GROUPS}/billing/consumers/{name}"
        self.headers = {"Authorization": f"Bearer {key}"} if key else {}
        self.terms = {"max_handling_ms": _HOUR_MS, **terms}

    async def ask(self, action: str, **body: Any) -> Answer:
        answer = await self.served.ask("POST", f"{self.path}/{action}", body, self.headers)
        fits_description(
            action, answer, "POST", f"{_TEMPLATE}/{{group}}/consumers/{{consumer}}/{action}"
        )
        return answer

    async def take(self, **body: Any) -> tuple[str, list[Any]]:
        answer = await self.ask("take", **self.terms, **body)
        assert answer.status == 200, answer
        return answer.value["batch"], [event["value"] for event in answer.value["events"]]

    async def leave(self) -> Any:
        return (await self.served.ask("DELETE", self.path, None, self.headers)).value


async def published(served: Served, count: int) -> list[str]:
    orders = served.node.memory.space("shop").stream("orders")
    return [(await orders.publish(number, key="k")).dot for number in range(count)]


@pytest.mark.slow
def test_take_without_a_commit_returns_the_same_events_and_voids_their_batch(
    tmp_path: Path,
) -> None:
    async def scene(served: Served) -> None:
        await published(served, 3)
        one = Caller(served)
        lost, values = await one.take(max_events=2)
        batch, again = await one.take(max_events=2)
        assert values == again == [0, 1]
        assert (await one.ask("commit", batch=lost)).code == "condition_failed"
        assert (await one.ask("commit", batch=batch)).value == {"repeated": False}
        assert (await one.take())[1] == [2]
        assert (await one.ask("commit", batch=batch)).value == {"repeated": True}
        listed = await served.ask("GET", _GROUPS)
        fits_description("groups", listed, "GET", _TEMPLATE)
        (group,) = listed.value["groups"]
        assert (group["behind"], group["consumers"][0]["buckets"]) == (1, list(range(32)))
        assert await served.good("GET", f"{_GROUPS}?after=billing") == {"groups": []}
        assert [await one.leave(), await one.leave()] == [{"left": True}, {"left": False}]
        assert (await served.good("GET", f"{_GROUPS}/billing"))["consumers"] == []
        assert (await served.ask("GET", f"{_GROUPS}/other")).code == "unknown_name"
        assert (await Caller(served, "b").take())[1] == [2]

    run(tmp_path, scene)


def test_operations_of_a_commit_count_once_and_only_with_the_position(tmp_path: Path) -> None:
    def step(datatype: str, operation: str) -> list[dict[str, Any]]:
        return [
            {"space": ["shop"], "datatype": datatype, "key": "n", "do": {"operation": operation}}
        ]

    async def scene(served: Served) -> None:
        await published(served, 1)
        one = Caller(served)
        batch, _ = await one.take()
        refused = await one.ask(
            "commit", batch=batch, operations=step("bounded_counter", "consume")
        )
        assert refused.code == "insufficient_rights"
        batch, values = await one.take()
        assert values == [0]
        for _ in range(2):
            counted = await one.ask("commit", batch=batch, operations=step("counter", "increment"))
            assert counted.status == 200
        assert await served.node.memory.space("shop").counter("n").get() == 1
        assert await one.take() == (None, [])

    run(tmp_path, scene)


def test_failed_event_comes_again_before_later_ones_until_it_is_rejected(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        dots = await published(served, 2)
        one = Caller(served, max_attempts=2)
        for taken, rejected in (([0, 1], False), ([0], True)):
            batch, values = await one.take(wait_ms=60_000)
            assert values == taken
            failed = await one.ask("fail", batch=batch, dot=dots[0], error="no card", retry_ms=0)
            assert failed.value == {"rejected": rejected, "held": []}
        batch, values = await one.take(wait_ms=60_000)
        assert values == [1]
        assert (await one.ask("commit", batch=batch)).status == 200
        assert (await served.good("GET", f"{_GROUPS}/billing"))["behind"] == 0
        page = await served.good("GET", "/v1/spaces/shop/stream/orders.rejected/events")
        assert [(e["value"], e["headers"]["error"]) for e in page["events"]] == [(0, "no card")]

    run(tmp_path, scene)


@pytest.mark.slow
def test_two_consumers_get_each_event_once_between_them(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        both = Caller(served, "a"), Caller(served, "b")
        async for _ in every(0.05):
            held = [(await one.ask("take", **one.terms)).value["buckets"] for one in both]
            if list(map(len, held)) == [16, 16]:
                break
        orders = served.node.memory.space("shop").stream("orders")
        for number in range(20):
            await orders.publish(number, key=f"customer {number}")
        first, second = [(await one.take())[1] for one in both]
        assert first
        assert second
        assert sorted(first + second) == list(range(20))

    run(tmp_path, scene)


def test_silent_consumer_is_dropped_and_its_events_go_to_another(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await published(served, 1)
        silent = Caller(served, max_handling_ms=100)
        batch, _ = await silent.take(wait_ms=60_000)
        assert (await Caller(served, "b").take(wait_ms=60_000))[1] == [0]
        async for _ in every(0.02):
            if len(served.face.consumers) == 1:
                break
        assert (await silent.ask("commit", batch=batch)).code == "condition_failed"

    run(tmp_path, scene)


def test_consumer_skips_cut_events_by_seek_and_rejoins_a_forgotten_group(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        orders, one = served.node.memory.space("shop").stream("orders"), Caller(served)
        await published(served, 2)
        await one.take(max_events=1)
        await orders.cut(await orders.end())
        await orders.publish("kept")
        gap = await one.ask("take", **one.terms)
        assert gap.code == "history_gap"
        batch, values = await one.take(seek=gap.value["resume"])
        assert values == ["kept"]
        await orders.forget("billing")
        assert (await one.ask("commit", batch=batch)).code == "condition_failed"
        async for _ in every(0.05):
            if (await one.ask("take", **one.terms)).status == 200 and await orders.group("billing"):
                break

    run(tmp_path, scene)


def test_api_key_needs_the_role_write_and_reaches_only_its_own_consumers(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async def caller(name: str, role: str, space: str) -> Caller:
            wanted = {"name": name, "author": name, "role": role, "spaces": [[space]]}
            return Caller(served, key=(await served.good("POST", "/v1/admin/keys", wanted))["key"])

        await published(served, 1)
        for refused in (await caller("r", "read", "shop"), await caller("o", "write", "other")):
            assert (await refused.ask("take")).code == "forbidden"
        one, other = await caller("one", "write", "shop"), await caller("two", "write", "shop")
        batch, _ = await one.take()
        assert (await other.ask("commit", batch=batch)).code == "condition_failed"
        assert await other.leave() == {"left": False}
        assert (await one.ask("commit", batch=batch)).status == 200

    run(tmp_path, scene)


@pytest.mark.slow
def test_consumer_of_a_revoked_key_leaves_its_buckets_without_an_attempt(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await published(served, 2)
        wanted = {"name": "old", "author": "old", "role": "write", "spaces": [["shop"]]}
        made = await served.good("POST", "/v1/admin/keys", {**wanted, "rate": 1_000})
        terms = {"max_attempts": 2, "lease_ms": 60_000}
        assert (await Caller(served, "old", made["key"], **terms).take())[1] == [0, 1]
        await served.good("POST", "/v1/admin/keys/revoke", {"id": made["id"]})
        # After a death the events would come one by one.
        assert (await Caller(served, "new", **terms).take(wait_ms=40_000))[1] == [0, 1]
        (only,) = (await served.good("GET", f"{_GROUPS}/billing"))["consumers"]
        assert (only["name"], only["lease_ms"], len(served.face.consumers)) == ("new", 60_000, 1)

    run(tmp_path, scene)


def test_consumer_with_max_lag_skips_ahead_and_is_told_once(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await published(served, 5)
        one = Caller(served)
        taken = (await one.ask("take", max_lag=2)).value
        assert ([event["value"] for event in taken["events"]], taken["skipped"]) == (
            [3, 4],
            "c1.kA",
        )
        await one.ask("commit", batch=taken["batch"])
        assert "skipped" not in (await one.ask("take", max_lag=2)).value

    run(tmp_path, scene)


def test_take_ends_at_once_if_its_consumer_is_removed_while_it_joins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(served: Served) -> None:
        join = groups._subscription

        async def join_after_removal(*arguments: Any) -> Any:
            await served.face.consumers.close()
            return await join(*arguments)

        monkeypatch.setattr(groups, "_subscription", join_after_removal)
        await published(served, 1)
        assert (await Caller(served).ask("take")).code == "closed"
        group = await served.node.memory.space("shop").stream("orders").group("billing")
        assert group.consumers == ()

    run(tmp_path, scene)


def test_node_bounds_its_consumers_and_lets_them_leave_as_it_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumers, "MOST_CONSUMERS", 1)

    async def scene(served: Served) -> None:
        orders = served.node.memory.space("shop").stream("orders")
        waiting = asyncio.create_task(Caller(served).ask("take", wait_ms=60_000))
        async for _ in every(0.02):
            if len(served.face.consumers) and await orders.group("billing"):
                break
        assert (await Caller(served, "b").ask("take")).code == "overloaded"
        await served.face.close(timeout_s=3_600)
        assert (await waiting).code == "closed"
        group = await orders.group("billing")
        assert group is not None
        assert group.consumers == ()

    run(tmp_path, scene)
