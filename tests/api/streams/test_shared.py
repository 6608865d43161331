"""Shared consumer groups: buckets, leases, rejected events, and commits in transactions.

The background task is off and the consumers' clock is set by hand, so that only the calls of a test
change a group. ``test_shared_leases`` runs the task.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import wraps
from typing import Any

import pytest

from crdtmem import (
    Closed,
    ConditionFailed,
    Context,
    Event,
    Forbidden,
    HistoryGap,
    InvalidValue,
    LimitExceeded,
    LocalError,
    Memory,
    NotCovered,
    Policy,
    SharedSubscription,
    UnknownName,
)
from crdtmem.api.streams import rejected
from crdtmem.crdt.datatypes.stream import positions_of
from crdtmem.crdt.streams import consumer, groups
from crdtmem.crdt.streams.event import BUCKETS, bucket_of
from crdtmem.crdt.streams.fields import STREAM
from crdtmem.replica.transaction import Operation
from crdtmem.runtime.streams.retention import Retention
from tests.support.memories import fresh_url, with_memory

LEASE_MS = 9_000


class Shop:
    """The stream ``orders`` of a memory whose consumers read the clock ``now_us``."""

    def __init__(self, memory: Memory) -> None:
        self.memory, self.now_us, self._published = memory, memory.now_us(), 0
        memory.now_us = lambda: self.now_us
        self.space = memory.space("shop")
        self.orders = self.space.stream("orders")

    async def publish(self, count: int, *, keys: int = 50) -> None:
        """Publish the next numbers, under so many keys in turn."""
        async with self.memory.transaction() as draft:
            for number in range(self._published, self._published + count):
                draft.space("shop").stream("orders").publish(number, key=f"k{number % keys}")
        self._published += count

    async def join(self, name: str, **terms: Any) -> SharedSubscription:
        terms = {"consumer": name, "lease_ms": LEASE_MS, **terms}
        return await self.orders.subscribe("billing", shared=True, **terms)

    async def team(self, *names: str, **terms: Any) -> list[SharedSubscription]:
        team = [await self.join(name, **terms) for name in names]
        await self.pass_time(0, *team)
        return team

    async def pass_time(self, seconds: int, *living: SharedSubscription) -> None:
        for step_us in [0, 0, *[1_000_000] * seconds]:
            self.now_us += step_us
            for one in living:
                await one.refresh()

    async def rejected(self) -> list[Event]:
        return (await self.space.stream("orders.rejected").read()).events


@pytest.fixture(autouse=True)
def _no_background_task(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SharedSubscription, "_keep_lease", lambda _: None)


def in_shop(scene: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Turn a coroutine function into a test; its first argument is a ``Shop``."""

    @wraps(scene)
    def test(**fixtures: Any) -> None:
        with_memory(fresh_url(), lambda memory: scene(Shop(memory), **fixtures))

    test.__signature__ = inspect.Signature(list(inspect.signature(scene).parameters.values())[1:])
    return test


async def take_all(subscription: Any) -> list[Event]:
    events: list[Event] = []
    while taken := await subscription.take(timeout_ms=0):
        events += taken
    return events


def values(events: list[Event]) -> list[Any]:
    return [event.value for event in events]


async def count_in_transaction(shop: Shop, subscription: Any, events: list[Event]) -> None:
    async with shop.memory.transaction() as both:
        both.space("shop").counter("seen").increment(len(events))
        subscription.commit(both)


async def counted(shop: Shop) -> int:
    return (await shop.space.counter("seen").read()).value


# ------------------------------------------------------------------ buckets and leases


@pytest.mark.slow
@in_shop
async def test_three_consumers_get_each_event_once_and_each_key_in_order(shop: Shop) -> None:
    team = await shop.team("a", "b", "c")
    assert [len(one.buckets) for one in team] == [11, 11, 10]
    await shop.publish(1_200)
    assert await shop.orders.lag("billing") == sum([await one.lag() for one in team]) == 1_200
    got = [await take_all(one) for one in team]
    assert sorted(value for events in got for value in values(events)) == list(range(1_200))
    for one, events in zip(team, got, strict=True):
        assert values(events) == sorted(values(events))
        assert {bucket_of(event) for event in events} <= set(one.buckets)
    await team[0].commit()
    assert await shop.orders.lag("billing") == 1_200 - len(got[0])
    # Retention reads this position.
    assert positions_of(shop.memory.engine.state, ("shop",), "orders") == {"billing": {}}
    for one in team:
        await one.commit()
    assert await shop.orders.groups() == {"billing": await shop.orders.end()}
    group = await shop.orders.group("billing")
    assert [one.buckets for one in group.consumers] == [one.buckets for one in team]
    assert group.as_value()["positions"] == [str(group.cursor)] * BUCKETS


@in_shop
async def test_retention_keeps_what_any_bucket_has_not_committed(shop: Shop) -> None:
    first, second = await shop.team("a", "b")
    await shop.publish(100)
    await shop.space.set_policy(Policy(events_count=1))

    async def kept() -> list[Event]:
        await shop.memory.runtime.perform(Retention(shop.memory.runtime).run())
        await shop.space.put("after", "the cut")
        return (await shop.orders.read()).events

    await take_all(first)
    await first.commit()
    needed = await take_all(second)
    assert set(values(needed)) <= set(values(await kept()))
    await second.commit()
    assert values(await kept()) == [99]


@in_shop
async def test_busy_buckets_are_handed_over_at_the_commit(shop: Shop) -> None:
    first = await shop.join("a")
    await shop.publish(400, keys=200)
    early = await first.take(200, timeout_ms=0)
    second = await shop.join("b")
    await shop.pass_time(30, first, second)
    assert second.buckets == ()
    await first.commit()
    await second.refresh()
    assert len(first.buckets) == len(second.buckets) == 16
    late = await take_all(first) + await take_all(second)
    assert sorted(values(early + late)) == list(range(400))


@in_shop
async def test_close_frees_buckets_at_once_and_commits_nothing(shop: Shop) -> None:
    first, second = await shop.team("a", "b")
    await shop.publish(100)
    assert await take_all(first)
    await first.close()
    await first.close()
    await second.refresh()
    assert sorted(values(await take_all(second))) == list(range(100))
    assert first.closed
    assert [event async for event in first] == []
    with pytest.raises(Closed):
        await first.commit()


@in_shop
async def test_silent_consumer_loses_its_buckets_and_its_late_commit_raises(shop: Shop) -> None:
    slow, other = await shop.team("a", "b")
    await shop.publish(100)
    late, lost = await take_all(slow), slow.buckets
    await shop.pass_time(8, other)
    assert len(other.buckets) == 16
    await shop.pass_time(1, other)
    await shop.publish(100)
    assert sorted(values(await take_all(other))) == list(range(200))
    await other.commit()
    with pytest.raises(ConditionFailed) as refused:
        await slow.commit()
    assert set(refused.value.details["buckets"]) == set(map(bucket_of, late)) <= set(lost)
    assert not slow.holds(late[0])
    assert await shop.orders.lag("billing") == 0
    await shop.pass_time(0, other, slow)
    assert len(slow.buckets) == 16
    assert await take_all(slow) == []


@in_shop
async def test_jump_of_the_clock_ends_no_lease(shop: Shop) -> None:
    first, second = await shop.team("a", "b")
    await shop.publish(10)
    await second.refresh()
    for jump_us in (10**12, -2 * 10**12):
        shop.now_us += jump_us
        await second.refresh()
    assert (await shop.orders.group("billing")).consumers[0].buckets == first.buckets


@pytest.mark.slow
@in_shop
async def test_idle_group_writes_nothing_and_ends_no_lease(shop: Shop) -> None:
    team = await shop.team("a", "b", "c")
    await shop.publish(1)
    for one in team:
        await take_all(one)
        await one.commit()
    await shop.pass_time(0, *team)
    before = await shop.memory.joined()
    for _ in range(15):
        await shop.pass_time(1, *team)
        for one in team:
            assert await take_all(one) == []
            await one.commit()
    assert await shop.memory.joined() == before
    await shop.publish(1)
    await shop.pass_time(20, *team)
    assert [len(one.buckets) for one in team] == [11, 11, 10]


@in_shop
async def test_restart_under_the_same_name_fences_the_former_instance(shop: Shop) -> None:
    former = await shop.join("a")
    await shop.publish(5)
    await take_all(former)
    latter = await shop.join("a")
    for call in (former.commit, former.refresh, former.take):
        with pytest.raises(ConditionFailed, match="another consumer"):
            await call()
    await former.close()
    await latter.refresh()
    assert values(await take_all(latter)) == list(range(5))


@in_shop
async def test_forget_removes_all_of_a_group_and_stops_its_consumers(shop: Shop) -> None:
    one = await shop.join("a")
    await shop.publish(5)
    await take_all(one)
    assert list(await shop.orders.groups()) == ["billing"]
    await shop.orders.forget("billing")
    with pytest.raises(ConditionFailed, match="forgotten"):
        await one.commit()
    await one.close()
    assert list(shop.memory.engine.state.find(("shop",), STREAM).slots["orders"]) == ["e"]
    with pytest.raises(UnknownName):
        await shop.orders.lag("billing")


@in_shop
async def test_group_moves_from_plain_to_shared_and_back(shop: Shop) -> None:
    await shop.publish(100)
    plain = await shop.orders.subscribe("billing")
    await plain.take(10, timeout_ms=0)
    await plain.commit()
    first, second = await shop.team("a", "b")
    done = await take_all(first)
    assert min(values(done)) >= 10
    await first.commit()
    await first.close()
    await second.close()
    plain = await shop.orders.subscribe("billing")
    assert values(await take_all(plain)) == list(range(10, 100))
    await plain.commit()
    assert not (await shop.orders.group("billing")).shared


@in_shop
async def test_plain_commit_sets_running_consumers_back(shop: Shop) -> None:
    one = await shop.join("a")
    await shop.publish(10)
    middle = (await shop.orders.read(limit=4)).cursor
    await take_all(one)
    await one.commit()
    with pytest.raises(InvalidValue):
        one.seek(middle)
    await shop.publish(1)
    await take_all(one)
    plain = await shop.orders.subscribe("billing")
    plain.seek(middle)
    await plain.commit()
    with pytest.raises(ConditionFailed):
        await one.commit()
    assert values(await take_all(one)) == list(range(4, 11))


@in_shop
async def test_group_begins_after_a_cut_and_reports_a_later_one(shop: Shop) -> None:
    await shop.publish(3)
    await shop.orders.cut(await shop.orders.end())
    await shop.publish(2)
    one = await shop.join("a")
    assert values(await take_all(one)) == [3, 4]
    await shop.publish(2)
    await shop.orders.cut(await shop.orders.end())
    await shop.publish(1)
    with pytest.raises(HistoryGap) as gap:
        await take_all(one)
    one.seek(gap.value.details["resume"])
    assert values(await take_all(one)) == [7]


@in_shop
async def test_after_max_lag_and_pause_apply_to_a_shared_group(shop: Shop) -> None:
    await shop.publish(3)
    one = await shop.join("a", after=await shop.orders.end(), max_lag=5)
    await shop.publish(5)
    one.pause()
    assert await take_all(one) == []
    one.resume()
    assert (values(await take_all(one)), one.skipped) == ([3, 4, 5, 6, 7], None)
    await shop.publish(700)
    assert values(await take_all(one)) == list(range(703, 708))
    assert one.skipped is not None


@in_shop
async def test_groups_are_listed_by_pages(shop: Shop) -> None:
    await shop.publish(3)
    for name in "dbca":
        await (await shop.orders.subscribe(name, shared=name == "c")).commit()
    await shop.orders.set("title", "no group")
    first = await shop.orders.list_groups(limit=3)
    assert [(one.name, one.shared) for one in first] == [("a", False), ("b", False), ("c", True)]
    assert [one.name for one in await shop.orders.list_groups(after="c")] == ["d"]
    assert [await shop.orders.lag(one) for one in first] == [3, 3, 3]
    assert await shop.orders.group("e") is None


# ------------------------------------------------------------------ failures


@in_shop
async def test_failed_event_holds_back_its_bucket_until_it_is_rejected(shop: Shop) -> None:
    one = await shop.join("a", max_attempts=3)
    await shop.publish(6, keys=2)
    batch = await take_all(one)
    assert not await one.fail(batch[2], "no stock")
    assert [event.value for event in batch if one.holds(event)] == [0, 1, 3, 5]
    with pytest.raises(ConditionFailed):
        await one.fail(batch[4], "follows the failed one")
    await one.commit()
    await shop.publish(2, keys=2)
    assert values(await take_all(one)) == [7]
    for is_last in (False, True):
        shop.now_us += 1_000_000
        (again,) = await one.take(timeout_ms=0)
        assert await one.fail(again.dot, KeyError("stock")) is is_last
    assert values(await take_all(one)) == [4, 6]
    (copy,) = await shop.rejected()
    assert (copy.value, copy.key, copy.kind) == (2, "k0", "rejected")
    assert copy.headers == {
        "stream": "orders", "group": "billing", "dot": again.dot, "kind": "", "headers": {},
        "answers": "", "error": "KeyError: 'stock'", "attempts": 3,
    }  # fmt: skip


@in_shop
async def test_rejected_event_is_not_repeated_after_a_death_before_the_commit(shop: Shop) -> None:
    one = await shop.join("a", max_attempts=1)
    await shop.publish(3, keys=1)
    assert await one.fail((await take_all(one))[1], "bad")
    one = await shop.join("a", max_attempts=1)
    assert values(await take_all(one)) == [0, 2]
    await one.commit()
    assert values(await shop.rejected()) == [1]
    assert not any(bucket.attempts for bucket in one._state.group.buckets)


@pytest.mark.parametrize("by_exception", [False, True])
@in_shop
async def test_event_that_crashes_its_consumer_is_rejected_alone(
    shop: Shop, by_exception: bool
) -> None:
    await shop.publish(20, keys=3)
    handled: list[int] = []

    async def run(one: SharedSubscription) -> None:
        while events := await one.take(timeout_ms=0):
            for event in events:
                handled.append(event.value)
                1 / (event.value - 7)
            await one.commit()

    for _ in range(4):
        one = await shop.join("a", max_attempts=2)
        with suppress(ZeroDivisionError):
            async with one if by_exception else AsyncExitStack():
                await run(one)
    assert handled[:16] == [*range(8), *range(8)]
    assert sorted(handled[16:]) == list(range(7, 20))
    (copy,) = await shop.rejected()
    assert (copy.value, copy.headers["attempts"]) == (7, 2)
    assert await shop.orders.lag("billing") == 0


@in_shop
async def test_erasure_reaches_rejected_and_prefetched_events(shop: Shop) -> None:
    about = shop.memory.session(about="alice").space("shop").stream("orders")
    for value in ("copied", "in hand", "prefetched"):
        await about.publish(value, key="k")
    await shop.publish(1)
    one = await shop.join("a", max_attempts=1)
    copied, in_hand = await one.take(2, timeout_ms=0)
    await one.fail(copied, "bad")
    assert [event.about for event in await shop.rejected()] == [("alice",)]
    await shop.memory.erase("alice", reason="asked")
    assert not await one.fail(in_hand, "bad")
    assert await shop.rejected() == []
    shop.now_us += 1_000_000
    assert values(await take_all(one)) == [0]


@in_shop
async def test_event_erased_during_its_rejection_is_not_copied(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.memory.session(about="alice").space("shop").stream("orders").publish("secret")
    one = await shop.join("a", max_attempts=1)
    read = rejected._stored_event

    async def read_and_erase(*arguments: Any) -> Any:
        event = await read(*arguments)
        await shop.memory.erase("alice", reason="asked")
        return event

    monkeypatch.setattr(rejected, "_stored_event", read_and_erase)
    assert await one.fail(*await take_all(one), "bad")
    assert await shop.rejected() == []


@in_shop
async def test_prefetched_event_without_attempts_left_is_passed_once_erased(shop: Shop) -> None:
    await shop.publish(1, keys=1)
    about = shop.memory.session(about="alice").space("shop").stream("orders")
    await about.publish("secret", key="k0")
    await shop.publish(1, keys=1)
    one = await shop.join("a")
    await one.fail((await take_all(one))[1], "bad")
    one = await shop.join("a", max_attempts=1)
    assert values(await one.take(timeout_ms=0)) == [0]
    await shop.memory.erase("alice", reason="asked")
    assert (values(await take_all(one)), await shop.rejected()) == ([1], [])


@in_shop
async def test_largest_event_is_rejected_without_its_value(shop: Shop) -> None:
    await shop.orders.publish(b"x" * (shop.memory.limits.value_bytes - 100))
    one = await shop.join("a", max_attempts=1)
    assert await one.fail(*await take_all(one), "\udc80" + "long " * 1_000)
    (copy,) = await shop.rejected()
    assert (copy.value, copy.headers["omitted"], len(copy.headers["error"])) == (None, True, 2_000)


@in_shop
async def test_event_comes_again_if_its_copy_is_refused(shop: Shop) -> None:
    await shop.space.stream("orders.rejected").rule("*", version=1, authors=["nobody"])
    await shop.publish(1)
    one = await shop.join("a", max_attempts=1)
    with pytest.raises(Forbidden):
        await one.fail(*await take_all(one), "bad", retry_ms=0)
    await one.commit()
    assert values(await take_all(one)) == [0]


# ------------------------------------------------------------------ transactions


@pytest.mark.parametrize("shared", [False, True])
@in_shop
async def test_failed_transaction_gives_its_events_back(shop: Shop, shared: bool) -> None:
    await shop.publish(10)
    one = await shop.orders.subscribe("billing", shared=shared)
    for expected in ([0, 1, 2, 3], [4, 5, 6, 7]):
        await one.take(4, timeout_ms=0)
        with suppress(ZeroDivisionError):
            async with shop.memory.transaction() as both:
                await one.commit(both)
                with pytest.raises(LocalError):
                    await one.take(timeout_ms=0)
                raise ZeroDivisionError
        events = await one.take(4, timeout_ms=0)
        assert values(events) == expected
        await count_in_transaction(shop, one, events)
    await count_in_transaction(shop, one, [])
    await count_in_transaction(shop, one, await take_all(one))
    assert (await counted(shop), await shop.orders.lag("billing")) == (10, 0)


@in_shop
async def test_transaction_of_a_plain_consumer_is_refused_after_another_commit(shop: Shop) -> None:
    await shop.publish(10)
    quick, slow = [await shop.orders.subscribe("billing") for _ in range(2)]
    late = await take_all(slow)
    await count_in_transaction(shop, quick, await quick.take(6, timeout_ms=0))
    with pytest.raises(ConditionFailed):
        await count_in_transaction(shop, slow, late)
    await count_in_transaction(shop, slow, await take_all(slow))
    assert await counted(shop) == 10


@pytest.mark.parametrize("has_noticed", [False, True])
@in_shop
async def test_transaction_is_refused_after_buckets_were_lost(
    shop: Shop, has_noticed: bool
) -> None:
    slow, other = await shop.team("a", "b")
    await shop.publish(100)
    late = await take_all(slow)
    await shop.pass_time(9, other)
    if has_noticed:
        # It even gets the buckets back, and the same events a second time.
        await shop.pass_time(0, slow, other)
        await shop.pass_time(0, other, slow)
        late += await take_all(slow)
    with pytest.raises(ConditionFailed):
        await count_in_transaction(shop, slow, late)
    for one in (other, slow, other, slow):
        await count_in_transaction(shop, one, await take_all(one))
        await shop.pass_time(0, slow, other)
    assert await counted(shop) == 100


@in_shop
async def test_renewal_during_a_transaction_does_not_refuse_it(shop: Shop) -> None:
    one = await shop.join("a")
    await shop.publish(3)
    events = await take_all(one)
    async with shop.memory.transaction() as both:
        one.commit(both)
        await shop.pass_time(5, one)
    assert not one.holds(events[0])
    await one.commit()
    assert await shop.orders.groups() == {"billing": await shop.orders.end()}


@pytest.mark.parametrize("shared", [False, True])
@in_shop
async def test_position_outlasts_the_erasure_of_its_transaction(shop: Shop, shared: bool) -> None:
    await shop.publish(3)
    one = await shop.orders.subscribe("billing", shared=shared)
    await take_all(one)
    async with shop.memory.session(about="alice").transaction() as both:
        both.space("shop").put("invoice", "of Alice")
        one.commit(both)
    await shop.memory.erase("alice", reason="asked")
    assert (await shop.space.get("invoice"), await shop.orders.lag("billing")) == (None, 0)


@in_shop
async def test_undo_leaves_a_group_alone_and_an_export_has_only_its_position(shop: Shop) -> None:
    await shop.publish(3)
    stream = shop.memory.session(author="bot").space("shop").stream("orders")
    one = await stream.subscribe("billing", shared=True)
    await take_all(one)
    await one.commit()
    before = await stream.group("billing")
    (undone,) = await shop.memory.undo(author="bot", since=0)
    assert len(undone.left) == 1
    assert await stream.group("billing") == before
    records = [record async for record in shop.memory.export() if "billing" in str(record)]
    assert [record["operation"] for record in records] == ["commit"]


# ------------------------------------------------------------------ refusals


@in_shop
async def test_wrong_arguments_are_refused_and_create_no_group(shop: Shop) -> None:
    wrong = [{"lease_ms": 99}, {"lease_ms": 1e4}, {"consumer": 7}, {"consumer": "x" * 201},
             {"max_attempts": 0}, {"max_handling_ms": None}]  # fmt: skip
    for terms in wrong:
        with pytest.raises(InvalidValue):
            await shop.join("a", **terms)
    for group, terms in (("", {"shared": True}), ("billing", {"max_attempts": 3})):
        with pytest.raises(InvalidValue):
            await shop.orders.subscribe(group, **terms)
    changes = [("_bury", []), ("join", None), ("advance", ["a", 1, [[1, [1], []]], 0]),
               ("renew", ["a", 1, 100, [], 0, 0, [], [1, [], 1]]),
               ("fail", ["a", 1, 32, "1:1", True])]  # fmt: skip
    for change in changes:
        with pytest.raises(InvalidValue):
            await shop.orders._write(
                Operation(("shop",), STREAM, "orders", "share", ("g", *change))
            )
    with pytest.raises(NotCovered):
        await shop.join("a", after=Context({7: 1}))
    assert await shop.orders.list_groups() == []
    longest = shop.space.stream("x" * shop.memory.limits.key_bytes)
    with pytest.raises(LimitExceeded):
        await longest.subscribe("billing", shared=True, max_attempts=3)


@in_shop
async def test_consumers_and_uncommitted_events_are_bounded(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(groups, "MOST_CONSUMERS", 1)
    monkeypatch.setattr(groups, "_MOST_FAILED", 1)
    monkeypatch.setattr(consumer, "MOST_IN_HAND", 5)
    displaced, one = await shop.join("a"), await shop.join("b")
    await shop.publish(9)
    events = await one.take(timeout_ms=0)
    for call in (displaced.refresh, one.take):
        with pytest.raises(LimitExceeded):
            await call()
    await one.fail(events[0], "bad")
    with pytest.raises(LimitExceeded):
        await one.fail(events[1], "bad")


@in_shop
async def test_consumer_of_lower_trust_cannot_end_a_lease(shop: Shop) -> None:
    await shop.space.set_policy(Policy(trust_ordered=True))
    trusted = shop.memory.session(trust=2).space("shop").stream("orders")
    await trusted.subscribe("billing", shared=True, consumer="a")
    with pytest.raises(Forbidden):
        await shop.join("a")
