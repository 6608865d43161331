"""The calls of tasks, streams and consumer groups that ``growth`` measures.

A case that needs a claim or an event in hand measures the calls that get one too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

from crdtmem import DayWindows, EventTime, LastEvents, count_events
from tests.bench.growth_world import FAR_MS, PAGE, Case, World

_DAYS: Final = DayWindows("Europe/Berlin", time=EventTime(unit="s"), by="", keep=PAGE)

APART_OF_QUEUES: Final = {
    f"{kind}.{name}": "sets or reads a flag of the subscription"
    for kind, names in (("Subscription", ()), ("SharedSubscription", ("holds",)))
    for name in ("pause", "resume", *names)
}

Use = Callable[[Any, Any], Awaitable[Any]]


# ------------------------------------------------------------------ tasks


async def _claimed(world: World, **more: Any) -> Any:
    """Add a task of a kind that no other has, and claim it."""
    kind = world.new()
    await world.tasks.add(1, kind=kind, **more)
    task = await world.tasks.claim(kinds=[kind], for_ms=FAR_MS)
    assert task is not None
    return task


def _with_claim(name: str, use: Use, how: str = "", **more: Any) -> Case:
    async def call(world: World) -> None:
        await use(world.tasks, await _claimed(world, **more))

    return Case(f"Tasks.{name}", call, how)


def _with_new_task(name: str) -> Case:
    async def call(world: World) -> None:
        await getattr(world.tasks, name)(await world.tasks.add(1))

    return Case(f"Tasks.{name}", call)


async def _claim_any(world: World) -> None:
    await world.tasks.add(1)
    assert await world.tasks.claim(for_ms=FAR_MS) is not None


async def _retry(tasks: Any, task: Any) -> None:
    await tasks.release(task, "failed")
    await tasks.retry(task)


async def _wait(tasks: Any, task: Any) -> None:
    await tasks.done(task)
    await tasks.wait(task)


async def _guard(world: World) -> None:
    task = await _claimed(world)
    async with world.memory.transaction() as transaction:
        await transaction.space(*world.queues.name).tasks.guard(task)


async def _work(world: World) -> None:
    kind, stop = world.new(), asyncio.Event()
    await world.tasks.add(1, kind=kind)

    async def handle(_: Any) -> None:
        stop.set()

    await world.tasks.work(handle, kinds=[kind], stop=stop)


def _of_tasks() -> list[Case]:
    return [
        Case("Tasks.add", lambda w: w.tasks.add(1)),
        Case("Tasks.add", lambda w: w.tasks.add(1, key=w.new()), "with a key"),
        Case("Tasks.add", lambda w: w.tasks.add(1, delay_ms=FAR_MS), "with a delay"),
        Case("Tasks.get", lambda w: w.tasks.get(w.task_id)),
        Case("Tasks.list", lambda w: w.tasks.list(after=w.task_id, limit=PAGE), "a page"),
        Case("Tasks.list", lambda w: w.tasks.list("waiting", limit=PAGE), "a page of a state"),
        Case("Tasks.list", lambda w: w.tasks.list("cancelled"), "a state that none has"),
        Case("Tasks.counts", lambda w: w.tasks.counts()),
        Case("Tasks.claim", _claim_any),
        Case("Tasks.claim", _claimed, "a rare kind"),
        _with_claim("extend", lambda tasks, task: tasks.extend(task, for_ms=FAR_MS)),
        _with_claim("done", lambda tasks, task: tasks.done(task)),
        _with_claim("done_and_claim", lambda tasks, one: tasks.done_and_claim(one, for_ms=FAR_MS)),
        _with_claim("release", lambda tasks, task: tasks.release(task)),
        _with_claim("retry", _retry, max_claims=1),
        _with_claim("wait", _wait),
        _with_new_task("cancel"),
        _with_new_task("remove"),
        Case("Tasks.guard", _guard),
        Case("Tasks.work", _work, "one task"),
    ]


# ------------------------------------------------------------------ streams


async def _kept_view(world: World) -> None:
    await world.stream.publish(1)
    await world.stream.view(count_events)


async def _summary(world: World) -> None:
    async def summarize(former: int | None, events: Any) -> int:
        return count_events(former, events)

    await world.stream.publish(1)
    await world.stream.summary(summarize)


async def _forget(world: World) -> None:
    subscription = await world.stream.subscribe(world.new(), after=world.cursor)
    await subscription.commit()
    await world.stream.forget(subscription.group)


async def _near_end(world: World, **more: Any) -> Any:
    """Return the only subscription of a new group, which has one event to take."""
    end = await world.stream.end()
    await world.stream.publish(1, key="new")
    return await world.stream.subscribe(world.new(), after=end, **more)


async def _consume(world: World) -> None:
    end, stop = await world.stream.end(), asyncio.Event()
    await world.stream.publish(1, key="new")

    async def handle(_: Any) -> None:
        stop.set()

    await world.stream.work(world.new(), handle, after=end, stop=stop)


async def _lag(world: World) -> None:
    subscription = await _near_end(world)
    await subscription.commit()
    assert await world.stream.lag(subscription.group) == 1


def _of_streams() -> list[Case]:
    def anew(world: World) -> Any:
        return world.queues.stream(world.stream.name)

    def read(how: str, **selected: Any) -> Case:
        return Case("Stream.read", lambda w: w.stream.read(limit=PAGE, **selected), how)

    return [
        Case("Stream.publish", lambda w: w.stream.publish(1, kind="call", key=w.new())),
        Case("Stream.set", lambda w: w.stream.set("name", w.new())),
        Case("Stream.rule", lambda w: w.stream.rule(w.new(), version=1)),
        Case("Stream.read", lambda w: w.stream.read(after=w.cursor, limit=PAGE), "a later page"),
        read("the last", last=PAGE),
        read("a key", key="run 7"),
        read("in canonical order", order="canonical"),
        Case("Stream.end", lambda w: w.stream.end()),
        Case("Stream.view", lambda w: anew(w).view(LastEvents(PAGE)), "the last events"),
        Case("Stream.view", lambda w: anew(w).view(_DAYS), "days, the first time", whole=True),
        Case("Stream.view", _kept_view, "one new event"),
        Case("Stream.summary", _summary, "one new event"),
        Case("Space.audit", lambda w: w.queues.audit("run 7")),
        Case("Stream.groups", lambda w: w.stream.groups(), whole=True),
        Case("Stream.group", lambda w: w.stream.group(w.group)),
        Case("Stream.list_groups", lambda w: w.stream.list_groups(after=w.group, limit=1)),
        Case("Stream.subscribe", lambda w: w.stream.subscribe(w.group)),
        Case("Stream.work", _consume, "one event"),
        Case("Stream.forget", _forget),
        Case("Stream.lag", _lag),
    ]


# ------------------------------------------------------------------ subscriptions


def _with_event(verb: str, use: Use | None = None, how: str = "", **terms: Any) -> Case:
    """Return a case that subscribes, takes an event, passes both to ``use``, and closes."""
    shared = {"shared": True, "lease_ms": FAR_MS} if verb.startswith("Shared") else {}

    async def call(world: World) -> None:
        async with await _near_end(world, **shared, **terms) as subscription:
            (event,) = await subscription.take(timeout_ms=0)
            if use is not None:
                await use(world, (subscription, event))

    return Case(verb, call, how)


async def _commit_in_transaction(world: World, taken: Any) -> None:
    async with world.memory.transaction() as transaction:
        await taken[0].commit(transaction)


async def _seek(world: World, taken: Any) -> None:
    taken[0].seek(await world.stream.end())


def _of_subscriptions(kind: str) -> list[Case]:
    return [
        _with_event(f"{kind}.take"),
        _with_event(f"{kind}.commit", lambda _, taken: taken[0].commit()),
        _with_event(f"{kind}.commit", _commit_in_transaction, "in a transaction"),
        _with_event(f"{kind}.lag", lambda _, taken: taken[0].lag()),
        _with_event(f"{kind}.seek", _seek),
        _with_event(f"{kind}.close", lambda _, taken: taken[0].close()),
    ]


async def _fail(_: World, taken: Any) -> None:
    await taken[0].fail(taken[1], "failed")


CASES_OF_QUEUES: Final = (
    *_of_tasks(),
    *_of_streams(),
    *_of_subscriptions("Subscription"),
    *_of_subscriptions("SharedSubscription"),
    _with_event("SharedSubscription.refresh", lambda _, taken: taken[0].refresh()),
    _with_event("SharedSubscription.fail", _fail),
    _with_event("SharedSubscription.fail", _fail, "which rejects", max_attempts=1),
    Case("Stream.cut", lambda w: w.stream.cut(w.cursor), whole=True, once=True),
)
