"""Of the regions that keep settling a space, one asks its rule, and another if that one cannot."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, ExitStack

import pytest

from crdtmem import AgentMemory, Observed, Policy, Team, connect
from crdtmem.api.jobs.job import running
from crdtmem.testing import Regions
from tests.support.shard_fleet import fleet_of
from tests.support.waiting import eventually_answered

NAMES = ("eu", "us", "ap")
LEASES = ("team", "settling-leases")
UNSEEN = Observed(())
SILENT_MS, HANGING_MS = 20_000, 80_000

pytestmark = pytest.mark.slow


class Scene:
    """Regions whose settlers note each call of their rule."""

    def __init__(self, regions):
        self.regions = regions
        self.calls = []
        self.tasks = {}
        self.about = ()
        self.thinking = {}
        """By region, what its rule awaits before it answers; a result of false leaves it open."""

    def space(self, name, trust=0):
        return self.regions[name].session(author=name, trust=trust, about=self.about).space("team")

    def rule(self, name):
        async def greatest(conflict):
            self.calls.append(name)
            if name in self.thinking and await self.thinking[name](conflict) is False:
                return None
            if hasattr(conflict, "claims"):
                return {"text": max(claim.text for claim in conflict.claims)}
            return max(sibling["value"] for sibling in conflict.siblings)

        return greatest

    def start(self, name, *, space=None, is_of_facts=False, **options):
        space = space or self.space(name)
        settled = space.facts.of(user="ann") if is_of_facts else space
        self.tasks[name] = asyncio.create_task(settled.settle(self.rule(name), **options))

    async def contest(self, key, name="eu", trust=0):
        for number in (1, 2):
            await self.space(name, trust).register(key).set(number, observed=UNSEEN)

    async def open_keys(self, name):
        return [conflict.key for conflict in await self.space(name).conflicts()]

    async def holder(self):
        """Start all settlers, and return the region that settles a first conflict."""
        for name in self.regions:
            if name not in self.tasks:
                self.start(name)
        await self.contest("first")
        await self.regions.advance(ms=2_000)
        (holder,) = self.calls
        self.calls.clear()
        return holder, [name for name in self.regions if name != holder]


def run(body, *names, seed=0):
    async def main():
        try:
            await body(scene, regions)
            assert [task.result() for task in scene.tasks.values() if task.done()] == []
        finally:
            async with running(*scene.tasks.values()):
                pass

    with Regions(*names, seed=seed) as regions:
        scene = Scene(regions)
        regions.run(main())


async def write(space, kind, key, text):
    if kind == "register":
        await space.put(key, text)
    elif kind == "member":
        await space.map(key).set(["a", "b"], text)
    elif kind == "file":
        await space.files.write(key, b"\0" + text.encode())
    else:
        await space.facts.of(user="ann").add(text, key=key)


@pytest.mark.parametrize("kind", ["register", "member", "file", "fact"])
def test_rule_is_called_once_for_each_conflict_that_a_partition_leaves(kind):
    async def body(scene, regions):
        for name in NAMES:
            scene.start(name, is_of_facts=kind == "fact")
        for number, keys in enumerate(["abc", "def"], 1):
            for key in keys:
                await write(scene.space("ap"), kind, key, "It is unknown.")
            await regions.converge()
            regions.cut("eu")
            regions.cut("us")
            for key in keys:
                for name in NAMES:
                    await write(scene.space(name), kind, key, f"It is {name}.")
            regions.heal()
            await regions.converge()
            await regions.advance(ms=3_000)
            assert len(scene.calls) == 3 * number
            assert [await scene.open_keys(name) for name in NAMES] == [[], [], []]

    run(body)


def test_rule_is_called_once_for_old_facts_that_a_new_verdict_sets_against_each_other():
    async def body(scene, regions):
        facts = scene.space("eu").facts.of(user="ann")
        pairs = [
            [await facts.add(f"Ann has {n} {pet}.") for n in (1, 2)] for pet in ("cats", "dogs")
        ]
        for name in NAMES:
            scene.start(name, is_of_facts=True)
        for number, (first, second) in enumerate(pairs, 1):
            await facts.relate(first.id, "conflicts", second.id)
            await regions.advance(ms=20_000)
            assert (len(scene.calls), await facts.conflicts()) == (number, [])

    run(body)


@pytest.mark.parametrize("fault", ["cut", "crash", "hang", "raise", "cancel"])
def test_one_other_region_takes_over_in_time(fault):
    async def fail(_):
        raise ZeroDivisionError

    async def body(scene, regions):
        holder, others = await scene.holder()
        if fault in ("cut", "crash"):
            getattr(regions, fault)(holder)
        elif fault == "cancel":
            scene.tasks[holder].cancel()
        else:
            scene.thinking[holder] = fail if fault == "raise" else lambda _: asyncio.Event().wait()
        await scene.contest("k", others[0])
        await regions.advance(
            ms={"cut": SILENT_MS, "crash": SILENT_MS, "hang": HANGING_MS}.get(fault, 2_000)
        )
        assert [await scene.open_keys(name) for name in others] == [[], []]
        assert len([name for name in scene.calls if name != holder]) == 1
        async with running(task := scene.tasks.pop(holder)):
            assert fault != "raise" or isinstance(task.exception(), ZeroDivisionError)

    run(body)


def test_holder_keeps_the_lease_through_a_slow_rule_and_a_long_backlog():
    async def body(scene, regions):
        holder, _ = await scene.holder()
        scene.thinking[holder] = lambda one: regions.advance(ms=50_000 if one.key == "a" else 4_000)
        for key in "abcdefg":
            await scene.contest(key)
        await regions.advance(ms=80_000)
        assert (scene.calls, await scene.open_keys("eu")) == ([holder] * 7, [])

    run(body)


@pytest.mark.parametrize("seed", range(3))
def test_both_sides_of_a_partition_settle_and_one_holder_remains(seed):
    async def body(scene, regions):
        holder, others = await scene.holder()
        regions.cut(holder)
        for name in (holder, others[0]):
            await scene.contest(name, name)
        await regions.advance(ms=SILENT_MS)
        assert [await scene.open_keys(name) for name in NAMES] == [[], [], []]
        regions.heal()
        await regions.converge()
        await scene.contest("later")
        await regions.advance(ms=2_000)
        assert (len(scene.calls), await regions["eu"].conflicts()) == (3, [])

    run(body, seed=seed)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("is_of_facts", [False, True])
def test_conflict_that_a_busy_holder_leaves_open_reaches_the_others_at_once(is_of_facts, seed):
    async def contest(scene, key):
        if is_of_facts:
            for trust in (0, -1):
                await write(scene.space("eu", trust), "fact", key, f"{key} is {trust}.")
        else:
            await scene.contest(key)

    async def body(scene, regions):
        async def refuse(conflict):
            return "hard" not in repr(conflict)

        for name in NAMES:
            scene.start(name, is_of_facts=is_of_facts)
        await contest(scene, "first")
        await regions.advance(ms=2_000)
        (holder,) = scene.calls
        scene.thinking[holder] = refuse
        for key in ("hard", "x", "y", "z"):
            await contest(scene, key)
            await regions.advance(ms=700)
        assert await scene.open_keys(holder) == []
        assert scene.calls.count(holder) == 5

    run(body, seed=seed)


def test_settlers_with_another_prefix_trust_or_rule_wait_for_nobody():
    async def body(scene, regions):
        async def hang(_):
            await asyncio.Event().wait()

        scene.start("eu", prefix="a")
        scene.tasks["hanging"] = asyncio.create_task(scene.space("eu").settle(hang, prefix="b"))
        await scene.contest("a1")
        await scene.contest("b1")
        await regions.advance(ms=2_000)
        scene.start("us", prefix="b")
        scene.start("ap", prefix="a", space=scene.space("ap", trust=5))
        await scene.contest("a2", trust=5)
        await regions.advance(ms=2_000)
        assert (sorted(scene.calls), await scene.open_keys("eu")) == (["ap", "eu", "us"], [])

    run(body)


def test_one_shot_call_settles_at_once_beside_a_holder_that_hangs():
    async def body(scene, regions):
        holder, (other, _) = await scene.holder()
        scene.thinking[holder] = lambda _: asyncio.Event().wait()
        await scene.contest("k", other)
        began_ms = regions.elapsed_ms
        assert await scene.space(other).settle(scene.rule(other), follow=False) == 1
        assert regions.elapsed_ms - began_ms < 50

    run(body)


def test_holder_does_not_pause_for_a_conflict_of_its_own_region():
    async def body(scene, regions):
        holder, _ = await scene.holder()
        await scene.contest("k", holder)
        await regions.advance(ms=50)
        assert (scene.calls, await scene.open_keys(holder)) == ([holder], [])

    run(body)


def test_single_node_settles_without_a_pause_or_a_lease():
    async def body(scene, regions):
        scene.start("eu")
        await scene.contest("k")
        await regions.advance(ms=50)
        assert (scene.calls, await scene.open_keys("eu")) == (["eu"], [])
        assert await regions["eu"].spaces() == [("team",)]

    run(body, "eu")


def test_idle_settlers_write_nothing_and_their_lease_expires():
    async def body(scene, regions):
        async def refuse(_):
            return False

        await scene.holder()
        scene.thinking = dict.fromkeys(NAMES, refuse)
        await scene.contest("open")
        await regions.advance(ms=2_000)
        async with await regions["eu"].changes(LEASES) as feed:
            await regions.advance(ms=60_000)
            await regions.advance(days=365)
            assert await regions["eu"].space(*LEASES).keys() == []
            await regions["eu"].space(*LEASES).put("end", 1)
            written = []
            while "end" not in written:
                change = await anext(feed)
                written += [] if change.removed else [change.key]
        assert (written, sorted(scene.calls)) == (["end"], sorted(NAMES))

    run(body)


@pytest.mark.parametrize("below", [False, True])
def test_lease_is_no_data_of_the_user_and_needs_no_room_in_a_quota(below):
    async def body(scene, regions):
        memory = regions["eu"]
        await scene.space("eu").set_policy(Policy(quota_keys=1, below=below))
        await regions.converge()
        async with await memory.changes() as feed:
            scene.about = "ann"
            for name in NAMES:
                space = regions[name].session(author="settler", about="ann").space("team")
                scene.start(name, space=space)
            await scene.holder()
            await memory.space("end").put("end", 1)
            changed = {(await anext(feed)).space}
            while ("end",) not in changed:
                changed.add((await anext(feed)).space)
        (key,) = await memory.space(*LEASES).keys()
        lease = memory.space(*LEASES).register(key)
        claims = (await lease.read()).siblings
        assert {(claim.author, "s" in claim.metadata) for claim in claims} == {("", False)}
        await lease.set({"holder": "rival", "cursor": None}, observed=UNSEEN)
        assert changed == {("team",), ("end",)}
        assert await memory.conflicts() == []
        assert [item.key for item in await memory.select("team")] == ["first"]
        assert "lease" not in repr([record async for record in memory.export()])

    run(body)


@pytest.mark.parametrize("obstacle", ["closed", "malformed"])
def test_settlers_that_cannot_use_the_lease_settle_without_it(obstacle):
    async def body(scene, regions):
        await scene.holder()
        leases = regions["eu"].space(*LEASES)
        (key,) = await leases.keys()
        if obstacle == "closed":
            await leases.register(key).delete()
            await leases.set_policy(Policy(quota_keys=0))
        else:
            await leases.put(key, {"holder": "nobody", "cursor": "no token"})
        await regions.converge()
        await scene.contest("k")
        await regions.advance(ms=1_000)
        assert await scene.open_keys("eu") == []

    run(body)


def test_clients_whose_keys_reach_only_the_space_share_the_lease():
    async def body(scene, regions):
        async with AsyncExitStack() as stack:
            for name in NAMES:
                key = await regions.create_key(name, spaces=["team"])
                client = await stack.enter_async_context(connect(regions.url(name), key=key))
                scene.start(name, space=client.space("team"))
            async with running(*scene.tasks.values()):
                holder, _ = await scene.holder()
                await scene.contest("k")
                await regions.advance(ms=2_000)
                assert (scene.calls, await scene.open_keys("eu")) == ([holder], [])
            scene.tasks.clear()

    run(body)


def test_rule_never_gets_a_side_that_was_erased_while_its_settler_waited():
    async def body(scene, regions):
        holder, (other, _) = await scene.holder()
        regions.cut(holder)
        await scene.space(other).put("k", 1)
        about_bob = regions[other].session(about="bob").space("team")
        await about_bob.register("k").set(2, observed=UNSEEN)
        await regions.advance(ms=5_000)
        await regions[other].erase("bob", reason="asked")
        await regions.advance(ms=SILENT_MS)
        assert (scene.calls, await scene.space(other).get("k")) == ([], 1)

    run(body)


def test_rule_of_a_team_is_called_in_one_region():
    calls = []

    async def last(fact):
        calls.append(fact)
        return {"text": max(claim.text for claim in fact.claims)}

    with Regions() as regions, ExitStack() as stack:
        team = Team("scouts", rule=last)
        memories = [stack.enter_context(AgentMemory(regions.sync(one), team=team)) for one in NAMES]
        for name, memory in zip(NAMES, memories, strict=True):
            memory.of(conversation="run", author=name).share("It is calm.", topic=name)
        regions.cut("eu")
        for name, memory in zip(NAMES, memories[:2], strict=False):
            memory.of(conversation="run", author=name).share(f"It is in {name}.", topic="ship")
        regions.heal()
        regions.converge()
        regions.advance(ms=20_000)
        assert len(calls) == 1
        assert regions.sync("ap").space("teams", "scouts").conflicts() == []


def test_settlers_share_a_lease_that_lies_on_another_shard_than_their_space():
    calls = []

    async def greatest(conflict):
        calls.append(conflict.key)
        return None if conflict.key == "open" else 2

    async def main():
        place = {"": [0], "team/settling-leases": 1}
        async with fleet_of(place, ("eu", "us")) as fleet:
            spaces = [(await fleet.client(0, name)).space("team") for name in ("eu", "us")]

            async def is_visited():
                return calls.count("open") == 2 and await spaces[1].get("k") == 2

            for key in ("k", "open"):
                for number in (2, 1):
                    await spaces[0].register(key).set(number, observed=UNSEEN)
            async with running(*[asyncio.create_task(one.settle(greatest)) for one in spaces]):
                await eventually_answered(is_visited, "both settlers' calls")
            assert sorted(calls) == ["k", "open", "open"]

    asyncio.run(main())
